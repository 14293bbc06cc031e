//! `agents.upgrade`.

use palisade_contract::node_spec;
use serde_json::{Value, json};

use crate::world::{Kills, World, failed, succeeded};

fn upgrade(world: &World) -> String {
    world.submit(
        "agents.upgrade",
        json!({"url": "http://127.0.0.1:9/palisade", "sha256": "AB".repeat(32)}),
    )
}

fn section(world: &World, node: &str) -> Option<Value> {
    node_spec::read(&world.bench.view(), world.node(node).id.as_str()).unwrap()?.spec.daemon
}

#[test]
fn a_node_counts_once_its_new_binary_confirms_and_a_rollback_halts_the_rest() {
    for kills in [Kills::Never, Kills::BeforeCommit, Kills::AfterCommit] {
        let world = World::new(4);
        world.kills.set(kills);
        let id = upgrade(&world);
        assert_eq!(world.get(&id)["waves"], json!([1, 1, 2]));
        for (node, status) in
            [("n0", succeeded(json!({"agentVersion": "2"}))), ("n1", failed("ROLLED_BACK"))]
        {
            let command = world.answer(node, &succeeded(Value::Null));
            assert!(command.retry_safe && command.self_terminating && command.lane == "control");
            assert_eq!(command.payload["sha256"], "ab".repeat(32));
            assert_eq!(
                (section(&world, node), world.busy()),
                (Some(command.payload), vec![node.to_owned()])
            );
            world.answer(node, &status);
            assert_eq!(section(&world, node), None);
        }
        assert_eq!(
            world.ended(&id),
            ["failed", "n0 succeeded", "n1 failed ROLLED_BACK", "n2,n3 skipped"]
        );
        let once =
            ["n0 daemon.upgrade", "n0 daemon.status", "n1 daemon.upgrade", "n1 daemon.status"];
        assert_eq!(world.deliveries.take(), once, "FLEET-2, {kills:?}");
    }
}

#[test]
fn upgrades_take_turns_and_report_a_failure() {
    let world = World::new(1);
    let (first, second) = (upgrade(&world), upgrade(&world));
    assert_eq!(section(&world, "n0").unwrap()["operation"], first);
    world.call("jobs.cancel", json!({ "job": first }));
    world.settle();
    assert_eq!(section(&world, "n0"), None);
    world.answer("n0", &failed("WITHDRAWN"));
    assert_eq!(world.ended(&first), ["cancelled", "n0 skipped"]);
    world.answer("n0", &failed("UNSUPPORTED"));
    let results = world.call("fleet.results", json!({ "operation": second }));
    assert_eq!(results[0]["result"]["code"], "UNSUPPORTED");
}

#[test]
fn a_bad_url_or_digest_is_refused() {
    let world = World::new(1);
    for url in ["/tmp/palisade", "ftp://127.0.0.1/p", "http://me:secret@127.0.0.1/p", "http:///p"] {
        let error =
            world.bench.call("agents.upgrade", json!({"url": url, "sha256": "abc"})).unwrap_err();
        assert_eq!(error.problems.len(), 2, "{url}: {error:?}");
    }
}
