//! The parts of a spec that choose a driver and describe a container.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::LazyLock,
};

use palisade_contract::{
    Problems, SecretRef,
    id::{NAME_RULE, is_name},
    input::nearest,
    instance_options::{Container, PullPolicy},
};
use palisade_node_config::container::{DeviceRequest, LifecycleHook};
use palisade_node_config::reach::{self, Kind, Reach};
use palisade_node_config::uploads::UploadId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ByteSize, Ulimit, WorkloadSpec};

/// The driver that `task.image` selects.
pub(crate) const DOCKER: &str = "docker";
const PROCESS: &str = "process";
const IMAGE_BYTES_MAX: usize = 512;
pub(super) const LIST_MAX: usize = 64;

/// The key of the registry credentials in an instance's `secret_env`. No variable can have this name.
pub(crate) static PULL_SECRET: LazyLock<String> = LazyLock::new(|| "pull=secret".to_owned());

/// Settings of a container, in addition to its image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[schemars(rename = "ContainerSpec")]
pub struct ContainerSettings {
    /// When to pull the image.
    pub pull: PullPolicy,
    /// A secret with registry credentials: `USER:PASSWORD`, or a Docker `config.json`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pull_secret: Option<SecretRef>,
    /// Run the engine's init program as process 1. It forwards signals and reaps children.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub init: bool,
    /// Use the node's network. The node must allow it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_network: bool,
    /// Run in privileged mode. The node must allow it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub privileged: bool,
    /// Capabilities to add, such as `NET_ADMIN`. The node must allow each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cap_add: Vec<String>,
    /// Devices of the node, such as `/dev/fuse` or `/dev/sdb:/dev/disk:r`. The node must allow each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
    /// Capabilities to drop, or `ALL`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cap_drop: Vec<String>,
    /// The engine's security options. The node must allow each, except `no-new-privileges`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub security_opt: Vec<String>,
    /// Make the root file system read-only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// File systems in memory: mount options such as `size=64m`, or an empty string, by path.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tmpfs: BTreeMap<String, String>,
    /// The size of `/dev/shm`. Default: the engine's, usually `64MiB`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<ByteSize>,
    /// Resource limits by name, such as `nofile`. The node must allow `nice` and `rtprio`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// The most processes and threads. It cannot raise the node's limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub pids_limit: Option<u32>,
    /// Kernel parameters of the container. The node must allow each, except a few safe ones.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    /// Supplementary groups, by name or id.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub group_add: Vec<String>,
    /// The host name. Default: the engine chooses one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hostname: String,
    /// The domain name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain_name: String,
    /// Entries of `/etc/hosts`: an IP address, or `host-gateway` for the node, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra_hosts: BTreeMap<String, String>,
    /// DNS servers. They come after the node's own if the workload uses service discovery.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<IpAddr>,
    /// DNS search domains.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dns_search: Vec<String>,
    /// Options of the resolver, such as `ndots:2`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dns_options: Vec<String>,
    /// Give the container only a loopback interface.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_network: bool,
    /// Use the node's PID namespace. The node must allow it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_pid: bool,
    /// Use the node's IPC namespace. The node must allow it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_ipc: bool,
    /// One of the engine's OCI runtimes, such as `nvidia`. The node must allow it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub runtime: String,
    /// Give the container a terminal. All of its log is then standard output.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tty: bool,
    /// Keep its standard input open.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stdin_open: bool,
    /// Labels of the container in the engine.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Whether it gets `PORT`, `PORT_<NAME>` and `HOST_PORT_<NAME>`. Default: true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port_variables: Option<bool>,
    /// Use the image's `HEALTHCHECK`. If `health` has no probe, it sets the timing of that check.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub image_health_check: bool,
    /// Keep the data at a `VOLUME` of the image that no mount covers. An instance with such data stays on its node. Default: true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_image_volumes: Option<bool>,
    /// Create a new container at each restart. By default the same one starts again, with its files.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fresh_on_restart: bool,
    /// Give it read-only copies of the node's `/etc/localtime` and `/etc/timezone`, where the node has them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub node_time_zone: bool,
    /// Variables of the image that the container does not get. Podman makes them empty instead.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unset_env: Vec<String>,
    /// Commands that run in the container, in order, after each start. If one fails, the container is killed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub post_start: Vec<LifecycleHook>,
    /// Commands that run in the container, in order, before its stop signal. They get half of `stopGrace`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pre_stop: Vec<LifecycleHook>,
    /// GPUs and CDI devices. The instance runs only on a node that allows them. They are not reserved for it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub device_requests: Vec<DeviceRequest>,
    /// Get `/dev/kvm` on a node that offers it with `docker.allowKvm`. On other nodes, the container runs without it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub kvm: bool,
}

impl ContainerSettings {
    /// Whether it keeps the data at its image's `VOLUME`. Admission writes the default into a workload's spec, so one
    /// that lacks the field is a task, or was stored by 0.7.0.
    #[must_use]
    pub fn keeps_image_volumes(&self) -> bool {
        self.keep_image_volumes == Some(true)
    }

    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    fn check(&self, at: &str, problems: &mut Problems) {
        if self.pull_secret.as_ref().is_some_and(|secret| !is_name(&secret.secret)) {
            problems.add(format!("{at}/pullSecret/secret"), format!("must be {NAME_RULE}"));
        }

        let mut list = |field: &str, items: &[String], is_valid: fn(&str) -> bool, rule: &str| {
            if items.len() > LIST_MAX {
                let message = format!("must have at most {LIST_MAX} entries, has {}", items.len());
                return problems.add(format!("{at}/{field}"), message);
            }
            for (position, _) in items.iter().enumerate().filter(|(_, item)| !is_valid(item)) {
                problems.add(format!("{at}/{field}/{position}"), rule);
            }
        };

        let is_capability = |name: &str| {
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
        };
        list("capAdd", &self.cap_add, is_capability, "must be a capability, such as NET_ADMIN");
        list("capDrop", &self.cap_drop, is_capability, "must be a capability or ALL");
        let is_device = |path: &str| path.starts_with("/dev/") && !path.contains('\0');
        list("devices", &self.devices, is_device, "must be a path below /dev");

        self.check_settings(at, problems);
        self.check_hooks(at, problems);
        let unset = self.unset_env.len();
        super::check::at_most(problems, format!("{at}/unsetEnv"), unset, super::check::ENV_MAX);

        let at = format!("{at}/deviceRequests");
        super::check::at_most(problems, at.clone(), self.device_requests.len(), LIST_MAX);
        for (position, request) in self.device_requests.iter().enumerate() {
            if let Err(message) = request.check() {
                problems.add(format!("{at}/{position}"), message);
            }
        }
    }
}

impl WorkloadSpec {
    /// Any name can be a third party's driver, so only a likely misspelling of a built-in one is refused.
    pub(super) fn check_driver(&self, at: &str, problems: &mut Problems) {
        let here = format!("{at}/driver");
        match (self.driver.as_str(), &self.task.image) {
            (PROCESS, Some(_)) => {
                problems.add(here, "the process driver cannot run task.image; remove this field");
            }
            (DOCKER, None) => {
                problems.add(format!("{at}/task/image"), "is required by the docker driver");
            }
            (PROCESS | DOCKER, _) => {}
            (other, _) if !is_name(other) || other.contains('.') => {
                problems.add(here, format!("must be {NAME_RULE}"));
            }
            (other, _) => {
                if let Some(near) = nearest(other, [PROCESS, DOCKER].into_iter()) {
                    problems.add(here, format!("no such driver; did you mean {near:?}?"));
                }
            }
        }
    }

    pub(super) fn check_container(&self, at: &str, problems: &mut Problems) {
        let (image, container) = (&self.task.image, &self.task.container);
        if let Some(image) = image {
            if let Err(message) = check_reference(image) {
                problems.add(format!("{at}/task/image"), message);
            }
            if !self.task.working_dir.is_empty() && !self.task.working_dir.starts_with('/') {
                problems.add(format!("{at}/task/workingDir"), "must be absolute in a container");
            }
            container.check(&format!("{at}/task/container"), problems);
        } else if !container.is_default() {
            problems.add(format!("{at}/task/container"), "needs task.image");
        }
    }

    /// The settings with which any of its tasks reaches the node.
    #[must_use]
    pub fn reach(&self) -> Vec<Reach> {
        let mut found = self.reach_of_main_task();
        found.extend(self.companion_specs().flat_map(|alone| alone.reach_of_main_task()));
        found
    }

    fn reach_of_main_task(&self) -> Vec<Reach> {
        let mut task = self.shared_options();
        task.container = self.container_options("");
        task.mounts = self.mounts("", &BTreeMap::new());
        reach::of(&self.driver, &self.task.user, &task)
    }

    /// The fields of `task.container` that a tenant cannot have if it is confined to an unprivileged user.
    pub(crate) fn privileges(&self) -> BTreeSet<&'static str> {
        let mut found = self.reach_of_main_task();
        found.retain(|one| matches!(one.kind, Kind::Privilege | Kind::Labels | Kind::OtherUser));
        found.into_iter().map(|one| one.setting).collect()
    }

    /// Its container as agents get it. `digest` is the image that its version is pinned to, or empty.
    pub(crate) fn container_options(&self, digest: &str) -> Option<Container> {
        let spec = &self.task.container;
        let mut container = Container {
            image: UploadId::wire_image(self.task.image.as_ref()?, &self.tenant),
            ..Default::default()
        };
        digest.clone_into(&mut container.digest);
        container.pull = spec.pull;
        if spec.pull_secret.is_some() {
            container.pull_secret.clone_from(&PULL_SECRET);
        }

        container.entrypoint_len = u32::try_from(self.task.command.len()).unwrap_or(u32::MAX);
        let ports = self.ports.iter();
        container.ports =
            ports.filter_map(|port| Some((port.name.clone(), port.container_port?))).collect();
        container.init = spec.init;
        container.host_network = spec.host_network;
        container.privileged = spec.privileged;
        container.cap_add.clone_from(&spec.cap_add);
        container.devices.clone_from(&spec.devices);
        Some(container)
    }
}

/// Checks the form `[HOST[:PORT]/]PATH[:TAG][@sha256:HEX]`.
fn check_reference(image: &str) -> Result<(), String> {
    let wrong = |what: &str| {
        Err(format!("{what}; write an image such as redis:7 or registry.example.com/team/app:1.2"))
    };
    if image.len() > IMAGE_BYTES_MAX {
        return Err(format!("has {} bytes, the limit is {IMAGE_BYTES_MAX}", image.len()));
    }

    let (name, digest) = match image.split_once('@') {
        Some((name, digest)) => (name, Some(digest)),
        None => (image, None),
    };
    let is_hex = |hex: &str| {
        hex.len() == 64 && hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    if digest.is_some_and(|digest| !digest.strip_prefix("sha256:").is_some_and(is_hex)) {
        return wrong("the digest must be sha256: and 64 hexadecimal digits");
    }

    let is_word = |word: &str, more: &[u8]| {
        word.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
            && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || more.contains(&byte))
    };
    let path = match name.split_once('/') {
        Some((host, path)) if host.contains(['.', ':']) => {
            let (host, port) = host.split_once(':').unwrap_or((host, "443"));
            if !is_word(host, b".-") || port.parse::<u16>().is_err() {
                return wrong("the registry must be HOST or HOST:PORT, without a scheme");
            }
            path
        }
        _ => name,
    };

    let (path, tag) = path.split_once(':').unwrap_or((path, "latest"));
    if !is_word(tag, b"._-") || tag.len() > 128 {
        return wrong("the tag must be 1 to 128 letters, digits, dots, dashes and underscores");
    }
    if path.contains(char::is_uppercase) || !path.split('/').all(|part| is_word(part, b"._-")) {
        return wrong("the name must be lowercase letters, digits, dots, dashes and underscores");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::check_reference;

    #[test]
    fn image_references_are_checked() {
        let pinned = format!("127.0.0.1:5000/a/b:v1@sha256:{}", "0".repeat(64));
        for good in ["redis", "redis:7.2-alpine", "localhost/x", "r.example.com/a/b_c:V1", &pinned]
        {
            assert_eq!(check_reference(good), Ok(()), "{good}");
        }
        let bad =
            ["", "Redis", "a b", "a:", "../x", "a/../b", "https://r.io/x", "x@sha256:1", "x?y"];
        for bad in bad {
            assert!(check_reference(bad).is_err(), "{bad}");
        }
    }
}
