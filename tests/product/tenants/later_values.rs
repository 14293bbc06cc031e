//! A client can read each response of an endpoint when a later release has added a value to one of its enums.

use std::collections::BTreeSet;

use palisade_contract::Open;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::world::World;

/// The schemas in which a client refuses an unknown value, and why. The CLI then tells the user to upgrade it.
const STRICT: [(&str, &str); 6] = [
    ("WorkloadSpec", "it is also a request and a stored row, and clients act on it"),
    ("PipelineSpec", "it is also a request and a stored row, and clients act on it"),
    ("AppDocument", "clients edit it and send it back"),
    ("DesiredState", "it repeats a field of the spec in the same response"),
    ("FleetResultStatus", "the result is a stored row"),
    ("MachineKind", "the offer is a stored row, and providers construct it"),
];

/// A response that has an unknown value in one place.
struct Probe {
    place: String,
    body: Value,
}

/// Builds responses from their schemas.
#[derive(Default)]
struct Prober {
    generator: SchemaGenerator,
    /// The schemas that lead to the present place. A recursive one is entered once.
    entered: Vec<String>,
    /// The entries of [`STRICT`] that some response has.
    skipped: BTreeSet<String>,
}

fn list<'a>(schema: &'a Value, keyword: &str) -> &'a [Value] {
    schema[keyword].as_array().map_or(&[], Vec::as_slice)
}

fn choices(schema: &Value) -> impl Iterator<Item = &Value> {
    ["oneOf", "anyOf", "allOf"].into_iter().flat_map(|keyword| list(schema, keyword))
}

impl Prober {
    fn of_output(&mut self, output: fn(&mut SchemaGenerator) -> Schema) -> Vec<Probe> {
        let schema = output(&mut self.generator).to_value();
        self.probes(&schema, "")
    }

    /// The name and the schema that a reference points to.
    fn target(&self, schema: &Value) -> Option<(String, Value)> {
        let name = schema["$ref"].as_str()?.rsplit('/').next()?;
        Some((name.to_owned(), self.generator.definitions()[name].clone()))
    }

    /// The smallest value of a schema.
    fn least(&self, schema: &Value) -> Value {
        if let Some((_, target)) = self.target(schema) {
            return self.least(&target);
        }
        if let Some(value) = schema.get("const").or(schema["enum"].get(0)) {
            return value.clone();
        }
        match schema["type"].as_str() {
            Some("string") => json!(""),
            Some("integer" | "number") => json!(0),
            Some("boolean") => json!(false),
            Some("array") => json!([]),
            Some("object") => {
                let names = list(schema, "required").iter().filter_map(Value::as_str);
                let field = |name: &str| (name.to_owned(), self.least(&schema["properties"][name]));
                Value::Object(names.map(field).collect::<Map<_, _>>())
            }
            _ => choices(schema).next().map_or(Value::Null, |first| self.least(first)),
        }
    }

    /// One value for each enum that the schema contains.
    fn probes(&mut self, schema: &Value, place: &str) -> Vec<Probe> {
        if let Some((name, target)) = self.target(schema) {
            if STRICT.iter().any(|(strict, _)| *strict == name) {
                self.skipped.insert(name);
                return Vec::new();
            }
            if self.entered.contains(&name) {
                return Vec::new();
            }
            self.entered.push(name);
            let found = self.probes(&target, place);
            self.entered.pop();
            return found;
        }
        if schema.get("enum").or(schema.get("const")).is_some() {
            return vec![Probe { place: place.to_owned(), body: json!("later") }];
        }

        let mut found = Vec::from_iter(choices(schema).flat_map(|one| self.probes(one, place)));
        found.dedup_by(|one, other| one.body == other.body);
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            for probe in self.probes(field, &format!("{place}/{name}")) {
                let mut body = self.least(schema);
                body[name] = probe.body;
                found.push(Probe { body, ..probe });
            }
        }
        for keyword in ["items", "additionalProperties"] {
            let Some(element) = schema.get(keyword) else { continue };
            for Probe { place, body } in self.probes(element, &format!("{place}/*")) {
                let body = if keyword == "items" { json!([body]) } else { json!({ "key": body }) };
                found.push(Probe { place, body });
            }
        }
        found
    }
}

#[test]
fn each_enum_of_a_response_may_have_a_value_of_a_later_release() {
    let world = World::new();
    let mut prober = Prober::default();
    let mut count = 0;
    let mut refused = Vec::new();
    for (method, _) in world.registry.methods() {
        let Some(read) = &method.read_response else { continue };
        for Probe { place, body } in prober.of_output(method.output) {
            count += 1;
            let body = if method.list { json!({ "items": body }) } else { body };
            if let Err(error) = read(&body) {
                refused.push(format!("{} at {place}: {error}", method.full_name()));
            }
        }
    }
    assert!(refused.is_empty(), "use `Open` for these fields: {refused:#?}");
    assert!(count > 150, "only {count} enums were found");
    assert_eq!(prober.skipped.len(), STRICT.len(), "only these occur: {:?}", prober.skipped);
}

#[test]
fn an_enum_that_is_not_open_is_found() {
    #[derive(Deserialize, JsonSchema)]
    enum Mood {
        Calm,
    }

    #[derive(Deserialize, JsonSchema)]
    #[expect(dead_code, reason = "only the reading is tested")]
    struct Pet {
        open: Open<Mood>,
        plain: Option<Vec<Mood>>,
    }

    let mut probes = Prober::default().of_output(SchemaGenerator::subschema_for::<Pet>);
    assert_eq!(probes.len(), 2);
    probes.retain(|probe| Pet::deserialize(&probe.body).is_err());
    assert_eq!(Vec::from_iter(probes.iter().map(|probe| &probe.place)), ["/plain/*"]);
}
