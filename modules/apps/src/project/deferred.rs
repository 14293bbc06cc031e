//! Lets a release convert Compose files differently without restarting what an earlier one has deployed.
//!
//! The converter always returns the present form. A conversion also lists the members whose files have not changed, and
//! that are deployed in an earlier form. A deploy gives those their earlier form again, unless they change anyway.
//!
//! To defer a conversion, add its inverse to [`undo`].

use std::collections::BTreeSet;

use serde_json::Value;

use super::{entries, entry, tasks};

/// Gives a task the form that 0.7.0 has deployed from the same files.
fn undo(deployed: &Value, task: &mut Value) {
    undo_labels(deployed, task);
    undo_owners(deployed, task);
    undo_files(deployed, task);
}

/// 0.7.0 mounted each file read-only, and left out the node's time zone.
fn undo_files(deployed: &Value, task: &mut Value) {
    if let Some(fields) = task.as_object_mut().filter(|_| deployed["fileVolumes"].is_null()) {
        fields.remove("fileVolumes");
    }
    if let Some(Value::Object(container)) = task.get_mut("container")
        && deployed["container"]["nodeTimeZone"].is_null()
    {
        container.remove("nodeTimeZone");
    }
}

/// 0.7.0 gave a container only the labels of `x-palisade`.
fn undo_labels(deployed: &Value, task: &mut Value) {
    let Some(Value::Object(container)) = task.get_mut("container") else { return };
    let Some(Value::Object(labels)) = container.get_mut("labels") else { return };
    labels.retain(|key, _| deployed["container"]["labels"].get(key).is_some());
    if labels.is_empty() {
        container.remove("labels");
    }
}

fn has_owner(file: &Value) -> bool {
    file.get("uid").is_some() || file.get("gid").is_some()
}

/// 0.7.0 left out the `uid` and `gid` of secrets and configs, and the owner and the mode of a private mounted file.
fn undo_owners(deployed: &Value, task: &mut Value) {
    let files = task.get_mut("files").and_then(Value::as_object_mut);
    for (path, file) in files.into_iter().flatten() {
        let earlier = &deployed["files"][path];
        let Value::Object(fields) = file else { continue };
        if has_owner(earlier) {
            continue;
        }
        fields.retain(|field, _| field != "uid" && field != "gid");
        if fields.get("mode").and_then(Value::as_str).is_some_and(|mode| mode.ends_with("00")) {
            fields.remove("mode");
            fields.extend(earlier.get("mode").map(|mode| ("mode".to_owned(), mode.clone())));
        }
        if earlier.is_string() && fields.len() == 1 && fields.contains_key("content") {
            *file = file["content"].take();
        }
    }
}

/// A member of a document, with each task in the form that it has in the deployed member.
pub(crate) fn earlier_form(deployed: &Value, member: &Value) -> Value {
    let mut earlier = member.clone();
    let mut pointers = BTreeSet::from_iter(tasks(member, ""));
    // An init task need not have an image.
    for list in ["/init", "/spec/init"] {
        let count = member.pointer(list).and_then(Value::as_array).map_or(0, Vec::len);
        pointers.extend((0..count).map(|position| format!("{list}/{position}")));
    }
    for pointer in pointers {
        if let Some((deployed, task)) =
            deployed.pointer(&pointer).zip(earlier.pointer_mut(&pointer))
        {
            undo(deployed, task);
        }
    }
    earlier
}

/// The members of a conversion that may keep an earlier form. `recorded` converts the deployed files, if there are any.
pub(super) fn members(
    deployed: &Value,
    converted: &Value,
    recorded: impl FnOnce() -> Option<Value>,
) -> BTreeSet<String> {
    let mut members = entries(converted);
    members.retain(|member| {
        entry(deployed, member.name)
            .is_some_and(|old| earlier_form(old.value, member.value) != *member.value)
    });
    if members.is_empty() {
        return BTreeSet::new();
    }

    // A user who adds a label or an owner has changed the service.
    let recorded = recorded().unwrap_or_default();
    members.retain(|member| {
        entry(&recorded, member.name).is_some_and(|old| old.value == member.value)
    });
    members.into_iter().map(|member| member.name.to_owned()).collect()
}
