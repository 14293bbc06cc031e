//! The `secrets` port, through which other modules read metadata and values and store their own
//! secrets.

use std::sync::Arc;

use palisade_contract::{
    Code, Context, Error, Result, SecretBytes, SecretRef,
    secrets::{KeptSecret, SecretFacts, SecretKeys, Secrets, is_kept},
};
use palisade_state::{Tx, View};

use crate::{
    apps::{OF_APPS_MAX, is_of_app},
    methods::{SECRETS_MAX, too_many},
    records::{
        KeyState, RING, RING_KEY, RingRow, SECRETS, SecretRow, count_kept, count_of, count_of_apps,
    },
};

/// The most secrets that modules keep for the cluster.
const KEPT_MAX: usize = 25_000;

/// The implementation of `ports.secrets`.
pub(crate) struct Port(pub Arc<dyn SecretKeys>);

/// The error for a missing secret. Another tenant's secret gets the same error.
pub(crate) fn not_found(name: &str) -> Error {
    Error::not_found("secret", name).hint("run `palisade secret ls` to list secrets")
}

/// The keys of this replica.
///
/// # Errors
/// `UNSUPPORTED` if the process has no key ring.
pub(crate) fn keys(cx: &Context) -> Result<&Arc<dyn SecretKeys>> {
    cx.ports.secret_keys.filled().ok_or_else(|| {
        Error::new(
            Code::Unsupported,
            "this process has no encryption keys for secrets; use a replica",
        )
    })
}

/// The error for a cluster that has no current key yet.
fn no_key(ring: &RingRow) -> Error {
    let waits = if ring.in_state(KeyState::Pending).is_some() {
        "the cluster's first encryption key for secrets has not reached every replica yet"
    } else {
        "the cluster has no encryption key for secrets yet; it creates one automatically"
    };
    Error::new(Code::Unavailable, waits).hint(
        "try again in a moment; if this persists, `palisade doctor` shows which replica is \
         missing the key",
    )
}

/// Returns the current key's ID and adds the ring to the transaction's read set.
///
/// # Errors
/// `UNAVAILABLE` if there is no current key.
pub(crate) fn current(tx: &mut Tx) -> Result<String> {
    let ring = tx.get(&RING, &RING_KEY.to_owned())?.unwrap_or_default();
    match ring.in_state(KeyState::Current) {
        Some(key) => Ok(key.id.clone()),
        None => Err(no_key(&ring)),
    }
}

/// The error for a secret encrypted with a key that no replica has.
fn lost(row: &SecretRow) -> Error {
    Error::new(
        Code::InvalidState,
        format!("secret {} was encrypted with a key that this cluster does not have", row.name),
    )
    .hint("set it again with `palisade secret set`")
}

fn of_a_module(name: &str) -> Result<()> {
    if is_kept(name) {
        return Ok(());
    }
    Err(Error::internal(format!("{name:?} is not a valid name for a module-owned secret")))
}

impl Secrets for Port {
    fn facts(&self, view: &View, tenant: &str, secret: &SecretRef) -> Result<Option<SecretFacts>> {
        let found = SECRETS.get(view, &SecretRow::key_of(tenant, &secret.secret))?;
        Ok(found.map(|found| SecretFacts {
            version: found.value.version,
            revision: found.value.set_after,
            bytes: found.value.bytes,
        }))
    }

    fn is_control_plane_only(&self, view: &View, tenant: &str, secret: &SecretRef) -> Result<bool> {
        let found = SECRETS.get(view, &SecretRow::key_of(tenant, &secret.secret))?;
        Ok(found.is_some_and(|found| found.value.control_plane_only))
    }

    fn open(&self, view: &View, tenant: &str, secret: &SecretRef) -> Result<SecretBytes> {
        let found = SECRETS.get(view, &SecretRow::key_of(tenant, &secret.secret))?;
        let row = found.ok_or_else(|| not_found(&secret.secret))?.value;
        let is_lost = RingRow::of(view)?
            .version_of(&row.key)
            .is_none_or(|key| matches!(key.state, KeyState::Lost | KeyState::Dropped));
        if is_lost && !self.0.has(&row.key) {
            return Err(lost(&row));
        }
        self.0.open(&row.key, &row.bound_to(view, &row.key), &row.sealed()?)
    }

    fn blind(&self, view: &View, text: &str) -> Result<String> {
        let ring = RingRow::of(view)?;
        let key = ring.in_state(KeyState::Current).ok_or_else(|| no_key(&ring))?;
        self.0.digest(&key.id, text.as_bytes())
    }

    fn require(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<()> {
        let key = SecretRow::key_of(tenant, &secret.secret);
        tx.get(&SECRETS, &key)?.map(drop).ok_or_else(|| not_found(&secret.secret))
    }

    fn keep(&self, tx: &mut Tx, secret: &KeptSecret<'_>) -> Result<()> {
        of_a_module(secret.name)?;
        let key = SecretRow::key_of(secret.tenant, secret.name);
        let (before, view) = (tx.get(&SECRETS, &key)?, tx.view().clone());
        match secret.tenant {
            _ if before.is_some() => {}
            tenant if is_of_app(secret.name) && count_of_apps(&view, tenant) >= OF_APPS_MAX => {
                let detail = format!("the apps already keep {OF_APPS_MAX} variables and projects");
                return Err(Error::new(Code::QuotaExceeded, detail)
                    .hint("remove unused apps, and their variables with `palisade env unset`"));
            }
            _ if is_of_app(secret.name) => {}
            "" if count_kept(&view) >= KEPT_MAX => {
                let detail = format!("modules already keep {KEPT_MAX} secrets for the cluster");
                return Err(Error::new(Code::QuotaExceeded, detail));
            }
            "" => {}
            tenant if count_of(&view, tenant) >= SECRETS_MAX => return Err(too_many(tenant)),
            _ => {}
        }
        let (sealer, wall_ms) = (current(tx)?, view.clock().wall_ms);
        let row = SecretRow {
            name: secret.name.to_owned(),
            tenant: secret.tenant.to_owned(),
            version: before.as_ref().map_or(1, |before| before.version + 1),
            set_after: view.revision(),
            key: String::new(),
            nonce: String::new(),
            sealed: String::new(),
            bytes: secret.content.reveal().len(),
            set_by: secret.by.to_owned(),
            created_at_ms: before.map_or(wall_ms, |before| before.created_at_ms),
            set_at_ms: wall_ms,
            control_plane_only: false,
        };
        // SEC-5
        let sealed = self.0.seal(&sealer, &row.bound_to(&view, &sealer), secret.content)?;
        Ok(tx.put(&SECRETS, &key, &row.with(&sealer, &sealed))?)
    }

    fn discard(&self, tx: &mut Tx, tenant: &str, name: &str) -> Result<()> {
        of_a_module(name)?;
        Ok(tx.delete(&SECRETS, &SecretRow::key_of(tenant, name))?)
    }
}
