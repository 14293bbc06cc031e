//! A client can read each response of an endpoint into its type, also from a replica of the last release.

use std::collections::BTreeSet;

use palisade_api::envelope::CallOptions;
use palisade_contract::{Method, MethodKind};
use palisade_test_support::root;
use schemars::{JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::fixtures::fixtures;
use crate::{
    surface::LAST_RELEASE,
    world::{World, admin, place},
};

type Output = fn(&mut SchemaGenerator) -> Schema;
/// An object, as the last release's surface names it, and one of its fields.
type Field = (String, String);

fn endpoints(world: &World) -> impl Iterator<Item = Method> + use<> {
    let methods = world.registry.methods().into_iter().map(|(method, _)| method);
    methods.filter(|method| method.read_response.is_some())
}

/// The required fields of these responses, and of all that they contain.
fn required(outputs: &[Output], settings: SchemaSettings) -> BTreeSet<Field> {
    fn collect(schema: &Value, at: &str, found: &mut BTreeSet<Field>) {
        let list = |keyword: &str| schema[keyword].as_array().into_iter().flatten();
        for name in list("required").filter_map(Value::as_str) {
            found.insert((at.to_owned(), name.to_owned()));
        }
        for choice in list("anyOf").chain(list("oneOf")).chain(list("allOf")) {
            collect(choice, at, found);
        }
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            collect(field, &format!("{at}/{name}"), found);
        }
        for (keyword, step) in [("items", "[]"), ("additionalProperties", "/*")] {
            if schema[keyword].is_object() {
                collect(&schema[keyword], &format!("{at}{step}"), found);
            }
        }
    }

    let mut generator = settings.into_generator();
    for output in outputs {
        output(&mut generator);
    }
    let mut found = BTreeSet::new();
    for (name, schema) in generator.definitions() {
        collect(schema, &format!("GIVEN {name} "), &mut found);
    }
    found
}

fn needed_for_reading(outputs: &[Output]) -> BTreeSet<Field> {
    required(outputs, SchemaSettings::draft2020_12().for_deserialize())
}

/// The fields that a client needs, and that the server may leave out.
fn not_always_written(outputs: &[Output]) -> Vec<Field> {
    let written = required(outputs, SchemaSettings::draft2020_12().for_serialize());
    needed_for_reading(outputs).difference(&written).cloned().collect()
}

/// The fields that a client needs in an object which a release had, and that this release may leave out.
fn not_always_sent_by(surface: &str, outputs: &[Output]) -> Vec<Field> {
    let lines = BTreeSet::from_iter(surface.lines());
    let is_missing = |(object, name): &Field| {
        lines.contains(&*format!("{object}: object"))
            && !lines.contains(&*format!("always {object}/{name}"))
    };
    needed_for_reading(outputs).into_iter().filter(is_missing).collect()
}

#[test]
fn what_a_client_needs_is_always_written_and_was_in_the_last_release() {
    let world = &place().world;
    let all = Vec::from_iter(endpoints(world).map(|method| method.output));
    assert_eq!(not_always_written(&all), [], "add #[serde(default)]");

    let surface = std::fs::read_to_string(root().join(LAST_RELEASE)).unwrap();
    let existed = |method: &Method| surface.contains(&format!(" is \"{}\"\n", method.full_name()));
    let released = Vec::from_iter(endpoints(world).filter(existed).map(|method| method.output));
    assert!(released.len() > 50, "{}", released.len());
    assert_eq!(
        not_always_sent_by(&surface, &released),
        [],
        "use an Option, or add #[serde(default)]"
    );
}

#[test]
fn a_field_that_a_client_may_not_get_is_found() {
    #[derive(Serialize, Deserialize, JsonSchema)]
    struct Pet {
        name: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<String>,
        age: u32,
        #[serde(default)]
        weight: u32,
    }

    let outputs: [Output; 1] = [SchemaGenerator::subschema_for::<Pet>];
    let field = |name: &str| [("GIVEN Pet ".to_owned(), name.to_owned())];
    assert_eq!(not_always_written(&outputs), field("tags"));
    let surface = "GIVEN Pet : object\nalways GIVEN Pet /name\nalways GIVEN Pet /tags\n";
    assert_eq!(not_always_sent_by(surface, &outputs), field("age"));
}

#[test]
fn real_responses_read_into_their_types() {
    let place = place();
    let fixtures = fixtures(&place.victim);
    let (mut read, mut unreadable) = (BTreeSet::new(), Vec::new());
    for method in endpoints(&place.world) {
        let name = method.full_name();
        let dry_run = matches!(method.kind, MethodKind::Mutation | MethodKind::Destructive);
        for case in &fixtures[name.as_str()] {
            let options = CallOptions { dry_run, ..CallOptions::default() };
            // Some cases are invalid on purpose, and a held call returns its approval.
            let Ok((body, false)) = place.world.answer(&admin(), &name, &case.input, options)
            else {
                continue;
            };
            if let Err(error) = method.read_response.as_ref().unwrap()(&body) {
                unreadable.push(format!("{name}: {error}: {body}"));
            }
            read.insert(name.clone());
        }
    }
    assert!(unreadable.is_empty(), "{unreadable:#?}");
    assert!(read.len() > 40, "only these have responded: {read:?}");
}
