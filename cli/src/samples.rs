//! Whole responses for tests, from the few fields that a test is about.

use schemars::{JsonSchema, schema_for};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// The JSON of a `T` with these fields. Each other required field is empty, zero or the first of its values.
pub(crate) fn complete<T: JsonSchema>(mut fields: Value) -> Value {
    let root = schema_for!(T).to_value();
    fill(&root, &root, &mut fields);
    fields
}

/// As [`complete`], in its type.
pub(crate) fn sample<T: JsonSchema + DeserializeOwned>(fields: Value) -> T {
    serde_json::from_value(complete::<T>(fields)).unwrap()
}

/// As [`sample`], with its JSON.
pub(crate) fn record<T: JsonSchema + DeserializeOwned>(
    fields: Value,
) -> palisade_client::Record<T> {
    let body = complete::<T>(fields);
    palisade_client::Record { value: sample(body.clone()), body }
}

/// Follows references, and takes the first of several choices.
fn resolve<'a>(root: &'a Value, schema: &'a Value) -> &'a Value {
    let target = schema["$ref"].as_str().and_then(|to| root.pointer(to.trim_start_matches('#')));
    let choice = schema["anyOf"].get(0).or(schema["oneOf"].get(0));
    target.or(choice).map_or(schema, |next| resolve(root, next))
}

fn fill(root: &Value, schema: &Value, value: &mut Value) {
    let schema = resolve(root, schema);
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| fill(root, &schema["items"], item)),
        Value::Object(fields) => {
            for name in
                schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str)
            {
                fields
                    .entry(name)
                    .or_insert_with(|| empty(resolve(root, &schema["properties"][name])));
            }
            for (name, field) in fields {
                fill(root, &schema["properties"][name.as_str()], field);
            }
        }
        _ => {}
    }
}

fn empty(schema: &Value) -> Value {
    let first = schema.get("const").or(schema["enum"].get(0));
    first.cloned().unwrap_or_else(|| match schema["type"].as_str() {
        Some("string") => json!(""),
        Some("integer" | "number") => json!(0),
        Some("boolean") => json!(false),
        Some("array") => json!([]),
        Some("object") => json!({}),
        _ => Value::Null,
    })
}
