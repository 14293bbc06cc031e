//! Generates the field tables of the workload spec reference, and the JSON Schema for editors.

use std::{fmt::Write, fs};

use palisade_test_support::root;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};

use super::{cell, golden};

const PAGE: &str = "docs/reference/workload-spec.md";
const BEGIN: &str = "<!-- Generated from the spec's types by tests/manual/spec_reference.rs. -->\n";
const END: &str = "<!-- End of the generated part. -->\n";

/// The spec's schema with every type inlined, and the names of the fields that are only reserved.
fn schema() -> (Value, Vec<String>) {
    let settings = SchemaSettings::draft07().with(|settings| settings.inline_subschemas = true);
    let mut schema = settings
        .into_generator()
        .into_root_schema_for::<palisade_workloads::spec::WorkloadSpec>()
        .to_value();
    // This is the REST path parameter, which no file contains.
    schema["properties"].as_object_mut().unwrap().remove("workload");
    let mut reserved = Vec::new();
    remove_reserved(&mut schema, "", &mut reserved);
    (schema, reserved)
}

/// The alternatives of a schema other than null; the schema itself if it has none.
fn variants(schema: &Value) -> Vec<&Value> {
    match ["anyOf", "oneOf", "allOf"].iter().find_map(|key| schema[key].as_array()) {
        Some(all) => all.iter().filter(|one| one["type"] != "null").flat_map(variants).collect(),
        None => vec![schema],
    }
}

fn remove_reserved(schema: &mut Value, path: &str, reserved: &mut Vec<String>) {
    let Some(fields) = schema.get_mut("properties").and_then(Value::as_object_mut) else { return };
    fields.retain(|name, field| {
        // A reserved field has no type: any value parses, so that the error can say "not supported yet".
        let has_type = variants(field).iter().any(|one| one.get("type").is_some());
        if has_type {
            remove_reserved(field, &format!("{path}{name}."), reserved);
        } else {
            reserved.push(format!("{path}{name}"));
        }
        has_type
    });
}

fn type_name(schema: &Value) -> String {
    let name = |one: &Value| {
        let constants = one["enum"].as_array().into_iter().flatten().chain(one.get("const"));
        let constants: Vec<_> =
            constants.filter_map(Value::as_str).map(|text| format!("`{text}`")).collect();
        let kind = one["type"].as_str().or(one["type"][0].as_str()).unwrap_or("any");
        match (kind, &one["minimum"], &one["maximum"]) {
            _ if !constants.is_empty() => constants.join(" or "),
            ("array", ..) => format!("list of {}s", type_name(&one["items"])),
            ("object", ..) if one.get("properties").is_none() => "map".to_owned(),
            ("integer", Value::Number(min), Value::Number(max)) => format!("{min} to {max}"),
            _ => kind.to_owned(),
        }
    };
    variants(schema).into_iter().map(name).collect::<Vec<_>>().join(" or ")
}

/// The object with named fields that a field holds, directly or as the items of a list.
fn nested(field: &Value) -> Option<(&Value, &'static str)> {
    variants(field).into_iter().find_map(|one| match one.get("items") {
        Some(items) => nested(items).map(|(object, _)| (object, "[]")),
        None => one.get("properties").map(|_| (one, "")),
    })
}

/// One row for each field. Below the top level, nested fields follow their parent.
fn rows(object: &Value, prefix: &str, out: &mut String) {
    let required =
        |name: &str| object["required"].as_array().is_some_and(|all| all.contains(&json!(name)));
    let mut fields: Vec<_> = object["properties"].as_object().unwrap().iter().collect();
    fields.sort_by_key(|(name, _)| (!required(name), *name));
    for (name, field) in fields {
        let default = match &field["default"] {
            _ if required(name) => "required".to_owned(),
            Value::Null | Value::Object(_) | Value::Array(_) => String::new(),
            Value::String(text) if text.is_empty() => String::new(),
            Value::String(text) => format!("`{text}`"),
            other => format!("`{other}`"),
        };
        let text = cell(field["description"].as_str().unwrap_or_default());
        // The default has its own column.
        let text = match text.rsplit_once(" Default: ") {
            Some((rest, named)) if named.trim_matches(['`', '.']) == default.trim_matches('`') => {
                rest
            }
            _ => &text,
        };
        writeln!(out, "| `{prefix}{name}` | {} | {default} | {text} |", type_name(field)).unwrap();
        if let Some((inner, list)) = nested(field).filter(|_| !prefix.is_empty()) {
            rows(inner, &format!("{prefix}{name}{list}."), out);
        }
    }
}

fn tables() -> String {
    const HEAD: &str = "| field | type | default | description |\n|---|---|---|---|\n";
    let (schema, reserved) = schema();
    let mut out = format!("\n## Top-level fields\n\n{HEAD}");
    rows(&schema, "", &mut out);
    let mut fields: Vec<_> = schema["properties"].as_object().unwrap().iter().collect();
    fields.sort_by_key(|(name, _)| (*name != "task", *name));
    for (name, field) in fields {
        if let Some((object, list)) = nested(field) {
            write!(out, "\n## {name}\n\n{HEAD}").unwrap();
            rows(object, &format!("{name}{list}."), &mut out);
        }
    }
    let reserved = reserved.join("`,\n`");
    writeln!(
        out,
        "\n## Reserved fields\n\nA spec that sets one of these is rejected:\n`{reserved}`.\n"
    )
    .unwrap();
    out
}

/// Lets numbers and booleans stand where a list or map holds strings.
fn accept_scalars(schema: &mut Value) {
    match schema {
        Value::Object(fields) if fields.get("type").is_some_and(|kind| kind == "string") => {
            fields.insert("type".to_owned(), json!(["string", "number", "boolean"]));
        }
        Value::Object(fields) => {
            let inner = ["items", "additionalProperties", "anyOf"];
            fields
                .iter_mut()
                .filter(|(key, _)| inner.contains(&key.as_str()))
                .for_each(|(_, value)| accept_scalars(value));
        }
        Value::Array(alternatives) => alternatives.iter_mut().for_each(accept_scalars),
        _ => {}
    }
}

/// The schema of a spec file, which may contain a little more than the REST API accepts.
fn editor_schema() -> Value {
    let (mut schema, _) = schema();
    schema["title"] = json!("Palisade workload");
    schema["patternProperties"] =
        json!({"^x-": {"description": "Ignored. Can hold YAML anchors."}});
    for field in palisade_cli::commands::TEXT_FIELDS {
        let pointer = field.replace('/', "/properties/");
        accept_scalars(
            schema.pointer_mut(&pointer).unwrap_or_else(|| panic!("the spec has no {field}")),
        );
    }
    let amount = |text: &str| json!({"type": ["string", "number"], "description": text});
    schema["properties"]["resources"]["properties"] = json!({"cpumem": {
        "type": "object",
        "additionalProperties": false,
        "properties": {
            "cpu-request": amount("CPUs to reserve, such as 0.5 or 500m."),
            "cpu-limit": amount("The most CPUs that an instance can use."),
            "memory-request": amount("Memory to reserve, such as 512Mi."),
            "memory-limit": amount("The most memory that an instance can use."),
        },
    }});
    schema
}

#[test]
fn the_field_tables_are_current() {
    let page = fs::read_to_string(root().join(PAGE)).unwrap();
    let (before, after) = (page.split_once(BEGIN).unwrap().0, page.split_once(END).unwrap().1);
    golden(PAGE, &format!("{before}{BEGIN}{}{END}{after}", tables()));
}

#[test]
fn the_json_schema_is_current() {
    let text = serde_json::to_string_pretty(&editor_schema()).unwrap() + "\n";
    golden("docs/reference/workload.schema.json", &text);
}
