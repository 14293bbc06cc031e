//! Checks a caller's cluster, epoch and name before its request is read.
//!
//! # Invariants
//! - `PEER-2` No request is read before the caller's certificate, cluster, epoch and name were checked.
//! - `PEER-3` A gateway may use only the Store service.
//! - `PEER-7` A replica whose release is known to be too old is neither served nor called.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use palisade_values::release::{self, Peer};
use tonic::{Request, Status, metadata::AsciiMetadataValue};

use super::{
    Door,
    boots::{Kept, Seat},
    caller::Caller,
    client::{BOOT, CLUSTER, COPY, EPOCH, FROM, RELEASE, WAITS},
    refused::Watched,
};
use crate::{
    Identity,
    metrics::{Metrics, Refused, RefusedLabel},
};

/// The remote end of an incoming connection.
#[derive(Clone)]
pub(super) struct Arrival {
    pub(super) caller: Caller,
    pub(super) seat: Arc<Seat>,
    /// Closes the connection once its certificate is no longer accepted.
    pub(super) watched: Arc<Watched>,
}

/// How many distinct rejections are remembered.
const REJECTIONS_MAX: usize = 256;

/// Counts rejections by caller and reason, to limit logging. A replica of an earlier epoch calls several times a
/// second, indefinitely.
#[derive(Default)]
struct Rejections(Mutex<BTreeMap<(String, String), u64>>);

impl Rejections {
    /// Counts a rejection. Returns the count if it should be logged: the first, the tenth, the hundredth, and so on.
    fn record(&self, caller: &str, reason: &str) -> Option<u64> {
        let mut rejections = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if rejections.len() >= REJECTIONS_MAX {
            rejections.clear();
        }

        let count = rejections.entry((caller.to_owned(), reason.to_owned())).or_default();
        *count = count.saturating_add(1);
        let is_round = 10_u64.checked_pow(count.ilog10()) == Some(*count);
        is_round.then_some(*count)
    }
}

/// Checks the metadata of each call to one service.
#[derive(Clone)]
pub(super) struct Gate {
    identity: Arc<Identity>,
    epoch: Arc<str>,
    metrics: Arc<Metrics>,
    door: Arc<dyn Door>,
    /// Limits log lines about incoming calls, as `LINK-2` does for outgoing ones.
    rejections: Arc<Rejections>,
    /// Whether gateways may pass.
    admits_gateways: bool,
}

impl Gate {
    /// The gate of the Peer service.
    pub(super) fn of_peers(
        identity: Arc<Identity>,
        metrics: Arc<Metrics>,
        door: Arc<dyn Door>,
    ) -> Self {
        let epoch = identity.epoch.to_string().into();
        let rejections = Arc::default();
        Self { identity, epoch, metrics, door, rejections, admits_gateways: false }
    }

    /// The gate of the Store service.
    pub(super) fn of_store(self) -> Self {
        Self { admits_gateways: true, ..self }
    }

    fn refuse(&self, who: Option<&Caller>, why: Refused, message: String) -> Status {
        self.metrics.peers_refused.get_or_create(&RefusedLabel { why }).inc();
        let caller = who.map_or_else(|| "no identity".to_owned(), Caller::to_string);
        if let Some(times) = self.rejections.record(&caller, &message) {
            tracing::warn!(caller, reason = message, times, "a caller was rejected");
        }
        Status::permission_denied(message)
    }

    /// Checks whether a call with these headers may proceed on this connection.
    pub(super) fn check(
        &self,
        headers: &http::HeaderMap,
        arrival: Option<&Arrival>,
    ) -> Result<(), Status> {
        let caller = arrival.map(|arrival| &arrival.caller);
        let text =
            |key: &str| headers.get(key).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let Identity { cluster, replica, .. } = self.identity.as_ref();
        let their_cluster = text(CLUSTER);
        let their_epoch = text(EPOCH);
        let from = text(FROM);

        if their_cluster != cluster {
            let message = format!(
                "replica {replica} belongs to cluster {cluster}, but the caller belongs to cluster {their_cluster:?}: \
                 it must not use this cluster's addresses"
            );
            return Err(self.refuse(caller, Refused::Cluster, message));
        }

        if their_epoch != self.epoch.as_ref() {
            let epoch = &self.epoch;
            let message = format!(
                "cluster {cluster} is in epoch {epoch}, but the caller is in epoch {their_epoch:?}: the older \
                 epoch was superseded by a recovery or restore and must not connect"
            );
            return Err(self.refuse(caller, Refused::Epoch, message));
        }

        match caller {
            Some(caller) if caller.is_named(from) => {
                self.admit(caller)?;
                self.check_release(text(RELEASE), caller)?;
                self.check_boot(text(BOOT), arrival)
            }
            _ => {
                let named = caller.map_or_else(|| "no identity".to_owned(), Caller::to_string);
                let message =
                    format!("the caller claims to be {from:?}, but its certificate names {named}");
                Err(self.refuse(caller, Refused::Replica, message))
            }
        }
    }

    /// `PEER-7`: `version` is empty if the caller is too old to send its release.
    fn check_release(&self, version: &str, caller: &Caller) -> Result<(), Status> {
        let Caller::Replica(id) = caller else { return Ok(()) };
        let version = Some(version).filter(|version| !version.is_empty());
        if version.is_some_and(|version| !release::is_too_old(version)) {
            return Ok(());
        }
        Err(self.refuse(Some(caller), Refused::Release, Peer::Replica(*id).refusal(version)))
    }

    /// Checks that no other process runs with the caller's id.
    fn check_boot(&self, boot: &str, arrival: Option<&Arrival>) -> Result<(), Status> {
        let Some(Arrival { caller, seat, .. }) = arrival else { return Ok(()) };
        let Caller::Replica(id) = caller else { return Ok(()) };
        // Only a running replica has a boot id.
        let Ok(boot) = boot.parse() else { return Ok(()) };

        match seat.check(*id, boot) {
            Ok(()) => Ok(()),
            Err(Kept::Waiting(why)) => {
                if let Some(times) = self.rejections.record(&caller.to_string(), &why) {
                    tracing::info!(%caller, reason = why, times, "a caller must wait");
                }
                let mut status = Status::unavailable(why);
                status.metadata_mut().insert(WAITS, AsciiMetadataValue::from_static("1"));
                Err(status)
            }
            Err(Kept::Out(why)) => {
                let mut status = self.refuse(Some(caller), Refused::Copy, why);
                let metadata = status.metadata_mut();
                metadata.insert(COPY, AsciiMetadataValue::from_static("1"));
                Err(status)
            }
        }
    }

    fn admit(&self, caller: &Caller) -> Result<(), Status> {
        match caller {
            Caller::Gateway(name) if !self.admits_gateways => {
                let message = format!("gateway {name} can use only the Store service");
                Err(self.refuse(Some(caller), Refused::Service, message))
            }
            Caller::Gateway(_) => Ok(()),
            Caller::Replica(id) => self.door.admit(*id).map_err(|turned| {
                // A removed replica retries indefinitely, so log at debug level.
                let label = RefusedLabel { why: Refused::Member };
                self.metrics.peers_refused.get_or_create(&label).inc();
                tracing::debug!(reason = %turned, "rejected a replica that is not a member");
                turned.into()
            }),
        }
    }
}

impl tonic::service::Interceptor for Gate {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let arrival = request.extensions().get::<Arrival>();
        self.check(request.metadata().as_ref(), arrival)?;
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_that_is_refused_for_ever_is_logged_ever_more_rarely() {
        let rejections = Rejections::default();
        let logged = (0..5_000).filter_map(|_| rejections.record("replica 3", "another cluster"));
        assert_eq!(logged.collect::<Vec<_>>(), [1, 10, 100, 1_000]);
        assert_eq!(rejections.record("replica 3", "another epoch"), Some(1), "a change is logged");
        for number in 0..2 * REJECTIONS_MAX {
            rejections.record("replica 4", &number.to_string());
        }
        assert!(rejections.0.lock().unwrap().len() <= REJECTIONS_MAX, "it is bounded");
    }
}
