//! Finds the variables that a document mentions.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::variables::{closing_brace, split_name};

/// The longest `${…}` whose default is reported. It bounds the work for deeply nested ones.
const EXPRESSION_BYTES_MAX: usize = 4096;

/// How a project uses a variable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VariableUse {
    /// Whether it is written `${NAME:?…}` somewhere.
    pub is_required: bool,
    /// The text of `${NAME:-…}`.
    pub default: String,
    /// The text of `${NAME:+…}`.
    pub alternate: String,
}

pub(super) fn collect(value: &Value, found: &mut BTreeMap<String, VariableUse>) {
    match value {
        Value::String(text) => scan(text, found),
        Value::Array(items) => items.iter().for_each(|item| collect(item, found)),
        Value::Object(fields) => fields.values().for_each(|field| collect(field, found)),
        _ => {}
    }
}

/// It continues inside an expression, whose default can mention further variables.
fn scan(mut rest: &str, found: &mut BTreeMap<String, VariableUse>) {
    while let Some((_, after)) = rest.split_once('$') {
        rest = after.strip_prefix('$').unwrap_or(after);
        let braced = after.strip_prefix('{');
        let (name, tail) = split_name(braced.unwrap_or(after));
        if name.is_empty() {
            continue;
        }
        let usage = found.entry(name.to_owned()).or_default();
        if braced.is_none() {
            continue;
        }

        let end = closing_brace(&tail[..tail.floor_char_boundary(EXPRESSION_BYTES_MAX)]);
        match tail[..end.unwrap_or(0)].trim_start_matches(':').split_at_checked(1) {
            Some(("?", _)) => usage.is_required = true,
            Some(("-", text)) => usage.default = text.to_owned(),
            Some(("+", text)) => usage.alternate = text.to_owned(),
            _ => {}
        }
    }
}
