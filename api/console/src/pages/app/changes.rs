//! What a deploy has changed. It names fields without their values, which may be passwords; only images are spelled out.

use std::collections::{BTreeMap, BTreeSet};

use palisade_apps::api::Document;
use serde_json::Value;

use crate::format::{Fields as _, abridged};

/// Fields that are named for one service.
const FIELDS_MAX: usize = 6;
const IMAGE_CHARS_MAX: usize = 60;

/// A line for each service that differs between two documents, whose specs are as their user wrote them.
pub(super) fn between(before: &Document, after: &Document) -> Vec<String> {
    let (before, after) = (specs(before), specs(after));

    let mut lines = Vec::new();
    for (name, spec) in &after {
        match before.get(name).map(|old| differences(old, spec)) {
            None => lines.push(format!("{name}: added")),
            Some(fields) if fields.is_empty() => {}
            Some(fields) => lines.push(format!("{name}: changed {}", fields.join(", "))),
        }
    }
    let removed = before.keys().filter(|name| !after.contains_key(*name));
    lines.extend(removed.map(|name| format!("{name}: removed")));
    lines
}

fn specs(document: &Document) -> BTreeMap<&str, &Value> {
    let tasks = document.workloads.iter().chain(document.steps.iter().map(|step| &step.spec));
    let schedules = document.schedules.iter().map(|spec| (spec.name(), &spec.value));
    tasks.map(|spec| (spec.name(), &spec.value)).chain(schedules).collect()
}

fn differences(before: &Value, after: &Value) -> Vec<String> {
    let mut fields = Vec::new();
    for field in changed_fields(&before["task"], &after["task"]) {
        if field == "image" {
            let image = |spec: &Value| {
                abridged(spec["task"]["image"].as_str().unwrap_or("none"), IMAGE_CHARS_MAX)
            };
            fields.insert(0, format!("image {} → {}", image(before), image(after)));
        } else {
            fields.push(field.to_owned());
        }
    }

    let mut others = changed_fields(before, after);
    others.remove("task");
    // A deploy of variables spells this default out.
    if [before, after].iter().all(|spec| matches!(spec.text("/wanted"), "" | "up")) {
        others.remove("wanted");
    }
    fields.extend(others.into_iter().map(str::to_owned));

    if fields.len() > FIELDS_MAX {
        let more = fields.split_off(FIELDS_MAX).len();
        fields.push(format!("and {more} more"));
    }
    fields
}

fn changed_fields<'a>(before: &'a Value, after: &'a Value) -> BTreeSet<&'a str> {
    let names = before.entries("").chain(after.entries("")).map(|(name, _)| name.as_str());
    names.filter(|name| before[*name] != after[*name]).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_change_has_its_images_but_no_other_value() {
        let web = |image: &str, key: &str, count: u64| json!({ "name": "web", "count": count, "task": { "image": image, "env": { "KEY": key } } });
        let before =
            json!({ "workloads": [web("web:1", "old", 1), { "name": "db" }, { "name": "cache" }] });
        let after = json!({
            "workloads": [web("web:2", "new", 2), { "name": "db", "wanted": "up" }],
            "steps": [{ "spec": { "name": "migrate" } }],
        });

        let [before, after]: [Document; 2] =
            [before, after].map(|one| serde_json::from_value(one).unwrap());

        assert_eq!(
            between(&before, &after),
            ["migrate: added", "web: changed image web:1 → web:2, env, count", "cache: removed"]
        );
        assert!(between(&after, &after).is_empty());
    }
}
