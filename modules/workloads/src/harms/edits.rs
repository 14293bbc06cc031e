//! Edits of mounted files that a container has written.

use std::collections::BTreeMap;

use palisade_contract::{
    Result,
    harms::{Harm, HarmKind},
};
use palisade_instances::volumes;
use palisade_node_config::volume_names::{self, FILE_NAME};
use palisade_state::View;
use serde_json::Value;

/// By the name and the content of each file that can become a volume, a path at which a task has it. The content of an
/// upload is its digest.
fn contents(value: &Value) -> BTreeMap<(&str, &str), &str> {
    let mut all = match value {
        Value::Array(items) => items.iter().flat_map(contents).collect(),
        Value::Object(fields) => fields.values().flat_map(contents).collect(),
        _ => BTreeMap::new(),
    };
    for (path, file) in value["fileVolumes"].as_object().into_iter().flatten() {
        let entry = &value["files"][path];
        let mut mounts = value["mounts"].as_array().into_iter().flatten();
        let seed = mounts.find(|mount| mount["path"] == *path).map(|mount| &mount["seed"]);
        let content = entry.as_str().or(entry["content"].as_str()).or(seed.and_then(Value::as_str));
        if let Some(version) = file["name"].as_str().zip(content) {
            all.insert(version, path.as_str());
        }
    }
    all
}

/// The edits that a node would drop, because a container has written their files. `before` and `after` are specs or
/// documents of the app or the workload with the name `scope`.
///
/// # Errors
/// A record cannot be read.
pub fn dropped_edits(
    view: &View,
    (tenant, scope): (&str, &str),
    before: &Value,
    after: &Value,
) -> Result<Vec<Harm>> {
    let before = contents(before);
    let mut harms = Vec::new();
    for ((name, content), path) in contents(after) {
        let is_edited =
            before.keys().any(|(old, _)| *old == name) && !before.contains_key(&(name, content));
        let volume = volume_names::of_file(scope, name);
        if !is_edited || volumes::find(view, tenant, &volume)?.is_none() {
            continue;
        }

        let message = format!(
            "the edit of {path} would be dropped, because a container has written that file, which stays in {volume}"
        );
        let hint = format!(
            "save it with `palisade volume cp {volume}:{FILE_NAME} SAVED`, and overwrite it with \
             `palisade exec NAME -- tee {path} <FILE`"
        );
        let harm = Harm::new(HarmKind::StrandData, format!("volume/{volume}"), message);
        harms.push(harm.hint(hint).needing_explicit_consent());
    }
    Ok(harms)
}
