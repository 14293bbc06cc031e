//! Credentials that workloads issue or ask for, and stored secrets in bundles.

use std::sync::Arc;

use palisade_contract::{
    SecretBytes, SecretRef,
    node::{InstancePhase, InstanceSpec},
};
use palisade_state::Tx;
use serde_json::{Value, json};

use super::{World, credentials::Vault, has};
use crate::{Module, ServicesModule};

fn world() -> (World, Arc<Vault>) {
    let (world, vault) = (World::new(&["a", "b", "c"]), Arc::new(Vault::default()));
    world.bench.context.ports.secrets.fill(vault.clone()).unwrap();
    for node in ["a", "b", "c"] {
        world.change(node, |node| node.facts.drivers.push("process.v2".to_owned()));
    }
    (world, vault)
}

fn provider() -> Value {
    json!({
        "provides": ["db"], "credentials": {"issue": ["add", "${CREDENTIAL_USER}"], "revoke": ["drop"]},
        "task": {"command": ["pg"], "expand": true, "env": {"PGPORT": "${PORT}"}},
    })
}

fn consumer(requirement: &Value) -> Value {
    let env = json!({"URL": "${db.user}:${db.secret}@$${HOST}"});
    json!({"requires": [requirement], "task": {"command": ["web"], "expand": true, "env": env}})
}

fn asking() -> Value {
    consumer(&json!({"name": "db", "credential": true}))
}

fn in_tenant(tenant: &str, mut spec: Value) -> Value {
    spec["tenant"] = tenant.into();
    spec
}

impl World {
    /// The first instance on a node whose name starts like this.
    fn instance(&self, node: &str, name: &str) -> Option<InstanceSpec> {
        self.spec(node).spec.instances.into_values().find(|one| one.name.starts_with(name))
    }

    fn user(&self, node: &str) -> String {
        self.instance(node, "web-").unwrap().env["URL"].split(':').next().unwrap().to_owned()
    }

    fn waits_for(&self, tenant: &str) -> String {
        let mut input = json!({"workload": "web"});
        if !tenant.is_empty() {
            input["tenant"] = tenant.into();
        }
        self.call("workloads.get", input).unwrap()["status"]["unresolved"].to_string()
    }

    fn remove(&self, name: &str) {
        self.call("workloads.remove", json!({"workload": name})).unwrap();
    }
}

#[test]
fn a_consumer_waits_for_its_credential_keeps_it_when_it_moves_and_loses_it_when_removed() {
    let (world, vault) = world();
    world.run("web", &["a"], &asking());
    has(&world.waits_for(""), "waiting for a credential: nothing provides db");
    world.run("pg", &["b"], &json!({"provides": ["db"], "task": provider()["task"]}));
    has(&world.waits_for(""), "from workload/pg: its spec has no `credentials`");
    world.set_phase("pg.issue", InstancePhase::Failed);
    world.run("pg", &["b"], &provider());
    has(&world.waits_for(""), "the provider's command failed");
    assert_eq!(world.instance("a", "web-"), None, "SVC-5");
    let (issue, pg) =
        (world.instance("b", "pg.issue").unwrap(), world.instance("b", "pg-1").unwrap());
    assert_eq!(issue.command, ["add", "$${CREDENTIAL_USER}"]);
    assert_eq!(issue.env["PGPORT"], pg.ports["main"].to_string());

    world.set_phase("pg.issue", InstancePhase::Exited);
    let (web, user) = (world.instance("a", "web-").unwrap(), &issue.env["CREDENTIAL_USER"]);
    assert_eq!(web.env["URL"], format!("{user}:${{secret:credential.{user}}}@$${{HOST}}"));
    assert!(web.secret_env.values().eq(issue.secret_env.values()));
    assert_eq!((world.instance("b", "pg.issue"), &*world.waits_for("")), (None, "null"), "SVC-5");

    world.set_phase("pg.revoke", InstancePhase::Failed);
    world.run("web", &[], &asking());
    world.run("web", &["c"], &asking());
    assert_eq!((&world.user("c"), world.instance("b", "pg.revoke")), (user, None));
    world.remove("web");
    assert!(world.instance("b", "pg.revoke").unwrap().secret_env.is_empty());
    world.set_phase("pg.revoke", InstancePhase::Exited);
    assert_eq!((vault.0.lock().unwrap().len(), world.rows("bundle_credentials")), (0, 0));
}

#[test]
fn a_provider_that_is_replaced_issues_again_while_its_consumer_runs() {
    let (world, _) = world();
    world.run("pg", &["b"], &provider());
    world.run("web", &["a"], &asking());
    let web = world.instance("a", "web-").unwrap();
    world.set_phase("pg.issue", InstancePhase::Failed);
    world.remove("pg");
    world.run("pg", &["c"], &provider());
    assert_eq!(world.instance("c", "pg.issue").unwrap().env["CREDENTIAL_USER"], world.user("a"));
    assert_eq!(world.instance("a", "web-"), Some(web));
    has(&world.waits_for(""), "to issue its credential again");

    // A stopped provider revokes later, and a removed one never.
    world.run("pg", &[], &provider());
    world.remove("web");
    assert_eq!(world.rows("bundle_credentials"), 1);
    world.remove("pg");
    assert_eq!(world.rows("bundle_credentials"), 0);
}

#[test]
fn a_provider_that_returns_to_its_volume_revokes_what_it_missed() {
    use palisade_instances::volumes::{VOLUMES, VolumeRow};

    let (world, _) = world();
    world.run("pg", &["b"], &provider());
    world.run("web", &["a"], &asking());
    let (user, cx) = (world.user("a"), &world.bench.context);
    futures::executor::block_on(cx.commit(|tx| {
        let volume = VolumeRow::new(cx, tx.view(), "", "pg-1.data".to_owned());
        Ok(tx.put(&VOLUMES, &volume.id, &volume)?)
    }))
    .unwrap();
    world.remove("pg");
    world.remove("web");
    assert_eq!(world.rows("bundle_credentials"), 1);
    world.set_phase("pg.revoke", InstancePhase::Failed);
    world.run("pg", &["b"], &provider());
    assert_eq!(world.instance("b", "pg.revoke").unwrap().env["CREDENTIAL_USER"], user);
    world.set_phase("pg.revoke", InstancePhase::Exited);
    assert_eq!(world.rows("bundle_credentials"), 0);
}

#[test]
fn a_credential_stays_with_its_provider_until_from_names_another() {
    let (world, _) = world();
    world.run("pg", &["b"], &provider());
    world.run("web", &["a"], &asking());
    let first = world.user("a");
    world.run("other", &["c"], &provider());
    world.pin("a", "db", "workload/other").unwrap();
    has(&world.waits_for(""), "is from workload/pg, but it connects to workload/other");
    let from = |name| consumer(&json!({"name": "db", "credential": true, "from": name}));
    world.run("web", &["a"], &from("pg"));
    assert_eq!(world.user("a"), first);

    // The old instance keeps its credential while the new one waits.
    world.set_phase("other.issue", InstancePhase::Failed);
    world.run("web", &["a"], &from("other"));
    assert_eq!((world.user("a"), world.rows("bundle_credentials")), (first.clone(), 2));
    world.set_phase("other.issue", InstancePhase::Exited);
    assert!(world.user("a") != first && world.rows("bundle_credentials") == 1);
}

#[test]
fn a_credential_comes_only_from_the_same_tenant_and_counts_as_its_secret() {
    let (world, _) = world();
    world.run("pg", &["b"], &provider());
    let from = consumer(&json!({"name": "db", "credential": true, "from": "pg"}));
    world.run("web", &["a"], &in_tenant("acme", from));
    has(&world.waits_for("acme"), "from workload/pg: it does not exist");
    assert_eq!(world.instance("a", "web-"), None, "SVC-3");
    world.run("pg", &["b"], &in_tenant("acme", provider()));
    let secrets = world.instance("a", "web-").unwrap().secret_env;
    assert!(secrets.values().map(|one| &one.tenant).eq(["acme"]));

    world.run("pg", &["b"], &in_tenant("full", provider()));
    world.run("web", &["c"], &in_tenant("full", asking()));
    has(&world.waits_for("full"), "too many secrets");
}

#[test]
fn bundles_and_workloads_issue_credentials_to_each_other() {
    let (world, _) = world();
    world.run("pg", &["b"], &provider());
    world.define(json!({
        "name": "board", "requires": [{"name": "db", "scope": "mesh", "credential": "PASSWORD"}],
        "instances": {"main": {"command": ["board"]}},
    }));
    world.assign("board", "a");
    assert!(world.instance("a", "board.main").unwrap().secret_env.contains_key("PASSWORD"));
    world.unassign("board", "a");
    assert_eq!(world.rows("bundle_credentials"), 0);
    world.remove("pg");

    world.define(json!({"name": "host", "provides": [{"name": "db", "scope": "mesh"}]}));
    world.assign("host", "b");
    world.run("web", &["a"], &asking());
    has(&world.waits_for(""), "it has no `credentials` in `provides`");
    let commands = provider()["credentials"].clone();
    world.define(json!({"name": "host", "provides": [{"name": "db", "scope": "mesh", "credentials": commands}]}));
    assert!(world.user("a").starts_with('u'));
    world.remove("web");
    assert_eq!(world.rows("bundle_credentials"), 0);
}

#[test]
fn specs_that_would_reveal_or_miss_a_credential_are_refused() {
    let (world, _) = world();
    let cases = [
        ("/task/command", json!(["web", "${db.secret}"]), "everyone who can list processes"),
        ("/task/expand", json!(false), "must be true"),
        ("/requires", json!(["db"]), "credential: true"),
        ("/credentials/issue", json!([]), "must name a program"),
    ];
    for (pointer, value, message) in cases {
        let mut spec = asking();
        (spec["name"], spec["credentials"]) = ("web".into(), provider()["credentials"].clone());
        *spec.pointer_mut(pointer).unwrap() = value;
        has(&format!("{:?}", world.call("workloads.apply", spec).unwrap_err().problems), message);
    }
}

#[test]
fn a_bundle_gets_only_the_stored_secrets_that_its_variables_name() {
    let (world, vault) = world();
    for name in ["token", "restricted", "credential.u0"] {
        vault.0.lock().unwrap().insert(name.to_owned(), SecretBytes::new(Vec::new()));
    }
    let bundle = |word: &str, value: &str| {
        let main = json!({"command": ["run", word], "env": {"A": value}});
        json!({"name": "board", "settings": {"s": "$", "t": "{secret:other}"}, "instances": {"main": main}})
    };
    for (word, value, message) in [
        ("${secret:token}", "", "can only be in an instance's env"),
        ("", "${secret:absent}", "has no secret"),
        ("", "${secret:restricted}", "only the control plane"),
        ("", "${secret:credential.u0}", "a secret's name must be"),
    ] {
        let error = world.call("bundles.apply", bundle(word, value)).unwrap_err();
        has(&format!("{:?}", error.problems), message);
    }
    world.define(bundle("${HOME}", "${setting.s}${setting.t} ${secret:token}"));
    world.assign("board", "a");
    let main = world.instance("a", "board.main").unwrap();
    assert_eq!(
        (&*main.command[1], &*main.env["A"]),
        ("$${HOME}", "$${secret:other} ${secret:token}")
    );
    assert!(main.secret_env.keys().eq(["=secret:token"]) && main.driver == "process.v2");
    assert!(world.spec("a").spec.instance_options[&main.id].expand);
    let (mut tx, token) = (Tx::new(world.bench.view()), SecretRef { secret: "token".to_owned() });
    let users = ServicesModule.secret_users(&mut tx, "", &token).unwrap();
    assert!(users.by.iter().eq(["bundle/board"]) && users.nodes.len() == 1);
}

/// A provider in tenant `lab` whose `issue` never exits, with six consumers.
fn hang(world: &World) {
    world.set_phase("pg.issue", InstancePhase::Healthy);
    world.run("pg", &["b"], &in_tenant("lab", provider()));
    for name in ["web", "w2", "w3", "w4", "w5", "w6"] {
        world.run(name, &["c"], &in_tenant("lab", asking()));
    }
}

#[test]
fn a_hung_command_blocks_no_other_tenant_or_provider() {
    let (world, _) = world();
    hang(&world);
    let from = consumer(&json!({"name": "db", "credential": true, "from": "other"}));
    for tenant in ["shop", "lab"] {
        world.run("other", &["b"], &in_tenant(tenant, provider()));
        world.run(tenant, &["a"], &in_tenant(tenant, from.clone()));
        assert!(world.instance("a", tenant).is_some(), "{tenant}");
    }
}

#[test]
fn a_hung_command_is_stopped_reported_and_retried_with_more_time() {
    let (world, _) = world();
    hang(&world);
    let after = |ms| {
        world.bench.advance(ms);
        world.settle();
        let all = world.spec("b").spec.instances.into_values();
        Vec::from_iter(all.filter(|one| one.name == "pg.issue"))
    };
    let first = after(59_000);
    assert!(first.len() == 4 && world.findings().is_empty());
    let second = after(1_000);
    assert!(second.iter().all(|new| first.iter().all(|old| old.id != new.id)));
    assert!(second.iter().any(|one| one.env["CREDENTIAL_CONSUMER"] == "w6"));
    has(&world.waits_for("lab"), "timed out after 1 min");
    assert_eq!(world.findings(), ["bundles.failing"]);
    after(120_000);
    has(&world.waits_for("lab"), "timed out after 2 min");
    world.set_phase("pg.issue", InstancePhase::Exited);
    assert!(world.instance("c", "web-").is_some() && world.findings().is_empty());
    assert!(
        !world.bench.view().all_work().any(|((kind, _), _)| &**kind == crate::credentials::KIND)
    );
}
