//! The Compose project of a deploy, with which the cluster deploys it again without a checkout.
//!
//! A `record` names the files and variables, which are encrypted in the `vault`. `convert` makes a document of them.
//! `carry` adds what a client once built and sent, and `patch` applies only what a variable changes.

pub mod carry;
pub mod convert;
pub(crate) mod deferred;
mod hiding;
pub mod import;
mod labels;
mod nesting;
mod old_secrets;
pub mod patch;
pub mod record;
mod unhonoured;
pub mod variables;
pub mod vault;

use std::collections::BTreeSet;

use serde_json::Value;

/// The lists of members in a document, each with the pointer of the name in an entry.
const LISTS: [(&str, &str); 3] =
    [("workloads", "/name"), ("steps", "/spec/name"), ("schedules", "/name")];

/// A member in the JSON of a document.
struct Entry<'a> {
    list: &'static str,
    position: usize,
    name: &'a str,
    value: &'a Value,
}

fn entries(document: &Value) -> Vec<Entry<'_>> {
    let mut all = Vec::new();
    for (list, name_at) in LISTS {
        for (position, value) in document[list].as_array().into_iter().flatten().enumerate() {
            let name = value.pointer(name_at).and_then(Value::as_str).unwrap_or_default();
            all.push(Entry { list, position, name, value });
        }
    }
    all
}

fn entry<'a>(document: &'a Value, name: &str) -> Option<Entry<'a>> {
    entries(document).into_iter().find(|entry| entry.name == name)
}

pub(crate) fn has_member(document: &Value, name: &str) -> bool {
    entry(document, name).is_some()
}

/// What `deployed` has in the place that a pointer names in `document`. A member can have another position there.
fn counterpart<'a>(deployed: &'a Value, document: &Value, pointer: &str) -> Option<&'a Value> {
    entries(document).into_iter().find_map(|own| {
        let rest = pointer.strip_prefix(&format!("/{}/{}/", own.list, own.position))?;
        entry(deployed, own.name)?.value.pointer(&format!("/{rest}"))
    })
}

/// The pointers of all tasks that have an image.
fn tasks(value: &Value, pointer: &str) -> Vec<String> {
    let below = |(key, part): (String, &Value)| tasks(part, &format!("{pointer}/{key}"));
    match value {
        Value::Object(fields) if fields.contains_key("image") => vec![pointer.to_owned()],
        Value::Object(fields) => {
            fields.keys().cloned().zip(fields.values()).flat_map(below).collect()
        }
        Value::Array(items) => {
            (0..).map(|position: usize| position.to_string()).zip(items).flat_map(below).collect()
        }
        _ => Vec::new(),
    }
}

fn push(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) => items.push(item),
        _ => *list = Value::Array(vec![item]),
    }
}

/// Visits the name in each `{"secret": NAME}`.
pub(crate) fn each_secret(value: &mut Value, visit: &mut impl FnMut(&mut String)) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| each_secret(item, visit)),
        Value::Object(fields) => {
            for (key, field) in fields {
                match field {
                    Value::String(name) if key == "secret" => visit(name),
                    // An ordinary variable can have that name too.
                    Value::Object(named) if ["env", "files", "labels"].contains(&key.as_str()) => {
                        named.values_mut().for_each(|entry| each_secret(entry, visit));
                    }
                    _ => each_secret(field, visit),
                }
            }
        }
        _ => {}
    }
}

/// The secrets that a document or a part of one names.
pub(crate) fn secrets_in(mut value: Value) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    each_secret(&mut value, &mut |name| _ = names.insert(name.clone()));
    names
}
