//! The fields in which two specs differ.

use std::collections::BTreeSet;

use palisade_contract::{
    changes::{CONFIDENTIAL_FIELDS, hide_values},
    input::pointer_segment,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A response is stored with its request's idempotency key, so it must stay small.
const DIFFERENCES_MAX: usize = 40;
const ALL_DIFFERENCES_MAX: usize = 800;
const VALUE_CHARS_MAX: usize = 160;

/// A field that changes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppDifference")]
pub struct Difference {
    /// The JSON Pointer of the field in the member's spec.
    pub path: String,
    /// Its value now. Null if it is absent. A long value is cut, and becomes text.
    pub before: Value,
    /// Its new value, in the same form.
    pub after: Value,
}

impl Difference {
    /// `APP-12`: leaves only the path of a field into which people put variables with passwords.
    pub(crate) fn hide_values(&mut self) {
        if self.path.split('/').any(|part| CONFIDENTIAL_FIELDS.contains(&part)) {
            hide_values(&mut self.before, &mut self.after);
        }
    }
}

/// The first differences, by path.
pub(crate) fn between(before: &impl Serialize, after: &impl Serialize) -> Vec<Difference> {
    let mut found = Vec::new();
    compare("", &json!(before), &json!(after), &mut found);
    found
}

/// Shortens the lists of an app's members alike, so that together they stay within the limit.
pub(crate) fn limit(mut lists: Vec<&mut Vec<Difference>>) {
    lists.retain(|list| !list.is_empty());
    let most = ALL_DIFFERENCES_MAX / lists.len().max(1);
    for list in lists {
        list.truncate(most);
    }
}

fn compare(path: &str, before: &Value, after: &Value, found: &mut Vec<Difference>) {
    // The links follow from `requires`.
    if before == after || found.len() >= DIFFERENCES_MAX || path.ends_with("/app/links") {
        return;
    }

    match (before, after) {
        (Value::Object(_), Value::Object(_) | Value::Null) | (Value::Null, Value::Object(_))
            if !is_empty(before) || !is_empty(after) =>
        {
            let objects = [before, after].into_iter().filter_map(Value::as_object);
            for key in objects.flat_map(|all| all.keys()).collect::<BTreeSet<_>>() {
                compare(
                    &format!("{path}/{}", pointer_segment(key)),
                    &before[key],
                    &after[key],
                    found,
                );
            }
        }
        (Value::Array(old), Value::Array(new))
            if old.len() == new.len() && old.iter().all(Value::is_object) =>
        {
            for (position, (old, new)) in old.iter().zip(new).enumerate() {
                compare(&format!("{path}/{position}"), old, new, found);
            }
        }
        _ => {
            found.push(Difference { path: path.to_owned(), before: cut(before), after: cut(after) })
        }
    }
}

fn is_empty(value: &Value) -> bool {
    value.as_object().is_none_or(serde_json::Map::is_empty)
}

fn cut(value: &Value) -> Value {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    match text.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => value.clone(),
    }
}
