//! `task.files`, and the references that `task.expand` turns on.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Problems, SecretRef,
    id::{NAME_RULE, is_name},
    input::{nearest, pointer_segment},
    instance_options::{File, reference_key},
};
use palisade_values::template::{self, Part, port_variable};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{EnvValue, TaskSpec, WorkloadSpec, mounts::check_path};

const FILES_MAX: usize = 100;
const BYTES_MAX: usize = 64 * 1024;
/// The highest id of a user or a group that container engines accept.
const ID_MAX: u32 = i32::MAX.cast_unsigned();
const REFERENCES_MAX: usize = 100;
/// Templates whose unknown variable is reported. Each takes a search for the nearest name.
const UNKNOWN_MAX: usize = 50;

/// The variables that every instance has. Its ports add more.
const VARIABLES: [&str; 6] = [
    "PALISADE_ADDRESS",
    "PALISADE_INSTANCE",
    "PALISADE_INSTANCE_NAME",
    "PALISADE_INSTANCE_NUMBER",
    "PALISADE_NODE",
    "PALISADE_WORKLOAD",
];

/// A file: its text, or an object with more settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
#[schemars(inline)]
pub enum FileValue {
    /// Its text.
    Text(String),
    /// Its settings.
    Entry(FileEntry),
}

/// A file with settings. It has exactly one of `content` and `secret`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(deny_unknown_fields)]
pub struct FileEntry {
    /// Its text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    /// The secret that it holds. Such a file is kept in memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// Its permissions as octal digits in quotes. Default: `"0644"`, or `"0400"` if it holds a secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
    /// The id of the user that owns it in a container. Default: the container's user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    /// The id of its group in a container. Default: the container's group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gid: Option<u32>,
    /// Whether references in `content` are expanded. Default: `task.expand`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expand: Option<bool>,
}

fn parse_mode(text: &str) -> Option<u32> {
    let is_digits = matches!(text.len(), 3 | 4) && text.bytes().all(|byte| byte.is_ascii_digit());
    u32::from_str_radix(text, 8).ok().filter(|mode| is_digits && *mode <= 0o777)
}

/// The secrets that a template refers to. One that does not parse is refused by the check.
fn secrets_in(text: &str) -> impl Iterator<Item = &str> {
    template::parse(text).into_iter().flatten().filter_map(|part| match part {
        Part::Secret(name) => Some(name),
        _ => None,
    })
}

/// One file of a task, whichever way it was written.
#[derive(Clone, Copy)]
pub(super) struct FileRef<'a> {
    text: &'a str,
    entry: Option<&'a FileEntry>,
}

impl FileRef<'_> {
    fn expands(self, task: &TaskSpec) -> bool {
        self.entry.and_then(|entry| entry.expand).unwrap_or(task.expand)
    }

    /// The file as an agent gets it. A secret becomes a template that is only a reference to it.
    fn resolve(self, path: &str, task: &TaskSpec) -> File {
        let mut file = File::default();
        path.clone_into(&mut file.path);
        (file.content, file.expand) = match self.entry.and_then(|entry| entry.secret.as_ref()) {
            Some(secret) => (format!("${{secret:{secret}}}"), true),
            None => (self.text.to_owned(), self.expands(task)),
        };
        let is_secret = file.expand && secrets_in(&file.content).next().is_some();
        let mode = self.entry.and_then(|entry| parse_mode(entry.mode.as_ref()?));
        file.mode = mode.unwrap_or(if is_secret { 0o400 } else { 0o644 });
        file
    }
}

// A spec has one map of files. `Task` keeps those that are only text apart from the others.
impl<'de> Deserialize<'de> for TaskSpec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut task = Self::deserialize(deserializer)?;
        task.file_entries.retain(|path, file| {
            let FileValue::Text(text) = file else { return true };
            task.files.insert(path.clone(), std::mem::take(text));
            false
        });
        Ok(task)
    }
}

impl Serialize for TaskSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut task = self.clone();
        let texts = std::mem::take(&mut task.files).into_iter();
        task.file_entries.extend(texts.map(|(path, text)| (path, FileValue::Text(text))));
        Self::serialize(&task, serializer)
    }
}

impl TaskSpec {
    pub(super) fn all_files(&self) -> impl Iterator<Item = (&String, FileRef<'_>)> {
        let texts = self.files.iter().map(|(path, text)| (path, FileRef { text, entry: None }));
        texts.chain(self.file_entries.iter().map(|(path, file)| match file {
            FileValue::Text(text) => (path, FileRef { text, entry: None }),
            FileValue::Entry(entry) => {
                let text = entry.content.as_deref().unwrap_or_default();
                (path, FileRef { text, entry: Some(entry) })
            }
        }))
    }

    /// Whether it has a file at this path whose content is the same for each instance, and holds no secret.
    pub(super) fn has_fixed_file(&self, path: &str) -> bool {
        self.all_files().any(|(own, file)| own == path && !file.resolve(own, self).expand)
    }

    /// Whether every agent can write this file.
    fn is_plain(&self, file: FileRef) -> bool {
        file.entry.is_none() && !self.expand && self.image.is_none()
    }

    pub(crate) fn plain_files(&self) -> BTreeMap<String, String> {
        let plain = self.all_files().filter(|(_, file)| self.is_plain(*file));
        plain.map(|(path, file)| (path.clone(), file.text.to_owned())).collect()
    }

    pub(super) fn other_files(&self) -> Vec<File> {
        let others = self.all_files().filter(|(_, file)| !self.is_plain(*file));
        others.map(|(path, file)| file.resolve(path, self)).collect()
    }

    /// The files that name their owner or their group, by path.
    pub(super) fn owned_files(&self) -> impl Iterator<Item = (&String, &FileEntry)> {
        let entries = self.all_files().filter_map(|(path, file)| Some((path, file.entry?)));
        entries.filter(|(_, entry)| entry.uid.is_some() || entry.gid.is_some())
    }

    /// The files with their defaults written out, for comparison.
    pub(super) fn canonical_files(&self) -> BTreeMap<String, FileValue> {
        let canonical = |(path, file): (&String, FileRef)| {
            let File { content, mode, expand, .. } = file.resolve(path, self);
            let (content, mode) = (Some(content), Some(mode.to_string()));
            let uid = file.entry.and_then(|entry| entry.uid);
            let gid = file.entry.and_then(|entry| entry.gid);
            let entry = FileEntry { content, secret: None, mode, uid, gid, expand: Some(expand) };
            (path.clone(), FileValue::Entry(entry))
        };
        self.all_files().map(canonical).collect()
    }

    /// Each text that is expanded, with its pointer below the task.
    fn templates(&self) -> Vec<(String, &str)> {
        let mut all = Vec::new();
        if self.expand {
            for (field, list) in [("command", &self.command), ("args", &self.args)] {
                let items = list.iter().enumerate();
                all.extend(items.map(|(position, text)| (format!("/{field}/{position}"), &**text)));
            }
            all.extend(self.env.iter().filter_map(|(name, value)| match value {
                EnvValue::Text(text) => Some((format!("/env/{}", pointer_segment(name)), &**text)),
                EnvValue::Secret(_) => None,
            }));
        }

        let files = self.all_files().filter(|(_, file)| file.expands(self));
        all.extend(
            files.map(|(path, file)| (format!("/files/{}", pointer_segment(path)), file.text)),
        );
        all
    }

    /// The secrets that files and references use, each with the pointer of its first use below the task.
    pub(crate) fn referenced_secrets(&self) -> BTreeMap<&str, String> {
        let mut found = BTreeMap::new();
        for (path, file) in self.all_files() {
            if let Some(secret) = file.entry.and_then(|entry| entry.secret.as_deref()) {
                found
                    .entry(secret)
                    .or_insert_with(|| format!("/files/{}/secret", pointer_segment(path)));
            }
        }

        for (position, mount) in self.mounts.iter().enumerate() {
            let Some(remote) = &mount.remote else { continue };
            for (name, option) in &remote.secret_options {
                let name = pointer_segment(name);
                let at = format!("/mounts/{position}/remote/secretOptions/{name}/secret");
                found.entry(option.secret.as_str()).or_insert(at);
            }
        }

        for (at, text) in self.templates() {
            for secret in secrets_in(text) {
                // Such a task is refused. Each further secret would copy the pointer.
                if found.len() > REFERENCES_MAX {
                    return found;
                }
                found.entry(secret).or_insert_with(|| at.clone());
            }
        }
        found
    }

    /// All secrets that it uses, by their keys in an instance's `secret_env`.
    pub(crate) fn all_secrets(&self) -> Vec<(String, SecretRef)> {
        let named = self.secrets().map(|(key, secret)| (key.clone(), secret.clone()));
        let referenced = self.referenced_secrets().into_keys();
        named
            .chain(
                referenced.map(|name| (reference_key(name), SecretRef { secret: name.to_owned() })),
            )
            .collect()
    }

    pub(super) fn check_files(&self, at: &str, problems: &mut Problems) {
        let count = self.all_files().count();
        if count > FILES_MAX {
            problems.add(at, format!("must have at most {FILES_MAX} entries, has {count}"));
        }
        let bytes: usize = self.all_files().map(|(_, file)| file.text.len()).sum();
        if bytes > BYTES_MAX {
            problems.add(at, format!("files have {bytes} bytes, the limit is {BYTES_MAX}"));
        }

        for (path, file) in self.all_files() {
            let at = format!("{at}/{}", pointer_segment(path));
            if let Err(message) = check_path(path, self.image.is_some()) {
                problems.add(at.clone(), message);
            }
            let Some(entry) = file.entry else { continue };
            if entry.content.is_some() == entry.secret.is_some() {
                problems.add(at.clone(), "must have exactly one of content and secret");
            }
            if entry.mode.as_ref().is_some_and(|mode| parse_mode(mode).is_none()) {
                problems
                    .add(format!("{at}/mode"), "must be octal digits up to 0777, such as \"0755\"");
            }
            for (field, id) in [("uid", entry.uid), ("gid", entry.gid)] {
                if id.is_some() && self.image.is_none() {
                    problems.add(format!("{at}/{field}"), "is only for containers (task.image)");
                } else if id > Some(ID_MAX) {
                    problems.add(format!("{at}/{field}"), format!("must be at most {ID_MAX}"));
                }
            }
            if entry.secret.is_some() && entry.expand == Some(true) {
                problems.add(
                    format!("{at}/expand"),
                    "applies only to content; a secret is never expanded",
                );
            }
        }
    }
}

impl WorkloadSpec {
    pub(super) fn check_references(&self, at: &str, problems: &mut Problems) {
        let mut known: BTreeSet<String> = VARIABLES.map(str::to_owned).into();
        known.extend(self.blank_credentials().into_keys());
        self.check_credential_references(at, problems);
        for port in self.ports.iter().take(super::check::PORTS_MAX) {
            let name = port_variable(&port.name);
            known.insert(format!("HOST_{name}"));
            // References are expanded before the image is read.
            if !port.from_image {
                known.insert(name);
                if self.ports.len() == 1 {
                    known.insert("PORT".to_owned());
                }
            }
        }

        let wrong = self.task.templates().into_iter().filter_map(|(place, text)| {
            let unknown = template::parse(text).map(|parts| {
                parts.into_iter().find_map(|part| match part {
                    Part::Variable(name) if !known.contains(name) => Some(unknown(name, &known)),
                    _ => None,
                })
            });
            Some((place, unknown.unwrap_or_else(Some)?))
        });
        for (place, message) in wrong.take(UNKNOWN_MAX) {
            problems.add(format!("{at}{place}"), message);
        }

        let secrets = self.task.referenced_secrets();
        for (_, place) in secrets.iter().filter(|(name, _)| !is_name(name)) {
            problems.add(format!("{at}{place}"), format!("a secret's name must be {NAME_RULE}"));
        }
        if secrets.len() > REFERENCES_MAX {
            problems.add(
                at,
                format!("refers to more secrets than the limit, which is {REFERENCES_MAX}"),
            );
        }
    }
}

fn unknown(name: &str, known: &BTreeSet<String>) -> String {
    let name: String = name.chars().take(40).flat_map(char::escape_debug).collect();
    let hint = match nearest(&name, known.iter().map(String::as_str)) {
        None if name.ends_with(".user") || name.ends_with(".secret") => {
            "ask for a credential with `requires: [{name: NAME, credential: true}]`".to_owned()
        }
        Some(near) => format!("did you mean ${{{near}}}?"),
        None => format!("the variables are {}", Vec::from_iter(known.iter().cloned()).join(", ")),
    };
    format!("${{{name}}} is not defined (write $${{{name}}} to keep it as text); {hint}")
}
