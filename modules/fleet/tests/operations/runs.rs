//! Selection, waves, thresholds, approvals and results, with `fleet.run`.

use palisade_contract::{Code, node::NodePhase};
use palisade_testing::admin;
use serde_json::{Value, json};

use crate::world::{Kills, World, exited, failed};

fn run(world: &World, pace: &Value) -> String {
    world.submit("fleet.run", json!({"command": ["uptime"], "pace": pace}))
}

#[test]
fn waves_keep_their_order_and_limit_and_a_new_leader_repeats_nothing() {
    for kills in [Kills::Never, Kills::BeforeCommit, Kills::AfterCommit] {
        let world = World::new(6);
        world.kills.set(kills);
        let id = run(&world, &json!({"waves": ["1", "60%"], "parallel": 2}));
        assert_eq!(world.get(&id)["waves"], json!([1, 3, 2]));
        let turns: [&[&str]; 6] =
            [&["n0"], &["n1", "n2"], &["n2", "n3"], &["n3"], &["n4", "n5"], &["n5"]];
        for busy in turns {
            assert_eq!(world.busy(), busy, "FLEET-1, {kills:?}");
            world.answer(busy[0], &exited(0, if busy[0] == "n2" { "odd" } else { "usual" }));
        }
        assert_eq!(world.ended(&id), ["done", "n0,n1,n3,n4,n5 succeeded", "n2 succeeded"]);
        let once: Vec<String> = (0..6).map(|number| format!("n{number} node.run")).collect();
        assert_eq!(world.deliveries.take(), once, "FLEET-2, {kills:?}");
    }
}

#[test]
fn too_many_failures_halt_the_rest_and_running_nodes_finish() {
    let world = World::new(6);
    let id = run(&world, &json!({"parallel": 2, "maxFailures": "30%"}));
    world.answer("n0", &exited(3, ""));
    assert_eq!(world.busy(), ["n1", "n2"]);
    world.answer("n1", &failed("UNSUPPORTED"));
    assert_eq!(world.busy(), ["n2"], "FLEET-1");
    world.answer("n2", &exited(0, ""));
    let ended =
        ["failed", "n0 failed EXITED", "n1 failed UNSUPPORTED", "n2 succeeded", "n3,n4,n5 skipped"];
    assert_eq!(world.ended(&id), ended);
    assert_eq!(
        world.get(&id)["error"],
        "wave-1: halted: 2 of 6 nodes failed, above the limit of 1; 3 not started"
    );
}

#[test]
fn lost_and_removed_nodes_fail_without_a_wait() {
    let world = World::new(4);
    world.bench.nodes.change("n0", |node| node.phase = NodePhase::Lost);
    let id = run(&world, &json!({"maxFailures": "100%"}));
    world.bench.nodes.change("n1", |node| node.phase = NodePhase::Lost);
    world.bench.nodes.change("n2", |node| node.phase = NodePhase::Retired);
    world.answer("n3", &exited(0, ""));
    let ended = [
        "done",
        "n0 failed UNREACHABLE",
        "n1 failed NODE_LOST",
        "n2 failed NODE_REMOVED",
        "n3 succeeded",
    ];
    assert_eq!(world.ended(&id), ended);
}

#[test]
fn a_cancel_withdraws_what_is_not_delivered_and_a_pause_delays_a_wave() {
    let world = World::new(2);
    let first = run(&world, &json!({"waves": ["1"], "pauseSeconds": 5}));
    let second = run(&world, &json!({"parallel": 1}));
    world.call("jobs.cancel", json!({ "job": second }));
    world.settle();
    assert_eq!(world.ended(&second), ["cancelled", "n0 skipped", "n1 skipped"]);
    world.answer("n0", &exited(0, ""));
    world.pass(4);
    assert!(world.busy().is_empty());
    world.pass(1);
    world.answer("n1", &exited(0, ""));
    assert_eq!(world.ended(&first), ["done", "n0,n1 succeeded"]);
}

#[test]
fn one_approval_covers_all_nodes_by_the_strictest_policy() {
    let world = World::new(5);
    world.call("tenants.create", json!({"name": "acme"}));
    let policy = |tenant, required| {
        let thresholds = json!([{"size": 1, "required": required}, {"size": 5, "required": 2}]);
        let input = json!({"tenant": tenant, "mode": "on", "thresholds": thresholds});
        world.call("approvalPolicies.set", input);
    };
    let held = || {
        let all = world.call("approvals.list", json!({}));
        all.as_array()
            .unwrap()
            .iter()
            .filter(|one| one["state"] == "held")
            .cloned()
            .collect::<Vec<_>>()
    };
    let required = |node: &str| {
        let id = world.call("fleet.run", json!({"command": ["true"], "target": {"nodes": [node]}}))
            ["id"]
            .clone();
        world.settle();
        let required = held()[0]["required"].clone();
        world.call("jobs.cancel", json!({ "job": id }));
        world.settle();
        required
    };
    policy("_", 1);
    policy("acme", 2);
    world.bench.nodes.change("other", |node| node.tenant = "acme".to_owned());
    assert_eq!([required("n0"), required("other")], [1, 2]);

    let rejected = run(&world, &json!({}));
    assert_eq!((held().len(), &held()[0]["required"]), (1, &json!(2)));
    let input = json!({"approval": held()[0]["id"], "reason": "not today"});
    world.bench.request("approvals.reject", input).by(&admin("user/bob")).send().unwrap();
    world.settle();
    assert_eq!(world.ended(&rejected), ["failed", "n0,n1,n2,n3,n4 skipped"]);

    run(&world, &json!({}));
    let approval = held().remove(0);
    assert!(
        approval["reason"]
            .as_str()
            .unwrap()
            .contains(r#"run ["uptime"] on rack=7 (n0, n1, n2, n3, n4)"#)
    );
    let input = json!({"approval": approval["id"], "digest": approval["digest"]});
    world.bench.call("approvals.approve", input.clone()).unwrap_err();
    for name in ["bob", "eve"] {
        assert!(world.busy().is_empty(), "FLEET-1");
        world
            .bench
            .request("approvals.approve", input.clone())
            .by(&admin(&format!("user/{name}")))
            .send()
            .unwrap();
        world.settle();
    }
    assert_eq!(world.busy().len(), 5);
}

#[test]
fn a_selection_of_nothing_fails_and_one_of_everything_needs_its_count() {
    let world = World::new(2);
    let request = |target: Value| {
        world.bench.request("fleet.run", json!({"command": ["true"], "target": target}))
    };
    let names = |target| request(target).dry_run(true).send().unwrap()["firstNodes"].clone();
    assert_eq!(names(json!({"selector": "rack"})), json!(["n0", "n1"]));
    assert_eq!(names(json!({"selector": "rack != 7, !rack"})), json!(["other"]));
    assert_eq!(
        names(json!({"selector": "rack==7", "nodes": ["n1", "other"], "pool": "default"})),
        json!(["n1"])
    );
    for (target, code, detail) in [
        (json!({"selector": "rack=8"}), Code::NotFound, "rack=8 matches 0 of 3 nodes"),
        (json!({"nodes": ["n9"]}), Code::NotFound, "n9"),
        (json!({"selector": "zone!=a"}), Code::InvalidState, "all 3 nodes"),
        (json!({"expectedCount": 2}), Code::InvalidState, "3 nodes match"),
        (json!({"selector": ""}), Code::InvalidInput, ""),
        (json!({"selector": "rack in (7)"}), Code::InvalidInput, ""),
    ] {
        let error = request(target).send().unwrap_err();
        assert!(error.code == code && error.detail.contains(detail), "{error:?}");
    }
    assert_eq!(request(json!({"expectedCount": 3})).send().unwrap()["matchesAll"], true);
    let pace = json!({"waves": ["0", "50%", "25%", "x"], "maxFailures": "101%"});
    let error = world.bench.call("fleet.run", json!({"command": [], "pace": pace})).unwrap_err();
    assert_eq!(error.problems.len(), 5, "{error:?}");
}

#[test]
fn large_distinct_results_are_stored_in_parts_and_deleted_with_their_job() {
    let world = World::new(210);
    let id = run(&world, &json!({"parallel": 500}));
    for name in world.busy() {
        world.end(&name, &exited(0, &format!("{name:6000}")));
    }
    world.settle();
    assert_eq!(world.ended(&id).len(), 1 + 210);
    let another = || {
        world.pass(1);
        world.call("fleet.run", json!({"command": ["true"], "target": {"nodes": ["other"]}}));
        world.settle();
        world.answer("other", &exited(0, ""));
    };
    (0..5).for_each(|_| another());
    world.bench.store.advance(24 * 3600 * 1000);
    another();
    for table in ["fleet_operations", "fleet_pages", "fleet_results", "fleet_result_nodes"] {
        assert_eq!(world.bench.view().count(table), 6, "{table}");
    }
}
