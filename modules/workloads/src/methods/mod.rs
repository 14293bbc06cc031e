//! The methods.

pub(crate) mod apply;
pub(crate) mod change;
pub(crate) mod deploy;
mod instances;
mod past;
pub(crate) mod plan;
mod read;
pub(crate) mod rollouts;
mod signal;
pub(crate) mod take_back;
pub(crate) mod undo;
pub(crate) mod verdict;
pub(crate) mod warnings;

use palisade_contract::{Check, Method, Problems, Verb, Watched};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{api, lookup::resource, spec::COUNT_MAX};

pub use plan::{Start, WorkloadPlan};
pub(crate) use signal::{grace_kind, kind as signal_kind};
pub use warnings::WarningCode;

/// Identifies a workload.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "WorkloadSelector")]
pub struct OneWorkload {
    /// The ID or name.
    pub workload: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for OneWorkload {}

/// Input of `workloads.start` and `workloads.restart`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct StartWorkload {
    /// The ID or name.
    pub workload: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Start whatever is down: the workload, and up to 200 instances that have failed, finished or were stopped.
    #[serde(default)]
    pub revive: bool,
}

impl Check for StartWorkload {}

/// Input of `workloads.scale`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "ScaleWorkload")]
pub struct Scale {
    /// The ID or name.
    pub workload: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The desired number of instances.
    #[schemars(range(min = 0, max = COUNT_MAX))]
    pub count: u32,
}

impl Check for Scale {}

/// Input of `workloads.list`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListWorkloads {
    /// Return only this tenant's workloads.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Return only workloads in this pool.
    #[serde(default)]
    pub pool: Option<String>,
}

impl Check for ListWorkloads {}

/// Input of `instances.list`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListInstances {
    /// Return only this tenant's instances.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Return only instances of this workload, given by ID or name.
    #[serde(default)]
    pub workload: Option<String>,
    /// Return only instances on this node, given by ID or name.
    #[serde(default)]
    pub node: Option<String>,
}

impl Check for ListInstances {}

/// Identifies an instance.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "InstanceSelector")]
pub struct OneInstance {
    /// The ID or name.
    pub instance: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for OneInstance {}

/// Input of `instances.logs`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "GetInstanceLogs")]
pub(crate) struct Logs {
    /// The ID or name.
    pub instance: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The name of an init task or a sidecar. Default: the main task.
    #[serde(default)]
    pub task: Option<String>,
    /// Keep streaming new output.
    #[serde(default)]
    pub follow: bool,
    /// Start with this many of the most recent lines.
    #[serde(default = "hundred")]
    #[schemars(range(min = 0, max = 100_000))]
    pub tail: u32,
}

fn hundred() -> u32 {
    100
}

impl Check for Logs {}

/// Input of `instances.signal`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "SignalInstance")]
pub(crate) struct Signal {
    /// The ID or name.
    pub instance: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The signal name, such as `HUP` or `SIGHUP`.
    pub signal: String,
}

impl Check for Signal {
    fn check(&self, at: &str, problems: &mut Problems) {
        signal::check(&self.signal, at, problems);
    }
}

/// The methods, in the order of their documentation.
pub(crate) fn all() -> Vec<Method> {
    [
        workload_methods(),
        rollout_methods(),
        instance_methods(),
        crate::volumes::methods::all(),
        crate::ops::methods::all(),
        vec![deploy::method(), verdict::method()],
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn workload_methods() -> Vec<Method> {
    let workload = resource("workload");
    let write = "compute:workloads:write";
    vec![
        Method::mutation("workloads", "apply", write, apply::apply)
            .summary(
                "Create or update a workload from its spec, or preview the change with a dry run.",
            )
            .rest(api::APPLY_WORKLOAD.verb, api::APPLY_WORKLOAD.path)
            .on(workload),
        api::LIST_WORKLOADS
            .listing("compute:workloads:read", read::list)
            .summary("List workloads.")
            .past()
            .watched(Watched::Records)
            .on(workload),
        api::GET_WORKLOAD
            .query("compute:workloads:read", read::get)
            .summary("Get a workload.")
            .past()
            .on(workload),
        api::GET_WORKLOAD_HISTORY
            .read("compute:workloads:read", past::workload)
            .summary("Get a workload's change history: what changed, when, and who requested it.")
            .on(workload),
        api::SCALE_WORKLOAD
            .mutation("compute:workloads:scale", change::scale)
            .summary("Set the number of instances of a workload.")
            .on(workload),
        api::START_WORKLOAD
            .mutation(write, change::start)
            .summary("Start a workload's stopped instances on their current nodes.")
            .on(workload),
        api::STOP_WORKLOAD
            .mutation(write, change::stop)
            .summary("Stop a workload's instances. They keep their allocations.")
            .on(workload),
        api::RESTART_WORKLOAD
            .mutation(write, change::restart)
            .summary("Restart a workload's instances in place, a few at a time.")
            .on(workload),
        api::REMOVE_WORKLOAD
            .mutation("compute:workloads:remove", change::remove)
            .summary("Remove a workload, after its agents have stopped its instances.")
            .destructive()
            .pinned("/version")
            .on(workload),
    ]
}

fn instance_methods() -> Vec<Method> {
    vec![
        api::LIST_INSTANCES.listing("compute:instances:read", instances::list)
            .summary("List the instances of all workloads, or of one.")
            .past()
            .watched(Watched::Records)
            .on(resource("instance")),
        api::GET_INSTANCE.query("compute:instances:read", instances::get)
            .summary("Get an instance.")
            .past()
            .on(resource("instance")),
        api::GET_INSTANCE_HISTORY.read("compute:instances:read", past::instance)
            .summary("Get an instance's change history: what changed, when, and who requested it.")
            .on(resource("instance")),
        Method::stream("instances", "logs", "compute:instances:logs", instances::logs)
            .summary("Read or follow an instance's log.")
            .rest(Verb::Get, "/instances/{instance}/logs")
            .on(resource("instance")),
        Method::mutation("instances", "signal", "compute:instances:signal", signal::signal)
            .summary(
                "Send a signal to an instance's process. The returned command succeeds when the \
                 signal is delivered.",
            )
            .rest(Verb::Post, "/instances/{instance}/signal")
            .on(resource("instance")),
        Method::mutation("instances", "setGrace", "compute:instances:signal", signal::set_grace)
            .summary("Set the grace period for a stop of an instance's current process in the next 10 minutes.")
            .rest(Verb::Post, "/instances/{instance}/grace")
            .on(resource("instance")),
    ]
}

fn rollout_methods() -> Vec<Method> {
    let workload = resource("workload");
    let write = "compute:workloads:write";
    vec![
        api::LIST_VERSIONS.query("compute:workloads:read", rollouts::list_versions)
            .summary("List the versions of a workload, with their specs and the results of their rollouts.")
            .on(workload),
        api::PAUSE_ROLLOUT.mutation(write, rollouts::pause)
            .summary("Pause the rollout in progress.")
            .on(workload),
        api::RESUME_ROLLOUT.mutation(write, rollouts::resume)
            .summary("Resume a paused rollout, or retry a halted one.")
            .on(workload),
        api::PROMOTE_CANARIES.mutation(write, rollouts::promote)
            .summary("Promote the canaries, so that the rollout replaces the old instances.")
            .on(workload),
        api::ROLL_BACK_WORKLOAD.mutation(write, rollouts::rollback)
            .summary("Roll back to the spec of an earlier version. The count is unchanged.")
            .on(workload),
    ]
}
