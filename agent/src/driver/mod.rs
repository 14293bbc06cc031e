//! Drivers run instances on a node. Each operation is idempotent and addressed by instance id.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use palisade_proto::agent as wire;

use crate::fence::Fence;
pub use crate::{mask::SecretValue, system::Problem};

pub mod access;
pub mod attach;
pub mod conformance;
pub mod content;
pub mod docker;
mod end;
mod factory;
mod files;
pub(crate) mod frame;
pub(crate) mod given_secrets;
pub(crate) mod journal;
mod launch;
mod listeners;
pub mod log;
pub(crate) mod machine;
mod meter;
pub mod network;
pub(crate) mod prepare;
mod process;
mod secret;
pub(crate) mod segments;
pub mod settings;
mod shim_command;
mod signal;
mod size;
mod task_end;
pub(crate) mod tree;
mod user;
mod work;

pub use end::{Cause, End, Target};
pub(crate) use factory::create_all;
pub use factory::{DriverContext, DriverFactory};
pub(crate) use files::{
    ClientStreams, Ended, InstanceDir, RunConfig, RunState, RunnerConfig, read_json, write_json,
};
pub(crate) use launch::{LaunchError, exec_problem, not_enterable, resolve_command};
pub use meter::Meter;
pub(crate) use prepare::{PATH_DEFAULT, id_is_sound, passable};
pub use process::ProcessDriver;
pub(crate) use process::{boot_id_or_empty, root::allows_root};
pub use shim_command::ShimCommand;
pub use signal::SignalName;
pub(crate) use size::Size;
pub(crate) use task_end::TaskConfig;
pub(crate) use user::{User, is_default as is_default_user, isolated_uid, lookup as lookup_user};

/// What an instance's process is doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Process {
    /// Its directory is there, but it was never started.
    Prepared,
    /// It runs.
    Running {
        /// The process id.
        pid: u32,
        /// The start time by the node's clock, for display only.
        started_at_ms: u64,
    },
    /// It has exited.
    Ended(End),
}

/// The stored record of a stop request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StopAsked {
    /// The grace that was given.
    pub grace: Duration,
}

/// An instance as a driver sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// Its id.
    pub id: String,
    /// Which run of it this is; the first is 1.
    pub run: u32,
    /// The revision of the spec that it was started from.
    pub spec_version: u64,
    /// The fence of the allocation that it was started under.
    pub fence: Fence,
    /// The signal that asks it to stop.
    pub stop_signal: SignalName,
    /// How long it may take to stop.
    pub stop_grace: Duration,
    /// What its process is doing.
    pub process: Process,
    /// How long its process had run when it was inspected; zero if it is not running.
    pub ran_for: Duration,
    /// How often it was started again since its revision was first started.
    pub restarts: u32,
    /// A stop of this run was asked for.
    pub stop_asked: Option<StopAsked>,
}

/// What a driver knows about the current run in addition to [`Instance`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Details {
    /// How the run before it ended.
    pub previous_end: Option<End>,
    /// Limits of its spec that the node cannot enforce, each as `resource: reason`.
    pub not_enforced: Vec<String>,
    /// How many of its processes the kernel has killed for lack of memory.
    pub oom_kills: u64,
    /// The image that it was started from.
    pub image_digest: String,
    /// A problem that does not end the run, such as an engine that cannot be reached.
    pub warning: Option<Problem>,
    /// The driver cannot tell whether the run continues, for the reason in `warning`. It soon stops counting as healthy.
    pub is_unconfirmed: bool,
    /// The real paths of the node that it can write to; `None` if the driver cannot tell.
    pub writable_host_paths: Option<Vec<PathBuf>>,
    /// The paths at which its image keeps data that a replacement does not inherit.
    pub image_volumes: Vec<String>,
    /// Updates keep the data at those paths.
    pub(crate) keeps_image_volumes: bool,
    /// The engine's volumes at those paths; `None` until the driver has seen the container run.
    pub(crate) engine_volumes: Option<Vec<EngineVolume>>,
    /// The health check of its image, if its spec asks for that.
    pub(crate) image_check: Option<ImageCheck>,
    /// Its `postStart` hooks have yet to finish.
    pub(crate) awaits_hooks: bool,
    /// The ends in a runner's journal, or the outputs of a single task.
    pub tasks: palisade_runner::Report,
}

/// The volume that a container engine has made for a `VOLUME` of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EngineVolume {
    pub(crate) name: String,
    /// Where the container has it.
    pub(crate) path: String,
    /// Where the node has it.
    pub(crate) source: PathBuf,
}

/// An image's `HEALTHCHECK`, with the defaults of container engines.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct ImageCheck {
    pub(crate) command: Vec<String>,
    pub(crate) interval_ms: u64,
    pub(crate) timeout_ms: u64,
    pub(crate) start_period_ms: u64,
    pub(crate) retries: u32,
}

/// Where a port of an instance is reached from its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// At the instance's own address.
    Direct(SocketAddr),
    /// Through a proxy, which accepts connections even if the instance does not.
    Proxy(SocketAddr),
}

/// What to start.
#[derive(Clone, Debug)]
pub struct Start {
    /// The spec.
    pub spec: wire::InstanceSpec,
    /// The number of this run: one more than the last one.
    pub run: u32,
    /// How many runs of this revision ended by themselves before.
    pub restarts: u32,
    /// The node's name, for the environment.
    pub node: String,
    /// The values of the spec's `secret_env` variables. They are never written to a file (`SEC-12`).
    pub secrets: BTreeMap<String, SecretValue>,
}

/// What an instance uses now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time used since its start.
    pub cpu: Duration,
    /// Memory in use.
    pub memory_bytes: u64,
}

/// Runs instances. See the module documentation.
pub trait Driver: Send + Sync + 'static {
    /// Its name in instance specs.
    fn name(&self) -> &'static str;

    /// Starts a run, unless it was started before. Returns once its process exists or has failed to start. After a
    /// failure, inspection shows [`Process::Ended`] with [`Cause::NotStarted`].
    fn start(&self, start: Start) -> BoxFuture<'static, Result<(), Problem>>;

    /// Records the stop request, signals all processes of the run, and returns at once. The run ends when the last
    /// process exits. The caller kills it after the grace period.
    fn stop(
        &self,
        id: &str,
        signal: SignalName,
        grace: Duration,
    ) -> BoxFuture<'static, Result<(), Problem>>;

    /// Signals the main process only; `false` if it is not running. This is not a stop: nothing is recorded, and if the
    /// process exits, its restart policy applies.
    fn signal(&self, _id: &str, _signal: SignalName) -> BoxFuture<'static, Result<bool, Problem>> {
        let why = format!("the driver {} does not support signals", self.name());
        Box::pin(std::future::ready(Err(Problem::new("UNSUPPORTED", why))))
    }

    /// Whether it implements [`Driver::resize`]. If not, a change of CPU or memory replaces the instance.
    fn can_resize(&self) -> bool {
        false
    }

    /// Gives a running instance the `resources`, `cpus` and `memory_nodes` of this spec, unless it has them.
    /// `None`: the driver cannot.
    fn resize(
        &self,
        _spec: &wire::InstanceSpec,
    ) -> Option<BoxFuture<'static, Result<(), Problem>>> {
        None
    }

    /// Kills the instance and all its descendants at once.
    fn kill(&self, id: &str) -> BoxFuture<'static, Result<(), Problem>>;

    /// Inspects one instance; `None` if the driver has no record of it.
    fn inspect(&self, id: &str) -> BoxFuture<'static, Result<Option<Instance>, Problem>>;

    /// All instances that this driver has a record of.
    fn list(&self) -> BoxFuture<'static, Result<Vec<Instance>, Problem>>;

    /// The ids that [`Driver::list`] leaves out because [`Driver::inspect`] fails for them. They may still run.
    fn unreadable(&self) -> BoxFuture<'static, Result<Vec<String>, Problem>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Asks the kernel or the engine whether an instance of which there is no record still runs. If it does, returns how
    /// an operator stops it.
    fn find_unrecorded(&self, _id: &str) -> BoxFuture<'static, Result<Option<String>, Problem>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Completes when the current run has ended, or at once if there is none.
    fn ended(&self, id: &str) -> BoxFuture<'static, ()>;

    /// More about the current run.
    fn details(&self, _id: &str) -> BoxFuture<'static, Result<Details, Problem>> {
        Box::pin(std::future::ready(Ok(Details::default())))
    }

    /// Completes when [`Details::oom_kills`] exceeds `known`; never if the driver cannot tell.
    fn oom_killed(&self, _id: &str, _known: u64) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    /// Completes when the details of a running instance differ from `known`.
    fn details_changed(&self, id: &str, known: &Details) -> BoxFuture<'static, ()> {
        self.oom_killed(id, known.oom_kills)
    }

    /// Whether it can start instances now. New instances are placed only on nodes where this is true.
    fn is_available(&self) -> bool {
        true
    }

    /// Problems of the driver as a whole, which the agent reports as conditions of the node. It is called often.
    fn conditions(&self) -> Vec<Problem> {
        Vec::new()
    }

    /// The directories outside the agent's own in which it stores data. The node reports their free space.
    fn storage(&self) -> Vec<std::path::PathBuf> {
        Vec::new()
    }

    /// Whether this error of [`Driver::start`] only means "not yet", as during an image pull. The instance is then pending
    /// with that message, no failure is counted, and `start` is called again at once, so it should take about a second.
    fn is_pending(&self, _problem: &Problem) -> bool {
        false
    }

    /// Whether the instance counts as running only because its start got no response. Its health checks then fail.
    fn is_start_unconfirmed(&self, _id: &str) -> bool {
        false
    }

    /// Where to reach a port, given by its number on the node or in the instance. `None`: on the node's own addresses.
    fn endpoint(&self, _id: &str, _port: u16) -> Option<Endpoint> {
        None
    }

    /// The id of the running instance that has this address of its own.
    fn instance_at(&self, _address: std::net::IpAddr) -> Option<String> {
        None
    }

    /// The address of its own that a running instance has: the reverse of [`Driver::instance_at`].
    fn address_of(&self, _id: &str) -> Option<std::net::IpAddr> {
        None
    }

    /// The digest of the image that somebody has put under a tag on this node, unless it is the image with `digest`.
    fn moved_tag(
        &self,
        _tag: &str,
        _digest: &str,
    ) -> BoxFuture<'static, Result<Option<String>, Problem>> {
        Box::pin(async { Ok(None) })
    }

    /// Builds an image for the client of a tunnel. Dropping the future cancels the build.
    fn build_image<'a>(
        &'a self,
        _grant: palisade_node_config::builds::Grant,
        _tunnel: &'a mut palisade_tunnel::Tunnel,
    ) -> BoxFuture<'a, Result<(), palisade_tunnel::Failure>> {
        let why = format!("the driver {} does not support builds", self.name());
        Box::pin(std::future::ready(Err(palisade_tunnel::Failure::new("UNSUPPORTED", why))))
    }

    /// The socket of its container engine, while that is connected.
    fn engine_socket(&self) -> Option<String> {
        None
    }

    /// Whether it attaches instances to the cluster network, as [`network`] describes. This needs
    /// [`Driver::takes_settings`].
    fn joins_network(&self) -> bool {
        false
    }

    /// Why its instances cannot be on the cluster network, if the driver attaches instances to it.
    fn network_problem(&self) -> Option<String> {
        None
    }

    /// Removes what it created for a bridge of the cluster network that the node no longer needs.
    fn remove_network(&self, _bridge: &str) -> BoxFuture<'static, Result<(), Problem>> {
        Box::pin(async { Ok(()) })
    }

    /// What it uses, if that can be known.
    fn usage(&self, id: &str) -> BoxFuture<'static, Option<Usage>>;

    /// What it has used so far; `None` if it is not running.
    fn counters(&self, id: &str) -> BoxFuture<'static, Option<access::Counters>> {
        let usage = self.usage(id);
        Box::pin(async move { usage.await.map(access::Counters::from) })
    }

    /// The files from which the counters of the current run can be read. Without them, the agent calls
    /// [`Driver::counters`] for each reading.
    fn meter(&self, _id: &str) -> BoxFuture<'static, Option<Meter>> {
        Box::pin(std::future::ready(None))
    }

    /// Starts a user's command in a running instance, with no more rights than the instance has.
    fn spawn(
        &self,
        _id: &str,
        _command: access::Command,
    ) -> BoxFuture<'static, Result<access::Execution, Problem>> {
        access::unsupported(self.name(), "exec")
    }

    /// As [`Driver::spawn`], with another user, environment or directory.
    fn spawn_with(
        &self,
        _id: &str,
        _command: access::Command,
        _overrides: access::Overrides,
    ) -> BoxFuture<'static, Result<access::Execution, Problem>> {
        access::unsupported(self.name(), "exec with another user, environment or directory")
    }

    /// Reads or writes the files of a running instance as its root user, without running a program in it.
    fn files(
        &self,
        _id: &str,
        _action: access::FileAction,
        _path: &str,
    ) -> BoxFuture<'static, Result<access::Execution, Problem>> {
        access::unsupported(self.name(), "copying files")
    }

    /// Waits until a task whose start waits for a client has started, and returns its standard streams.
    fn attach(&self, _id: &str) -> BoxFuture<'static, Result<attach::Attachment, Problem>> {
        access::unsupported(self.name(), "attaching to a task")
    }

    /// Checks that a port is the instance's own, and returns a future that connects to it when it is awaited. It must
    /// never lead to another port of the node.
    fn forward(&self, _id: &str, _port: u16) -> BoxFuture<'static, Result<access::Dial, Problem>> {
        access::unsupported(self.name(), "port-forward")
    }

    /// Its log, for reading.
    fn logs(&self, id: &str, tail_lines: u32) -> Result<log::Reader, Problem>;

    /// Removes all traces of an instance that does not run.
    fn remove(&self, id: &str) -> BoxFuture<'static, Result<(), Problem>>;

    /// Runs a health check's command in the instance's environment, and returns its exit code.
    /// Dropping the future kills the command and all that it has started.
    fn exec(&self, id: &str, command: Vec<String>) -> BoxFuture<'static, Result<i32, Problem>>;

    /// As [`Driver::exec`], and also returns the last few kilobytes of the command's output.
    fn exec_output(
        &self,
        id: &str,
        command: Vec<String>,
    ) -> BoxFuture<'static, Result<(i32, Vec<u8>), Problem>> {
        let exec = self.exec(id, command);
        Box::pin(async move { Ok((exec.await?, Vec::new())) })
    }

    /// Whether it honours the mounts, files and secrets that [`content`] prepares.
    fn takes_content(&self) -> bool {
        false
    }

    /// Whether it reads [`settings::of`] a task, and either applies each setting or refuses the start. It then gets init
    /// tasks, sidecars and shared mounts too. This needs [`Driver::takes_content`] and a [`Driver::kill_target`].
    fn takes_settings(&self) -> bool {
        false
    }

    /// Deletes the scratch files of a job's task that will not run again, if this driver has it. Its log stays.
    fn drop_scratch(&self, _id: &str) -> BoxFuture<'static, Result<(), Problem>> {
        Box::pin(async { Ok(()) })
    }

    /// The node has a new spec with these tasks, of any driver. It must not block.
    fn follow(&self, _tasks: &[wire::InstanceSpec]) {}

    /// How a watchdog kills this instance. Only a driver that can say so gets instances with `disconnect.stopAfter` or
    /// `failover`.
    fn kill_target(&self, _spec: &wire::InstanceSpec) -> Option<Target> {
        None
    }

    /// Whether it can start instances whose environment holds secrets.
    fn takes_secrets(&self) -> bool {
        false
    }

    /// Per isolation feature, `enforced` or why it is not.
    fn isolation(&self) -> BTreeMap<String, String>;
}

/// A shared driver.
pub type SharedDriver = Arc<dyn Driver>;

/// Drivers by name.
pub type Drivers = Arc<BTreeMap<String, SharedDriver>>;
