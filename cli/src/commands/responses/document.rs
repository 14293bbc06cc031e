//! The parts of an app's document that commands decide by.
//!
//! The same types read a deployed document and one that comes from the user's files, so they are read with [`lenient`].
//! A command still edits the document as JSON, because it must pass on the fields that are not listed here.

use std::collections::{BTreeMap, BTreeSet};

use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::Value;

use super::lenient;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands) struct Document {
    pub workloads: Vec<Spec>,
    pub steps: Vec<OneOffStep>,
    /// For each member, the members that it waits for.
    pub after: BTreeMap<String, BTreeMap<String, Condition>>,
    pub volumes: Vec<VolumeEntry>,
    /// Only a request has this field and the next two. The cluster keeps them in the app's record.
    pub source: Option<Source>,
    pub expires: Option<String>,
    pub tenant: Option<String>,
}

impl Document {
    pub fn of(json: &Value) -> Self {
        lenient::read(json)
    }

    pub fn workload(&self, service: &str) -> Option<&Spec> {
        self.workloads.iter().find(|workload| workload.name == service)
    }

    /// The sidecar that runs a Compose service, with its workload.
    pub fn sidecar(&self, service: &str) -> Option<(&Spec, &Task)> {
        let name = palisade_compose::to_app_name(service);
        self.workloads.iter().find_map(|workload| {
            Some((workload, workload.sidecars.iter().find(|sidecar| sidecar.name == name)?))
        })
    }
}

/// Reads each object of a document as a `T`, at any depth. This finds tasks and mounts wherever a spec or a pipeline has
/// them. An object of another kind lacks the fields of `T`, so it gives the default.
pub(in crate::commands) fn at_any_depth<T: DeserializeOwned + Default>(json: &Value) -> Vec<T> {
    match json {
        Value::Array(items) => items.iter().flat_map(at_any_depth).collect(),
        Value::Object(fields) => {
            let nested = fields.values().flat_map(at_any_depth);
            [lenient::read(json)].into_iter().chain(nested).collect()
        }
        _ => Vec::new(),
    }
}

/// The full or short names of the volumes that a document mentions.
pub(in crate::commands) fn volumes_in(json: &Value) -> BTreeSet<String> {
    at_any_depth::<Mount>(json).into_iter().filter_map(|mount| mount.volume).collect()
}

/// The names of the secrets that a document or a spec refers to.
pub(in crate::commands) fn secrets_in(json: &Value) -> BTreeSet<String> {
    at_any_depth::<SecretReference>(json).into_iter().filter_map(|found| found.secret).collect()
}

/// The project that an app comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(in crate::commands) struct Source {
    pub repositories: BTreeSet<String>,
    pub folder: String,
    pub folder_id: String,
}

impl Source {
    /// Whether both are the same folder on one machine, or both are unknown.
    pub(crate) fn is_same_checkout(one: Option<&Self>, other: Option<&Self>) -> bool {
        one.map(|source| &source.folder_id) == other.map(|source| &source.folder_id)
    }
}

/// What a member waits for in another.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::commands) enum Condition {
    Started,
    Healthy,
    #[serde(other)]
    Other,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands) struct VolumeEntry {
    /// Its name in the mounts.
    pub volume: String,
    /// The name that identifies it in the tenant, if it is not named after the app.
    pub name: String,
    /// The fingerprint of the directory that it stands for. Empty if it stands for none.
    pub files: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(in crate::commands) struct OneOffStep {
    pub spec: Spec,
    /// The kind of clone that it is for, if it is not for every app.
    pub only_in: Option<String>,
}

/// The spec of a workload or of a one-off step.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands) struct Spec {
    pub name: String,
    pub count: Option<u64>,
    pub autoscale: Option<IgnoredAny>,
    mode: String,
    pub task: Task,
    pub init: Vec<Task>,
    pub sidecars: Vec<Task>,
    pub ports: Vec<Port>,
    pub labels: BTreeMap<String, String>,
    pub health: Option<IgnoredAny>,
    pub restart: Restart,
}

impl Spec {
    /// Whether nothing in it decides its number of instances.
    pub(crate) fn lacks_count(&self) -> bool {
        self.count.is_none() && self.autoscale.is_none() && self.mode != "perNode"
    }

    /// The fixed ports that it takes on its nodes.
    pub(crate) fn fixed_ports(&self) -> impl Iterator<Item = u64> {
        self.ports.iter().filter_map(|entry| entry.port)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands) struct Restart {
    pub mode: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands) struct Port {
    port: Option<u64>,
}

/// An entry of a spec's `requires`, unless that is only a name.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands) struct Requirement {
    pub name: String,
    /// The workload that provides it, if that has another name.
    pub from: Option<String>,
}

/// A main task, an init task or a sidecar.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands) struct Task {
    /// Empty for a main task.
    pub name: String,
    pub image: Option<String>,
    pub mounts: Vec<Mount>,
    files: BTreeMap<String, File>,
    #[serde(rename = "fileVolumes")]
    pub file_volumes: BTreeMap<String, FileVolume>,
    pub container: Container,
}

/// The volume that a file becomes when it is written.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands) struct FileVolume {
    pub name: String,
}

impl Task {
    /// The text of the file at this path, if the spec contains it.
    pub fn text_of(&self, path: &str) -> Option<&str> {
        match self.files.get(path)? {
            File::Text(content) | File::Entry { content } => Some(content),
            File::Other(_) => None,
        }
    }
}

#[derive(Deserialize)]
#[serde(untagged)]
enum File {
    Text(String),
    Entry {
        content: String,
    },
    /// For example, a file with a secret's value.
    Other(IgnoredAny),
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(in crate::commands) struct Container {
    pub pull: Option<String>,
    pub pull_secret: SecretReference,
    pub pre_stop: Vec<IgnoredAny>,
    /// The options of each path.
    pub tmpfs: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands) struct SecretReference {
    pub secret: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(in crate::commands) struct Mount {
    pub path: String,
    pub volume: Option<String>,
    /// The digest of the upload that it starts with.
    pub seed: Option<String>,
    pub shared: bool,
    pub from_image: bool,
    pub read_only: bool,
    /// The directory of the volume that it mounts, if not all of it.
    pub subpath: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_mistake_in_one_field_hides_no_other() {
        let files =
            json!({"/a": "text", "/b": {"content": "entry"}, "/c": {"secret": "s"}, "/d": 1});
        let task = json!({"mounts": [7, {"volume": "data", "shared": "yes"}], "container": [], "files": files});
        let document = Document::of(&json!({
            "workloads": [{"name": "web", "count": -1, "ports": 80, "labels": {"a": 1}, "task": task}, null],
            "steps": "none",
            "after": {"web": {"db": "healthy", "cache": 1}, "db": []},
        }));

        let web = document.workload("web").unwrap();
        assert!(!web.lacks_count());
        assert_eq!(web.task.mounts[1].volume.as_deref(), Some("data"));
        assert_eq!(
            ["/a", "/b", "/c", "/d"].map(|path| web.task.text_of(path)),
            [Some("text"), Some("entry"), None, None]
        );
        assert!(document.after["web"]["db"] == Condition::Healthy);
    }
}
