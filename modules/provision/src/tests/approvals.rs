//! Installing and retiring a machine wait for approval where its tenant's policy asks for that.

use std::sync::Arc;

use palisade_testing::{OpenAccess, Outcome, admin};
use serde_json::{Value, json};

use super::world::World;

#[test]
fn an_approval_holds_only_for_the_disk_and_image_that_were_requested() {
    let world = World::new("acme");
    world.bench.context.ports.access.fill(Arc::new(OpenAccess)).unwrap();
    world.call("approvalPolicies.set", json!({"tenant": "acme", "mode": "on"}));
    let hold =
        |method, input: &Value| match world.bench.request(method, input.clone()).send_or_hold() {
            Ok(Outcome::Held(approval)) => approval,
            Ok(Outcome::Done(_)) => panic!("{method} was not held"),
            Err(error) => panic!("{error}"),
        };
    let approve = |approval: Value| {
        let input = json!({"approval": approval["id"], "digest": approval["digest"]});
        let request = world.bench.request("approvals.approve", input).by(&admin("user/bob"));
        request.send().unwrap()["state"].clone()
    };
    hold("metal.retire", &json!({"name": "m", "tenant": "acme"}));
    let start = json!({"name": "m", "tenant": "acme", "profile": "worker", "eraseDisk": true});
    let approval = hold("workflows.start", &start);
    let target = &approval["targets"][0];
    assert_eq!((&target["image"], &target["disk"]), (&json!("debian"), &json!("/dev/sda")));
    let changed =
        json!({"name": "worker", "tenant": "acme", "image": "debian", "disk": "/dev/sdb"});
    world.call("profiles.apply", changed);
    assert_eq!(approve(approval), "failed");
    world.settle();
    assert_eq!(world.effects(), Default::default());

    assert_eq!(approve(hold("workflows.start", &start)), "released");
    assert_eq!(world.finish(), "done");
}

#[test]
fn an_approval_retires_only_the_machine_that_was_requested() {
    let world = World::new("acme");
    world.bench.context.ports.access.fill(Arc::new(OpenAccess)).unwrap();
    world.call("approvalPolicies.set", json!({"tenant": "acme", "mode": "on"}));
    let send = |method, input: &Value| world.bench.request(method, input.clone()).send().unwrap();
    let machine = json!({"name": "m", "tenant": "acme"});
    let mut spec = send("metal.get", &machine)["spec"].clone();
    let origin = Vec::from_iter(spec["bmc"]["url"].as_str().unwrap().split('/').take(3)).join("/");
    spec["bmc"]["url"] = json!(format!("{origin}/redfish/v1/Systems/other"));
    for (change, state) in [("address", "failed"), ("record", "failed"), ("nothing", "released")] {
        let sent = world.bench.request("metal.retire", machine.clone()).send_or_hold();
        let Ok(Outcome::Held(approval)) = sent else { panic!("it was not held") };
        if change == "record" {
            send("metal.remove", &json!({"name": "m"}));
        }
        send("metal.apply", &spec);
        let vote = json!({"approval": approval["id"], "digest": approval["digest"]});
        let ended = world.bench.request("approvals.approve", vote).by(&admin("user/bob")).send();
        assert_eq!(ended.unwrap()["state"], state, "QUO-7: {change}");
    }
}
