//! A task as the control plane stores it for a node. Its command, environment and limits are in the instance's spec,
//! which is a closed type; everything newer is here.
//!
//! These types gain fields over time. Start from `default()` and set the fields that you need.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Capability, instance::Settings, wire::COMPANION_SECRET};

/// The main task of an instance, or one of its companions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Task {
    /// Settings of the `docker` driver.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<Container>,
    /// Volumes and host paths.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<Mount>,
    /// Files that need more than the spec's `files` can express.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<File>,
    /// Whether the agent expands references in the command and the environment.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub expand: bool,
    /// More settings of the health check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthOptions>,
    /// The agent stops the instance when it has been cut off for so many milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_after_ms: Option<u64>,
    /// The settings that need a driver with [`Level::Settings`](crate::wire::Level::Settings).
    #[serde(skip_serializing_if = "Settings::is_default")]
    pub settings: Settings,
    /// Its init tasks and sidecars, in the order in which they start. They need such a driver too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub companions: Vec<Companion>,
}

/// Its name in released signatures.
pub use Task as InstanceOptions;

impl Task {
    /// What its agent must support besides the driver, derived from the fields that it and its companions use.
    ///
    /// An agent ignores a field that it does not know. So each new field needs the capability of its release here, and
    /// a test fails until it does.
    #[must_use]
    pub fn needs(&self) -> BTreeSet<Capability> {
        let settings = &self.settings;
        let has_private_ports = !settings.private_ports.is_empty();
        let own = [
            (settings.cluster_network, Capability::Network),
            (has_private_ports && !settings.cluster_network, Capability::PrivatePorts),
            (!settings.container.device_requests.is_empty(), Capability::DeviceRequests),
            (
                settings.mounts.values().any(|mount| mount.remote.is_some()),
                Capability::RemoteVolumes,
            ),
            (settings.mounts.values().any(|mount| mount.pool.is_some()), Capability::Failover),
            (
                settings.mounts.values().filter_map(|mount| mount.pool).any(|pool| pool.is_instant),
                Capability::InstantSnapshots,
            ),
            (settings.mounts.values().any(|mount| mount.subpath.is_some()), Capability::Subpaths),
        ];
        let own = own.into_iter().filter_map(|(is_used, one)| is_used.then_some(one));
        own.chain(self.companions.iter().flat_map(|one| one.options.needs())).collect()
    }
}

/// An init task or a sidecar. It has the instance's ports, cores and restart delays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Companion {
    /// Its name, which is unique in the instance.
    pub name: String,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The variables that hold no secret. Those that do are in the instance's `secret_env`: see [`Companion::secret_key`].
    pub env: BTreeMap<String, String>,
    /// The working directory.
    pub working_dir: String,
    /// The user to run as.
    pub user: String,
    /// Plain files of a process, by path.
    pub files: BTreeMap<String, String>,
    /// For each of its mounts that is a volume, by path: where the main task mounts that volume.
    pub volumes: BTreeMap<String, String>,
    /// A sidecar's part of the instance's CPU limit; 0: no limit.
    pub cpu_limit_milli: u64,
    /// A sidecar's part of the instance's memory limit; 0: no limit.
    pub memory_limit_bytes: u64,
    /// Its CPU limit is no part of the instance's, which can only be a pool's default.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_separate_cpu_limit: bool,
    /// The same for its memory limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_separate_memory_limit: bool,
    /// Its container, mounts and files, and its role.
    pub options: Task,
}

impl Companion {
    /// The key in the instance's `secret_env` of what the companion of this name gets under `key`.
    #[must_use]
    pub fn secret_key(name: &str, key: &str) -> String {
        format!("{COMPANION_SECRET}{name}:{key}")
    }
}

/// Settings of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Container {
    /// The image reference.
    pub image: String,
    /// The image to run in place of what the tag means now: `repository@sha256:…`, or an image id.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub digest: String,
    /// When the image is pulled.
    pub pull: PullPolicy,
    /// The entry of the instance's `secret_env` that holds registry credentials.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pull_secret: String,
    /// How many items at the start of the instance's `command` replace the image's entrypoint.
    pub entrypoint_len: u32,
    /// Ports in the container, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, u16>,
    /// Whether the engine's init program runs as process 1.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub init: bool,
    /// Whether it uses the node's network.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_network: bool,
    /// Whether it runs in privileged mode.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub privileged: bool,
    /// Capabilities to add.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cap_add: Vec<String>,
    /// Devices of the node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
}

/// When an image is pulled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum PullPolicy {
    /// When the node does not have it.
    #[default]
    IfMissing,
    /// Each time that a new version resolves its tag.
    Always,
    /// Never: the node must have it.
    Never,
}

/// A directory of the node that an instance can use. It has either `volume` or `host_path`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Mount {
    /// The id of a named volume.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub volume: String,
    /// A path on the node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub host_path: String,
    /// Where the instance sees it.
    pub path: String,
    /// Whether the instance may only read it.
    pub read_only: bool,
    /// The volume's name, for messages.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub volume_name: String,
    /// The volume has been used, so the agent must not create it again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub must_exist: bool,
}

/// A file that the agent writes before each start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct File {
    /// Where the instance sees it.
    pub path: String,
    /// Its text.
    pub content: String,
    /// Its permission bits.
    pub mode: u32,
    /// Whether the agent expands references in `content`.
    pub expand: bool,
}

/// More settings of a health check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HealthOptions {
    /// An HTTP check uses TLS.
    pub tls: bool,
    /// Request headers of an HTTP check.
    pub headers: BTreeMap<String, String>,
    /// Restart an instance that has been unhealthy for this long; 0: never.
    pub restart_after_ms: u64,
}
