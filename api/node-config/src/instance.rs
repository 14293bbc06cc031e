//! The settings of an instance that the agent protocol's messages have no field for.
//!
//! [`crate::wire`] says how they travel.
//!
//! An init task or a sidecar is a *companion*. An agent gets each as an entry of its own among the node's instances, with
//! an id from [`companion_id`], in the order in which they start.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};

pub use crate::wire::LABEL;
use crate::{
    container::{DeviceRequest, LifecycleHook, RemoteVolume},
    wire::Level,
};

/// The label of a task that runs without one of its limits only if its node allows that.
pub const BINDING_LIMITS_LABEL: &str = "palisade.binding-limits";

/// Follows the driver's name in the spec of an instance that has [`Settings`]. It implies the earlier suffixes.
pub const SUFFIX: &str = Level::Settings.suffix();

/// The name of the companion with [`Role::Network`]. No task can have this name.
pub const NETWORK: &str = "_network";

/// The code in the status of an instance that has yet to pass the health check of its image.
pub const IMAGE_HEALTH_CHECK: &str = "IMAGE_HEALTH_CHECK";

/// The code in the status of an instance that has data at a `VOLUME` of its image.
pub const IMAGE_VOLUME: &str = "IMAGE_VOLUME";

/// Precedes the paths of that data in the message of such a status, even if it has another code.
pub const IMAGE_VOLUME_TEXT: &str = "the data in the image's VOLUME";

/// In the message of an instance whose new CPU or memory is not in force yet.
pub(crate) const RESIZING_TEXT: &str = "waiting for its new CPU or memory";

/// Precedes the reason in the message of an instance that still runs with its old CPU or memory.
pub const RESIZE_FAILED_TEXT: &str = "cannot change its CPU or memory";

/// The label of a job's process. Its node syncs its files before it reports its end, and it yields memory to services. If it
/// had succeeded before its agent heard that it was switched off, the agent reports it as exited, not as stopped.
pub const TASK_LABEL: &str = "palisade.task";

/// The label of a spec whose `task.command` is no entrypoint, so that a one-off command replaces it.
pub const NO_ENTRYPOINT_LABEL: &str = "palisade.no-entrypoint";
/// The label of a spec with the name that its container should have in the engine. For a sidecar, a dot and the
/// sidecar's name follow.
pub const CONTAINER_NAME_LABEL: &str = "palisade.container-name";

/// Whether a container can get this name. It must not pass for an id, or for a name that the agent needs.
#[must_use]
pub fn is_container_name(name: &str) -> bool {
    let is_id = name.len() >= 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    (2..=128).contains(&name.len())
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        && !name.starts_with("palisade-")
        && !is_id
}

/// The id of an instance's companion.
#[must_use]
pub fn companion_id(instance: &str, name: &str) -> String {
    format!("{instance}.{name}")
}

/// The instance that a companion belongs to. An instance's own id is returned unchanged.
#[must_use]
pub fn instance_of(id: &str) -> &str {
    id.split_once('.').map_or(id, |(instance, _)| instance)
}

/// Whether a security option takes no protection away, and so needs no consent of the node.
#[must_use]
pub fn is_safe_security_option(option: &str) -> bool {
    matches!(option, "no-new-privileges" | "no-new-privileges:true" | "no-new-privileges=true")
}

/// Whether a resource limit gives no priority over the node's other programs.
#[must_use]
pub fn is_safe_ulimit(name: &str) -> bool {
    !matches!(name, "nice" | "rtprio")
}

/// Whether a kernel parameter affects only the container that sets it.
#[must_use]
pub fn is_safe_sysctl(name: &str) -> bool {
    const SAFE: [&str; 12] = [
        "kernel.shm_rmid_forced",
        "net.core.somaxconn",
        "net.ipv4.ip_local_port_range",
        "net.ipv4.ip_local_reserved_ports",
        "net.ipv4.ip_unprivileged_port_start",
        "net.ipv4.ping_group_range",
        "net.ipv4.tcp_fin_timeout",
        "net.ipv4.tcp_keepalive_intvl",
        "net.ipv4.tcp_keepalive_probes",
        "net.ipv4.tcp_keepalive_time",
        "net.ipv4.tcp_syncookies",
        "net.ipv6.conf.all.disable_ipv6",
    ];
    SAFE.contains(&name)
}

/// Splits `SOURCE[:TARGET][:ACCESS]` into a device's path on the node, its path in the container, and its permissions.
/// Paths such as those below `/dev/disk/by-path` contain colons themselves.
#[must_use]
pub fn device(text: &str) -> (&str, &str, &str) {
    let is_access = |text: &str| !text.is_empty() && text.chars().all(|one| "rwm".contains(one));
    let (paths, access) =
        text.rsplit_once(':').filter(|(_, last)| is_access(last)).unwrap_or((text, "rw"));
    match paths.find(":/") {
        Some(at) => (&paths[..at], &paths[at + 1..], access),
        None => (paths, paths, access),
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The settings of an instance's main task, or of a companion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Settings {
    /// Its part in the instance.
    #[serde(skip_serializing_if = "is_default")]
    pub role: Role,
    /// The id of the companion whose network it joins.
    #[serde(skip_serializing_if = "is_default")]
    pub network_of: Option<String>,
    /// Another task of the instance starts first and may hold its ports, so they need not be free.
    #[serde(skip_serializing_if = "is_default")]
    pub follows: bool,
    /// It is on the cluster network.
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_network: bool,
    /// The names of the ports that only the cluster's nodes may connect to.
    #[serde(skip_serializing_if = "is_default")]
    pub private_ports: BTreeSet<String>,
    /// The settings of its container.
    #[serde(skip_serializing_if = "is_default")]
    pub container: ContainerSettings,
    /// The settings of its container's network, which all tasks of an instance share.
    #[serde(skip_serializing_if = "is_default")]
    pub host: HostSettings,
    /// The ports that are not plain TCP ports on every address, by name.
    #[serde(skip_serializing_if = "is_default")]
    pub ports: BTreeMap<String, PortSettings>,
    /// The mounts that have settings, by the path at which the task sees them.
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: BTreeMap<String, MountSettings>,
    /// The files that become volumes when they are written, by the path at which the task sees them.
    #[serde(skip_serializing_if = "is_default")]
    pub shared_files: BTreeMap<String, SharedFile>,
    /// Its start waits for a client, which gets its standard streams.
    #[serde(skip_serializing_if = "is_default")]
    pub attach: Option<Attach>,
    /// The streams that its client gets are those of a terminal. Only for containers.
    #[serde(skip_serializing_if = "is_default")]
    pub attaches_terminal: bool,
    /// The identity tokens that it gets.
    #[serde(skip_serializing_if = "is_default")]
    pub identity: crate::identity::Identity,
    /// After so many restarts, the main task is not restarted again.
    #[serde(skip_serializing_if = "is_default")]
    pub max_restarts: Option<u32>,
}

/// A file that the tasks of an app share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SharedFile {
    /// The tenant of its volume.
    pub tenant: String,
    /// The name of that volume, which exists only once the file is written.
    pub volume: String,
    /// This task may not write to it.
    pub read_only: bool,
}

/// Which standard streams of a task belong to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Attach {
    /// Standard output and standard error.
    Output,
    /// Standard input too.
    All,
}

impl Attach {
    /// The transfer of a tunnel to the streams of an instance. `driver` can have a suffix.
    #[must_use]
    pub fn transfer(driver: &str, instance: &str) -> String {
        format!("attach:{}:{instance}", driver.split_once('.').map_or(driver, |(name, _)| name))
    }

    /// The driver and the instance of a [transfer](Self::transfer).
    #[must_use]
    pub fn parse_transfer(text: &str) -> Option<(&str, &str)> {
        text.strip_prefix("attach:")?.split_once(':')
    }
}

impl Settings {
    /// Whether nothing is set.
    #[must_use]
    pub fn is_default(&self) -> bool {
        is_default(self)
    }
}

/// A task's part in its instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Role {
    /// The main task.
    #[default]
    Main,
    /// An idle container that holds the network and the published ports of the others, so that each can restart alone.
    Network,
    /// It runs to completion before the sidecars start.
    Init,
    /// It starts before the main task, and stops after it.
    Sidecar,
}

/// The settings of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ContainerSettings {
    /// The soft and the hard limit of each resource; -1: unlimited.
    #[serde(skip_serializing_if = "is_default")]
    pub ulimits: BTreeMap<String, (i64, i64)>,
    /// The size of `/dev/shm`; 0: the engine's default.
    #[serde(skip_serializing_if = "is_default")]
    pub shm_bytes: u64,
    /// The mount options of file systems in memory, by path.
    #[serde(skip_serializing_if = "is_default")]
    pub tmpfs: BTreeMap<String, String>,
    /// The root file system is read-only.
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// Capabilities to drop.
    #[serde(skip_serializing_if = "is_default")]
    pub cap_drop: Vec<String>,
    /// The engine's security options.
    #[serde(skip_serializing_if = "is_default")]
    pub security_opt: Vec<String>,
    /// Kernel parameters.
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: BTreeMap<String, String>,
    /// Supplementary groups.
    #[serde(skip_serializing_if = "is_default")]
    pub group_add: Vec<String>,
    /// It has a terminal.
    #[serde(skip_serializing_if = "is_default")]
    pub tty: bool,
    /// Its standard input stays open.
    #[serde(skip_serializing_if = "is_default")]
    pub stdin_open: bool,
    /// The most processes and threads, if that is below the node's limit; 0: the node's limit.
    #[serde(skip_serializing_if = "is_default")]
    pub pids_limit: u32,
    /// It uses the node's PID namespace.
    #[serde(skip_serializing_if = "is_default")]
    pub host_pid: bool,
    /// It uses the node's IPC namespace.
    #[serde(skip_serializing_if = "is_default")]
    pub host_ipc: bool,
    /// The engine's OCI runtime; empty: its default.
    #[serde(skip_serializing_if = "is_default")]
    pub runtime: String,
    /// Labels in the engine.
    #[serde(skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// It gets no variables for its ports.
    #[serde(skip_serializing_if = "is_default")]
    pub omits_port_variables: bool,
    /// The image's `HEALTHCHECK` applies if the spec has no check, and supplies the command of a check that has none.
    #[serde(skip_serializing_if = "is_default")]
    pub image_health_check: bool,
    /// Updates keep the data at the image's `VOLUME` paths.
    #[serde(skip_serializing_if = "is_default")]
    pub keeps_image_volumes: bool,
    /// The id of an earlier instance on the node, whose data at those paths it takes over.
    #[serde(skip_serializing_if = "is_default")]
    pub image_volumes_of: Option<String>,
    /// Each run gets a new container.
    #[serde(skip_serializing_if = "is_default")]
    pub fresh_on_restart: bool,
    /// It gets copies of the node's `/etc/localtime` and `/etc/timezone`.
    #[serde(skip_serializing_if = "is_default")]
    pub node_time_zone: bool,
    /// The variables of its image that it does not get.
    #[serde(skip_serializing_if = "is_default")]
    pub unset_env: Vec<String>,
    /// The commands that run in it after each start.
    #[serde(skip_serializing_if = "is_default")]
    pub post_start: Vec<LifecycleHook>,
    /// The commands that run in it before its stop signal.
    #[serde(skip_serializing_if = "is_default")]
    pub pre_stop: Vec<LifecycleHook>,
    /// The devices that it asks the engine for.
    #[serde(skip_serializing_if = "is_default")]
    pub device_requests: Vec<DeviceRequest>,
    /// It gets `/dev/kvm` if the node offers that.
    #[serde(skip_serializing_if = "is_default")]
    pub kvm: bool,
}

/// The names and resolver of a container's network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HostSettings {
    /// It has only a loopback interface.
    #[serde(skip_serializing_if = "is_default")]
    pub no_network: bool,
    /// Its host name; empty: the engine chooses one.
    #[serde(skip_serializing_if = "is_default")]
    pub hostname: String,
    /// Its domain name.
    #[serde(skip_serializing_if = "is_default")]
    pub domain_name: String,
    /// Entries of `/etc/hosts`: an address or `host-gateway`, by name.
    #[serde(skip_serializing_if = "is_default")]
    pub extra_hosts: BTreeMap<String, String>,
    /// DNS servers.
    #[serde(skip_serializing_if = "is_default")]
    pub dns: Vec<IpAddr>,
    /// DNS search domains.
    #[serde(skip_serializing_if = "is_default")]
    pub dns_search: Vec<String>,
    /// Options of the resolver.
    #[serde(skip_serializing_if = "is_default")]
    pub dns_options: Vec<String>,
}

/// The settings of a port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PortSettings {
    /// It is a UDP port.
    #[serde(skip_serializing_if = "is_default")]
    pub udp: bool,
    /// The only address of the node on which it is published.
    #[serde(skip_serializing_if = "is_default")]
    pub address: Option<IpAddr>,
    /// Its number in the container is the lowest that the image exposes.
    #[serde(skip_serializing_if = "is_default")]
    pub from_image: bool,
}

/// The settings of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MountSettings {
    /// What the engine mounts there. Such a mount is not among the task's `mounts`.
    #[serde(skip_serializing_if = "is_default")]
    pub remote: Option<RemoteVolume>,
    /// The remote volume is read-only.
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// If the agent creates the volume, it gives it a pool.
    #[serde(skip_serializing_if = "is_default")]
    pub pool: Option<crate::volumes::Pool>,
    /// If the volume has a pool, that is at least this large from now on.
    #[serde(skip_serializing_if = "is_default")]
    pub size_bytes_min: Option<u64>,
    /// The directory or the file of the volume that is mounted, in place of all of it.
    #[serde(skip_serializing_if = "is_default")]
    pub subpath: Option<String>,
    /// The owner of the task's file at this path, in place of the container's user.
    #[serde(skip_serializing_if = "is_default")]
    pub uid: Option<u32>,
    /// The group of that file.
    #[serde(skip_serializing_if = "is_default")]
    pub gid: Option<u32>,
    /// An empty volume gets the image's files at the mount's path.
    #[serde(skip_serializing_if = "is_default")]
    pub from_image: bool,
}
