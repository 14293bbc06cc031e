//! How a workload relates to others: `provides`, `requires`, `contributes`, `receives`, `reload` and `discovery`.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Problems, input::pointer_segment};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    RequiresEntry, RequiresValue, WorkloadSpec,
    check::{SIGNALS, at_most, name},
    mounts::check_path,
};

const RELATIONS_MAX: usize = 32;

/// Bytes of one contribution, and of the reload command.
const BYTES_MAX: usize = 4096;

/// A requirement: a name, or an object with more settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub(crate) enum RequirementValue {
    /// Its name. The workload finds it by DNS.
    Name(String),
    /// Its settings.
    Entry(Requirement),
}

/// Something that a workload needs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields)]
pub struct Requirement {
    /// A workload's name, or a name in a `provides`.
    pub name: String,
    /// A JSON file with the provider's endpoints, which is rewritten when they change. The path is as in `task.files`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// Give the name a stable local address, where the agent balances connections over the endpoints.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local: bool,
    /// The workload to take it from, if several provide it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
}

/// How an instance learns that a file of `requires` or `receives` has changed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Reload {
    /// A command to run in the instance.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// A signal to send to the instance, after the command has succeeded.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub signal: String,
}

/// Which instances others can find.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct DiscoverySpec {
    /// Also list instances that are not healthy, for peers that must find each other first.
    pub include_unhealthy: bool,
}

impl DiscoverySpec {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl WorkloadSpec {
    /// The names that it provides: its own, those that it receives, and those that it lists.
    #[must_use]
    pub fn provisions(&self) -> BTreeSet<String> {
        self.provides.iter().chain(self.receives.keys()).chain([&self.name]).cloned().collect()
    }

    /// What it requires, ordered by name. It requires whatever it contributes to.
    #[must_use]
    pub fn requirements(&self) -> Vec<Requirement> {
        let implied = self.contributes.keys().map(|name| RequiresValue::Name(name.clone()).full());
        let all =
            implied.chain(self.requires.iter().map(RequiresValue::full)).map(Requirement::from);
        let all: BTreeMap<String, Requirement> =
            all.map(|requirement| (requirement.name.clone(), requirement)).collect();
        all.into_values().collect()
    }

    /// Whether its instances need an agent that follows plans.
    pub(crate) fn needs_plan(&self) -> bool {
        !self.requires.is_empty() || !self.receives.is_empty()
    }

    /// Whether it takes from or gives to other workloads, or has peers.
    #[must_use]
    pub fn has_relations(&self) -> bool {
        self.needs_plan() || !self.contributes.is_empty() || self.discovery.include_unhealthy
    }

    /// Whether service discovery has anything to do with it.
    #[must_use]
    pub fn is_related(&self) -> bool {
        self.has_relations()
            || !self.ports.is_empty()
            || !self.provides.is_empty()
            || self.credentials.is_some()
    }

    pub(super) fn sort_relations(&mut self) {
        self.provides.sort();
        self.provides.dedup();
        let mut requires: Vec<RequiresEntry> =
            self.requires.iter().map(RequiresValue::full).collect();
        requires.sort_by(|a, b| a.name.cmp(&b.name));
        self.requires = requires.into_iter().map(RequiresValue::Entry).collect();
    }

    pub(super) fn check_relations(&self, at: &str, problems: &mut Problems) {
        let counts = [
            ("provides", self.provides.len()),
            ("requires", self.requires.len()),
            ("contributes", self.contributes.len()),
            ("receives", self.receives.len()),
        ];
        if let Some((field, count)) = counts.into_iter().find(|(_, count)| *count > RELATIONS_MAX) {
            return at_most(problems, format!("{at}/{field}"), count, RELATIONS_MAX);
        }

        for (position, provision) in self.provides.iter().enumerate() {
            name(problems, format!("{at}/provides/{position}"), provision);
        }

        let (mut names, mut files) = (BTreeSet::new(), Vec::new());
        for (position, requirement) in self.requires.iter().map(RequiresValue::full).enumerate() {
            let at = format!("{at}/requires/{position}");
            name(problems, at.clone(), &requirement.name);
            if let Some(from) = &requirement.from {
                name(problems, format!("{at}/from"), from);
            }
            if let Some(path) = requirement.file {
                files.push((format!("{at}/file"), path));
            }
            if !names.insert(requirement.name) {
                problems.add(at, "is listed twice");
            }
        }

        for (provision, values) in &self.contributes {
            let at = format!("{at}/contributes/{}", pointer_segment(provision));
            name(problems, at.clone(), provision);
            if json!(values).to_string().len() > BYTES_MAX {
                problems.add(at, format!("must have at most {BYTES_MAX} bytes"));
            }
        }
        for (provision, path) in &self.receives {
            let at = format!("{at}/receives/{}", pointer_segment(provision));
            name(problems, at.clone(), provision);
            files.push((at, path.clone()));
        }

        self.check_credentials(at, problems);
        self.check_reload(at, !files.is_empty(), problems);
        self.check_relation_files(&files, problems);
    }

    fn check_relation_files(&self, files: &[(String, String)], problems: &mut Problems) {
        let is_within = |inner: &str, outer: &str| {
            inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let is_container = self.task.image.is_some();
        let mut taken: Vec<&String> = self.task.files.keys().collect();
        if !is_container {
            taken.extend(self.task.mounts.iter().map(|mount| &mount.path));
        }

        for (at, path) in files {
            if let Err(message) = check_path(path, is_container) {
                problems.add(at.clone(), message);
            } else if let Some(other) =
                taken.iter().find(|other| is_within(path, other) || is_within(other, path))
            {
                problems.add(at.clone(), format!("collides with {other}"));
            }
            taken.push(path);
        }
    }

    fn check_reload(&self, at: &str, has_files: bool, problems: &mut Problems) {
        let Some(Reload { command, signal }) = &self.reload else { return };
        let at = format!("{at}/reload");
        if !has_files {
            problems.add(at.clone(), "has no effect without `receives` or a `file` in `requires`");
        } else if command.is_empty() && signal.is_empty() {
            problems.add(at.clone(), "must have a command or a signal");
        }
        if !signal.is_empty() && !SIGNALS.contains(&signal.as_str()) {
            problems.add(format!("{at}/signal"), format!("must be one of {}", SIGNALS.join(", ")));
        }
        if command.first().is_some_and(String::is_empty)
            || command.iter().any(|word| word.contains('\0'))
            || json!(command).to_string().len() > BYTES_MAX
        {
            let message =
                format!("must name a program, in at most {BYTES_MAX} bytes without a zero byte");
            problems.add(format!("{at}/command"), message);
        }
    }
}
