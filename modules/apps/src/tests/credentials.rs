//! `APP-8`: copies that have credentials of production.

use serde_json::{Value, json};

use super::world::{World, spec};
use crate::{
    clones::Permit,
    document::{Document, Network},
    preview::credentials::SharedCredentials,
    resolve::Resolver,
};

/// Its tasks have no network, so a cluster without one can confine them.
fn project(app: &str, dotenv: &str, key: &str) -> Value {
    let compose = "
services:
  web:
    {image: web, command: [serve], network_mode: none, env_file: .env, secrets: [key], x-palisade: {update: {minHealthy: 0s}}}
  mail: {image: web, command: ['true'], network_mode: none, x-palisade: {schedule: {cron: '@yearly'}}}
secrets: {key: {file: key.txt}}
";
    let mut input =
        json!({"app": app, "files": {"compose.yaml": compose, ".env": dotenv, "key.txt": key}});
    if app != "shop" {
        input["expires"] = json!("1h");
    }
    input
}

const LIVE: &str = "TZ=UTC\nMAIL_KEY=canary";
const OWN: &str = "TZ=UTC\nMAIL_KEY=test";

fn has_schedule(world: &World) -> bool {
    world.names("schedules.list").contains(&"pr-mail".to_owned())
}

#[test]
fn a_preview_has_limits_for_as_long_as_it_has_a_credential_of_production() {
    let (world, _keys) = World::with_keys();
    world.run("apps.deploy", project("shop", LIVE, "live"));

    let warnings = world.run("apps.deploy", project("pr", LIVE, "live"))["warnings"].to_string();
    assert!(warnings.contains("the same MAIL_KEY, pr--key as production"), "{warnings}");
    assert!(!warnings.contains("canary") && !has_schedule(&world), "{warnings}");

    // Production's old key may still work.
    world.run("apps.deploy", project("shop", "MAIL_KEY=new", "live"));
    world.run("apps.deploy", project("pr", LIVE, "test"));
    assert!(!has_schedule(&world));

    world.run("apps.deploy", project("pr", OWN, "test"));
    assert!(has_schedule(&world));

    world.run("apps.deploy", project("pr", OWN, "live"));
    assert!(!has_schedule(&world));
    world.run("apps.permit", json!({"app": "pr", "permit": ["schedules"]}));
    assert!(has_schedule(&world));
}

#[test]
fn a_copy_that_cannot_be_confined_needs_consent_once() {
    let (world, _keys) = World::with_keys();
    let app = |name: &str, database: &str, password: &str| {
        let env = json!({"TZ": "UTC", "URL": format!("postgres://shop:{password}@db/{database}")});
        json!({"app": name, "copyOf": "shop", "workloads": [spec("web", "serve", &json!({"task": {"env": env}}))]})
    };
    world.up(app("shop", "live", "canary"));
    world.up(app("apart", "test", "other"));

    let refusal = world.refusal("apps.up", app("staging", "test", "canary"));
    assert!(refusal.contains("has the same URL as production"), "{refusal}");
    assert!(!refusal.contains("canary"), "{refusal}");
    world.run_sharing("apps.up", app("staging", "test", "canary"));
    assert_eq!(world.up(app("staging", "next", "canary"))["change"], "updated");

    // A copy from before 0.8.0 needs none.
    world.up(app("old", "test", "other"));
    world.bench.remove_field(crate::records::APPS.name(), "sharedCredentials");
    assert_eq!(world.up(app("old", "test", "canary"))["change"], "updated");
}

#[test]
fn a_shared_credential_closes_the_network_and_leaves_the_routes() {
    let web = json!({"task": {"image": "web"}, "ports": [{"name": "http"}], "routes": [{"host": "pr.shop.test"}]});
    let written = json!({"workloads": [spec("web", "serve", &web)]});
    let document: Document = palisade_state::json::from_value(&written).unwrap();
    let resolved = |shared: &SharedCredentials| {
        let resolver = Resolver::new(&document, "", "pr", Network::Cluster);
        resolver.sharing(Some(shared)).all().unwrap().specs().remove(0)
    };

    let mut shared = SharedCredentials::default();
    assert!(!resolved(&shared).is_internal());
    shared.names.insert("MAIL_KEY".to_owned());
    let confined = resolved(&shared);
    assert!(confined.is_internal() && !confined.routes[0].is_guarded(), "APP-8");
    shared.permits.insert(Permit::Network);
    assert!(!resolved(&shared).is_internal());
}
