//! Nodes whose agent reports a failed disk or container engine.

use futures::executor::block_on;
use palisade_contract::{node::NodePhase, volumes::PairReports};
use serde_json::json;

use super::site::{DATA, Site};

/// Sends one report, and returns whether the node is lost afterwards.
fn send(site: &mut Site, name: &'static str, kind: Option<&str>) -> bool {
    let (cx, node) = (site.world().cx.clone(), site.node(name).id);
    let fault = kind.map(|kind| json!({"kind": kind, "message": "it is broken"}));
    let report = json!({"fault": fault}).to_string();
    let reports = cx.service::<dyn PairReports>().unwrap();
    block_on(cx.commit(|tx| reports.answer(&cx, tx, &node, report.as_bytes()).map(drop))).unwrap();
    site.node(name).phase == NodePhase::Lost
}

/// Reports a fault that lasts while the cluster reacts, and returns whether it made the node lost.
fn report(site: &mut Site, name: &'static str, kind: &str) -> bool {
    let is_lost = send(site, name, Some(kind));
    if is_lost {
        site.silent.insert(name);
    }
    site.run();
    // The failure would lapse if the agent did not repeat its report.
    send(site, name, Some(kind));
    is_lost
}

#[test]
fn a_dead_disk_fails_over_and_needs_the_user_if_the_standby_lags() {
    for lags in [false, true] {
        let mut site = Site::new();
        site.age_ms = Some(if lags { 61_000 } else { 3000 });
        assert!(report(&mut site, "n1", "diskFails"));
        assert!(site.doctor().contains("it is broken"));
        if lags {
            assert_eq!(site.volume().node_name, "n1", "PAIR-2");
            site.lab.call("volumes.promote", json!({"volume": DATA, "force": true}));
            site.run();
        }
        assert_eq!(site.writers(), ["n2"]);
    }
}

#[test]
fn a_disk_that_answers_again_during_the_takeover_keeps_its_volume() {
    let mut site = Site::new();
    site.finishes = false;
    assert!(report(&mut site, "n1", "diskHangs"));
    site.finishes = true;
    assert!(!send(&mut site, "n1", None));
    assert_eq!(site.volume().node_name, "n1");

    site.bring_back("n1");
    assert_eq!(site.writers(), ["n1"]);
}

#[test]
fn a_fault_makes_a_node_lost_only_if_that_helps() {
    let mut site = Site::new();
    assert!(!report(&mut site, "n1", "engine"), "the database is a process");
    assert!(!report(&mut site, "n3", "diskFails"), "nothing there fails over");
    assert!(report(&mut site, "n2", "diskFails"));
    assert!(site.pair().is_alone);
    assert!(!report(&mut site, "n1", "diskFails"), "no standby could take over");
}
