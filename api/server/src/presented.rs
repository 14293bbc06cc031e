//! Decides whether what a caller presents is valid: a credential, and the console session that carries it, if any.
//! Requests, streams, watches and tunnels all ask here.
//!
//! # Invariants
//! - `UI-4` A session that has signed out or expired, or is older than a restore, is valid nowhere. Its credential stays
//!   valid.

use palisade_contract::{Code, Context, Error, Principal, Result, ports::Credential};
use palisade_state::{Table, Tx, View};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// How long a session of the console lasts.
pub const SESSION_LIFETIME_MS: u64 = 12 * 60 * 60 * 1000;
/// How long a principal's sign-outs are kept after the last one, in logical time. It is well beyond the life of any
/// session, also where clocks differ.
const KEPT_MS: u64 = 4 * SESSION_LIFETIME_MS;
/// How many sign-outs of one principal are kept one by one.
const SIGN_OUTS_MAX: usize = 64;
/// How many outdated rows one sign-out deletes. It adds at most one.
const DELETIONS_MAX: usize = 16;

/// By principal.
pub(crate) static SIGN_OUTS: Table<String, SignOuts> = Table::new("console_sign_outs", &[]);

/// The sessions that one principal has ended.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SignOuts {
    sessions: Vec<SignOut>,
    /// Every session that expires by then has ended. It covers those that were dropped from the list.
    through_ms: u64,
    kept_until_ms: u64,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SignOut {
    digest: String,
    expires_ms: u64,
}

impl SignOuts {
    fn contains(&self, session: &ConsoleSession) -> bool {
        let digest = session.digest();
        session.expires_ms <= self.through_ms
            || self.sessions.iter().any(|ended| ended.digest == digest)
    }

    fn add(&mut self, session: &ConsoleSession, wall_ms: u64) {
        self.sessions.push(SignOut { digest: session.digest(), expires_ms: session.expires_ms });
        self.sessions.sort_by_key(|ended| ended.expires_ms);

        let expired = self.sessions.partition_point(|ended| ended.expires_ms <= wall_ms);
        let excess = self.sessions.len().saturating_sub(SIGN_OUTS_MAX);
        for dropped in self.sessions.drain(..expired.max(excess)) {
            self.through_ms = self.through_ms.max(dropped.expires_ms);
        }
    }
}

/// A session of the console, as its cookie describes it.
#[derive(Clone)]
pub struct ConsoleSession {
    /// A random secret that tells it from all others.
    pub secret: String,
    /// Wall-clock milliseconds.
    pub expires_ms: u64,
    /// The cluster's epoch when it started. A restore forgets sign-outs, so a session ends with its epoch.
    pub epoch: Option<u64>,
}

impl ConsoleSession {
    fn digest(&self) -> String {
        hex::encode(&Sha256::digest(&self.secret)[..16])
    }

    /// `UI-4`
    fn check(&self, view: &View, principal: &Principal, wall_ms: u64) -> Result<()> {
        // One that ends much too late was started while the clock was ahead.
        let left_ms = self.expires_ms.saturating_sub(wall_ms);
        let is_in_time = (1..=2 * SESSION_LIFETIME_MS).contains(&left_ms);
        let epoch = view.formation().map(|formation| formation.epoch);
        let is_of_this_epoch = self.epoch.is_none() || self.epoch == epoch;
        let sign_outs = SIGN_OUTS.get(view, &principal.name)?;
        let has_signed_out = sign_outs.is_some_and(|row| row.value.contains(self));

        if is_in_time && is_of_this_epoch && !has_signed_out {
            return Ok(());
        }
        Err(Error::new(Code::Unauthenticated, "the session has ended").hint("sign in"))
    }

    /// Ends this session of `principal` on all replicas.
    ///
    /// # Errors
    /// The sign-out could not be committed, so the session may still be valid.
    pub async fn sign_out(&self, context: &Context, principal: &Principal) -> Result<()> {
        let wall_ms = context.rt.wall_ms();
        context.commit(|tx| self.record_sign_out(tx, &principal.name, wall_ms)).await.map(drop)
    }

    fn record_sign_out(&self, tx: &mut Tx, principal: &String, wall_ms: u64) -> Result<()> {
        let now_ms = tx.view().clock().now_ms;
        let mut outdated = SIGN_OUTS.all(tx.view())?;
        outdated.retain(|(_, row)| row.value.kept_until_ms <= now_ms);
        for (name, _) in outdated.iter().take(DELETIONS_MAX) {
            // The read makes this conflict with a concurrent sign-out of that principal.
            tx.get(&SIGN_OUTS, name)?;
            tx.delete(&SIGN_OUTS, name)?;
        }

        let mut row = tx.get(&SIGN_OUTS, principal)?.unwrap_or_default();
        row.add(self, wall_ms);
        row.kept_until_ms = now_ms + KEPT_MS;
        Ok(tx.put(&SIGN_OUTS, principal, &row)?)
    }
}

/// What a caller presents.
#[derive(Clone)]
pub struct Presented {
    /// The token or certificate.
    pub credential: Credential,
    /// The session whose cookie holds it.
    pub session: Option<ConsoleSession>,
}

impl From<Credential> for Presented {
    fn from(credential: Credential) -> Self {
        Self { credential, session: None }
    }
}

impl Presented {
    /// Its principal in this view.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if the credential is invalid, or the session has ended.
    pub fn holder(&self, context: &Context, view: &View) -> Result<Principal> {
        self.check_key(context, view)?;
        let principal = context.ports.access.get()?.authenticate(view, &self.credential)?;
        if let Some(session) = &self.session {
            session.check(view, &principal, context.rt.wall_ms())?;
        }
        Ok(principal)
    }

    /// `PKI-3`
    fn check_key(&self, context: &Context, view: &View) -> Result<()> {
        let (Credential::Certificate { key, .. }, Some(certificates)) =
            (&self.credential, context.ports.certificates.filled())
        else {
            return Ok(());
        };
        if certificates.is_revoked(view, key)? {
            // Use the same message as for every invalid credential.
            return Err(Error::new(
                Code::Unauthenticated,
                "the credential is invalid, expired or revoked",
            )
            .hint("a cluster-admin can list revoked keys with `palisade pki revocations`"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use palisade_state::{Store, memory::MemoryStore};

    use super::*;

    fn session(number: u64) -> ConsoleSession {
        ConsoleSession { secret: number.to_string(), expires_ms: 1000 + number, epoch: None }
    }

    fn sign_out(store: &MemoryStore, principal: &str) {
        let mut tx = Tx::new(store.view());
        session(0).record_sign_out(&mut tx, &principal.to_owned(), 0).unwrap();
        assert!(store.apply(tx.build().unwrap().into()).unwrap().is_applied());
    }

    #[test]
    fn a_sign_out_that_no_longer_fits_in_the_list_still_holds() {
        let mut row = SignOuts::default();
        (0..200).for_each(|number| row.add(&session(number), 0));

        assert_eq!(row.sessions.len(), SIGN_OUTS_MAX);
        assert!((0..200).all(|number| row.contains(&session(number))), "UI-4");
        assert!(!row.contains(&session(200)));
    }

    #[test]
    fn expired_sessions_leave_the_list() {
        let mut row = SignOuts::default();
        row.add(&session(0), 0);
        row.add(&session(9), 1005);
        assert_eq!(row.sessions.len(), 1);
    }

    #[test]
    fn a_sign_out_deletes_only_outdated_rows() {
        let store = MemoryStore::default();
        let mut tx = Tx::new(store.view());
        tx.put(&SIGN_OUTS, &"user/outdated".to_owned(), &SignOuts::default()).unwrap();
        assert!(store.apply(tx.build().unwrap().into()).unwrap().is_applied());

        sign_out(&store, "user/ada");
        sign_out(&store, "user/bob");
        let rows = SIGN_OUTS.all(&store.view()).unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|(name, _)| name)), ["user/ada", "user/bob"]);
    }

    #[test]
    fn a_session_of_another_epoch_has_ended() {
        let view = MemoryStore::default().view();
        let ada = Principal { name: "user/ada".to_owned(), roles: vec![], tenant: String::new() };
        let epoch = view.formation().map(|formation| formation.epoch);

        ConsoleSession { epoch, ..session(0) }.check(&view, &ada, 0).unwrap();
        let other = ConsoleSession { epoch: Some(7), ..session(0) };
        assert_eq!(other.check(&view, &ada, 0).unwrap_err().code, Code::Unauthenticated, "UI-4");
    }
}
