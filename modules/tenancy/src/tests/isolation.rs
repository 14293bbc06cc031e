use palisade_contract::{Code, Severity};
use serde_json::json;

use super::world::World;
use crate::{TenantUsers, isolation::SETTINGS};

fn user(world: &World, tenant: &str) -> Option<String> {
    world.cx.service::<dyn TenantUsers>().unwrap().user(&world.view(), tenant).unwrap()
}

fn set(world: &World, tenant: &str, enabled: bool) {
    let set = world.call("tenants.setIsolation", json!({"tenant": tenant, "enabled": enabled}));
    assert_eq!(set.unwrap()["isolation"]["enabled"], enabled);
}

/// `TEN-10`
#[test]
fn each_tenant_of_a_new_cluster_has_a_user_that_no_other_ever_gets() {
    let world = World::new();
    let created = world.call("tenants.create", json!({"name": "acme"})).unwrap();
    assert_eq!(created["isolation"], json!({"enabled": true, "uid": 2_100_000_000}));
    world.create("gone", json!({}));
    world.remove("gone");
    world.settle("gone");
    world.create("later", json!({}));
    assert_eq!(user(&world, "later").unwrap(), "isolated:2100000002");
    assert_eq!(user(&world, ""), None);

    set(&world, "acme", false);
    assert_eq!(user(&world, "acme"), None);
    assert!(world.findings().is_empty(), "an admin's choice is not reported");
    set(&world, "acme", true);
    assert_eq!(user(&world, "acme").unwrap(), "isolated:2100000000");
    let unknown = world.call("tenants.setIsolation", json!({"tenant": "x", "enabled": true}));
    assert_eq!(unknown.unwrap_err().code, Code::NotFound);
}

#[test]
fn an_existing_cluster_isolates_nobody_until_an_admin_follows_doctor() {
    // The previous release ran the migration, which stored no settings then.
    let world = World::new();
    world.commit(|tx| Ok(tx.delete(&SETTINGS, &"cluster".to_owned())?)).unwrap();
    world.create("old", json!({}));
    assert_eq!(user(&world, "old"), None);
    let found = world.findings();
    assert_eq!((found[0].severity, found[1].severity), (Severity::Warning, Severity::Info));
    assert!(found[0].message.ends_with(": old") && found[0].fix.contains("set-isolation NAME on"));
    assert!(found[1].fix.contains("set-default-isolation on"));

    world.call("tenants.setDefaultIsolation", json!({"enabled": true})).unwrap();
    world.create("new", json!({}));
    assert!(user(&world, "new").is_some() && user(&world, "old").is_none());
    set(&world, "old", true);
    assert!(user(&world, "old").is_some() && user(&world, "old") != user(&world, "new"));
    assert!(world.findings().is_empty(), "{:?}", world.findings());
}
