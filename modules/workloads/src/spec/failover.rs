//! `failover`.

use palisade_contract::{Check, Problems, node::RestartPolicy};
use palisade_instances::upkeep::Failover;
use palisade_node_config::volumes::Pool;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ByteSize, Restart, Span, WorkloadSpec};

/// A standby cannot tell a dead node from one that is cut off and still writes. So its lag counts until the takeover ends,
/// and a lower limit would prevent every one.
const LAG_MS_MIN: u64 = 45_000;
/// Takes the place of the default `restart.backoffMax`.
const BACKOFF_MS_MAX: u64 = 5000;

/// Whether a workload comes back on another node, with its volumes, when its node dies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum FailoverValue {
    /// On with the default limits, or off.
    Enabled(bool),
    /// On, with these limits.
    Limits(FailoverSpec),
}

/// The limits of each volume that fails over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FailoverSpec {
    /// The disk space up to which each volume grows on each of its two nodes, at least `256MiB`. Allow 2.5 times its
    /// data. Lowering it frees no space. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<ByteSize>,
    /// A standby that may lack more than this much of the last writes takes over only if you promote it. It includes the
    /// 19 s for which a silent node may still write, and is at least `45s`. Default: `1m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_lag: Option<Span>,
}

impl Check for FailoverValue {
    fn check(&self, at: &str, problems: &mut Problems) {
        let Self::Limits(FailoverSpec { size, max_lag }) = self else { return };
        match size.as_ref().map(ByteSize::parse) {
            Some(Err(message)) => problems.add(format!("{at}/size"), message),
            Some(Ok(bytes)) if bytes < Pool::SIZE_BYTES_MIN => {
                let message = format!("must be at least {}MiB", Pool::SIZE_BYTES_MIN >> 20);
                problems.add(format!("{at}/size"), message);
            }
            _ => {}
        }
        match max_lag.as_ref().map(Span::parse) {
            Some(Err(message)) => problems.add(format!("{at}/maxLag"), message),
            Some(Ok(ms)) if ms < LAG_MS_MIN => {
                let seconds = LAG_MS_MIN / 1000;
                let message =
                    format!("must be at least {seconds}s, because it includes the takeover");
                problems.add(format!("{at}/maxLag"), message);
            }
            _ => {}
        }
    }
}

impl WorkloadSpec {
    /// Whether `failover` is on, and applies to it.
    #[must_use]
    pub fn fails_over(&self) -> bool {
        self.failover_limits().is_some()
    }

    /// Its limits, if it fails over. With `mode: perNode` it runs on the other nodes already.
    pub(crate) fn failover_limits(&self) -> Option<Failover> {
        let mut limits = Failover::default();
        match self.failover.as_ref().filter(|_| !self.is_per_node())? {
            FailoverValue::Enabled(false) => return None,
            FailoverValue::Enabled(true) => {}
            FailoverValue::Limits(FailoverSpec { size, max_lag }) => {
                limits.size_bytes_max = size.as_ref().and_then(|size| size.parse().ok());
                limits.lag_ms_max = max_lag.as_ref().map_or(limits.lag_ms_max, Span::ms);
            }
        }
        Some(limits)
    }

    /// Whether it has volumes that are to fail over.
    pub(crate) fn needs_standby(&self) -> bool {
        self.needed_storage().failover().is_some()
    }

    /// Shortens the default pause of a crash loop if it fails over. Many services exit while their database is away, and
    /// would otherwise stay down long after its standby has taken over.
    pub(crate) fn with_failover_backoff(&self, mut policy: RestartPolicy) -> RestartPolicy {
        let is_default = policy.backoff_max_ms == Restart::default().backoff_max.ms();
        if is_default && self.failover_limits().is_some() {
            policy.backoff_max_ms = BACKOFF_MS_MAX.max(policy.backoff_initial_ms);
        }
        policy
    }

    pub(super) fn canonical_failover(&self) -> Option<FailoverValue> {
        let limits = self.failover_limits()?;
        Some(FailoverValue::Limits(FailoverSpec {
            size: limits.size_bytes_max.map(ByteSize::Bytes),
            max_lag: Some(Span::of_ms(limits.lag_ms_max)),
        }))
    }
}
