//! Requests without a plan, and principals whose names are used again.

use palisade_contract::{Code, effects::Effect};
use serde_json::json;

use super::world::World;
use crate::{
    plan,
    records::{BATCHES, BatchRow},
};

fn replace(world: &World, name: &str) {
    world.call("principals.remove", &json!({ "principal": name }));
    world.person(name, "operator");
}

#[test]
fn a_namesake_does_not_inherit_a_request() {
    let world = World::new();
    world.policy(&[(1, 1)]);
    let id = world.asked("ada", &["lamp"]);
    replace(&world, "ada");
    let refused =
        world.as_who("ada", "approvals.withdraw", &json!({ "approval": id })).unwrap_err();
    assert_eq!(refused.code, Code::AccessDenied);
    assert_ne!(world.ask("ada", &["lamp"]).unwrap()["id"], id.as_str());
    assert_eq!(world.approve("bob", &id).unwrap()["state"], "failed");
    assert!(world.has("lamp"));
}

#[test]
fn a_namesake_does_not_inherit_an_approval() {
    let world = World::new();
    world.policy(&[(1, 2)]);
    let id = world.asked("ada", &["lamp"]);
    world.approve("bob", &id).unwrap();
    replace(&world, "bob");
    assert_eq!(world.approve("carol", &id).unwrap()["approved"], 1);
    assert_eq!(world.approve("bob", &id).unwrap()["state"], "released");
}

#[test]
fn a_request_without_a_plan_destroys_only_the_targets_of_its_calls() {
    let world = World::new();
    world.policy(&[(1, 1)]);
    let id = world.asked("ada", &["lamp"]);
    let row = BatchRow { plan: None, ..BATCHES.get(&world.view(), &id).unwrap().unwrap().value };
    world.commit(|tx| Ok(tx.put(&BATCHES, &id, &row)?)).unwrap();
    let loss = |kind| Effect::new("remove", "thing/lamp".to_owned()).counting_as(kind);
    plan::check(&row, &[loss("things.remove")]).unwrap();
    plan::check(&row, &[loss("things.remove"), loss("things.remove")]).unwrap_err();
    plan::check(&row, &[loss("volumes.remove")]).unwrap_err();
    assert_eq!(world.approve("bob", &id).unwrap()["state"], "released");
}
