//! Orderly shutdowns of a pair's machines (`PAIR-6`).

use futures::executor::block_on;
use palisade_contract::{SessionId, node::NodeSession, volumes::PairReports};
use palisade_node_config::failover::Answer;
use palisade_state::Tx;
use serde_json::json;

use super::site::{Site, database, spec};

/// Returns what the node is told to wait for.
fn announce(site: &Site, name: &str, delivered: &[String]) -> Option<String> {
    let (cx, node) = (&site.world().cx, site.node(name).id);
    let report = json!({"shutdown": {"agent": "1", "delivered": delivered}}).to_string();
    let reports = cx.service::<dyn PairReports>().unwrap();
    let mut trial = Tx::new(site.world().view());
    let answer = reports.answer(cx, &mut trial, &node, report.as_bytes()).unwrap();
    block_on(cx.commit(|tx| reports.answer(cx, tx, &node, report.as_bytes()).map(drop))).unwrap();
    serde_json::from_slice::<Answer>(&answer).unwrap().awaited
}

fn hand_over(site: &mut Site, name: &str) {
    for _ in 0..4 {
        if announce(site, name, &[]).is_none() {
            return;
        }
        site.run();
    }
    assert_eq!(announce(site, name, &[]), None);
}

fn boot(site: &mut Site, name: &str) {
    let (cx, node) = (site.world().cx.clone(), site.node(name));
    let session =
        NodeSession { id: SessionId::mint(&*cx.rt), replica: 1, agent_incarnation: "2".to_owned() };
    let nodes = cx.ports.nodes.get().unwrap();
    block_on(cx.commit(|tx| nodes.session_opened(tx, &node.id, &session, &node.facts, "1")))
        .unwrap();
    site.silent.remove(name);
    site.run();
}

fn node_of(site: &Site, workload: &str) -> String {
    let list = site.lab.call("instances.list", json!({"workload": workload}));
    list["items"][0]["nodeName"].as_str().unwrap().to_owned()
}

#[test]
fn a_shutdown_switches_and_cordons_until_the_next_agent_connects() {
    let mut site = Site::new();
    hand_over(&mut site, "n1");
    assert_eq!(site.writers(), ["n2"]);
    assert!(site.pair().is_alone);

    site.bring_back("n1");
    assert!(!site.node("n1").schedulable, "the same agent has only changed its replica");
    boot(&mut site, "n1");
    assert_eq!(announce(&site, "n1", &[]), None, "a late report is ignored");
    assert!(site.node("n1").schedulable && site.pair().is_in_sync());
}

#[test]
fn a_shutdown_moves_only_instances_that_fail_over_and_keeps_an_operators_cordon() {
    let mut site = Site::new();
    for (name, fails_over) in [("web", true), ("plain", false)] {
        let mut workload = spec(name);
        workload["failover"] = json!(fails_over);
        workload["resources"]["cpumem"]["memory-request"] = json!("10MiB");
        site.lab.call("workloads.apply", workload);
        site.run();

        let node = node_of(&site, name);
        hand_over(&mut site, &node);
        assert_eq!(node_of(&site, name) != node, fails_over);
        site.admin("nodes.cordon", &json!({"node": node}));
        boot(&mut site, &node);
        assert!(!site.node(&node).schedulable);
    }
}

#[test]
fn an_instance_that_one_shutdown_has_moved_goes_back_at_the_next() {
    let mut site = Site::new();
    let mut workload = spec("web");
    workload["failover"] = json!(true);
    workload["placement"] = json!({"excludes": ["n3"]});
    workload["resources"]["cpumem"]["memory-request"] = json!("10MiB");
    site.lab.call("workloads.apply", workload);
    site.run();

    for _ in 0..2 {
        let node = node_of(&site, "web");
        hand_over(&mut site, &node);
        assert_ne!(node_of(&site, "web"), node);
        boot(&mut site, &node);
    }
}

#[test]
fn a_standby_without_the_last_writes_waits_ten_minutes_for_a_reboot() {
    for is_delivered in [false, true] {
        let mut site = Site::new();
        site.admin("nodes.cordon", &json!({"node": "n2"}));
        announce(&site, "n1", is_delivered.then(|| site.pair().id).as_slice());
        site.admin("nodes.uncordon", &json!({"node": "n2"}));
        site.lose("n1");
        if !is_delivered {
            assert_eq!(site.roles(), ["n1", "n2"]);
            assert!(site.doctor().contains("has 10 minutes to return"));
            site.wait(600);
        }
        assert_eq!(site.writers(), ["n2"]);
    }
}

#[test]
fn a_fleet_reboot_names_the_port_that_moves_with_a_volume() {
    let mut site = Site::new();
    let mut db = database(&["data"]);
    db["ports"] = json!([{"name": "sql", "port": 5432}]);
    site.lab.call("workloads.apply", db);
    site.run();

    let reboot = site.admin("fleet.reboot", &json!({"target": {"nodes": ["n1"]}}));
    assert!(reboot["notes"].to_string().contains("db-1 publishes port 5432 on n1"), "{reboot}");
}
