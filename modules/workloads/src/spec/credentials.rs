//! `credentials`, `credential` in `requires`, and the references `${NAME.user}` and `${NAME.secret}`.
//!
//! Agents know none of these. The control plane replaces the references with text and with references to a secret.

use std::collections::BTreeMap;

use palisade_contract::Problems;
use palisade_values::template::{self, Part};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{EnvValue, FileValue, Requirement, RequirementValue, WorkloadSpec};

const COMMAND_BYTES_MAX: usize = 4096;

/// The commands with which a workload manages a user for each consumer. They run beside a healthy instance, with its
/// image, environment, files and network. Both must be safe to run twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CredentialsSpec {
    /// Makes the workload accept `$CREDENTIAL_USER` with `$CREDENTIAL_SECRET`.
    pub issue: Vec<String>,
    /// Makes the workload refuse `$CREDENTIAL_USER`.
    pub revoke: Vec<String>,
}

/// A requirement: a name, or an object with more settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
#[schemars(rename = "RequirementValue")]
pub enum RequiresValue {
    /// Its name. The workload finds it by DNS.
    Name(String),
    /// Its settings.
    Entry(RequiresEntry),
}

/// Something that a workload needs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "Requirement", deny_unknown_fields)]
pub struct RequiresEntry {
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
    /// Ask the provider for a user of this workload's own, as `${NAME.user}` and `${NAME.secret}`. Instances wait for it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub credential: bool,
}

impl RequiresValue {
    pub(super) fn full(&self) -> RequiresEntry {
        match self {
            Self::Name(name) => RequiresEntry { name: name.clone(), ..RequiresEntry::default() },
            Self::Entry(entry) => entry.clone(),
        }
    }
}

impl From<RequiresEntry> for Requirement {
    fn from(RequiresEntry { name, file, local, from, .. }: RequiresEntry) -> Self {
        Self { name, file, local, from }
    }
}

impl From<RequiresValue> for RequirementValue {
    fn from(value: RequiresValue) -> Self {
        match value {
            RequiresValue::Name(name) => Self::Name(name),
            RequiresValue::Entry(entry) => Self::Entry(entry.into()),
        }
    }
}

impl From<RequirementValue> for RequiresValue {
    fn from(value: RequirementValue) -> Self {
        match value {
            RequirementValue::Name(name) => Self::Name(name),
            RequirementValue::Entry(Requirement { name, file, local, from }) => {
                Self::Entry(RequiresEntry { name, file, local, from, credential: false })
            }
        }
    }
}

/// Templates to put in place of variables, by name.
pub(crate) type Values = BTreeMap<String, String>;

fn fill(text: &mut String, values: &Values) {
    // A template that does not parse is refused by the check.
    let Ok(parts) = template::parse(text) else { return };
    let filled = parts.into_iter().map(|part| match part {
        Part::Text(text) => template::escape(text),
        Part::Secret(name) => format!("${{secret:{name}}}"),
        Part::Variable(name) => values.get(name).cloned().unwrap_or_else(|| format!("${{{name}}}")),
    });
    *text = filled.collect();
}

fn templates<'a>(
    expand: bool,
    plain: impl Iterator<Item = &'a mut String>,
    env: &'a mut BTreeMap<String, EnvValue>,
    files: &'a mut BTreeMap<String, FileValue>,
) -> impl Iterator<Item = &'a mut String> {
    let env = env.values_mut().filter_map(|value| match value {
        EnvValue::Text(text) => Some(text),
        EnvValue::Secret(_) => None,
    });
    let files = files.values_mut().filter_map(move |file| match file {
        FileValue::Text(text) => expand.then_some(text),
        FileValue::Entry(entry) => {
            entry.content.as_mut().filter(|_| entry.expand.unwrap_or(expand))
        }
    });
    plain.chain(env).filter(move |_| expand).chain(files)
}

impl WorkloadSpec {
    /// The requirements for which it asks for a credential.
    pub fn credential_requirements(&self) -> impl Iterator<Item = &RequiresEntry> {
        self.requires.iter().filter_map(|requirement| match requirement {
            RequiresValue::Entry(entry) if entry.credential => Some(entry),
            _ => None,
        })
    }

    /// Whether it issues credentials or asks for one.
    pub(crate) fn has_credentials(&self) -> bool {
        self.credentials.is_some() || self.credential_requirements().next().is_some()
    }

    /// The variables of a requirement's credential, with these templates as their values.
    pub(crate) fn credential_values(&self, requirement: &str, user: &str, secret: &str) -> Values {
        let names = self.link_names(requirement).into_iter().chain([requirement]);
        let both = |name| [(format!("{name}.user"), user), (format!("{name}.secret"), secret)];
        names.flat_map(both).map(|(name, value)| (name, value.to_owned())).collect()
    }

    /// The variables of all its credentials, each with an empty value.
    pub(crate) fn blank_credentials(&self) -> Values {
        let all = self.credential_requirements();
        all.flat_map(|requirement| self.credential_values(&requirement.name, "", "")).collect()
    }

    /// Replaces variables in the templates of all its tasks.
    pub(crate) fn filled(mut self, values: &Values) -> Self {
        if values.is_empty() {
            return self;
        }

        let task = &mut self.task;
        let plain = task.command.iter_mut().chain(&mut task.args).chain(task.files.values_mut());
        for text in templates(task.expand, plain, &mut task.env, &mut task.file_entries) {
            fill(text, values);
        }

        for companion in self.init.iter_mut().chain(&mut self.sidecars) {
            let plain = companion.command.iter_mut().chain(&mut companion.args);
            for text in templates(companion.expand, plain, &mut companion.env, &mut companion.files)
            {
                fill(text, values);
            }
        }
        self
    }

    pub(super) fn check_credentials(&self, at: &str, problems: &mut Problems) {
        let Some(CredentialsSpec { issue, revoke }) = &self.credentials else { return };
        for (field, command) in [("issue", issue), ("revoke", revoke)] {
            if command.first().is_none_or(String::is_empty)
                || command.iter().any(|word| word.contains('\0'))
                || json!(command).to_string().len() > COMMAND_BYTES_MAX
            {
                let message = format!(
                    "must name a program, in at most {COMMAND_BYTES_MAX} bytes without a zero byte; put a longer \
                     script into task.files"
                );
                problems.add(format!("{at}/credentials/{field}"), message);
            }
        }
    }

    /// Finds the references to credentials in its main task that would reveal a secret, or would stay as text.
    pub(super) fn check_credential_references(&self, at: &str, problems: &mut Problems) {
        let (task, known) = (&self.task, self.blank_credentials());
        let refers = |text: &str, suffix: &str| {
            let is_meant = |name: &str| known.contains_key(name) && name.ends_with(suffix);
            let mut parts = template::parse(text).into_iter().flatten();
            !known.is_empty()
                && parts.any(|part| matches!(part, Part::Variable(name) if is_meant(name)))
        };

        for (field, words) in [("command", &task.command), ("args", &task.args)] {
            if let Some(position) = words.iter().position(|word| refers(word, ".secret")) {
                let message = "would show the credential's secret to everyone who can list processes; \
                               put it into env or files";
                problems.add(format!("{at}/{field}/{position}"), message);
            }
        }

        let texts = task.texts();
        if !task.expand
            && task
                .command
                .iter()
                .chain(&task.args)
                .chain(texts.values())
                .any(|text| refers(text, ""))
        {
            problems.add(
                format!("{at}/expand"),
                "must be true, because the task refers to a credential",
            );
        }
    }
}
