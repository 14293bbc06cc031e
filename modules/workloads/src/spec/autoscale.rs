//! The `autoscale` field.

use palisade_contract::Problems;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{COUNT_MAX, Span, WorkloadSpec, check::span, mounts::SHARING_MAX};

const DELAY_MS: u64 = 300_000;
/// Load is averaged over this time, so a shorter delay could follow a single measurement.
const DELAY_MS_MIN: u64 = 30_000;

/// Changes the number of instances with their load. Set `cpu`, `requests` or both; the one that needs more instances wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AutoscaleSpec {
    /// The fewest instances. Default: 1.
    #[serde(default = "super::one")]
    #[schemars(range(min = 1, max = COUNT_MAX))]
    pub min: u32,
    /// The most instances.
    #[schemars(range(min = 1, max = COUNT_MAX))]
    pub max: u32,
    /// The target for an instance's average CPU, in percent of its `cpu-request`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub cpu: Option<u32>,
    /// The target for an instance's requests per second through the ingress. A TCP connection counts as one request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub requests: Option<u32>,
    /// How long the load must stay low before instances are removed, at least `30s`. Default: `5m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scale_down_delay: Option<Span>,
}

impl AutoscaleSpec {
    /// `scaleDownDelay` in milliseconds.
    #[must_use]
    pub fn scale_down_delay_ms(&self) -> u64 {
        self.scale_down_delay.as_ref().map_or(DELAY_MS, Span::ms)
    }

    /// The nearest count from `min` to `max`.
    #[must_use]
    pub fn bound(&self, count: u32) -> u32 {
        count.max(self.min).min(self.max)
    }
}

impl WorkloadSpec {
    /// With `autoscale`, takes the count that the workload has now, if it exists, and brings the count within the bounds.
    pub(crate) fn keep_autoscaled_count(&mut self, now: Option<&Self>) {
        if let Some(autoscale) = &self.autoscale {
            self.count = autoscale.bound(now.map_or(self.count, |now| now.count));
        }
    }

    pub(super) fn check_autoscale(&self, at: &str, problems: &mut Problems) {
        let Some(autoscale) = &self.autoscale else { return };
        let AutoscaleSpec { min, max, cpu, requests, scale_down_delay } = autoscale;
        let is_shared = self.task.mounts.iter().any(|mount| mount.shared);
        let too_many = format!("must be at most {SHARING_MAX} with a shared volume");
        let no_routes = requests.is_some() && self.routes.is_empty();
        for (field, is_wrong, message) in [
            ("", self.is_per_node(), "cannot be used with mode perNode"),
            ("", cpu.is_none() && requests.is_none(), "must have a target: cpu, requests or both"),
            ("/max", max < min, "must be at least min"),
            ("/max", is_shared && *max > SHARING_MAX, &too_many),
            (
                "/requests",
                no_routes,
                "counts requests at the ingress, so the workload needs routes",
            ),
        ] {
            if is_wrong {
                problems.add(format!("{at}/autoscale{field}"), message);
            }
        }

        if let Some(delay) = scale_down_delay {
            span(problems, format!("{at}/autoscale/scaleDownDelay"), delay, DELAY_MS_MIN);
        }
    }

    /// Call it once the tenant's default limits have been added.
    pub(crate) fn check_autoscale_request(&self, problems: &mut Problems) {
        if self.autoscale.as_ref().is_some_and(|rule| rule.cpu.is_some()) && self.size()[0] == 0 {
            let message = "is a percentage of the CPU request: set resources.cpumem.cpu-request";
            problems.add("/autoscale/cpu", message);
        }
    }
}
