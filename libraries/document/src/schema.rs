//! Finds the places where a JSON Schema expects text.

use serde_json::Value;

/// Replaces numbers and booleans with their text where `schemas`, which are alternatives, expect text.
pub(crate) fn keep_text(value: &mut Value, written: &Value, schemas: &[&Value], root: &Value) {
    let mut options = Vec::new();
    schemas.iter().for_each(|schema| collect(schema, root, &mut options));
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let inner = options.iter().filter_map(|one| {
                    one["properties"].get(name).or_else(|| one.get("additionalProperties"))
                });
                keep_text(value, &written[name], &Vec::from_iter(inner), root);
            }
        }
        Value::Array(items) => {
            let inner = Vec::from_iter(options.iter().filter_map(|one| one.get("items")));
            for (position, value) in items.iter_mut().enumerate() {
                keep_text(value, &written[position], &inner, root);
            }
        }
        _ if is_text(value, written, &options) => value.clone_from(written),
        _ => {}
    }
}

/// Where both text and numbers are allowed, a fraction is text only if it would not be printed as it was written.
fn is_text(value: &Value, written: &Value, options: &[&Value]) -> bool {
    let allows = |name: &str| {
        options.iter().any(|one| match &one["type"] {
            Value::Array(names) => names.iter().any(|one| one == name),
            one => one == name,
        })
    };
    let is_kept = match value {
        Value::Bool(_) => allows("boolean"),
        Value::Number(number) if number.is_f64() => {
            allows("number") && written.as_str() == Some(&number.to_string())
        }
        Value::Number(_) => allows("integer") || allows("number"),
        _ => false,
    };
    !is_kept && allows("string")
}

/// Adds a schema, and all that it refers to or is composed of. A schema can refer to itself.
fn collect<'a>(schema: &'a Value, root: &'a Value, into: &mut Vec<&'a Value>) {
    if into.iter().any(|seen| std::ptr::eq(*seen, schema)) {
        return;
    }
    into.push(schema);
    let target = schema["$ref"].as_str().and_then(|target| root.pointer(target.strip_prefix('#')?));
    let parts = ["anyOf", "oneOf", "allOf"].into_iter().filter_map(|key| schema[key].as_array());
    for part in parts.flatten().chain(target) {
        collect(part, root, into);
    }
}
