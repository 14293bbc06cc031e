//! Host configuration: what a pool wants of its nodes' operating systems, and what an agent reports about it.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Capability;

/// The key of the section.
pub const KEY: &str = "host";
/// The condition whose message is the last revision that the agent has tried.
pub const TRIED: &str = "HOST_CONFIG_TRIED";
/// The condition that says what of that revision is not applied.
pub const FAILED: &str = "HOST_CONFIG_FAILED";
/// The condition that says what has changed since it was applied.
pub const DRIFT: &str = "HOST_CONFIG_DRIFT";
/// What an agent can allow, in the order in which it applies them.
pub const KINDS: [&str; 4] = ["modules", "sysctls", "files", "units"];
/// With these, an agent reports which of [`KINDS`] it allows.
pub const ALLOWED: [Capability; 4] = [
    Capability::HostModules,
    Capability::HostSysctls,
    Capability::HostFiles,
    Capability::HostUnits,
];

/// The agent's own unit.
pub const AGENT_UNIT: &str = "palisade-agent.service";
/// A replica's unit.
pub const REPLICA_UNIT: &str = "palisade.service";
const UNIT_DIRECTORIES: [&str; 6] = [
    "/etc/systemd/system",
    "/etc/systemd/system.control",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// Each node's spec has a copy.
const BYTES_MAX: usize = 128 << 10;
const ENTRIES_MAX: usize = 256;

/// The settings of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(rename = "HostSettings")]
#[non_exhaustive]
pub struct Settings {
    /// Kernel modules to load.
    pub modules: BTreeSet<String>,
    /// Kernel parameters, such as `vm.max_map_count`.
    pub sysctls: BTreeMap<String, String>,
    /// Files, by absolute path.
    pub files: BTreeMap<String, File>,
    /// systemd units to enable and start, by name.
    pub units: BTreeMap<String, Unit>,
}

/// A file that belongs to root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "HostFile")]
pub struct File {
    /// Its text. It is stored and shown in clear text.
    pub content: String,
    /// Its permissions in octal. Default: `0644`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
}

/// A systemd unit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
#[schemars(rename = "HostUnit")]
pub struct Unit {
    /// The text of its unit file. Leave it out for a unit that is installed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    /// Paths among `files`. The unit is restarted when one of them changes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub restart_on: BTreeSet<String>,
}

/// The section of a node's spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Assigned {
    /// Differs for each change; 0 without a configuration.
    pub revision: u64,
    /// What to apply.
    pub settings: Settings,
    /// The replicas have heard from the agent since it tried this revision.
    pub is_confirmed: bool,
}

impl File {
    /// Its permissions; `None` if they are invalid.
    #[must_use]
    pub fn permissions(&self) -> Option<u32> {
        let Some(text) = &self.mode else { return Some(0o644) };
        u32::from_str_radix(text.trim_start_matches("0o"), 8).ok().filter(|mode| *mode <= 0o777)
    }
}

/// A sysctl's file below `/proc/sys`. As for `sysctl`, a name that has a slash first keeps its dots.
#[must_use]
pub fn sysctl_path(name: &str) -> String {
    if name.chars().find(|c| "./".contains(*c)) == Some('/') {
        return name.to_owned();
    }
    name.chars()
        .map(|c| match c {
            '.' => '/',
            '/' => '.',
            other => other,
        })
        .collect()
}

/// Where the file of a unit is written.
#[must_use]
pub fn unit_path(name: &str) -> String {
    format!("/etc/systemd/system/{name}")
}

/// Whether systemd reads the file at this path for a unit: as its unit file, or as a drop-in for its name, for a prefix of
/// its name or for its type.
#[must_use]
pub fn configures_unit(path: &str, unit: &str) -> bool {
    let below = UNIT_DIRECTORIES.iter().find_map(|dir| path.strip_prefix(dir)?.strip_prefix('/'));
    let Some(((stem, kind), below)) = unit.rsplit_once('.').zip(below) else { return false };
    let Some((target, file)) = below.split_once(".d/") else { return below == unit };

    let prefix = target.strip_suffix(&format!(".{kind}")).filter(|prefix| prefix.ends_with('-'));
    let applies =
        target == unit || target == kind || prefix.is_some_and(|prefix| stem.starts_with(prefix));
    applies && file.rsplit_once('.').is_some_and(|(_, ending)| ending == "conf")
}

fn is_word(text: &str, more: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || more.contains(c);
    (1..=255).contains(&text.len()) && !text.starts_with('-') && text.chars().all(is_plain)
}

fn is_relative_path(path: &str) -> bool {
    let is_name = |part: &str| !["", ".", ".."].contains(&part) && part.len() <= 200;
    path.len() <= 1024 && path.split('/').all(is_name) && !path.contains(char::is_control)
}

const UNIT_TYPES: [&str; 8] =
    [".service", ".timer", ".socket", ".mount", ".automount", ".path", ".swap", ".target"];

impl Settings {
    /// What an agent must allow to apply them.
    #[must_use]
    pub fn needs(&self) -> Vec<Capability> {
        let counts = [self.modules.len(), self.sysctls.len(), self.files.len(), self.units.len()];
        ALLOWED.into_iter().zip(counts).filter(|one| one.1 > 0).map(|one| one.0).collect()
    }

    /// Whether it sets nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// What is wrong with it: a kind, the name of an entry, and the rule that it breaks.
    #[must_use]
    pub fn problems(&self) -> Vec<(&'static str, &str, &'static str)> {
        let count = self.modules.len() + self.sysctls.len() + self.files.len() + self.units.len();
        if count > ENTRIES_MAX || serde_json::to_vec(self).is_ok_and(|all| all.len() > BYTES_MAX) {
            return vec![(
                "files",
                "",
                "a host configuration can have 256 entries and 128 KiB in all",
            )];
        }
        let mut all = Vec::new();
        let mut require =
            |holds: bool, kind, name, rule| all.extend((!holds).then_some((kind, name, rule)));
        for name in &self.modules {
            require(
                is_word(name, "_-"),
                "modules",
                name.as_str(),
                "must be a name such as br_netfilter",
            );
        }
        let mut paths = BTreeSet::new();
        for (name, value) in &self.sysctls {
            let path = sysctl_path(name);
            let is_name = is_word(name, "._-/@:") && path.contains('/') && is_relative_path(&path);
            require(is_name, "sysctls", name, "must be a name such as vm.max_map_count");
            require(paths.insert(path), "sysctls", name, "is set twice");
            let is_line =
                !value.trim().is_empty() && value.len() <= 1024 && !value.trim().contains('\n');
            require(is_line, "sysctls", name, "must have a value of one line");
            let is_flag = ["true", "false"].contains(&value.trim());
            require(!is_flag, "sysctls", name, "must be 1 or 0, not true or false");
        }
        for (path, file) in &self.files {
            let is_path = path.strip_prefix('/').is_some_and(is_relative_path);
            require(is_path, "files", path, "must be an absolute path without . and ..");
            let is_parent = self.files.keys().any(|other| other.starts_with(&format!("{path}/")));
            require(!is_parent, "files", path, "is also the directory of another file");
            let is_kernels = ["/proc/", "/sys/", "/dev/"].iter().any(|one| path.starts_with(one));
            require(
                !is_kernels,
                "files",
                path,
                "is not a regular file; use sysctls, or a unit that writes it",
            );
            require(
                file.permissions().is_some(),
                "files",
                path,
                "must have an octal mode such as \"0644\"",
            );
        }
        for (name, unit) in &self.units {
            let is_name =
                is_word(name, "._-@:\\") && UNIT_TYPES.iter().any(|one| name.ends_with(one));
            require(is_name, "units", name, "must be a name with its type, such as chrony.service");
            let is_ours = [REPLICA_UNIT, AGENT_UNIT].contains(&name.as_str());
            require(!is_ours, "units", name, "is Palisade's own unit");
            let is_twice = unit.content.is_some() && self.files.contains_key(&unit_path(name));
            require(!is_twice, "units", name, "has its content in `files` too");
            let is_known = unit.restart_on.iter().all(|path| self.files.contains_key(path));
            require(is_known, "units", name, "has a path in restartOn that is not among `files`");
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_unit_is_configured_by_its_file_and_by_drop_ins_for_its_name_prefix_and_type() {
        for (below, wanted) in [
            ("palisade-agent.service", true),
            ("palisade-agent.service.d/proxy.conf", true),
            ("palisade-.service.d/proxy.conf", true),
            ("service.d/limits.conf", true),
            ("palisade-agent.service.d/notes.txt", false),
            ("palisade.service.d/proxy.conf", false),
            ("chrony.service", false),
        ] {
            assert_eq!(configures_unit(&unit_path(below), AGENT_UNIT), wanted, "{below}");
        }
        assert!(!configures_unit("/srv/palisade-agent.service", AGENT_UNIT));
    }

    #[test]
    fn a_name_cannot_be_an_option_or_leave_its_directory() {
        let problems = |value| serde_json::from_value::<Settings>(value).unwrap().problems().len();
        let file = json!({"content": ""});
        for bad in [
            json!({"modules": ["-r"]}),
            json!({"sysctls": {"vm/../../../etc/passwd": "1"}}),
            json!({"sysctls": {"vm.//.x": "1"}}),
            json!({"sysctls": {"vm.swappiness": "1", "vm/swappiness": "2"}}),
            json!({"sysctls": {"net.ipv4.ip_forward": "true"}}),
            json!({"files": {"/etc/a": file, "/etc/a/b": file}}),
            json!({"files": {"etc/a": file}}),
            json!({"files": {"/etc/../a": file}}),
            json!({"files": {"/etc/a": {"content": "", "mode": "4755"}}}),
            json!({"units": {"../a.service": {}}}),
            json!({"units": {"chrony": {}}}),
            json!({"units": {"palisade-agent.service": {}}}),
            json!({"units": {"a.service": {"restartOn": ["/etc/a"]}}}),
        ] {
            assert_eq!(problems(bad.clone()), 1, "{bad}");
        }
        assert_eq!(sysctl_path("net.ipv4.conf.eth0/7.rp_filter"), "net/ipv4/conf/eth0.7/rp_filter");
    }
}
