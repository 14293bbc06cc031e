use std::marker::PhantomData;

use palisade_contract::{Catalog, Check, Method, Module};
use schemars::JsonSchema;
use serde::{Deserialize, de::DeserializeOwned};

use super::*;

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[expect(dead_code, reason = "a shape")]
struct Pet {
    pet: String,
    age_years: i32,
    tame: bool,
    tags: Vec<String>,
    password: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "a shape")]
struct Clash {
    pet: String,
    timeout: u32,
}

impl Check for Pet {}
impl Check for Clash {}

/// A plugin with one verb under this noun, whose input is `I`.
struct Pets<I>(&'static str, PhantomData<fn() -> I>);

impl<I: DeserializeOwned + JsonSchema + Check + 'static> Module for Pets<I> {
    fn name(&self) -> &'static str {
        "pets"
    }

    fn plugin(&self) -> Option<&'static str> {
        Some("pets")
    }

    fn catalog(&self) -> Catalog {
        Catalog { actions: vec!["compute:pets:write"], resource_types: vec![] }
    }

    fn methods(&self) -> Vec<Method> {
        let put = Method::mutation("pets", "put", "compute:pets:write", |_, _, _: I| Ok(()));
        vec![put.rest(Verb::Put, "/pets/{pet}").secret(&["password"])]
    }

    fn cli(&self) -> Vec<CliVerb> {
        vec![CliVerb { noun: self.0, verb: "put", method: "pets.put", columns: &[] }]
    }
}

#[test]
fn nouns_and_flags_of_palisade_are_taken() {
    let noun = Builder::new().plugin(Pets::<Pet>("wl", PhantomData)).check().unwrap_err();
    assert_eq!(noun.detail, "module pets: noun wl is one of palisade's own");
    let flag = Builder::new().plugin(Pets::<Clash>("pet", PhantomData)).check().unwrap_err();
    assert!(flag.detail.contains(r#"verb "pet put": --timeout is taken"#), "{flag:?}");
}

#[test]
fn flags_have_the_types_of_their_fields_and_no_secret_is_one() {
    let added = Added::of(&Builder::new().plugin(Pets::<Pet>("pet", PhantomData)));
    let parse =
        |line: &str| added.extend(crate::cli::command()).try_get_matches_from(line.split(' '));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "password: x\nageYears: 9\n").unwrap();
    let line = "palisade pet put --tame a/b --age-years -3 --tags 1 --tags y --input";
    let line = parse(&format!("{line} {}", file.path().display())).unwrap();
    let (bound, given) = added.find(&line).unwrap();
    let body =
        serde_json::json!({"ageYears": -3, "password": "x", "tags": ["1", "y"], "tame": true});
    let wanted = Call::put(format!("{BASE}/plugins/pets/pets/a%2Fb")).json(body);
    let shown = |call: Call| format!("{:?}", call.idempotency_key("k"));
    assert_eq!(shown(bound.call(given).unwrap()), shown(wanted));
    assert!(parse("palisade pet put a --password x").is_err());
}
