//! Applies the difference between two conversions to a deployed document.
//!
//! After a partial or a failed deploy, some services differ from the recorded files. A variable must not change that.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{LISTS, deferred::earlier_form, entries, entry, push};

/// A deployed document with a change.
pub(crate) struct Patched {
    pub document: Value,
    /// The members that are new or differ.
    pub changed: BTreeSet<String>,
    pub removed: BTreeSet<String>,
}

pub(crate) fn apply(deployed: &Value, old: &Value, new: &Value) -> Patched {
    let mut document = deployed.clone();
    let (mut changed, mut removed) = (BTreeSet::new(), BTreeSet::new());
    for (list, _) in LISTS {
        document[list] = Value::Array(Vec::new());
    }

    let deferred = old["unedited"].as_array().map_or(&[][..], Vec::as_slice);
    for member in entries(deployed) {
        let (mut list, mut value) = (member.list, member.value.clone());
        match (entry(old, member.name), entry(new, member.name)) {
            (Some(_), None) => {
                removed.insert(member.name.to_owned());
                continue;
            }
            (Some(old), Some(new)) if old.list == list && new.list == list => {
                merge(&mut value, old.value, new.value);
                // It changes anyway, so it gets what has waited for that.
                if value != *member.value && deferred.iter().any(|name| name == member.name) {
                    merge(&mut value, &earlier_form(member.value, new.value), new.value);
                }
            }
            (old, Some(new)) if old.as_ref().is_none_or(|old| old.value != new.value) => {
                (list, value) = (new.list, new.value.clone());
            }
            _ => {}
        }
        if value != *member.value {
            changed.insert(member.name.to_owned());
        }
        push(&mut document[list], value);
    }

    for member in entries(new) {
        if entry(old, member.name).is_none() && entry(deployed, member.name).is_none() {
            changed.insert(member.name.to_owned());
            push(&mut document[member.list], member.value.clone());
        }
    }

    for field in ["after", "together"] {
        merge_field(&mut document, old, new, field);
    }
    // Deployed mounts have the volumes' full names, and converted ones the names in the files.
    for volume in new["volumes"].as_array().into_iter().flatten() {
        if !document["volumes"].as_array().is_some_and(|listed| listed.contains(volume)) {
            push(&mut document["volumes"], volume.clone());
        }
    }
    Patched { document, changed, removed }
}

/// Changes in `value` what differs between `old` and `new`. A list is replaced as a whole.
fn merge(value: &mut Value, old: &Value, new: &Value) {
    if let (true, Value::Object(before), Value::Object(after)) = (value.is_object(), old, new) {
        for field in BTreeSet::from_iter(before.keys().chain(after.keys())) {
            merge_field(value, old, new, field);
        }
    } else if old != new {
        value.clone_from(new);
    }
}

fn merge_field(value: &mut Value, old: &Value, new: &Value, field: &str) {
    let Some(fields) = value.as_object_mut().filter(|_| old[field] != new[field]) else { return };
    match new.get(field) {
        Some(after) => merge(fields.entry(field).or_insert(Value::Null), &old[field], after),
        None => _ = fields.remove(field),
    }
}
