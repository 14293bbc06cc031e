//! Reads what a task's spec carries in its labels and in its driver's name.

use std::collections::BTreeSet;

pub use palisade_node_config::instance::{Role, Settings, instance_of};
use palisade_node_config::{disks::PAUSED_LABEL, instance::TASK_LABEL, wire};
use palisade_proto::agent::{InstanceSpec, NodeSpec};

use palisade_runner::LAST_ATTEMPT_LABEL;

use super::{Problem, TaskConfig};

/// The settings of a task. The agent starts none whose settings it cannot read.
#[must_use]
pub fn of(spec: &InstanceSpec) -> Settings {
    read(spec).unwrap_or_default()
}

/// The settings that the node must allow. A pull carries those of the instance that it prepares, and applies none.
pub(crate) fn to_admit(spec: &InstanceSpec) -> Settings {
    match spec.labels.get(wire::LABEL) {
        // If this agent cannot read them, the instance's start says so.
        Some(text) if spec.driver == wire::PULL_ONLY => {
            serde_json::from_str(text).unwrap_or_default()
        }
        _ => of(spec),
    }
}

pub(crate) fn read(spec: &InstanceSpec) -> Result<Settings, Problem> {
    wire::settings(&spec.driver, |key| spec.labels.get(key))
        .map_err(|why| Problem::new("UNSUPPORTED", why))
}

pub(crate) fn driver_name(spec: &InstanceSpec) -> String {
    wire::driver(&spec.driver).to_owned()
}

/// Whether an instance stays down after the agent has stopped it for lack of contact, as an exclusive task does.
pub(crate) fn runs_once(spec: &InstanceSpec) -> bool {
    spec.labels.contains_key("palisade.once")
}

/// Whether it belongs to a job.
pub(crate) fn is_task(spec: &InstanceSpec) -> bool {
    spec.labels.contains_key(TASK_LABEL)
}

/// What is particular to it, if it belongs to a job.
pub(crate) fn task(spec: &InstanceSpec) -> Option<TaskConfig> {
    let is_synced = !palisade_state::planted::named("task-files-not-synced");
    let writable = spec.mounts.iter().filter(|mount| !mount.read_only && is_synced);
    let has_request = spec.resources.is_some_and(|all| all.memory_request_bytes > 0);
    is_task(spec).then(|| TaskConfig {
        writable: writable.map(|mount| mount.host_path.clone().into()).collect(),
        oom_score_adj: if has_request { 500 } else { 1000 },
        is_last_attempt: spec.labels.contains_key(LAST_ATTEMPT_LABEL),
    })
}

/// Whether an instance would keep data in a `VOLUME` of its image, although all its data needs a standby.
pub(crate) fn refuses_image_volumes(spec: &InstanceSpec) -> bool {
    spec.labels.contains_key("palisade.noImageVolumes")
}

/// Returns a test for whether a task belongs to an instance that is offline only for a backup.
pub(crate) fn paused(node: &NodeSpec) -> impl Fn(&InstanceSpec) -> bool {
    let marked = node.instances.iter().filter(|one| one.labels.contains_key(PAUSED_LABEL));
    let ids: BTreeSet<&str> = marked.map(|one| one.id.as_str()).collect();
    move |task: &InstanceSpec| ids.contains(instance_of(&task.id))
}

/// Whether it is on the cluster network.
pub(crate) fn is_attached(spec: &InstanceSpec) -> bool {
    let settings = of(spec);
    settings.cluster_network && !settings.host.no_network
}

/// Whether its start must go through the network's start hook.
pub(crate) fn needs_rules(spec: &InstanceSpec) -> bool {
    let settings = of(spec);
    settings.cluster_network || !settings.private_ports.is_empty()
}
