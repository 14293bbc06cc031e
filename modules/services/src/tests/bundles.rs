//! Bundles on nodes.

use palisade_contract::node::{InstancePhase, NodePhase};
use serde_json::{Value, json};

use super::{World, has};

impl World {
    pub(super) fn host_file(&self, node: &str, path: &str) -> String {
        let file = self.plan(node).bundles.into_values().find_map(|mut one| one.files.remove(path));
        file.expect("a bundle with this file").content
    }

    fn bundles(&self, node: &str) -> Vec<String> {
        self.plan(node).bundles.into_keys().collect()
    }
}

fn mesh(name: &str) -> Value {
    json!({"name": name, "scope": "mesh"})
}

fn with_database(world: &World) {
    world.define(json!({"name": "pg", "provides": [{"name": "database", "scope": "mesh", "ports": {"sql": 5432}}]}));
    let files = json!({"/etc/db": "${database.address}:${database.port.sql}"});
    world.define(json!({"name": "board", "requires": [mesh("database")], "files": files}));
}

#[test]
fn node_scope_installs_the_only_candidate_and_refusals_keep_the_last_good_plan() {
    let world = World::new(&["a"]);
    world.define(json!({"name": "board", "requires": ["shell"], "files": {"/etc/board": "1"}}));
    has(&world.assign("board", "a"), "no bundle provides it with scope node");
    world.define(json!({"name": "bash", "provides": ["shell"]}));
    assert_eq!(world.bundles("a"), ["bash", "board"]);
    let good = world.plan("a");
    for (bundle, refusal) in [
        (
            json!({"name": "zsh", "provides": ["shell"]}),
            "bash and zsh provide; choose one, as in `palisade bundle assign bash --node a`",
        ),
        (json!({"name": "zsh", "provides": ["shell"], "requires": ["board"]}), "bash and zsh"),
        (
            json!({"name": "bash", "provides": ["shell"], "requires": ["board"]}),
            "bash -> board -> bash",
        ),
        (
            json!({"name": "bash", "provides": ["shell"], "files": {"/etc/board": ""}}),
            "bundle bash writes /etc/board",
        ),
        (
            json!({"name": "bash", "provides": ["shell"], "files": {"/etc/Board/x": ""}}),
            "bundle bash writes /etc/Board/x",
        ),
        (
            json!({"name": "bash", "provides": ["shell"], "files": {"/etcetera/x": ""}}),
            "outside the directories that the agent allows (/etc)",
        ),
        (
            json!({"name": "bash", "provides": ["shell"], "settings": {"rc": null}}),
            "`palisade bundle assign bash --node a --set rc=VALUE`",
        ),
    ] {
        world.define(bundle.clone());
        has(&world.refusals("a"), refusal);
        assert_eq!(world.plan("a"), good, "SVC-2");
        assert_eq!(world.findings(), ["bundles.refused"]);
        world.define(json!({"name": bundle["name"], "provides": if bundle["name"] == "bash" { json!(["shell"]) } else { json!([]) }}));
        assert_eq!((world.refusals("a"), world.findings()), (String::new(), vec![]));
    }
    world.define(json!({"name": "zsh", "provides": ["shell"]}));
    assert_eq!(world.assign("zsh", "a"), "");
    assert_eq!(world.bundles("a"), ["board", "zsh"]);
    has(
        &world.call("bundles.remove", json!({"bundle": "zsh"})).unwrap_err().detail,
        "still assigned",
    );
    world.unassign("board", "a");
    world.unassign("zsh", "a");
    assert!(world.spec("a").spec.host_config.is_empty());
}

#[test]
fn mesh_scope_finds_a_provider_and_never_installs_or_changes_it() {
    let world = World::new(&["a", "b", "c"]);
    with_database(&world);
    has(&world.assign("board", "a"), "`palisade bundle assign pg --node NODE`");
    assert_eq!(world.bundles("a"), [""; 0]);
    world.assign("pg", "b");
    assert_eq!(
        (world.bundles("a"), world.host_file("a", "/etc/db")),
        (vec!["board".into()], "b.test:5432".into())
    );
    world.assign("pg", "c");
    has(
        &world.refusals("a"),
        "(bundle/pg on b, bundle/pg on c); choose one, as in `palisade pin a database b`",
    );
    assert_eq!(world.host_file("a", "/etc/db"), "b.test:5432", "SVC-1");
    world.pin("a", "database", "c").unwrap();
    assert_eq!(world.host_file("a", "/etc/db"), "c.test:5432");
    assert_eq!(
        world.call("plans.dependents", json!({"node": "c"})).unwrap()[0]["consumer"],
        "bundle/board"
    );

    let response = world.call("bundles.unassign", json!({"bundle": "pg", "node": "c"})).unwrap();
    has(response["message"].as_str().unwrap(), "`palisade unpin`: database on a");
    has(&world.refusals("a"), "database is pinned to c, which does not provide it");
    assert_eq!(world.host_file("a", "/etc/db"), "c.test:5432", "SVC-1");
    world.unpin("a", "database");
    assert_eq!(world.host_file("a", "/etc/db"), "b.test:5432");

    world.change("c", |node| node.labels = [("db".into(), "yes".into())].into());
    world.call("bundles.assign", json!({"bundle": "pg", "labels": ["db=yes"]})).unwrap();
    world.pin("a", "database", "c").unwrap();
    world.change("c", |node| node.labels.clear());
    has(&world.refusals("a"), "database is pinned to c, which does not provide it");
    assert_eq!(
        world.host_file("a", "/etc/db"),
        "c.test:5432",
        "SVC-1: not even to the only other one"
    );

    world.change("a", |node| node.phase = NodePhase::Retired);
    let left = [
        "service_pins",
        "service_bindings",
        "bundle_states",
        "bundle_declarations",
        "bundle_assignments",
    ];
    assert_eq!(left.map(|table| world.rows(table)), [0, 0, 0, 1, 2]);
}

#[test]
fn bundles_on_different_nodes_may_require_each_other() {
    let world = World::new(&["a", "b"]);
    for (name, other) in [("ping", "pong"), ("pong", "ping")] {
        let files = json!({"/etc/peer": format!("${{{other}.address}}")});
        world.define(json!({"name": name, "provides": [mesh(name)], "requires": [mesh(other)], "files": files}));
    }
    world.assign("ping", "a");
    assert_eq!(world.bundles("a"), [""; 0], "nothing is declared from the first pass");
    world.assign("pong", "b");
    assert_eq!(
        [world.host_file("a", "/etc/peer"), world.host_file("b", "/etc/peer")],
        ["b.test", "a.test"]
    );
}

#[test]
fn settings_reach_files_and_contributions_from_bundles_and_workloads() {
    let world = World::new(&["a", "b", "theirs"]);
    world.change("theirs", |node| node.tenant = "acme".to_owned());
    let receives = json!({"reverse-proxy": "/etc/mesh.json"});
    world.define(
        json!({"name": "proxy", "provides": [mesh("reverse-proxy")], "receives": receives}),
    );
    world.assign("proxy", "a");
    let received = || {
        let document: Value =
            serde_json::from_str(&world.host_file("a", "/etc/mesh.json")).unwrap();
        let line = |one: &Value| {
            json!([one["name"], one["values"]["host"], one["endpoints"][0]["address"]])
        };
        Value::from_iter(document["contributions"].as_array().unwrap().iter().map(line))
    };
    assert_eq!(received(), json!([]));
    world.define(json!({
        "name": "board", "requires": [mesh("reverse-proxy")], "settings": {"host": "default"},
        "contributes": {"reverse-proxy": {"host": "${setting.host}"}},
        "files": {"/etc/board": "${setting.host} ${node.name} ${HOME} $${node.name}"},
    }));
    let odd = "x\"\n${node.name}";
    world.call("bundles.assign", json!({"bundle": "board", "all": true})).unwrap();
    world
        .call(
            "bundles.assign",
            json!({"bundle": "board", "node": "b", "settings": [format!("host={odd}")]}),
        )
        .unwrap();
    world.run("app", &["b"], &json!({"contributes": {"reverse-proxy": {"host": "app"}}}));
    assert_eq!(
        received(),
        json!([["app", "app", "b.test"], ["board", "default", "a.test"], ["board", odd, "b.test"]])
    );
    assert_eq!(world.host_file("a", "/etc/board"), "default a ${HOME} ${node.name}");
    assert_eq!(world.bundles("theirs"), [""; 0], "no selector matches a tenant's node");
    world.set_phase("app-1", InstancePhase::Unhealthy);
    assert_eq!(received()[0], json!(["app", "app", null]));
    let unknown = json!({"bundle": "board", "all": true, "settings": ["Host=x"]});
    has(
        &world.call("bundles.assign", unknown).unwrap_err().problems[0].message,
        "no setting \"Host\"",
    );
}

#[test]
fn an_instance_restarts_when_it_changes_and_a_preview_changes_nothing() {
    let world = World::new(&["a"]);
    let bundle = |word: &str, text: &str| json!({"name": "exporter", "files": {"/etc/x": text}, "instances": {"main": {"command": ["run", word]}}});
    let process = || {
        let spec = world.spec("a").spec.instances.into_values().next().unwrap();
        (spec.id, spec.spec_version)
    };
    world.define(bundle("1", "one"));
    world.assign("exporter", "a");
    let first = process();
    let preview =
        world.call("plans.preview", json!({"node": "a", "bundle": bundle("1", "two")})).unwrap();
    assert_eq!(
        [&preview["files"][0]["before"]["content"], &preview["files"][0]["after"]["content"]],
        ["one", "two"]
    );
    assert_eq!(preview["instances"][0]["phase"], "healthy");
    assert_eq!(
        palisade_node_config::Plan::parse(preview["plan"].to_string().as_bytes()).unwrap(),
        world.plan("a")
    );
    assert_eq!(world.host_file("a", "/etc/x"), "one");
    world.define(bundle("1", "two"));
    assert_eq!(process(), first);
    world.define(bundle("2", "two"));
    assert!(process().0 == first.0 && process().1 != first.1);
    world.set_phase("exporter.main", InstancePhase::CrashLoop);
    assert_eq!(world.findings(), ["bundles.failing"]);
}

#[test]
fn bundles_that_outgrow_the_spec_are_refused() {
    let world = World::new(&["a"]);
    for number in 0..4 {
        let name = format!("big{number}");
        world.define(json!({"name": name, "files": {format!("/etc/{name}"): "x".repeat(100_000)}}));
        assert_eq!(world.assign(&name, "a").contains("make their files smaller"), number == 3);
    }
    assert_eq!(world.bundles("a").len(), 3, "SVC-2");
}

#[test]
fn a_bad_bundle_is_refused_with_its_place() {
    let world = World::new(&[]);
    for (mut bundle, at) in [
        (json!({"provides": ["Shell"]}), "/provides/0"),
        (json!({"files": {"etc/x": ""}}), "/files/etc~1x"),
        (json!({"files": {"/etc/../x": ""}}), "/files/~1etc~1..~1x"),
        (json!({"files": {"/X": "", "/x": ""}}), "/files/~1x"),
        (json!({"files": {"/x": {"content": "", "mode": "4755"}}}), "/files/~1x/mode"),
        (json!({"files": {"/x": "${settings.a}"}}), "/files/~1x"),
        (json!({"files": {"/x": ""}, "receives": {"p": "/x"}}), "/receives/p"),
        (json!({"requires": [{"name": "db", "file": "/x"}]}), "/requires/0"),
        (
            json!({"requires": [{"name": "db", "scope": "mesh", "credential": "P"}]}),
            "/requires/0/credential",
        ),
        (json!({"settings": {"a": []}}), "/settings/a"),
        (json!({"instances": {"a": {"command": []}}}), "/instances/a/command"),
        (json!({"files": {"/x": "x".repeat(200_000)}}), ""),
    ] {
        bundle["name"] = "b".into();
        let error = world.call("bundles.apply", bundle).unwrap_err();
        assert_eq!(Vec::from_iter(error.problems.iter().map(|one| &one.pointer)), [at]);
    }
}
