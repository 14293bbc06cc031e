//! The order in which modules are registered.

use std::{sync::Arc, time::Duration};

use palisade_builtin::{ORDER, Settings, assemble};
use palisade_contract::Module;

struct Last;

impl Module for Last {
    fn name(&self) -> &'static str {
        "last"
    }
}

#[test]
fn built_in_modules_are_in_their_order_and_others_behind_them() {
    let settings = Settings {
        version: "1",
        bootstrap: None,
        starts_network: false,
        node_lost: Duration::from_secs(30),
    };
    let registry = assemble(settings, vec![Arc::new(Last)]).unwrap().registry;
    let mut names: Vec<&str> = registry.modules().iter().map(|m| m.name()).collect();
    assert_eq!(names.pop(), Some("last"));
    names.retain(|name| ORDER.contains(name));
    let mut order = ORDER.iter();
    for name in names {
        assert!(order.any(|known| *known == name), "ORDER-1: {name} is out of its place");
    }
}
