//! Signers, images, profiles and prewarming.

use std::sync::Arc;

use palisade_capacity::pools::{PolicyValidator, Pool};
use palisade_contract::{Code, Problems, Registry};
use serde_json::{Value, json};

use super::world::{KEY, SHA256, Stub, World, image};
use crate::{profiles::Shipped, sites};

fn with(mut input: Value, field: &str, value: impl Into<Value>) -> Value {
    input[field] = value.into();
    input
}

fn ids(world: &World, method: &str, tenant: &str) -> Vec<String> {
    let all = world.call(method, json!({ "tenant": tenant }));
    all.as_array().unwrap().iter().map(|one| one["id"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn an_image_needs_a_valid_signature_by_its_own_tenants_signer() {
    let world = World::new("acme");
    let refusal = |input| world.bench.call("images.apply", input).unwrap_err();
    let other_digest = with(image("x", "acme"), "sha256", "0".repeat(64));
    assert!(refusal(other_digest).detail.contains("does not match"), "PROV-1");
    assert_eq!(refusal(image("x", "other")).code, Code::NotFound);
    for (field, value) in [("url", "file:///a"), ("sha256", "12"), ("signature", "AAAA")] {
        let error = refusal(with(image("x", "acme"), field, value));
        assert_eq!(error.problems[0].pointer, format!("/{field}"));
    }
    assert_eq!(ids(&world, "images.list", "acme"), ["acme/debian"]);

    world.on("signers.revoke", "release").unwrap();
    assert_eq!(refusal(image("x", "acme")).code, Code::InvalidState);
    assert_eq!(world.on("images.get", "debian").unwrap()["trusted"], false);
    let again = json!({"name": "release", "tenant": "acme", "publicKey": KEY});
    assert_eq!(world.bench.call("signers.add", again).unwrap_err().code, Code::Conflict);
}

#[test]
fn what_is_in_use_is_not_deleted() {
    let world = World::new("");
    let chain =
        [("profiles.remove", "worker"), ("images.remove", "debian"), ("signers.remove", "release")];
    for (method, name) in [chain[1], chain[2], ("profiles.remove", "stock")] {
        assert_eq!(world.on(method, name).unwrap_err().code, Code::InvalidState, "{method}");
    }
    for (method, name) in chain {
        world.on(method, name).unwrap();
    }
}

#[test]
fn tenants_see_only_what_the_cluster_shares() {
    let world = World::new("");
    let profile = json!({"name": "mine", "tenant": "acme", "image": "debian"});
    assert_eq!(
        world.bench.call("profiles.apply", profile.clone()).unwrap_err().code,
        Code::NotFound
    );
    assert_eq!(ids(&world, "profiles.list", "acme"), ["/stock"]);
    assert!(ids(&world, "images.list", "acme").is_empty());

    world.call("images.apply", with(image("debian", ""), "shared", true));
    world.call("profiles.apply", profile.clone());
    assert_eq!(ids(&world, "profiles.list", "acme"), ["/stock", "acme/mine"]);
    for (field, value) in [
        ("shared", json!(true)),
        ("disk", json!("/dev/sda; true")),
        ("userData", json!("packages: [curl]")),
        ("servers", json!(["https://replica.test"])),
        ("labels", json!({"a=b": "c"})),
    ] {
        let error = world.bench.call("profiles.apply", with(profile.clone(), field, value));
        assert!(
            error.unwrap_err().problems[0].pointer.starts_with(&format!("/{field}")),
            "{field}"
        );
    }
}

#[test]
fn a_module_with_an_invalid_profile_does_not_start() {
    let (shipped, module) = (Shipped::default(), Stub("acme", vec![json!({"name": "p"})]));
    shipped.collect(&Registry::new(vec![Arc::new(module)]).unwrap());
    assert!(shipped.check().unwrap_err().detail.starts_with("module acme ships a profile"));
}

#[test]
fn sites_cache_the_trusted_images_that_pools_prewarm() {
    let world = World::new("");
    let prewarm = |names: &[&str]| {
        world.call("pools.apply", json!({"name": "p", "policy": {"prewarmImages": names}}));
    };
    let cached = || {
        world.settle();
        world.section().cache_images.into_iter().map(|image| image.sha256).collect::<Vec<_>>()
    };
    prewarm(&["debian", "later"]);
    assert_eq!(cached(), [SHA256]);
    let findings = sites::findings(&world.bench.view()).unwrap();
    assert_eq!(findings[0].message, "pool p prewarms image later, which does not exist");
    world.call("pools.remove", json!({"name": "p"}));
    assert!(cached().is_empty());
    prewarm(&["later"]);
    assert!(cached().is_empty());
    world.call("images.apply", image("later", ""));
    assert_eq!(cached(), [SHA256]);
    world.on("signers.revoke", "release").unwrap();
    assert!(cached().is_empty());

    let (mut pool, mut problems) = (Pool::new("p"), Problems::default());
    pool.policy.prewarm_images = ["a", "a", "https://images.test/a"].map(str::to_owned).into();
    sites::Prewarming.validate(&pool, &mut problems);
    assert_eq!(problems.into_result().unwrap_err().problems.len(), 2);
}
