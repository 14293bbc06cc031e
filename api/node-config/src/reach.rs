//! What in a task reaches its node.
//!
//! Clones, previews, rehearsals, roles for apps and the limits of tenants all ask [`of`], and differ only in the
//! [`Kind`]s that they refuse. It reads a task as its node gets it, because a rehearsal has nothing else.

use std::path::Path;

use crate::{
    container::LifecycleHook,
    instance::{is_safe_security_option, is_safe_sysctl, is_safe_ulimit},
    task::Task,
    user::{CHECKED_PREFIX, is_privileged},
    wire,
};

/// How far a setting reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A container has a privilege, a device or a namespace of the node.
    Privilege,
    /// A mount leads to sockets or devices of the node. They work through a read-only mount too.
    Socket,
    /// A task outside a container names root or the user of a replica.
    Root,
    /// A task outside a container shares the node's network and readable files.
    Process,
    /// A mount has files of the node.
    HostPath,
    /// A server or a plugin trusts the node, and gives it the data that the task names.
    RemoteVolume,
    /// A container gets a name for the node's address.
    Gateway,
    /// Other programs on the node act on a container's labels.
    Labels,
    /// A container has another user or group besides its own. That matters only if it may not choose its user.
    OtherUser,
}

impl Kind {
    /// Whether the task could take over the node, and with it whatever else runs there.
    #[must_use]
    pub fn controls_node(self) -> bool {
        matches!(self, Self::Privilege | Self::Socket | Self::Root)
    }
}

/// A setting with which a task reaches its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    /// How far.
    pub kind: Kind,
    /// Its name in messages. For a privilege, labels and another user, it is the field of `container` in a spec.
    pub setting: &'static str,
}

/// All settings with which a task, its hooks and its companions reach their node. `driver` can have a suffix.
#[must_use]
pub fn of(driver: &str, user: &str, task: &Task) -> Vec<Reach> {
    use Kind::{
        Gateway, HostPath, Labels, OtherUser, Privilege, Process, RemoteVolume, Root, Socket,
    };

    let is_process = wire::driver(driver) != "docker";
    let container = task.container.clone().unwrap_or_default();
    let settings = &task.settings.container;
    // An uploaded seed travels in the same field, and is no absolute path.
    let sources = task.mounts.iter().map(|mount| mount.host_path.as_str());
    let host_paths = Vec::from_iter(sources.filter(|path| path.starts_with('/')));
    let mounts = &task.settings.mounts;
    let hosts = &task.settings.host.extra_hosts;
    let has_privileges = |hooks: &[LifecycleHook]| hooks.iter().any(|hook| hook.privileged);
    let names_user = |hooks: &[LifecycleHook]| hooks.iter().any(|hook| hook.user.is_some());
    let is_unconfined = settings.security_opt.iter().any(|one| !is_safe_security_option(one));

    let rules = [
        (Process, "a task outside a container", is_process),
        (Root, "a process as root", is_process && (is_root(user) || is_privileged(name_of(user)))),
        (Privilege, "hostNetwork", container.host_network),
        (Privilege, "privileged", container.privileged),
        (Privilege, "capAdd", !container.cap_add.is_empty()),
        (Privilege, "devices", !container.devices.is_empty()),
        (Privilege, "deviceRequests", !settings.device_requests.is_empty()),
        (Privilege, "postStart", has_privileges(&settings.post_start)),
        (Privilege, "preStop", has_privileges(&settings.pre_stop)),
        (Privilege, "securityOpt", is_unconfined),
        (Privilege, "ulimits", settings.ulimits.keys().any(|name| !is_safe_ulimit(name))),
        (Privilege, "sysctls", settings.sysctls.keys().any(|name| !is_safe_sysctl(name))),
        (Privilege, "hostPid", settings.host_pid),
        (Privilege, "hostIpc", settings.host_ipc),
        (Privilege, "runtime", !settings.runtime.is_empty()),
        (Labels, "labels", !settings.labels.is_empty()),
        (OtherUser, "postStart", names_user(&settings.post_start)),
        (OtherUser, "preStop", names_user(&settings.pre_stop)),
        (OtherUser, "groupAdd", !settings.group_add.is_empty()),
        (Socket, "a hostPath with sockets or devices", host_paths.iter().copied().any(opens_node)),
        (HostPath, "hostPath", !host_paths.is_empty()),
        (RemoteVolume, "a remote volume", mounts.values().any(|mount| mount.remote.is_some())),
        (Gateway, "host-gateway", hosts.values().any(|address| address == "host-gateway")),
    ];

    let used = rules.into_iter().filter(|(_, _, is_used)| *is_used);
    let mut found = Vec::from_iter(used.map(|(kind, setting, _)| Reach { kind, setting }));
    for companion in &task.companions {
        found.extend(of(driver, &companion.user, &companion.options));
    }
    found
}

/// Whether `USER[:GROUP]` names the user root, in a workload's spec or in a node's.
#[must_use]
pub fn is_root(user: &str) -> bool {
    let name = name_of(user);
    name == "root" || name.trim().parse::<i64>() == Ok(0)
}

fn name_of(user: &str) -> &str {
    let named = user.strip_prefix(CHECKED_PREFIX).unwrap_or(user);
    named.split(':').next().unwrap_or_default()
}

fn opens_node(host_path: &str) -> bool {
    let path = Path::new(host_path);
    host_path.ends_with(".sock")
        || ["/", "/var"].into_iter().any(|directory| path == Path::new(directory))
        || ["/dev", "/run", "/var/run"].into_iter().any(|directory| path.starts_with(directory))
}
