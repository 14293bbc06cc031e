//! Released types that are closed, and so cannot grow. Each converts to and from its open successor, which the rest of
//! the code uses. They lack whatever was added after release 0.2.0.
#![expect(deprecated, reason = "this file defines them")]
#![expect(missing_docs, reason = "their successors describe the fields")]

use std::{collections::BTreeMap, sync::Arc};

use palisade_contract::{
    Check, Context, InstanceId, MethodContext, NodeId, Problems, Result, SecretRef, WorkloadId,
    instance_options::PullPolicy,
    node::{HealthCheck, RestartPolicy, Wanted},
    ports::{Misfit, PortRequest},
};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    apps::{Current, Desired, start_removal},
    directory::{Member, PublishedWorkload, ResidentGroup, WorkloadDirectory},
    methods::{Start, WorkloadPlan},
    spec::*,
    status::WorkloadStatus,
    versions::Change,
    volumes::status::VolumeState,
};

#[deprecated(note = "use VolumeStatus")]
#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VolumeRecord {
    pub id: String,
    pub name: String,
    pub tenant: String,
    pub instance: String,
    pub node: Option<NodeId>,
    pub node_name: String,
    pub state: VolumeState,
    pub message: String,
    pub created_at: String,
    pub revision: u64,
}

#[deprecated(note = "use WorkloadSpec")]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(from = "WorkloadSpec", into = "WorkloadSpec")]
pub struct Spec {
    pub workload: Option<String>,
    pub name: String,
    pub tenant: String,
    pub count: u32,
    pub mode: Mode,
    pub pool: String,
    pub driver: String,
    pub task: Task,
    pub ports: Vec<PortSpec>,
    pub resources: BTreeMap<String, Value>,
    pub placement: Placement,
    pub health: Option<Health>,
    pub restart: Restart,
    pub update: Update,
    pub wanted: Wanted,
    pub stop_signal: String,
    pub stop_grace: Span,
    pub shutdown_delay: Option<Span>,
    pub labels: BTreeMap<String, String>,
    pub priority: i64,
    pub disconnect: Option<Disconnect>,
    pub disruption_budget: Option<DisruptionBudget>,
    pub provides: Vec<String>,
    pub requires: Vec<RequirementValue>,
    pub contributes: BTreeMap<String, BTreeMap<String, Value>>,
    pub receives: BTreeMap<String, String>,
    pub reload: Option<Reload>,
    pub discovery: DiscoverySpec,
}

#[deprecated(note = "use TaskSpec")]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(from = "TaskSpec", into = "TaskSpec")]
pub struct Task {
    pub command: Vec<String>,
    pub args: Vec<String>,
    pub env: BTreeMap<String, EnvValue>,
    pub working_dir: String,
    pub user: String,
    pub file_entries: BTreeMap<String, FileValue>,
    pub files: BTreeMap<String, String>,
    pub image: Option<String>,
    pub container: ContainerSpec,
    pub secrets: Option<Later>,
    pub mounts: Vec<MountSpec>,
    pub expand: bool,
    pub build: Option<Build>,
}

#[deprecated(note = "use ContainerSettings")]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(from = "ContainerSettings", into = "ContainerSettings")]
pub struct ContainerSpec {
    pub pull: PullPolicy,
    pub pull_secret: Option<SecretRef>,
    pub init: bool,
    pub host_network: bool,
    pub privileged: bool,
    pub cap_add: Vec<String>,
    pub devices: Vec<String>,
}

#[deprecated(note = "use MountEntry")]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(from = "MountEntry", into = "MountEntry")]
pub struct MountSpec {
    pub volume: Option<String>,
    pub host_path: Option<String>,
    pub path: String,
    pub read_only: bool,
}

#[deprecated(note = "use PortEntry")]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(from = "PortEntry", into = "PortEntry")]
pub struct PortSpec {
    pub name: String,
    pub port: Option<u16>,
    pub container_port: Option<u16>,
}

#[deprecated(note = "use UpdateSpec")]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(from = "UpdateSpec", into = "UpdateSpec")]
pub struct Update {
    pub max_surge: u32,
    pub max_unavailable: u32,
    pub health_deadline: Span,
    pub min_healthy: Span,
    pub strategy: Option<UpdateStrategy>,
    pub order: Option<Later>,
    pub canary: Option<u32>,
    pub auto_revert: Option<bool>,
    pub manual_promote: Option<Later>,
}

/// Converts both ways: the plain fields, then those that hold a list. `$rest` has the fields that the successor has gained.
macro_rules! convert {
    ($old:ident, $new:ident, $rest:expr, [$($field:ident)*], [$($list:ident)*]) => {
        impl From<$new> for $old {
            fn from(new: $new) -> Self {
                Self { $($field: new.$field.into(),)* $($list: new.$list.into_iter().map(Into::into).collect(),)* }
            }
        }

        #[allow(clippy::field_reassign_with_default, reason = "it keeps the fields that are gained")]
        impl From<$old> for $new {
            fn from(old: $old) -> Self {
                let mut new = $rest;
                $(new.$field = old.$field.into();)*
                $(new.$list = old.$list.into_iter().map(Into::into).collect();)*
                new
            }
        }
    };
}

convert!(Spec, WorkloadSpec, Self::new("", TaskSpec::default()), [
    workload name tenant count mode pool driver task resources placement health restart update wanted stop_signal stop_grace
    shutdown_delay labels priority disconnect disruption_budget provides contributes receives reload discovery
], [ports requires]);
convert!(Task, TaskSpec, Self::default(), [
    command args env working_dir user file_entries files image container secrets expand build
], [mounts]);
convert!(ContainerSpec, ContainerSettings, Self::default(), [
    pull pull_secret init host_network privileged cap_add devices
], []);
convert!(MountSpec, MountEntry, Self::default(), [volume host_path path read_only], []);
convert!(PortSpec, PortEntry, Self::default(), [name port container_port], []);
convert!(Update, UpdateSpec, Self::default(), [
    max_surge max_unavailable health_deadline min_healthy strategy order canary auto_revert manual_promote
], []);

impl Default for Spec {
    fn default() -> Self {
        WorkloadSpec::new("", TaskSpec::default()).into()
    }
}

impl Default for Task {
    fn default() -> Self {
        TaskSpec::default().into()
    }
}

impl Default for PortSpec {
    fn default() -> Self {
        PortEntry::default().into()
    }
}

impl Default for Update {
    fn default() -> Self {
        UpdateSpec::default().into()
    }
}

impl Check for Update {
    fn check(&self, at: &str, problems: &mut Problems) {
        UpdateSpec::from(self.clone()).check(at, problems);
    }
}

impl Check for Task {
    fn check(&self, at: &str, problems: &mut Problems) {
        TaskSpec::from(self.clone()).check(at, problems);
    }
}

impl Check for Spec {
    fn check(&self, at: &str, problems: &mut Problems) {
        self.open().check(at, problems);
    }
}

#[rustfmt::skip]
impl Task {
    pub fn texts(&self) -> BTreeMap<String, String> { TaskSpec::from(self.clone()).texts() }
    pub fn secrets(&self) -> impl Iterator<Item = (&String, &SecretRef)> {
        secrets_in(&self.env, self.container.pull_secret.as_ref())
    }
}

#[rustfmt::skip]
impl Spec {
    fn open(&self) -> WorkloadSpec { self.clone().into() }
    pub fn is_per_node(&self) -> bool { self.open().is_per_node() }
    pub fn is_exclusive(&self) -> bool { self.open().is_exclusive() }
    pub fn can_surge(&self) -> bool { self.open().can_surge() }
    pub fn same_meaning(&self, other: &Self) -> bool { self.open().same_meaning(&other.open()) }
    pub fn same_template(&self, other: &Self) -> bool { self.open().same_template(&other.open()) }
    pub fn same_process(&self, other: &Self) -> bool { self.open().same_process(&other.open()) }
    pub fn shutdown_delay_ms(&self) -> u64 { self.open().shutdown_delay_ms() }
    pub fn port_requests(&self) -> Vec<PortRequest> { self.open().port_requests() }
    pub fn wanted_driver(&self) -> String { self.open().wanted_driver() }
    pub fn argv(&self) -> Vec<String> { self.open().argv() }
    pub fn restart_policy(&self) -> RestartPolicy { self.open().restart_policy() }
    pub fn health_check(&self, ports: &BTreeMap<String, u16>) -> Option<HealthCheck> { self.open().health_check(ports) }
    pub fn provisions(&self) -> std::collections::BTreeSet<String> { self.open().provisions() }
    pub fn requirements(&self) -> Vec<Requirement> { self.open().requirements() }
    pub fn has_relations(&self) -> bool { self.open().has_relations() }
    pub fn is_related(&self) -> bool { self.open().is_related() }
}

#[deprecated(note = "read the JSON of the REST API")]
#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadRecord {
    pub id: WorkloadId,
    pub name: String,
    pub tenant: String,
    pub pool: String,
    pub version: u64,
    pub wanted: Wanted,
    pub count: u32,
    pub spec: Spec,
    pub created_at: String,
    pub updated_at: String,
    pub status: WorkloadStatus,
    pub revision: u64,
}

#[deprecated(note = "read the JSON of the REST API")]
#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
#[schemars(rename = "WorkloadChangeResult")]
pub struct Applied {
    #[serde(flatten)]
    pub workload: WorkloadRecord,
    pub change: Change,
    pub plan: Plan,
}

#[deprecated(note = "use WorkloadPlan")]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(rename = "WorkloadPlan")]
pub struct Plan {
    pub stay: Vec<String>,
    pub restart: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resize: Vec<String>,
    pub halt: Vec<String>,
    pub resume: Vec<String>,
    pub start: Vec<Start>,
    pub replace: Vec<String>,
    pub stop: Vec<String>,
    pub misfits: Vec<Misfit>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl From<WorkloadPlan> for Plan {
    fn from(plan: WorkloadPlan) -> Self {
        let WorkloadPlan {
            stay,
            restart,
            resize,
            halt,
            resume,
            start,
            replace,
            stop,
            misfits,
            warnings,
        } = plan;
        let warnings = warnings.into_texts();
        Self { stay, restart, resize, halt, resume, start, replace, stop, misfits, warnings }
    }
}

impl Desired {
    #[deprecated(note = "use Desired::deploy")]
    pub fn apply(&self, cx: &MethodContext, tx: &mut Tx, assumed: &[String]) -> Result<Plan> {
        Ok(self.deploy(cx, tx, assumed)?.into())
    }
}

#[deprecated(note = "use apps::start_removal")]
pub fn remove(cx: &MethodContext, tx: &mut Tx, current: &Current) -> Result<Plan> {
    Ok(start_removal(cx, tx, current)?.into())
}

#[deprecated(note = "use PublishedWorkload")]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Published {
    pub spec: Spec,
    pub members: Vec<Member>,
}

#[deprecated(note = "use ResidentGroup")]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Resident {
    pub spec: Spec,
    pub instances: Vec<InstanceId>,
}

#[deprecated(note = "use WorkloadDirectory")]
pub trait Directory: Send + Sync {
    fn workload(&self, view: &View, tenant: &str, name: &str) -> Result<Option<Published>>;
    fn on_node(&self, view: &View, node: &NodeId) -> Result<Vec<Resident>>;
    fn spec_bytes(&self, cx: &Context, view: &View, node: &NodeId) -> Result<usize>;
}

struct Converted(Arc<dyn WorkloadDirectory>);

impl Directory for Converted {
    fn workload(&self, view: &View, tenant: &str, name: &str) -> Result<Option<Published>> {
        let convert = |found: PublishedWorkload| Published {
            spec: found.spec.into(),
            members: found.members,
        };
        Ok(self.0.workload(view, tenant, name)?.map(convert))
    }

    fn on_node(&self, view: &View, node: &NodeId) -> Result<Vec<Resident>> {
        let convert =
            |group: ResidentGroup| Resident { spec: group.spec.into(), instances: group.instances };
        Ok(self.0.on_node(view, node)?.into_iter().map(convert).collect())
    }

    fn spec_bytes(&self, cx: &Context, view: &View, node: &NodeId) -> Result<usize> {
        self.0.spec_bytes(cx, view, node)
    }
}

pub(crate) fn provide(cx: &Context, directory: Arc<dyn WorkloadDirectory>) -> Result<()> {
    cx.provide::<dyn Directory>(Arc::new(Converted(directory)))
}

#[deprecated(note = "use task::OneOff")]
pub mod tasks {
    use palisade_contract::{
        Context, InstanceId, Problems, Result, instance_options::InstanceOptions,
        node::InstanceSpec, ports::Demand, tenants::Amounts,
    };
    use palisade_state::{Tx, View};

    use super::Spec;
    use crate::task::OneOff;

    pub fn check(spec: &Spec, at: &str, problems: &mut Problems) {
        OneOff::new(&spec.open()).check(at, problems);
        // `instance` gives it no volumes.
        if let Some(position) = spec.task.mounts.iter().position(|mount| mount.volume.is_some()) {
            let message = "is only for workloads; a task can mount a hostPath";
            problems.add(format!("{at}/task/mounts/{position}/volume"), message);
        }
    }

    pub fn admit(cx: &Context, tx: &mut Tx, spec: &Spec) -> Result<()> {
        OneOff::new(&spec.open()).admit(cx, tx)
    }

    pub fn instance(
        cx: &Context,
        view: &View,
        spec: &Spec,
        name: &str,
        digest: &str,
    ) -> Result<(InstanceSpec, InstanceOptions)> {
        OneOff::new(&spec.open()).instance(cx, view, name, digest)
    }

    pub fn demand(_: &Context, spec: &Spec, id: &InstanceId) -> Demand {
        OneOff::new(&spec.open()).demand(id)
    }

    pub fn amounts(_: &Context, spec: &Spec) -> Amounts {
        OneOff::new(&spec.open()).amounts()
    }

    pub fn uses_secret(spec: &Spec, name: &str) -> bool {
        OneOff::new(&spec.open()).uses_secret(name)
    }
}
