//! Resolution gives the same bytes for the same input in any order, and its result is closed under requirements.

use std::{collections::BTreeMap, sync::LazyLock};

use palisade_contract::node::Node;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::{
    bundle::{
        render::{Mesh, render},
        select::select,
        spec::Bundle,
    },
    choose::Question,
    records::{Assignment, Provider},
};

const BUNDLES: usize = 6;

static NODE: LazyLock<Node> = LazyLock::new(|| {
    let node = json!({
        "id": "nd_1", "name": "a", "pool": "default", "phase": "ready", "schedulable": true, "facts": {}, "joinedAtMs": 0,
    });
    serde_json::from_value(node).unwrap()
});

fn catalog() -> impl Strategy<Value = Vec<Bundle>> {
    let name = || prop_oneof![3 => (0..BUNDLES).prop_map(|n| format!("b{n}")), 1 => "p[01]"];
    let one = (
        prop::option::weighted(0.4, "p[01]"),
        prop::collection::btree_set(name(), 0..3),
        0..30u8,
        any::<bool>(),
    );
    prop::collection::vec(one, BUNDLES).prop_map(|all| {
        let bundle = |(number, (provides, requires, path, contributes)): (usize, (Option<String>, _, u8, bool))| {
            let (name, requires) = (format!("b{number}"), Vec::<String>::from_iter(requires));
            let given = requires.iter().filter(|_| contributes).map(|to| (to, json!({"v": "${setting.s}"})));
            let bundle = json!({
                "name": name, "provides": Vec::from_iter(provides), "requires": requires,
                "contributes": BTreeMap::from_iter(given), "receives": {&name: format!("/in/{name}")},
                "settings": {"s": "default"}, "files": {format!("/etc/{path}"): "${setting.s}"},
            });
            serde_json::from_value(bundle).unwrap()
        };
        all.into_iter().enumerate().map(bundle).collect()
    })
}

fn assignments() -> impl Strategy<Value = Vec<Assignment>> {
    let all = prop::collection::btree_map((0..BUNDLES, "[xyz]"), prop::option::of("[12]"), 1..4);
    let one = |((number, label), value): ((usize, String), Option<String>)| Assignment {
        bundle: format!("b{number}"),
        selector: [(label, String::new())].into(),
        settings: value.map(|value| ("s".to_owned(), value)).into_iter().collect(),
        ..Assignment::default()
    };
    all.prop_map(move |all| all.into_iter().map(one).collect())
}

fn shuffled<T: Clone + std::fmt::Debug>(
    items: impl Strategy<Value = Vec<T>>,
) -> impl Strategy<Value = (Vec<T>, Vec<T>)> {
    items.prop_flat_map(|items| (Just(items.clone()), Just(items).prop_shuffle()))
}

fn resolve(catalog: &[Bundle], assignments: &[Assignment]) -> Result<Value, String> {
    Ok(json!(render(&NODE, &select("a", catalog, assignments)?, &Mesh::default())?))
}

proptest! {
    #[test]
    fn bundles_in_any_order_give_the_same_bytes(catalog in shuffled(catalog()), assigned in shuffled(assignments())) {
        let (first, second) = (resolve(&catalog.0, &assigned.0), resolve(&catalog.1, &assigned.1));
        prop_assert_eq!(json!(first).to_string(), json!(second).to_string());
        let Ok(resolved) = first else { return Ok(()) };
        let has = |bundle: &&Bundle| resolved["declaration"]["bundles"].get(&bundle.name).is_some();
        let present: Vec<&Bundle> = catalog.0.iter().filter(has).collect();
        for bundle in &present {
            for name in bundle.requirements().keys() {
                prop_assert!(present.iter().any(|one| one.provisions().contains_key(name)), "{name} is missing");
            }
            let is_required = |one: &&Bundle| bundle.provisions().keys().any(|name| one.requirements().contains_key(name));
            prop_assert!(assigned.0.iter().any(|one| one.bundle == bundle.name) || present.iter().any(is_required));
        }
    }

    #[test]
    fn providers_in_any_order_give_the_same_choice(names in shuffled(prop::collection::vec("[a-z]", 0..4))) {
        let question = Question { tenant: "", node: "a", provision: "p", pin: None, at_pin: &[], assignable: &[] };
        let choose = |names: &[String]| question.choose(&Vec::from_iter(names.iter().map(|name| Provider::workload(name))));
        prop_assert_eq!(choose(&names.0), choose(&names.1));
        prop_assert_eq!(choose(&names.0).is_ok(), names.0.len() == 1);
    }
}
