//! The settings of routes.

use palisade_contract::{SecretRef, secrets::Secrets};

use super::*;

const HASH: &str = "{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=";

fn world() -> (World, Arc<FakeSecrets>) {
    let (world, secrets) = (World::without_secrets(), Arc::new(FakeSecrets::default()));
    world.bench.context.ports.secrets.fill(secrets.clone()).unwrap();
    world.call("ingress.enable", json!({"selector": {"role": "edge"}})).unwrap();
    (world, secrets)
}

fn apply(world: &World, mut route: Value) -> Result<Value> {
    (route["host"], route["tls"]) = (json!("a.test"), json!(false));
    world.apply("web", &json!({"routes": [route]}))
}

fn refusal(world: &World, route: Value) -> String {
    format!("{:?}", apply(world, route).unwrap_err())
}

#[test]
fn bad_settings_are_refused() {
    let (world, secrets) = world();
    secrets.set("", "plain", b"ann:canary");
    secrets.set("", "slow", format!("ann:$2y$31${}", "a".repeat(53)).as_bytes());
    for (route, part) in [
        (json!({"allow": []}), "must list an address"),
        (json!({"allow": null}), "/routes/0/allow"),
        (json!({"basicAuth": null}), "/routes/0/basicAuth"),
        (json!({"forwardAuth": null}), "/routes/0/forwardAuth"),
        (json!({"allow": ["10.0.0.0/33"]}), "/allow/0"),
        (json!({"basicAuth": {"secret": "none"}}), "has no secret"),
        (json!({"basicAuth": {"secret": "ingress.key.a"}}), "/basicAuth/secret"),
        (json!({"basicAuth": {"secret": "plain"}}), "line 1 has no bcrypt"),
        (json!({"basicAuth": {"secret": "slow"}}), "cost above 14"),
        (json!({"forwardAuth": {"route": "http://b.test:81", "path": "/"}}), "no scheme"),
        (json!({"redirect": {"to": "b.test"}}), "must be a URL"),
        (json!({"redirect": {"to": "http://A.test/"}}), "in a circle"),
        (json!({"responseHeaders": {"A": "b\r\nC: d"}}), "one line"),
        (json!({"responseHeaders": {"Content-Length": "1"}}), "manages itself"),
    ] {
        let refusal = refusal(&world, route);
        assert!(refusal.contains(part) && !refusal.contains("canary"), "{part}: {refusal}");
    }
}

#[test]
fn only_ingress_nodes_get_passwords() {
    let (world, secrets) = world();
    secrets.set(
        "",
        "users",
        format!("\u{feff}# staff\r\nann:{HASH}:Ann\r\nbob:!\r\nbob:{HASH}").as_bytes(),
    );
    apply(&world, json!({"basicAuth": {"secret": "users"}})).unwrap();
    let users = || json!(world.table().backends["/web"].passwords["users"]);
    assert_eq!(users(), json!({"ann": HASH}));
    has(&world.route("web")["problem"], "line 3");
    let stored = crate::records::get(&crate::records::BACKENDS, &world.bench.view(), "/web");
    assert!(
        !json!([stored.unwrap(), world.spec("worker").spec]).to_string().contains(HASH),
        "SEC-1"
    );
    let (mut tx, secret) = (Tx::new(world.bench.view()), SecretRef { secret: "users".into() });
    assert!(
        WorkloadsModule.secret_users(&mut tx, "", &secret).unwrap().by.contains("workload/web")
    );
    secrets.discard(&mut tx, "", "users").unwrap();
    assert_eq!(users(), json!({}));
    for (key, messages) in [("/users", 1), ("/other", 0), ("acme/users", 0)] {
        let rows =
            vec![("secrets".into(), palisade_state::key::KeyBytes::from_slice(key.as_bytes()))];
        let changes = [Arc::new(palisade_state::ChangeSet { rows, ..Default::default() })];
        let sent = Feed.updates(
            &world.bench.context,
            world.id("edge-1"),
            &world.bench.view(),
            Some(&changes),
        );
        assert_eq!(sent.unwrap().len(), messages, "{key}");
    }
    has(&world.route("web")["problem"], "lets nobody in");
}

#[test]
fn settings_change_without_a_restart() {
    let (world, _) = world();
    apply(&world, json!({})).unwrap();
    world.apply("auth", &json!({"count": 0, "routes": [{"host": "b.test"}]})).unwrap();
    let running = world.running();
    for (route, problem) in [
        (json!({"maintenance": true}), "maintenance page"),
        (json!({"forwardAuth": {"route": "b.test", "path": "/"}}), "has no healthy instance"),
        (json!({"redirect": {"to": "https://elsewhere.test"}}), "\"\""),
    ] {
        apply(&world, route.clone()).unwrap();
        has(&world.route("web")["problem"], problem);
        let routes = json!(world.table().backends["/web"].routes);
        assert!(
            routes[0]["rules"].as_object().unwrap().keys().eq(route.as_object().unwrap().keys())
        );
        assert!(routes[1].is_null() && world.running() == running);
    }
}

#[test]
fn a_changed_secret_reads_no_unrelated_row() {
    let (world, _) = world();
    apply(&world, json!({"sticky": true})).unwrap();
    let mut tx = Tx::new(world.bench.view());
    for name in [crate::records::BACKENDS.name(), crate::records::ROUTES.name()] {
        let table = palisade_state::Table::<String, Value>::new(name, &[]);
        tx.put(&table, &"/unreadable".to_owned(), &json!({})).unwrap();
    }
    assert!(world.bench.store.apply(tx.build().unwrap().into()).unwrap().is_applied());
    let rows = vec![("secrets".into(), palisade_state::key::KeyBytes::from_slice(b"/users"))];
    let changes = [Arc::new(palisade_state::ChangeSet { rows, ..Default::default() })];
    let view = world.bench.view();
    assert!(crate::rules::with_changed_secret(&view, &changes).unwrap().is_empty());
}

#[test]
fn a_new_password_waits_for_a_router_without_its_agent() {
    let (world, secrets) = world();
    let set = |user: &str| secrets.set("", "users", format!("{user}:{HASH}").as_bytes());
    let waits =
        || world.route("web")["problem"].to_string().contains("the secret users is not yet");
    set("ann");
    apply(&world, json!({"basicAuth": {"secret": "users"}})).unwrap();
    for is_away in [false, true] {
        world.bench.nodes.change("edge-2", |node| drop(node.session.take_if(|_| is_away)));
        assert!(!waits());
        set("bob");
        assert!(waits());
        world.bench.commit(|tx| Ok(tx.enqueue(crate::backends::KIND, "/web")?));
        (0..2).for_each(|_| world.advance(3000));
        assert_eq!(waits(), is_away);
    }
    has(&world.route("web")["problem"], "waiting for the ingress on edge-2");
}
