//! Files of the user's machine that a service may write to, as `task.fileVolumes`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use sha2::{Digest, Sha256};

use crate::{Entry, extension, node::Node, paths, service::Service, to_name, variables::Variables};

/// What is left of a name that gets a hash.
const STEM_BYTES_MAX: usize = 54;

/// The name of each such file's volume, by its source.
#[derive(Default)]
pub(crate) struct WritableFiles(BTreeMap<String, String>);

impl WritableFiles {
    /// `sources` has each mounted path, and whether a service may write to it.
    pub fn of(sources: &BTreeMap<String, bool>, variables: &Variables) -> Self {
        let directory = variables.working_directory();
        let relative = |source: &str| {
            let below = directory.as_ref().and_then(|directory| paths::below(source, directory));
            below.unwrap_or(source).trim_start_matches("./").to_owned()
        };
        let is_file = |path: &str| matches!(variables.host.entry(path, 1), Ok(Entry::File { .. }));
        let written = sources.iter().filter(|(source, is_written)| **is_written && is_file(source));
        let files = BTreeSet::from_iter(written.map(|(source, _)| relative(source)));

        let mut names = BTreeMap::new();
        for source in sources.keys() {
            let path = relative(source);
            if !files.contains(&path) {
                continue;
            }
            // `a.conf` and `a/conf` are two files.
            let mut name = to_name(&path);
            if name.is_empty() || files.iter().any(|other| *other != path && to_name(other) == name)
            {
                name.truncate(STEM_BYTES_MAX);
                name = to_name(&format!("{name}-{}", hex::encode(&Sha256::digest(&path)[..4])));
            }
            names.insert(source.clone(), name);
        }
        Self(names)
    }

    /// Lets a service share the file that it has at `target`, if any service may write to its source.
    pub(crate) fn share(&self, service: &mut Service, file: &MountedFile, variables: &Variables) {
        let Some(name) = self.0.get(&file.source) else { return };
        let is_per_node = service.spec["mode"] == "perNode"
            || service.node.value[extension::KEY]["mode"] == "perNode";
        if is_per_node || variables.options.for_unkept_project {
            return file.keep_read_only();
        }

        let entry = &mut service.spec["task"]["fileVolumes"][&file.target];
        entry["name"] = json!(name);
        if file.is_read_only {
            entry["readOnly"] = json!(true);
        } else if service.node.value["deploy"]["update_config"]["order"] == "start-first" {
            entry["overlap"] = json!(true);
        }
    }
}

/// An entry of `volumes` whose source is copied into the spec.
pub(crate) struct MountedFile<'a> {
    pub item: Node<'a>,
    pub source: String,
    pub target: String,
    pub is_read_only: bool,
}

impl MountedFile<'_> {
    /// Says so where a file cannot be written.
    pub(crate) fn keep_read_only(&self) {
        if !self.is_read_only {
            self.item.warn("becomes a read-only copy of the file; add `ro` to confirm");
        }
    }
}
