//! Installing and retiring a machine wait for approval where its tenant's policy asks for that.

use std::{collections::BTreeSet, sync::Arc};

use palisade_contract::{
    Principal, Resource, Result,
    ports::{Access, Credential},
};
use palisade_state::{Tx, View};
use palisade_testing::Outcome;
use serde_json::{Value, json};

use super::world::World;

/// Everybody may do everything.
struct Open;

fn user(name: &str) -> Principal {
    let roles = vec!["cluster-admin".to_owned()];
    Principal { name: name.to_owned(), roles, tenant: String::new() }
}

impl Access for Open {
    fn authenticate(&self, _: &View, _: &Credential) -> Result<Principal> {
        Ok(user("user/ada"))
    }

    fn authorize(&self, _: &View, _: &Principal, _: &str, _: &Resource) -> Result<()> {
        Ok(())
    }

    fn roles(&self, _: &View, principal: &Principal, _: &str) -> Result<Vec<String>> {
        Ok(principal.roles.clone())
    }

    fn standing(&self, _: &mut Tx, name: &str) -> Result<Principal> {
        Ok(user(name))
    }

    fn able(&self, _: &View, _: &str, _: &Resource) -> Result<Vec<String>> {
        Ok(vec!["user/ada".to_owned(), "user/bob".to_owned()])
    }

    fn makers(&self, _: &mut Tx, _: &str) -> Result<BTreeSet<String>> {
        Ok(BTreeSet::new())
    }
}

#[test]
fn an_approval_holds_only_for_the_disk_and_image_that_were_requested() {
    let world = World::new("acme");
    world.bench.context.ports.access.fill(Arc::new(Open)).unwrap();
    world.call("approvalPolicies.set", json!({"tenant": "acme", "mode": "on"}));
    let hold =
        |method, input: &Value| match world.bench.request(method, input.clone()).send_or_hold() {
            Ok(Outcome::Held(approval)) => approval,
            Ok(Outcome::Done(_)) => panic!("{method} was not held"),
            Err(error) => panic!("{error}"),
        };
    let approve = |approval: Value| {
        let input = json!({"approval": approval["id"], "digest": approval["digest"]});
        let request = world.bench.request("approvals.approve", input).by(&user("user/bob"));
        request.send().unwrap()["state"].clone()
    };
    hold("metal.retire", &json!({"name": "m", "tenant": "acme"}));
    let start = json!({"name": "m", "tenant": "acme", "profile": "worker", "eraseDisk": true});
    let approval = hold("workflows.start", &start);
    let changed =
        json!({"name": "worker", "tenant": "acme", "image": "debian", "disk": "/dev/sdb"});
    world.call("profiles.apply", changed);
    assert_eq!(approve(approval), "failed");
    world.settle();
    assert_eq!(world.effects(), Default::default());

    assert_eq!(approve(hold("workflows.start", &start)), "released");
    assert_eq!(world.finish(), "done");
}
