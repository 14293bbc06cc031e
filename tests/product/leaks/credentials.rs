//! `SEC-18` and `SEC-19`: the credentials that Palisade itself uses.

use palisade_contract::{Code, Result};
use serde_json::{Value, json};

use super::site::{credential_users, mark};
use crate::world::{World, admin, somebody};

const SECRETS: [&str; 4] = ["provider-token", "bmc-password", "log-sink-header", "webhook-key"];

/// A cluster with these secrets, which nothing uses yet.
fn with_secrets() -> World {
    let mut world = World::new();
    world.node("n1", "");
    for name in SECRETS {
        let value = format!("whsec_{}", mark("webhook-key"));
        world.done(&admin(), "secrets.set", &json!({"secret": name, "value": value}));
    }
    world
}

/// Do not settle afterwards, because the reconcilers would call the outside services.
fn use_as_credentials(world: &World) {
    for (method, input) in credential_users() {
        world.done(&admin(), method, &input);
    }
    subscribe(world);
}

fn subscribe(world: &World) {
    let webhook =
        json!({"name": "pager", "url": "https://pager.test/key?a=b", "secretRef": "webhook-key"});
    world.done(&admin(), "subscriptions.create", &webhook);
}

fn as_operator(world: &World, method: &str, input: &Value) -> Result<Value> {
    world.back_off();
    world.call(&somebody("operator", ""), method, input, false)
}

fn task(secret: &str) -> Value {
    json!({"command": ["env"], "env": {"KEY": {"secret": secret}}})
}

fn workload(name: &str, task: &Value) -> Value {
    json!({"workload": name, "name": name, "task": task})
}

fn schedule(name: &str, secret: &str) -> Value {
    json!({"name": name, "schedule": {"cron": "@yearly"}, "steps": [{"name": "task", "task": task(secret)}]})
}

#[track_caller]
fn assert_refused(world: &World, method: &str, input: &Value) {
    let error = as_operator(world, method, input).unwrap_err();
    let names_the_use =
        error.problems.iter().any(|one| one.message.contains("it is a credential of"));
    assert!(names_the_use, "SEC-18: {method} {input}: {error:?}");
}

#[test]
fn an_operator_can_neither_mount_nor_replace_a_credential() {
    let world = with_secrets();
    use_as_credentials(&world);

    for secret in SECRETS {
        let in_argument =
            json!({"command": ["echo", format!("${{secret:{secret}}}")], "expand": true});
        assert_refused(&world, "workloads.apply", &workload("spy", &task(secret)));
        assert_refused(&world, "workloads.apply", &workload("spy", &in_argument));
        assert_refused(&world, "schedules.apply", &schedule("spy", secret));
        assert_refused(
            &world,
            "jobs.run",
            &json!({"name": "spy", "steps": [{"name": "task", "task": task(secret)}]}),
        );

        let guess = json!({"secret": secret, "value": "guess", "onlyIfChanged": true});
        assert_eq!(
            as_operator(&world, "secrets.set", &guess).unwrap_err().code,
            Code::AccessDenied
        );
        let shown = as_operator(&world, "secrets.get", &json!({ "secret": secret })).unwrap();
        assert_eq!(shown["controlPlaneOnly"], true, "{secret}");
        world.done(&admin(), "secrets.set", &guess);
    }
}

#[test]
fn what_has_a_secret_keeps_it_when_it_becomes_a_credential_until_a_deploy_drops_it() {
    let world = with_secrets();
    let mut web = workload("web", &task("webhook-key"));
    let nightly = schedule("nightly", "webhook-key");
    as_operator(&world, "workloads.apply", &web).unwrap();
    as_operator(&world, "schedules.apply", &nightly).unwrap();
    subscribe(&world);

    web["task"]["env"]["MODE"] = json!("new");
    as_operator(&world, "workloads.apply", &web).unwrap();
    as_operator(&world, "schedules.apply", &nightly).unwrap();
    as_operator(&world, "jobs.run", &json!({"name": "nightly", "steps": nightly["steps"]}))
        .unwrap();
    let namesake = json!({"name": "web", "steps": [{"name": "web", "task": task("webhook-key")}]});
    assert_refused(&world, "jobs.run", &namesake);

    as_operator(&world, "workloads.apply", &workload("web", &json!({"command": ["env"]}))).unwrap();
    assert_refused(&world, "workloads.apply", &web);
    assert_refused(&world, "workloads.rollback", &json!({"workload": "web", "to": 1}));
}

#[test]
fn the_hidden_form_of_a_url_is_never_stored() {
    let world = with_secrets();
    subscribe(&world);
    let update = |url: &Value| {
        as_operator(&world, "subscriptions.update", &json!({"subscription": "pager", "url": url}))
    };
    let is_stored = |text: &str| {
        world.rows().iter().any(|row| row.starts_with("subscriptions ") && row.contains(text))
    };

    let shown =
        as_operator(&world, "subscriptions.get", &json!({"subscription": "pager"})).unwrap();
    assert_eq!(shown["url"], "https://pager.test/(hidden)", "SEC-19");
    update(&shown["url"]).unwrap();
    assert!(is_stored("/key?a=b") && !is_stored("(hidden)"));

    let moved = update(&json!("https://other.test/(hidden)")).unwrap_err();
    let copy = json!({"name": "copy", "url": shown["url"], "secretRef": "webhook-key"});
    for error in [moved, as_operator(&world, "subscriptions.create", &copy).unwrap_err()] {
        assert_eq!(error.problems[0].pointer, "/url", "{error:?}");
    }

    update(&json!("https://pager.test/new")).unwrap();
    assert!(is_stored("/new"));
}
