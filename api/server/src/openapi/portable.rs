//! Rewrites valid JSON Schema into the equivalent forms that client generators understand.

use serde_json::{Map, Value, json};

/// Rewrites every schema of an OpenAPI document.
pub(super) fn rewrite(document: &mut Value) {
    let named = document.pointer_mut("/components/schemas").and_then(Value::as_object_mut);
    named.into_iter().flat_map(Map::values_mut).for_each(schema);
    document.get_mut("paths").into_iter().for_each(operations);
}

/// Finds the schemas of parameters, bodies and headers.
fn operations(value: &mut Value) {
    match value {
        Value::Array(all) => all.iter_mut().for_each(operations),
        Value::Object(fields) => {
            let is_in_path = fields.get("in").is_some_and(|place| place == "path");
            for (key, value) in fields {
                if key != "schema" {
                    operations(value);
                    continue;
                }
                if is_in_path {
                    never_null(value);
                }
                schema(value);
            }
        }
        _ => {}
    }
}

fn schema(value: &mut Value) {
    if *value == true {
        *value = json!({});
    }
    let Value::Object(keywords) = value else { return };
    for (keyword, value) in &mut *keywords {
        match (keyword.as_str(), value) {
            ("properties" | "patternProperties", Value::Object(all)) => {
                all.values_mut().for_each(schema);
            }
            ("anyOf" | "oneOf" | "allOf" | "prefixItems", Value::Array(all)) => {
                all.iter_mut().for_each(schema);
            }
            ("items", one) | ("additionalProperties", one @ Value::Object(_)) => schema(one),
            _ => {}
        }
    }
    plain_enum(keywords);
}

/// A field that is optional in a body is always present in a path.
fn never_null(schema: &mut Value) {
    let Value::Object(keywords) = schema else { return };
    keywords.remove("default");
    if let Some(Value::Array(types)) = keywords.get_mut("type") {
        types.retain(|kind| kind != "null");
        if let [only] = types.as_slice() {
            let only = only.clone();
            keywords.insert("type".to_owned(), only);
        }
    }
    if let Some(Value::Array(choices)) = keywords.get_mut("anyOf") {
        choices.retain(|choice| choice["type"] != "null");
    }
}

/// Turns a `oneOf` of string constants into an `enum`. Their descriptions become a list in its description.
fn plain_enum(keywords: &mut Map<String, Value>) {
    let Some(Value::Array(choices)) = keywords.get("oneOf") else { return };
    let own = keywords.get("description").and_then(Value::as_str).unwrap_or_default();
    let (mut values, mut description) = (vec![], format!("{own}\n"));
    for choice in choices {
        match (&choice["const"], &choice["enum"]) {
            (Value::String(value), _) => {
                values.push(Value::from(value.as_str()));
                if let Some(text) = choice["description"].as_str() {
                    description += &format!("\n- `{value}`: {}", text.replace('\n', " "));
                }
            }
            (_, Value::Array(more)) if more.iter().all(Value::is_string) => {
                values.extend(more.iter().cloned());
            }
            _ => return,
        }
    }
    keywords.remove("oneOf");
    keywords.insert("type".to_owned(), "string".into());
    keywords.insert("enum".to_owned(), values.into());
    keywords.insert("description".to_owned(), description.trim().into());
}

/// Renames `default` to `x-default` in the fields of a request body. Generated clients send a stated default, but in an
/// update an absent field can mean "unchanged", as a workload's `count` does.
pub(super) fn leave_defaults_to_the_server(fields: &mut Map<String, Value>) {
    for field in fields.values_mut().filter_map(Value::as_object_mut) {
        if let Some(default) = field.remove("default") {
            field.insert("x-default".to_owned(), default);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(schema: Value) -> Value {
        let mut document = json!({"components": {"schemas": {"S": schema}}});
        rewrite(&mut document);
        document["components"]["schemas"]["S"].take()
    }

    #[test]
    fn true_schemas_are_replaced_at_any_depth_and_data_is_left_alone() {
        let with = |any: Value| {
            json!({
                "properties": {
                    "default": any,
                    "list": {"items": any, "uniqueItems": true},
                    "map": {"additionalProperties": {"anyOf": [any]}, "default": {"items": true}},
                },
                "additionalProperties": true,
            })
        };
        assert_eq!(rewritten(with(json!(true))), with(json!({})));
    }

    #[test]
    fn constants_become_an_enum_that_keeps_their_descriptions() {
        let constants = json!({"description": "A phase.", "oneOf": [
            {"type": "string", "enum": ["a", "b"]},
            {"type": "string", "const": "c", "description": "The\nlast."},
        ]});
        let description = "A phase.\n\n- `c`: The last.";
        let plain = json!({"type": "string", "enum": ["a", "b", "c"], "description": description});
        assert_eq!(rewritten(constants), plain);
        let mixed = json!({"oneOf": [{"const": "a"}, {"type": "object"}]});
        assert_eq!(rewritten(mixed.clone()), mixed);
    }

    #[test]
    fn only_path_parameters_lose_null() {
        let optional = json!({"type": ["string", "null"], "default": null});
        let with = |in_path: &Value| {
            json!({"paths": {"/a/{b}": {"get": {"parameters": [
                {"in": "path", "schema": in_path},
                {"in": "query", "schema": optional},
            ]}}}})
        };
        let mut document = with(&optional);
        rewrite(&mut document);
        assert_eq!(document, with(&json!({"type": "string"})));
    }
}
