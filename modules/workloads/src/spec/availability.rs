//! How a workload stays available: its mode, its disruption budget, and what happens when a node is cut off.

use palisade_contract::Problems;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{COUNT_MAX, Span, UpdateStrategy, WorkloadSpec, check::span};

/// `stopAfter` of an exclusive workload that does not set it.
const STOP_AFTER_MS: u64 = 30_000;
/// Two heartbeats of the default interval.
const STOP_AFTER_MS_MIN: u64 = 10_000;
/// Time for a kill to take effect, and for the end of a session to be recorded.
const MARGIN_MS: u64 = 10_000;

/// How the number of instances is decided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "WorkloadMode")]
pub enum Mode {
    /// Run `count` instances.
    #[default]
    Replicated,
    /// Run one instance on every node that `pool` and `placement` allow, including nodes that join later.
    PerNode,
}

impl Mode {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands out references")]
    pub(super) fn is_default(&self) -> bool {
        *self == Self::Replicated
    }
}

/// Limits how many healthy instances a drain, a rebalance or a preemption may stop. Set one of the two fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DisruptionBudget {
    /// Maximum number of instances below `count` that can be unavailable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = COUNT_MAX))]
    pub max_unavailable: Option<u32>,
    /// Minimum number of instances that must stay healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = COUNT_MAX))]
    pub min_available: Option<u32>,
}

/// What happens to an instance whose node is cut off from the control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[schemars(rename = "DisconnectSpec")]
pub struct Disconnect {
    /// Time from the disconnection until the instance is replaced, or `never`. It is not replaced before its node is
    /// lost. Default: as soon as that is safe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replace_after: Option<Span>,
    /// Time without contact after which the node stops the instance, at least `10s`. Default: `30s` with `exclusive`,
    /// otherwise never.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_after: Option<Span>,
    /// Which one stays if a replaced instance returns. Default: `replacement`.
    pub keep: Keep,
    /// Never run more than `count` instances: one starts only after its predecessor is known to have stopped. Default:
    /// false.
    pub exclusive: bool,
}

/// Which one stays if a replaced instance returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "DisconnectKeep")]
pub enum Keep {
    /// The instance that returned.
    Original,
    /// Its replacement.
    #[default]
    Replacement,
}

impl WorkloadSpec {
    /// Whether it has `mode: perNode`.
    #[must_use]
    pub fn is_per_node(&self) -> bool {
        self.mode == Mode::PerNode
    }

    /// Whether it has `disconnect.exclusive`.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        self.disconnect.as_ref().is_some_and(|disconnect| disconnect.exclusive)
    }

    /// Whether a new instance may run beside the one that it replaces.
    #[must_use]
    pub(crate) fn can_surge(&self) -> bool {
        !self.task.writes()
            && !self.writes_remotely()
            && !self.is_per_node()
            && !self.is_exclusive()
    }

    /// Whether a new instance starts only after the one that it replaces has stopped.
    pub(crate) fn stops_first(&self) -> bool {
        !self.can_surge() || self.update.max_surge == 0
    }

    /// Whether an update leaves each instance on its node: it has a host path, or clients reach the only instance at
    /// its node's address.
    pub(crate) fn keeps_node(&self) -> bool {
        let is_in_place = self.update.strategy == Some(UpdateStrategy::InPlace);
        self.task.mounts.iter().any(|mount| mount.host_path.is_some())
            || (is_in_place && self.count == 1 && self.has_fixed_port())
    }

    /// As [`WorkloadSpec::can_surge`], but an update cannot use a fixed port twice on one node.
    pub(crate) fn surges_in_updates(&self) -> bool {
        self.can_surge() && !(self.keeps_node() && self.has_fixed_port() && self.canaries() == 0)
    }

    pub(crate) fn has_fixed_port(&self) -> bool {
        self.ports.iter().any(|port| port.port.is_some())
    }

    /// `update.canary`, unless no instance may run beside another.
    pub(crate) fn canaries(&self) -> u32 {
        if self.can_surge() { self.update.canary.unwrap_or(0) } else { 0 }
    }

    pub(crate) fn keeps_original(&self) -> bool {
        self.disconnect.as_ref().is_some_and(|disconnect| disconnect.keep == Keep::Original)
    }

    pub(crate) fn stop_after_warning(&self) -> Option<String> {
        if self.stop_after_ms()? >= STOP_AFTER_MS {
            return None;
        }
        let warning = "with a disconnect.stopAfter below six heartbeats (30s by default), the failure of one \
                       replica can stop the instances";
        Some(warning.to_owned())
    }

    pub(crate) fn stop_after_ms(&self) -> Option<u64> {
        let disconnect = self.disconnect.as_ref()?;
        let given = disconnect.stop_after.as_ref().map(Span::ms);
        given.or(disconnect.exclusive.then_some(STOP_AFTER_MS))
    }

    /// `u64::MAX` for `never`.
    pub(crate) fn replace_after_ms(&self) -> Option<u64> {
        let after = self.disconnect.as_ref()?.replace_after.as_ref()?;
        Some(if after.is_never() { u64::MAX } else { after.ms() })
    }

    /// How long after its node's disconnection an exclusive instance has certainly stopped. A tenth is added for clocks
    /// that run at different rates.
    pub(crate) fn stops_within_ms(&self) -> Option<u64> {
        if !self.is_exclusive() {
            return None;
        }
        let own_ms = self.stop_after_ms()? + self.stop_grace.ms();
        Some((own_ms + own_ms / 10).next_multiple_of(1000) + MARGIN_MS)
    }

    /// Of `count` instances, so many must stay healthy through voluntary disruptions.
    pub(crate) fn min_available(&self, count: u32) -> u32 {
        let budget = self.disruption_budget.as_ref();
        let unavailable = budget.and_then(|budget| budget.max_unavailable).unwrap_or(1);
        budget.and_then(|budget| budget.min_available).unwrap_or(count.saturating_sub(unavailable))
    }

    /// `disconnect` for comparisons. Only the part that the agent enforces belongs to the template.
    pub(super) fn canonical_disconnect(&self, for_template: bool) -> Option<Disconnect> {
        let mut disconnect = self.disconnect.clone()?;
        disconnect.stop_after = self.stop_after_ms().map(Span::of_ms);
        disconnect.replace_after = self.replace_after_ms().map(Span::of_ms);
        if for_template {
            disconnect.replace_after = None;
            disconnect.keep = Keep::default();
        }
        Some(disconnect).filter(|disconnect| *disconnect != Disconnect::default())
    }

    pub(super) fn check_availability(&self, at: &str, problems: &mut Problems) {
        if let Some(budget) = &self.disruption_budget
            && budget.max_unavailable.is_some() == budget.min_available.is_some()
        {
            let message = "must have exactly one of maxUnavailable and minAvailable";
            problems.add(format!("{at}/disruptionBudget"), message);
        }

        let has_canary = self.update.canary.unwrap_or(0) > 0;
        let mut refuse = |with: &str, fields: &[(&str, bool)]| {
            for (field, _) in fields.iter().filter(|(_, is_set)| *is_set) {
                problems.add(format!("{at}/{field}"), format!("cannot be used with {with}"));
            }
        };
        if self.is_per_node() {
            let fields = [
                ("count", self.count != 1),
                ("update/canary", has_canary),
                ("disconnect/exclusive", self.is_exclusive()),
                ("disconnect/replaceAfter", self.replace_after_ms().is_some()),
            ];
            refuse("mode perNode", &fields);
            let volumes = [("task/mounts", self.task.volume_mounts().next().is_some())];
            refuse("mode perNode if it has a volume: use a hostPath", &volumes);
        } else if self.is_exclusive() {
            let fields =
                [("update/canary", has_canary), ("disconnect/keep", self.keeps_original())];
            refuse("disconnect.exclusive, because two copies would run at once", &fields);
        }

        let Some(disconnect) = &self.disconnect else { return };
        if let Some(after) = &disconnect.stop_after {
            span(problems, format!("{at}/disconnect/stopAfter"), after, STOP_AFTER_MS_MIN);
        }

        let Some(after) = disconnect.replace_after.as_ref().filter(|span| !span.is_never()) else {
            return;
        };
        let message = match (after.parse(), self.stops_within_ms()) {
            (Err(message), _) => format!("{message}; use a duration, or never"),
            (Ok(ms), Some(least_ms)) if ms < least_ms => format!(
                "must be at least {}s, so that the exclusive instance has stopped before it is replaced \
                 (stopAfter and stopGrace, plus 10% and 10s); raise it, or lower those",
                least_ms / 1000
            ),
            _ => return,
        };
        problems.add(format!("{at}/disconnect/replaceAfter"), message);
    }
}
