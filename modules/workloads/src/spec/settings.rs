//! The container settings that a driver must declare support for: their checks, and the form in which agents get them.

use std::net::IpAddr;

use palisade_contract::{Problems, input::pointer_segment};
use palisade_node_config::instance::{self, HostSettings, Settings};
use palisade_values::size;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ContainerSettings, WorkloadSpec, check::at_most, container::LIST_MAX, mounts};

const TEXT_BYTES_MAX: usize = 4096;
const HOSTNAME_BYTES_MAX: usize = 64;
const ULIMITS: &str = "core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio rttime sigpending stack";
const TMPFS_OPTIONS: &str =
    "size mode uid gid nr_inodes rw ro exec noexec suid nosuid nodev atime noatime relatime";

/// A resource limit: one number for the soft and the hard limit, or both. -1 means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, deny_unknown_fields)]
pub enum Ulimit {
    /// The soft and the hard limit.
    Both(i64),
    /// Two limits.
    Each {
        /// The limit that applies.
        soft: i64,
        /// The most that the program can raise it to.
        hard: i64,
    },
}

impl Ulimit {
    fn pair(self) -> (i64, i64) {
        match self {
            Self::Both(both) => (both, both),
            Self::Each { soft, hard } => (soft, hard),
        }
    }
}

/// A number of bytes, or a size such as `64MiB`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum ByteSize {
    /// Bytes.
    Bytes(u64),
    /// A number with a unit.
    Text(String),
}

impl ByteSize {
    pub(super) fn parse(&self) -> Result<u64, String> {
        match self {
            Self::Bytes(bytes) => size::parse(&bytes.to_string()),
            Self::Text(text) => size::parse(text),
        }
    }
}

fn is_word(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=253).contains(&text.len()) && text.bytes().all(is_plain)
}

fn is_line(text: &str) -> bool {
    text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control)
}

fn is_among(name: &str, names: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

impl ContainerSettings {
    fn own_settings(&self) -> instance::ContainerSettings {
        let mut all = instance::ContainerSettings {
            ulimits: self
                .ulimits
                .iter()
                .map(|(name, limit)| (name.clone(), limit.pair()))
                .collect(),
            shm_bytes: self.shm_size.as_ref().and_then(|size| size.parse().ok()).unwrap_or(0),
            ..Default::default()
        };
        all.tmpfs.clone_from(&self.tmpfs);
        all.cap_drop.clone_from(&self.cap_drop);
        all.security_opt.clone_from(&self.security_opt);
        all.sysctls.clone_from(&self.sysctls);
        all.group_add.clone_from(&self.group_add);
        all.runtime.clone_from(&self.runtime);
        all.labels.clone_from(&self.labels);
        all.read_only = self.read_only;
        all.tty = self.tty;
        all.stdin_open = self.stdin_open;
        all.host_pid = self.host_pid;
        all.host_ipc = self.host_ipc;
        all.pids_limit = self.pids_limit.unwrap_or(0);
        all.omits_port_variables = self.port_variables == Some(false);
        all.image_health_check = self.image_health_check;
        all.keeps_image_volumes = self.keeps_image_volumes();
        all.fresh_on_restart = self.fresh_on_restart;
        all.node_time_zone = self.node_time_zone;
        all.unset_env.clone_from(&self.unset_env);
        all.post_start.clone_from(&self.post_start);
        all.pre_stop.clone_from(&self.pre_stop);
        all.device_requests.clone_from(&self.device_requests);
        all.kvm = self.kvm;
        all
    }

    fn host_settings(&self) -> HostSettings {
        let mut all = HostSettings { no_network: self.no_network, ..Default::default() };
        all.hostname.clone_from(&self.hostname);
        all.domain_name.clone_from(&self.domain_name);
        all.extra_hosts.clone_from(&self.extra_hosts);
        all.dns.clone_from(&self.dns);
        all.dns_search.clone_from(&self.dns_search);
        all.dns_options.clone_from(&self.dns_options);
        all
    }

    /// Writes each value in one way, for comparison.
    pub(super) fn make_canonical(&mut self) {
        for limit in self.ulimits.values_mut() {
            let (soft, hard) = limit.pair();
            *limit = Ulimit::Each { soft, hard };
        }
        self.shm_size =
            self.shm_size.take().and_then(|size| size.parse().ok()).map(ByteSize::Bytes);
        self.port_variables = self.port_variables.filter(|is_on| !is_on);
        self.keep_image_volumes = self.keep_image_volumes.filter(|is_on| *is_on);
    }

    pub(super) fn check_settings(&self, at: &str, problems: &mut Problems) {
        if let Some(Err(message)) = self.shm_size.as_ref().map(ByteSize::parse) {
            problems.add(format!("{at}/shmSize"), message);
        }
        let names = [("hostname", &self.hostname), ("domainName", &self.domain_name)];
        for (field, name) in names.into_iter().chain([("runtime", &self.runtime)]) {
            if !name.is_empty() && (!is_word(name) || name.len() > HOSTNAME_BYTES_MAX) {
                let rule = "letters, digits, dots, hyphens and underscores";
                let message = format!("must be at most {HOSTNAME_BYTES_MAX} {rule}");
                problems.add(format!("{at}/{field}"), message);
            }
        }

        at_most(problems, format!("{at}/dns"), self.dns.len(), LIST_MAX);
        let mut list = |field: &str, items: &[String], is_valid: fn(&str) -> bool, rule: &str| {
            at_most(problems, format!("{at}/{field}"), items.len(), LIST_MAX);
            for (position, _) in items.iter().enumerate().filter(|(_, item)| !is_valid(item)) {
                problems.add(format!("{at}/{field}/{position}"), rule);
            }
        };
        let is_option = |text: &str| !text.is_empty() && is_line(text);
        list("securityOpt", &self.security_opt, is_option, "must be such as no-new-privileges");
        list("groupAdd", &self.group_add, is_word, "must be the name or the id of a group");
        list("dnsSearch", &self.dns_search, is_word, "must be a domain name");
        let is_option = |text: &str| text.split(':').all(is_word);
        list("dnsOptions", &self.dns_options, is_option, "must be an option such as ndots:2");

        self.check_maps(at, problems);
        let networked = [("noNetwork", self.no_network), ("sysctls", self.sets_network_sysctl())];
        for (field, _) in networked.into_iter().filter(|(_, is_set)| *is_set && self.host_network) {
            problems.add(format!("{at}/{field}"), "cannot change the network of hostNetwork");
        }
    }

    pub(super) fn sets_network_sysctl(&self) -> bool {
        self.sysctls.keys().any(|name| name.starts_with("net."))
    }

    fn check_maps(&self, at: &str, problems: &mut Problems) {
        for (name, limit) in &self.ulimits {
            let (soft, hard) = limit.pair();
            let message = if !is_among(name, ULIMITS) {
                format!("is not a resource limit; use one of {}", ULIMITS.replace(' ', ", "))
            } else if soft.min(hard) < -1 {
                "must be at least -1, which is unlimited".to_owned()
            } else if hard != -1 && (soft == -1 || soft > hard) {
                "the soft limit must not be above the hard limit".to_owned()
            } else {
                continue;
            };
            problems.add(format!("{at}/ulimits/{}", pointer_segment(name)), message);
        }

        type Rule = fn(&str, &str) -> Result<(), String>;
        let maps: [(&str, _, Rule); 4] = [
            ("tmpfs", &self.tmpfs, check_tmpfs),
            ("sysctls", &self.sysctls, check_sysctl),
            ("extraHosts", &self.extra_hosts, check_host),
            ("labels", &self.labels, check_label),
        ];
        for (field, map, rule) in maps {
            at_most(problems, format!("{at}/{field}"), map.len(), LIST_MAX);
            for (key, value) in map {
                if let Err(message) = rule(key, value) {
                    problems.add(format!("{at}/{field}/{}", pointer_segment(key)), message);
                }
            }
        }
    }
}

fn check_tmpfs(path: &str, options: &str) -> Result<(), String> {
    mounts::check_path(path, true)?;
    let is_known = |option: &str| {
        let (name, value) = option.split_once('=').unwrap_or((option, "0"));
        is_among(name, TMPFS_OPTIONS) && is_word(value.trim_end_matches('%'))
    };
    if options.split_terminator(',').all(is_known) {
        Ok(())
    } else {
        Err(format!(
            "must be mount options such as size=64m,mode=1777; known options: {}",
            TMPFS_OPTIONS.replace(' ', ", ")
        ))
    }
}

fn check_sysctl(name: &str, value: &str) -> Result<(), String> {
    let of_container = ["net.", "fs.mqueue.", "kernel.msg", "kernel.sem", "kernel.shm"];
    if !is_word(name) || !of_container.iter().any(|prefix| name.starts_with(prefix)) {
        let known = of_container.map(|prefix| format!("{prefix}*")).join(", ");
        return Err(format!("applies to the whole node, so set it there; a container has {known}"));
    }
    if !is_line(value) {
        return Err("must be one line".to_owned());
    }
    Ok(())
}

fn check_host(name: &str, address: &str) -> Result<(), String> {
    let is_valid =
        is_word(name) && (address == "host-gateway" || address.parse::<IpAddr>().is_ok());
    if !is_valid {
        return Err("must map a host name to an IP address or host-gateway".to_owned());
    }
    Ok(())
}

fn check_label(key: &str, value: &str) -> Result<(), String> {
    if key.is_empty() || key.starts_with("palisade.") || !is_line(key) {
        return Err("the key must be one line, and must not start with \"palisade.\"".to_owned());
    }
    if value.len() > TEXT_BYTES_MAX || value.contains('\0') {
        return Err(format!("must be text of at most {TEXT_BYTES_MAX} bytes"));
    }
    Ok(())
}

impl WorkloadSpec {
    /// The settings of its main task, as agents get them.
    pub(crate) fn settings(&self) -> Settings {
        let mut settings = Settings::default();
        settings.container = self.task.container.own_settings();
        settings.host = self.task.container.host_settings();
        settings.ports = self.port_settings();
        settings.cluster_network = self.is_on_network();
        settings.private_ports = self.private_ports();
        settings.shared_files = self.shared_files();
        settings.identity = self.identity();
        settings.max_restarts = self.max_restarts;

        for mount in self.task.mounts.iter().filter(|mount| mount.remote.is_some()) {
            let own = settings.mounts.entry(mount.path.clone()).or_default();
            own.remote.clone_from(&mount.remote);
            own.read_only = mount.read_only;
        }
        for mount in self.task.mounts.iter().filter(|mount| mount.from_image) {
            settings.mounts.entry(mount.path.clone()).or_default().from_image = true;
        }
        for mount in self.task.mounts.iter().filter(|mount| mount.subpath.is_some()) {
            settings
                .mounts
                .entry(mount.path.clone())
                .or_default()
                .subpath
                .clone_from(&mount.subpath);
        }
        for (path, file) in self.task.owned_files() {
            let own = settings.mounts.entry(path.clone()).or_default();
            own.uid = file.uid;
            own.gid = file.gid;
        }
        if let Some(bytes) = self.volume_bytes_min() {
            for mount in self.task.mounts.iter().filter(|mount| mount.volume.is_some()) {
                settings.mounts.entry(mount.path.clone()).or_default().size_bytes_min = Some(bytes);
            }
        }
        settings
    }

    /// Whether its driver must understand [`Level::Settings`](palisade_node_config::wire::Level::Settings).
    pub(super) fn needs_settings(&self) -> bool {
        !self.settings().is_default()
            || self.has_companions()
            || self.task.has_uploads()
            || self.publishes_twice()
            || self.task.container.devices.iter().any(|device| instance::device(device).0 != device)
            || self.task.mounts.iter().any(|mount| mount.shared)
    }

    /// Whether `health` only sets the timing of the image's check.
    pub(super) fn times_image_check(&self) -> bool {
        let has_no_probe = |health: &super::Health| {
            health.http.is_none() && health.tcp.is_none() && health.exec.is_none()
        };
        self.task.container.image_health_check && self.health.as_ref().is_some_and(has_no_probe)
    }

    /// Checks the settings against the rest of the task.
    pub(super) fn check_settings(&self, at: &str, problems: &mut Problems) {
        let task = &self.task;
        if self.labels.contains_key(instance::LABEL) {
            problems
                .add(format!("{at}/labels/{}", instance::LABEL), "is reserved; use another key");
        }
        for (position, mount) in task.mounts.iter().enumerate() {
            let here = format!("{at}/task/mounts/{position}");
            let is_volume = mount.volume.is_some() || mount.remote.is_some();
            if mount.from_image && (!is_volume || task.image.is_none()) {
                problems.add(format!("{here}/fromImage"), "needs volume and task.image");
            }
            if task.container.tmpfs.contains_key(&mount.path) {
                problems.add(format!("{here}/path"), "is also a path of container.tmpfs");
            }
        }

        let has_files = || self.requirements().iter().any(|required| required.file.is_some());
        if task.container.read_only && (!self.receives.is_empty() || has_files()) {
            let message = "cannot be used with `receives` or a `file` in `requires`, which add links to the container";
            problems.add(format!("{at}/task/container/readOnly"), message);
        }
    }
}
