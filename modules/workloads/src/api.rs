//! The methods that the CLI and the console call, with their requests and responses.

use palisade_contract::{
    Verb,
    changes::Changes,
    endpoint::{Endpoint, Page},
    node::InstancePhase,
    verdict::Verdict,
};
use serde_json::Value;

pub use crate::{
    apps::tags::MovedTags,
    methods::apply::ChangeResponse,
    methods::plan::{Start, WorkloadPlan},
    methods::rollouts::{Rollback, WorkloadVersion, WorkloadVersions},
    methods::verdict::GetWorkloadVerdict,
    methods::warnings::{WarningCode, Warnings},
    methods::{ListInstances, ListWorkloads, OneInstance, OneWorkload, Scale, StartWorkload},
    records::origins::Origin,
    records::{Halt, Phase, Revert},
    routing::RouteStatus,
    status::WorkloadStatus,
    status::autoscale::AutoscaleStatus,
    status::condition::WorkloadCondition,
    status::progress::{RolloutState, RolloutStatus},
    status::responses::{
        ExitRecord, InstanceCondition, InstanceRecord, InstanceResponse, WorkloadResponse,
    },
    versions::Change,
    volumes::methods::{ListVolumes, OneVolume},
    volumes::status::{VolumePhase, VolumeStatus},
};

/// `instances.get`.
pub static GET_INSTANCE: Endpoint<OneInstance, InstanceResponse> =
    Endpoint::new("instances.get", Verb::Get, "/instances/{instance}");

/// `instances.history`.
pub static GET_INSTANCE_HISTORY: Endpoint<OneInstance, Changes> =
    Endpoint::new("instances.history", Verb::Get, "/instances/{instance}/history");

/// `instances.list`.
pub static LIST_INSTANCES: Endpoint<ListInstances, Page<InstanceResponse>> =
    Endpoint::new("instances.list", Verb::Get, "/instances");

/// `volumes.get`.
pub static GET_VOLUME: Endpoint<OneVolume, VolumeStatus> =
    Endpoint::new("volumes.get", Verb::Get, "/volumes/{volume}");

/// `volumes.list`.
pub static LIST_VOLUMES: Endpoint<ListVolumes, Page<VolumeStatus>> =
    Endpoint::new("volumes.list", Verb::Get, "/volumes");

/// `workloads.get`.
pub static GET_WORKLOAD: Endpoint<OneWorkload, WorkloadResponse> =
    Endpoint::new("workloads.get", Verb::Get, "/workloads/{workload}");

/// `workloads.history`.
pub static GET_WORKLOAD_HISTORY: Endpoint<OneWorkload, Changes> =
    Endpoint::new("workloads.history", Verb::Get, "/workloads/{workload}/history");

/// `workloads.list`.
pub static LIST_WORKLOADS: Endpoint<ListWorkloads, Page<WorkloadResponse>> =
    Endpoint::new("workloads.list", Verb::Get, "/workloads");

/// `workloads.pause`.
pub static PAUSE_ROLLOUT: Endpoint<OneWorkload, ChangeResponse> =
    Endpoint::new("workloads.pause", Verb::Post, "/workloads/{workload}/pause");

/// `workloads.promote`.
pub static PROMOTE_CANARIES: Endpoint<OneWorkload, ChangeResponse> =
    Endpoint::new("workloads.promote", Verb::Post, "/workloads/{workload}/promote");

/// `workloads.remove`.
pub static REMOVE_WORKLOAD: Endpoint<OneWorkload, ChangeResponse> =
    Endpoint::new("workloads.remove", Verb::Delete, "/workloads/{workload}");

/// `workloads.restart`.
pub static RESTART_WORKLOAD: Endpoint<StartWorkload, ChangeResponse> =
    Endpoint::new("workloads.restart", Verb::Post, "/workloads/{workload}/restart");

/// `workloads.resume`.
pub static RESUME_ROLLOUT: Endpoint<OneWorkload, ChangeResponse> =
    Endpoint::new("workloads.resume", Verb::Post, "/workloads/{workload}/resume");

/// `workloads.rollback`.
pub static ROLL_BACK_WORKLOAD: Endpoint<Rollback, ChangeResponse> =
    Endpoint::new("workloads.rollback", Verb::Post, "/workloads/{workload}/rollback");

/// `workloads.scale`.
pub static SCALE_WORKLOAD: Endpoint<Scale, ChangeResponse> =
    Endpoint::new("workloads.scale", Verb::Post, "/workloads/{workload}/scale");

/// `workloads.start`.
pub static START_WORKLOAD: Endpoint<StartWorkload, ChangeResponse> =
    Endpoint::new("workloads.start", Verb::Post, "/workloads/{workload}/start");

/// `workloads.stop`.
pub static STOP_WORKLOAD: Endpoint<OneWorkload, ChangeResponse> =
    Endpoint::new("workloads.stop", Verb::Post, "/workloads/{workload}/stop");

/// `workloads.verdict`.
pub static GET_VERDICT: Endpoint<GetWorkloadVerdict, Verdict> =
    Endpoint::new("workloads.verdict", Verb::Get, "/workloads/{workload}/verdict");

/// `workloads.versions`.
pub static LIST_VERSIONS: Endpoint<OneWorkload, WorkloadVersions> =
    Endpoint::new("workloads.versions", Verb::Get, "/workloads/{workload}/versions");

/// `workloads.apply`. Its request is a user's spec, which a client sends as it was written.
pub static APPLY_WORKLOAD: Endpoint<Value, ChangeResponse> =
    Endpoint::new("workloads.apply", Verb::Put, "/workloads/{workload}");

impl std::ops::Deref for InstanceResponse {
    type Target = InstanceRecord;

    fn deref(&self) -> &InstanceRecord {
        &self.record
    }
}

impl InstanceResponse {
    /// The phases in which its process can run, the best first.
    pub const RUNNING_PHASES: [InstancePhase; 3] =
        [InstancePhase::Healthy, InstancePhase::Unhealthy, InstancePhase::Starting];

    /// Whether it is in one of these phases.
    pub fn is_running(&self) -> bool {
        Self::RUNNING_PHASES.iter().any(|phase| self.status.phase == *phase)
    }

    /// Whether it has a process that a signal can reach.
    pub fn has_process(&self) -> bool {
        self.status.pid.is_some()
            && (self.is_running() || self.status.phase == InstancePhase::Stopping)
    }
}

impl WorkloadResponse {
    /// Whether it has an init task or a sidecar of this name.
    pub fn has_task(&self, name: &str) -> bool {
        self.spec.init.iter().chain(&self.spec.sidecars).any(|task| task.name == name)
    }
}

impl VolumeStatus {
    /// The volume that has this name. One that is being deleted has given its name up.
    pub fn find<'a>(all: &'a [Self], name: &str) -> Option<&'a Self> {
        all.iter().find(|volume| volume.name == name && volume.phase != VolumePhase::Deleting)
    }
}

impl WarningCode {
    /// Whether it applies to most changes, so that only a diff shows it.
    pub fn is_routine(self) -> bool {
        matches!(self, Self::DiscardsFiles | Self::PluginNotAsked)
    }
}
