//! The cluster network with a third party's driver, and no container engine.

use std::sync::Arc;

use palisade_proto::agent::{InstancePhase, InstanceSpec, InstanceStatus, NodeSpec};
use palisade_test_support::has_programs;
use serde_json::{Value, json};

use super::{
    Agent, DB, VIRTUAL_DB,
    lab::{Host, are_closed, run},
    plan,
};
use crate::{
    companions::set,
    support::{
        Rig, node,
        sandbox::{self, Sandbox},
        script, until,
    },
};

fn task(id: &str, settings: &Value) -> InstanceSpec {
    let mut spec = script(id, "exec sleep 600");
    sandbox::add_image(&mut spec);
    set(&mut spec, settings);
    spec
}

async fn offer(agent: &Agent, tasks: Vec<InstanceSpec>) {
    let sections = json!({"hostConfig": {"network": plan()}}).to_string().into_bytes();
    agent.handle.offer(NodeSpec { sections, ..node(1, 1, tasks) }).await;
}

async fn status(
    agent: &Agent,
    id: &str,
    is_awaited: impl Fn(&InstanceStatus) -> bool,
) -> InstanceStatus {
    until(&format!("the status of {id}"), async || {
        let all = agent.handle.snapshot().await.status.instances;
        all.into_iter().find(|status| status.id == id && is_awaited(status))
    })
    .await
}

async fn host(agent: &Agent, id: &str) -> Host {
    Host::of(status(agent, id, |status| status.phase() == InstancePhase::Healthy).await.pid)
}

#[tokio::test]
async fn the_rules_apply_to_the_instances_of_an_added_driver() {
    if !has_programs(&["nft", "iptables-restore"]) {
        return;
    }
    let Some(_network) = sandbox::enter_network() else { return };
    let _peer = Host::behind("palisade-wg");
    run("ip address add 10.210.0.1/32 dev palisade-wg; ip route add 10.210.0.0/16 dev palisade-wg");
    let rig = Rig::new();
    let agent = Agent::over(&rig, Arc::new(Sandbox::new(rig.dir.path())), |_| {}).await;

    let attached = json!({"clusterNetwork": true});
    let tasks = vec![
        task("db._network", &json!({"clusterNetwork": true, "role": "network"})),
        task("db.proxy", &json!({"networkOf": "db._network", "role": "sidecar"})),
        task("db", &json!({"clusterNetwork": true, "networkOf": "db._network"})),
        task("web", &attached),
        task("guest", &attached),
    ];
    offer(&agent, tasks).await;
    let (db, web, guest) =
        (host(&agent, "db").await, host(&agent, "web").await, host(&agent, "guest").await);
    assert!(Host::of(rig.pid("db.proxy").await) == db, "a sidecar shares its instance's network");

    db.serve("db-1", 5432);
    web.reaches(DB, "db-1 from 10.210.1.3").await;
    // A service reaches itself only through a bridge port that the agent has found.
    db.reaches(VIRTUAL_DB, "db-1").await;
    are_closed(&[("RULE-1", &guest, DB)]).await;
}

#[tokio::test]
async fn a_driver_that_cannot_attach_an_instance_does_not_start_it() {
    let Some(_network) = sandbox::enter_network() else { return };
    let rig = Rig::new();
    let agent = Agent::start(&rig, |_| {}).await;
    let mut spec = script("web", "exec sleep 600");
    set(&mut spec, &json!({"clusterNetwork": true}));
    offer(&agent, vec![spec]).await;

    let refused = status(&agent, "web", |status| status.code == "UNSUPPORTED").await;
    assert!(refused.message.contains("does not support the cluster network"), "{refused:?}");
    assert_eq!(refused.pid, 0, "RULE-3");
}
