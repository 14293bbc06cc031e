//! Renews the node's certificate at 50 to 67 % of its lifetime, and when a replica no longer accepts it. The point differs
//! between nodes, so that nodes that joined together do not renew together.

use std::time::Duration;

use rcgen::KeyPair;

use super::{Renewed, Session, Standing};
use crate::{
    identity::{Identity, Validity, signing_request},
    port::{Runtime, timeout},
    readmission,
};

/// The pauses before the first and later requests for readmission, while the certificate has not expired here.
const READMIT_FIRST: Duration = Duration::from_secs(1);
const READMIT_AGAIN: Duration = Duration::from_secs(30);
const AGAIN: Duration = Duration::from_secs(60);
/// All nodes renew within this time after the issuing CA changes.
const SOON_MS: u64 = 30_000;
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(600);

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The next renewal.
#[derive(Clone, Debug)]
pub(super) struct Renewal {
    /// Unix milliseconds. This is the only decision by the wall clock, which certificate validity requires.
    at_ms: u64,
    /// After a failure: monotonic time.
    not_before: Duration,
    /// While sessions are refused: the monotonic time of the next request for readmission.
    pub(super) readmit_at: Option<Duration>,
}

impl Renewal {
    pub(super) fn new(identity: &Identity, rt: &dyn Runtime) -> Self {
        let validity = identity.validity().unwrap_or(Validity { not_before_s: 0, not_after_s: 0 });
        let permille = 500 + rt.random() % 170;
        let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
        let (from, to) = (ms(validity.not_before_s), ms(validity.not_after_s));
        let life = to.saturating_sub(from);
        Self {
            at_ms: from.saturating_add(life / 1000 * permille),
            not_before: Duration::ZERO,
            readmit_at: None,
        }
    }

    /// For a certificate that was issued just now. If this node's clock is ahead, it seems to be due already.
    fn issued(identity: &Identity, rt: &dyn Runtime) -> Self {
        let mut renewal = Self::new(identity, rt);
        if renewal.due(rt) {
            tracing::warn!(
                "the new certificate is due for renewal already; check this machine's clock"
            );
            renewal.not_before = rt.now() + CHECK_INTERVAL_MAX;
        }
        renewal
    }

    /// The issuing CA has changed. Renews within 30 seconds, at a different time on each node.
    pub(super) fn soon(&mut self, rt: &dyn Runtime) {
        self.at_ms = self.at_ms.min(rt.wall_ms() + rt.random() % SOON_MS);
    }

    pub(super) fn due(&self, rt: &dyn Runtime) -> bool {
        rt.wall_ms() >= self.at_ms && rt.now() >= self.not_before
    }

    pub(super) fn failed(&mut self, rt: &dyn Runtime) {
        self.not_before = rt.now() + AGAIN;
    }

    /// How long to wait before the next check. It is capped because the wall clock may jump.
    pub(super) fn wait(&self, rt: &dyn Runtime) -> Duration {
        let wall = Duration::from_millis(self.at_ms.saturating_sub(rt.wall_ms()));
        wall.max(self.not_before.saturating_sub(rt.now())).min(CHECK_INTERVAL_MAX)
    }
}

impl Session {
    /// Returns whether there is a new certificate, in which case the session must reconnect.
    pub(super) async fn renew(&mut self, server: &str, renewal: &mut Renewal) -> bool {
        let renewed = self.try_renew(server, renewal).await;
        if let Err(reason) = &renewed {
            tracing::warn!(server, %reason, "cannot renew the certificate; retrying later");
            renewal.failed(self.rt.as_ref());
        }
        renewed.is_ok()
    }

    async fn try_renew(&mut self, server: &str, renewal: &mut Renewal) -> Result<(), Failure> {
        let key = self.identities.renewal_key(&self.identity.renewal_purpose())?;
        let csr = signing_request(&key, &self.identity.node_name)?;
        let work = self.transport.renew(server.to_owned(), self.identity.clone(), csr);
        let renewed = timeout(self.rt.as_ref(), Duration::from_secs(15), work).await;
        self.install(&renewed.ok_or("no response in time")??, &key, renewal)
    }

    /// After a refused session, asks the replica whether the certificate must be replaced. Only the replica knows: the
    /// CA may have changed, or either clock may be wrong. Returns whether there is a new certificate.
    pub(super) async fn readmit(&mut self, server: &str, renewal: &mut Renewal) -> bool {
        let now_s = i64::try_from(self.rt.wall_ms() / 1000).unwrap_or(i64::MAX);
        // A replica that is stopping or has no quorum refuses sessions too. So unless the certificate has expired, try
        // the other replicas first.
        let due = *renewal.readmit_at.get_or_insert(self.rt.now() + READMIT_FIRST);
        if (self.identity.usable(now_s) && self.rt.now() < due)
            || palisade_state::planted::named("node-not-readmitted")
        {
            return false;
        }
        let readmitted = self.try_readmit(server, renewal).await;
        renewal.readmit_at = Some(self.rt.now() + READMIT_AGAIN);
        readmitted.unwrap_or_else(|reason| {
            tracing::warn!(server, %reason, "cannot check or replace the certificate; retrying later");
            false
        })
    }

    async fn try_readmit(&mut self, server: &str, renewal: &mut Renewal) -> Result<bool, Failure> {
        let (request, key) = readmission::request(&self.identity, &*self.identities)?;
        let work = self.transport.standing(server.to_owned(), self.identity.clone(), request);
        let standing = work.await?;
        match standing {
            Standing::Accepted => Ok(false),
            Standing::Renewed(renewed) => self.install(&renewed, &key, renewal).map(|()| true),
            Standing::Refused(reason) => {
                self.set_refused(true);
                Err(reason.into())
            }
            Standing::Superseded(reason) => {
                self.quarantined(&reason).await;
                Ok(false)
            }
        }
    }

    fn install(
        &mut self,
        new: &Renewed,
        key: &KeyPair,
        renewal: &mut Renewal,
    ) -> Result<(), Failure> {
        self.identity =
            self.identity.renewed((&new.chain_der, &new.ca_der), key, &*self.identities)?;
        tracing::info!(node = %self.identity.node_id, "certificate renewed");
        *renewal = Renewal::issued(&self.identity, self.rt.as_ref());
        Ok(())
    }
}
