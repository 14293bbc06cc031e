//! Attestors at a join.

use std::sync::Arc;

use palisade_contract::{Code, Module, Registry, extension::Extension, node::Node};
use palisade_state::Tx;
use serde_json::json;

use super::world::World;
use crate::{ATTESTOR_EXTENSION, Attestor};

struct Assets;

impl Attestor for Assets {
    fn attest(&self, _: &mut Tx, _: &str, node: &Node) -> Result<(), String> {
        if node.name == "known" { Ok(()) } else { Err(format!("{} is not an asset", node.name)) }
    }
}

impl Module for Assets {
    fn name(&self) -> &'static str {
        "assets"
    }

    fn extensions(&self) -> Vec<Extension> {
        vec![
            Extension::new(ATTESTOR_EXTENSION, "other-trait", "1", Arc::new(7)),
            Extension::new::<dyn Attestor>(ATTESTOR_EXTENSION, "assets", "1", Arc::new(Self)),
        ]
    }
}

#[test]
fn an_attestor_refuses_a_machine_and_the_token_stays_unused() {
    let world = World::new();
    world.module.on_registered(&Registry::new(vec![Arc::new(Assets)]).unwrap());
    let token = world.token(1, json!({}));
    let refused = world.try_join(&world.request(&token, "a", "stray")).unwrap_err();
    assert_eq!(refused.code, Code::Unauthenticated);
    assert_eq!(refused.detail, "the attestor assets refused this machine: stray is not an asset");
    assert_eq!(world.try_join(&world.request(&token, "b", "known")).unwrap().name, "known");
}
