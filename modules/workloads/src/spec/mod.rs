//! The spec of a workload: what a user writes.
//!
//! The types that will grow are `#[non_exhaustive]`. Create them by deserialising, or with [`WorkloadSpec::new`].
//!
//! Unknown fields are refused with the nearest known name; fields that later versions will know are
//! known here too, so that they are refused as "not supported yet" and never ignored.

mod app;
mod assignment;
mod autoscale;
mod availability;
mod backup;
mod check;
mod companions;
mod container;
mod credentials;
mod cron;
mod exemptions;
mod failover;
mod file_volumes;
mod files;
mod identity;
mod in_place;
mod lifecycle;
mod meaning;
mod mounts;
mod network;
mod options;
mod ports;
mod probes;
mod relations;
mod remote;
mod route_rules;
mod routes;
mod settings;
mod span;
mod storage;
mod uploads;

use std::collections::BTreeMap;

use palisade_contract::{
    SecretRef,
    node::{RestartMode, Wanted},
};
use palisade_scheduler::placement::{
    rules::{Affinity, PRIORITY_MAX, Rules},
    strategy::Strategy,
};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use app::AppMember;
pub use autoscale::AutoscaleSpec;
pub use availability::{Disconnect, DisruptionBudget, Keep, Mode};
pub use backup::{BackupConsistency, BackupSpec, Retention};
pub use companions::CompanionSpec;
pub use container::ContainerSettings;
pub(crate) use container::{DOCKER, PULL_SECRET};
pub use credentials::{CredentialsSpec, RequiresEntry, RequiresValue};
pub use cron::Cron;
pub use exemptions::{Exemption, Exemptions};
pub use failover::{FailoverSpec, FailoverValue};
pub use file_volumes::FileVolume;
pub use files::{FileEntry, FileValue};
pub use identity::IdentityTokenSpec;
pub(crate) use in_place::PREPARE_MS;
pub use in_place::{Build, UpdateStrategy};
pub use mounts::MountEntry;
pub use network::{NetworkEntry, NetworkId, NetworkKind};
pub use ports::Protocol;
pub(crate) use relations::RequirementValue;
pub use relations::{DiscoverySpec, Reload, Requirement};
pub use route_rules::{BasicAuthSpec, ForwardAuthSpec, RedirectSpec};
pub use routes::{RouteEntry, host_problem};
pub use settings::{ByteSize, Ulimit};
pub use span::Span;
pub use storage::SnapshotMode;

/// Instances that one workload may have.
pub const COUNT_MAX: u32 = 10_000;

/// A field that a later version will know.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Later(Value);

impl JsonSchema for Later {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Later".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "description": "Not supported yet. A spec that sets this field is rejected." })
    }
}

/// The specification of a workload: what to run, where, and how many instances.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct WorkloadSpec {
    /// The workload name from the request path. It must equal `name`. Omit it in spec files.
    #[serde(default, skip_serializing)]
    pub workload: Option<String>,
    /// The workload name, unique within its tenant: 1 to 63 lower-case letters, digits and hyphens,
    /// beginning and ending with a letter or digit.
    pub name: String,
    /// The tenant that owns the workload. If absent, the workload is cluster-scoped.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub tenant: String,
    /// The app that the workload belongs to. `palisade up` sets it. Omit it in spec files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<AppMember>,
    /// Number of instances, from 0 to 10,000. If absent, a new workload gets 1 and an existing one
    /// keeps its count. With `autoscale`, it applies only to a new workload.
    #[serde(default = "one")]
    #[schemars(range(min = 0, max = COUNT_MAX))]
    pub count: u32,
    /// Changes `count` with the load, between a minimum and a maximum. Default: a fixed count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<AutoscaleSpec>,
    /// `replicated` runs `count` instances, and `perNode` one on every matching node. Default: `replicated`.
    #[serde(default, skip_serializing_if = "Mode::is_default")]
    pub mode: Mode,
    /// The node pool to run in. Default: `default`.
    #[serde(default = "default_pool")]
    pub pool: String,
    /// The driver that runs the instances. Default: `docker` if `task.image` is set, otherwise `process`.
    #[serde(default = "default_driver")]
    pub driver: String,
    /// The program that each instance runs, and its environment.
    pub task: TaskSpec,
    /// Tasks that run to completion, in order, before the sidecars and the main task start. At most 8. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub init: Vec<CompanionSpec>,
    /// Tasks that start before the main task, are restarted if they exit, and stop after it. At most 8. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sidecars: Vec<CompanionSpec>,
    /// Ports assigned to each instance, at most 128. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortEntry>,
    /// `node` puts instances on ports of their nodes. `cluster` gives each container its own address on the cluster
    /// network, which is closed by default. Default: `node`.
    #[serde(default, skip_serializing_if = "NetworkKind::is_default")]
    pub network: NetworkKind,
    /// The named networks that it joins, at most 16. Their members reach each other on every port. Names are scoped to
    /// the app, or outside an app to the tenant. Default: in an app `default`, and otherwise none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<String, NetworkEntry>,
    /// The host names and TCP ports under which the ingress serves the workload, at most 100. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteEntry>,
    /// Resources of each instance, by resource plugin. The `cpumem` plugin takes `cpu-request` and
    /// `cpu-limit` (such as `0.5` or `500m`), and `memory-request` and `memory-limit` (such as
    /// `512MiB`). Requests are reserved on the node, and limits are enforced at run time. A limit
    /// without a request also sets the request, and a limit below the request is raised to it.
    /// A number requests so many units of a counted resource, such as `gpu: 1`.
    /// Default: no requests or limits.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resources: BTreeMap<String, Value>,
    /// Restricts the nodes that instances can run on. Default: any node in the pool.
    #[serde(default)]
    pub placement: Placement,
    /// The health check. If absent, an instance is healthy while its process runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// When and how quickly a process is restarted after it exits.
    #[serde(default)]
    pub restart: Restart,
    /// After so many restarts, an instance is treated as with `restart.mode: never`. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub max_restarts: Option<u32>,
    /// How a rolling update replaces old instances with new ones.
    #[serde(default)]
    pub update: UpdateSpec,
    /// The desired run state: `up`, or `offline` to stop the instances. Default: `up`.
    #[serde(default)]
    pub wanted: Wanted,
    /// The signal that asks an instance to stop. Default: `SIGTERM`.
    #[serde(default = "default_signal")]
    pub stop_signal: String,
    /// Time between the stop signal and `SIGKILL`. Default: `10s`.
    #[serde(default = "default_grace")]
    pub stop_grace: Span,
    /// How long an instance keeps running after it is listed as `stopping`, so that load balancers can drop it before it
    /// gets its stop signal. Default: `0s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown_delay: Option<Span>,
    /// The longest that an instance's stop signal waits for its requests through the ingress to end. Default: `30s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_timeout: Option<Span>,
    /// Labels of the workload, at most 64. Keys and values are limited to 253 bytes. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Higher priorities are placed first, and preempt lower ones when there is no capacity. Default: 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[schemars(range(min = -PRIORITY_MAX, max = PRIORITY_MAX))]
    pub priority: i64,
    /// What happens to an instance whose node is cut off. Default: it keeps running, and is replaced when the node is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disconnect: Option<Disconnect>,
    /// How many healthy instances a drain, a rebalance or a preemption may stop. Default: `maxUnavailable: 1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disruption_budget: Option<DisruptionBudget>,
    /// Names under which other workloads can require it, besides its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub provides: Vec<String>,
    /// The services that it uses. It starts even if they have no provider yet, unless it asks for a credential.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub requires: Vec<RequiresValue>,
    /// How it gives each consumer that asks a user of its own. Default: it issues no credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<CredentialsSpec>,
    /// Values for the providers of these names, which get them with its endpoints. Each name is also required.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub contributes: BTreeMap<String, BTreeMap<String, Value>>,
    /// The path of a JSON file with the contributions to each of these names. Each name is also provided.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub receives: BTreeMap<String, String>,
    /// How an instance learns that a file of `requires` or `receives` has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reload: Option<Reload>,
    /// Which instances others can find.
    #[serde(default, skip_serializing_if = "DiscoverySpec::is_default")]
    pub discovery: DiscoverySpec,
    /// When and how its volumes are backed up. Default: as `palisade cluster backups` says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSpec>,
    /// Keeps its images and a standby copy of its volumes on another node, which takes over if its node dies. That slows
    /// writes, and a takeover loses the last ones. It has no effect with `mode: perNode`. Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<FailoverValue>,
    /// How its volumes are kept for snapshots, unless it has `failover` or `mode: perNode`. An app has one setting for
    /// all its workloads, at its top level. Default: `plain`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<SnapshotMode>,
    /// With `failover` or instant snapshots, the disk space that each of its volumes takes at least. Set it for a program
    /// that allocates a large file at once, or checks the free space. A volume keeps the last value that it was given, so
    /// set `0` to end it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_volume_size: Option<ByteSize>,
    /// The defaults of Palisade 0.7.0 that it keeps. The cluster sets this field, and ignores a value that is sent. A
    /// stored spec without it keeps all of them. Omit it in spec files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exemptions: Exemptions,
}

/// The program that an instance runs, and its environment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(remote = "Self", rename_all = "camelCase", deny_unknown_fields)]
pub struct TaskSpec {
    /// The program and its first arguments. Optional with `image`, where it replaces the entrypoint.
    #[serde(default)]
    pub command: Vec<String>,
    /// Arguments appended to `command`. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// Environment variables, at most 500. A value is a string, or `{"secret": "name"}` to use a
    /// secret of the same tenant. The agent adds `PORT_<NAME>` for each port, and `PORT` if there
    /// is exactly one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, EnvValue>,
    /// The working directory. Default: the instance directory.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    /// The user to run as. Default: the image's user, or for a process the unprivileged user 65530. A process runs as
    /// root only on a node that allows it. An isolated tenant cannot set this field, because its instances always run as
    /// the tenant's own user.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// Files written before each start, by path: absolute in a container, and relative to its directory for a process.
    #[serde(rename = "files", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub file_entries: BTreeMap<String, FileValue>,
    /// The files that are only text, by path. After deserialisation they are not in `file_entries`.
    #[serde(skip)]
    pub files: BTreeMap<String, String>,
    /// Lets a container write to files of `files`, or to uploaded ones, by path. The first write makes a file a shared
    /// volume, whose mount the cluster adds to `mounts`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub file_volumes: BTreeMap<String, FileVolume>,
    /// The container image, such as `redis:7` or `registry.example.com/app@sha256:…`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Additional container settings.
    #[serde(default, skip_serializing_if = "ContainerSettings::is_default")]
    pub container: ContainerSettings,
    /// Not supported yet. Refer to secrets in `env`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets: Option<Later>,
    /// Named volumes and paths of the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<MountEntry>,
    /// Expand `${NAME}` and `${secret:name}` in `command`, `args`, `env` and `files`. `$${` is a literal `${`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expand: bool,
    /// A command that runs on the node before an instance first starts a version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<Build>,
    /// Signed tokens with which the task proves to outside systems who it is, by name, at most 8. Each is a file in the
    /// directory `$PALISADE_IDENTITY_DIR`, and has an `audience`, and optionally `ttl` and `env`. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub identity: BTreeMap<String, IdentityTokenSpec>,
}

/// The value of an environment variable.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum EnvValue {
    /// A literal string.
    Text(String),
    /// The value that a secret of the workload's tenant has when the process starts.
    Secret(SecretRef),
}

/// A port assigned to each instance.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "PortSpec")]
pub struct PortEntry {
    /// The port name, used by health checks and in the `PORT_<NAME>` variable.
    pub name: String,
    /// A fixed port on the node, which limits the workload to one instance per node. Default: a
    /// free port from the node's range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: Option<u16>,
    /// The port that the container listens on. Default: the same number as on the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65535))]
    pub container_port: Option<u16>,
    /// Use the lowest port that the image exposes (`EXPOSE`) as `containerPort`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_image: bool,
    /// `tcp` or `udp`. Default: `tcp`.
    #[serde(default, skip_serializing_if = "Protocol::is_tcp")]
    pub protocol: Protocol,
    /// The node's address on which a container's port is published. Other nodes do not learn of a port on a loopback
    /// address such as `127.0.0.1`. Default: all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<std::net::IpAddr>,
    /// Open it to all clients on a free port of the node, although it has a route or is on the cluster network. A port
    /// that sets `port` is always published.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub publish: bool,
    /// Only the cluster's nodes may connect to its port on the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
}

/// Restricts the nodes that instances can run on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[schemars(rename = "PlacementSpec")]
pub struct Placement {
    /// How to choose among eligible nodes: `auto` (the default), `spread`, `binpack`, `even`, `fill`, `each`,
    /// `global` or `drained`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub strategy: String,
    /// Labels that a node must have. Default: none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Names of the only nodes to use, at most 256. Default: all nodes in the pool.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub includes: Vec<String>,
    /// Names of nodes to avoid, at most 256. Default: none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub excludes: Vec<String>,
    /// The most instances on one node. For `fill` and `each`, the number of nodes to use. Default: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = COUNT_MAX))]
    pub limit: Option<u32>,
    /// Filters over `name`, `labels` and `facts` that a node must match, at most 16. Default: none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<String>,
    /// Workloads to run near or away from, and nodes to prefer, at most 16. Default: none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub affinity: Vec<Affinity>,
    /// Node labels over whose values the instances are balanced, the most important first, at most 4. Default: none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub spread: Vec<String>,
}

impl Placement {
    /// Whether its strategy needs to know the number of instances.
    pub(crate) fn counts_nodes(&self) -> bool {
        Strategy::parse(&self.strategy).is_ok_and(Strategy::counts_nodes)
    }

    /// What it says beyond the strategy, labels and names.
    pub(crate) fn rules(&self) -> Rules {
        let mut rules = Rules::default();
        rules.limit = self.limit.unwrap_or(0);
        rules.constraints.clone_from(&self.constraints);
        rules.affinity.clone_from(&self.affinity);
        rules.spread.clone_from(&self.spread);
        rules
    }
}

/// A port, given by name or number.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum PortRef {
    /// The name of an entry in `ports`.
    Name(String),
    /// A port number on the node.
    Number(u16),
}

/// A health check. Set exactly one of `http`, `tcp` and `exec`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "HealthSpec")]
pub struct Health {
    /// Passes if an HTTP GET returns a status from 200 to 399.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpProbe>,
    /// Passes if a TCP connection is accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<TcpProbe>,
    /// Passes if a command exits with code 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exec: Option<ExecProbe>,
    /// Time between probes. Default: `5s`.
    #[serde(default = "Span::five_seconds")]
    pub interval: Span,
    /// Time limit for one probe. Default: `2s`.
    #[serde(default = "Span::two_seconds")]
    pub timeout: Span,
    /// Time after a start during which failed probes are ignored. Default: `10s`.
    #[serde(default = "Span::ten_seconds")]
    pub start_period: Span,
    /// Consecutive successes needed to mark the instance healthy, from 1 to 100. Default: 1.
    #[serde(default = "one")]
    #[schemars(range(min = 1, max = 100))]
    pub healthy_threshold: u32,
    /// Consecutive failures needed to mark the instance unhealthy, from 1 to 100. Default: 3.
    #[serde(default = "three")]
    #[schemars(range(min = 1, max = 100))]
    pub unhealthy_threshold: u32,
    /// Restart an instance that has been unhealthy for this long. Default: never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_after: Option<Span>,
}

/// Passes if an HTTP GET returns a status from 200 to 399.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct HttpProbe {
    /// The port to probe: the name of an entry in `ports`, or a number.
    pub port: PortRef,
    /// The request path, starting with `/`. Default: `/`.
    #[serde(default = "root_path")]
    pub path: String,
    /// Use HTTPS. The certificate is not verified.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tls: bool,
    /// Request headers. `Host` also sets the TLS server name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
}

/// Passes if a TCP connection is accepted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TcpProbe {
    /// The port to probe: the name of an entry in `ports`, or a number.
    pub port: PortRef,
}

/// Passes if a command exits with code 0.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ExecProbe {
    /// The program and its arguments.
    pub command: Vec<String>,
}

/// When and how quickly a process is restarted after it exits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[schemars(rename = "RestartSpec")]
pub struct Restart {
    /// Which exits cause a restart. Default: `always`.
    pub mode: RestartMode,
    /// Delay before the first restart. Default: `500ms`.
    pub backoff_initial: Span,
    /// Maximum delay between restarts. Default: `1m`.
    pub backoff_max: Span,
    /// Number of exits within `crashLoopWindow` that count as a crash loop. Default: 5.
    #[schemars(range(min = 1, max = 1000))]
    pub crash_loop_threshold: u32,
    /// The period over which exits are counted to detect a crash loop. Default: `10m`.
    pub crash_loop_window: Span,
}

/// How a rolling update replaces old instances with new ones.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct UpdateSpec {
    /// Maximum number of instances above `count` during an update. Default: 1.
    #[schemars(range(min = 0, max = COUNT_MAX))]
    pub max_surge: u32,
    /// Maximum number of instances below `count` that can be unavailable during an update. It
    /// cannot be 0 if `maxSurge` is 0. Default: 0.
    #[schemars(range(min = 0, max = COUNT_MAX))]
    pub max_unavailable: u32,
    /// Time that a new instance has to become healthy before the rollout halts. Default: `5m`.
    pub health_deadline: Span,
    /// Time that a new instance must stay healthy, without a restart, before it replaces an old
    /// one. Default: `10s`.
    pub min_healthy: Span,
    /// Once one new instance has stayed healthy for `minHealthy`, the others only have to become healthy, and up to this
    /// many start at a time where they fit beside the old ones. Default: each instance waits for `minHealthy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = COUNT_MAX))]
    pub wave_size: Option<u32>,
    /// `rolling` or `inPlace`. Default: `inPlace` where a new instance cannot run beside an old one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strategy: Option<UpdateStrategy>,
    /// Not supported yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub order: Option<Later>,
    /// Number of canary instances to start alongside the old ones. The rollout then waits for
    /// `promote`. Default: 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = COUNT_MAX))]
    pub canary: Option<u32>,
    /// The percentage of requests through the ingress that the canaries get until they are promoted. Default: each gets
    /// as many as an old instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 100))]
    pub canary_traffic: Option<u32>,
    /// Whether a halted rollout reverts to the last good version. Default: only if it fails an app's deploy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_revert: Option<bool>,
    /// Not supported yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manual_promote: Option<Later>,
}

fn one() -> u32 {
    1
}

fn three() -> u32 {
    3
}

fn default_pool() -> String {
    "default".to_owned()
}

fn default_driver() -> String {
    "process".to_owned()
}

fn default_signal() -> String {
    "SIGTERM".to_owned()
}

fn default_grace() -> Span {
    Span::ten_seconds()
}

fn root_path() -> String {
    "/".to_owned()
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands out references")]
fn is_zero(number: &i64) -> bool {
    *number == 0
}

impl Default for Restart {
    fn default() -> Self {
        Self {
            mode: RestartMode::Always,
            backoff_initial: Span::of_ms(500),
            backoff_max: Span::of_ms(60_000),
            crash_loop_threshold: 5,
            crash_loop_window: Span::of_ms(600_000),
        }
    }
}

impl Default for UpdateSpec {
    fn default() -> Self {
        Self {
            max_surge: 1,
            max_unavailable: 0,
            health_deadline: Span::of_ms(300_000),
            min_healthy: Span::ten_seconds(),
            wave_size: None,
            strategy: None,
            order: None,
            canary: None,
            canary_traffic: None,
            auto_revert: None,
            manual_promote: None,
        }
    }
}

impl TaskSpec {
    /// The variables that are texts.
    #[must_use]
    pub fn texts(&self) -> BTreeMap<String, String> {
        let text = |(name, value): (&String, &EnvValue)| match value {
            EnvValue::Text(text) => Some((name.clone(), text.clone())),
            EnvValue::Secret(_) => None,
        };
        self.env.iter().filter_map(text).collect()
    }

    /// The secrets that it uses, by their keys in an instance's `secret_env`.
    pub fn secrets(&self) -> impl Iterator<Item = (&String, &SecretRef)> {
        let variables = self.env.iter().filter_map(|(name, value)| match value {
            EnvValue::Secret(secret) => Some((name, secret)),
            EnvValue::Text(_) => None,
        });
        variables.chain(self.container.pull_secret.as_ref().map(|secret| (&*PULL_SECRET, secret)))
    }
}

impl WorkloadSpec {
    /// A spec with the defaults of a file that has only `name` and `task`.
    #[must_use]
    pub fn new(name: impl Into<String>, task: TaskSpec) -> Self {
        Self {
            workload: None,
            name: name.into(),
            tenant: String::new(),
            app: None,
            count: 1,
            autoscale: None,
            mode: Mode::default(),
            pool: default_pool(),
            driver: if task.image.is_some() { DOCKER.to_owned() } else { default_driver() },
            task,
            init: Vec::new(),
            sidecars: Vec::new(),
            ports: Vec::new(),
            network: NetworkKind::default(),
            networks: BTreeMap::new(),
            routes: Vec::new(),
            resources: BTreeMap::new(),
            placement: Placement::default(),
            health: None,
            restart: Restart::default(),
            max_restarts: None,
            update: UpdateSpec::default(),
            wanted: Wanted::default(),
            stop_signal: default_signal(),
            stop_grace: default_grace(),
            shutdown_delay: None,
            drain_timeout: None,
            labels: BTreeMap::new(),
            priority: 0,
            disconnect: None,
            disruption_budget: None,
            provides: Vec::new(),
            requires: Vec::new(),
            credentials: None,
            contributes: BTreeMap::new(),
            receives: BTreeMap::new(),
            reload: None,
            discovery: DiscoverySpec::default(),
            backup: None,
            failover: None,
            snapshots: None,
            min_volume_size: None,
            exemptions: None,
        }
    }

    /// `shutdownDelay` in milliseconds.
    #[must_use]
    pub fn shutdown_delay_ms(&self) -> u64 {
        self.shutdown_delay.as_ref().map_or(0, Span::ms)
    }
}
