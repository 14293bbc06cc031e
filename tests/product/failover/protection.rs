//! The limit on leases, the warnings of commands that end the protection, and the promotion of several volumes.

use futures::executor::block_on;
use palisade_contract::volumes::PairReports;
use palisade_instances::pairs::PAIRS;
use palisade_node_config::failover::{Answer, LeaseLimit};
use palisade_state::Tx;
use serde_json::json;

use super::site::{DATA, Site, database};

/// Stores a report of the primary, and returns whether it would have got a lease without that.
fn asks(site: &Site, promise_age_ms: Option<u64>) -> bool {
    let (pair, cx) = (site.pair(), &site.world().cx);
    let own = json!({"term": pair.term, "progress": "ready", "promiseAgeMs": promise_age_ms});
    let report = json!({"pairs": {&pair.id: own}}).to_string();
    let reports = cx.service::<dyn PairReports>().unwrap();
    let send = |tx: &mut Tx| reports.report(tx, &pair.primary.node, report.as_bytes());

    let answer = send(&mut Tx::new(site.world().view())).unwrap();
    block_on(cx.commit(|tx| send(tx).map(drop))).unwrap();
    !serde_json::from_slice::<Answer>(&answer).unwrap().leases.is_empty()
}

#[test]
fn a_lease_beyond_the_limit_waits_for_a_commit_and_a_takeover_keeps_the_limit() {
    let mut site = Site::new();
    for promise_age_ms in [None, Some(4000)] {
        asks(&site, Some(1000));
        assert!(!asks(&site, promise_age_ms), "PAIR-5");
        assert!(asks(&site, promise_age_ms));
    }

    let limit = LeaseLimit::new(site.pair().lease_limit.unwrap().id, 11_000);
    site.finishes = false;
    site.lose("n1");
    assert!(!asks(&site, Some(1000)));
    site.run();
    let told = site.section("n2").unwrap().pairs.into_values().next().unwrap();
    assert_eq!(told.lease_limit, Some(limit), "PAIR-5");
}

#[test]
fn each_command_that_ends_the_protection_warns() {
    let site = Site::new();
    let standby = site.pair().standby_ids().remove(0);
    for (method, input, warns) in [
        ("nodes.cordon", json!({"node": "n3"}), false),
        ("nodes.cordon", json!({"node": "n2"}), true),
        ("nodes.drain", json!({"node": "n1"}), true),
        ("nodes.remove", json!({"node": "n2", "force": true}), true),
        ("volumes.remove", json!({"volume": standby, "tenant": "lab"}), true),
    ] {
        let response = site.world().call(&crate::world::admin(), method, &input, true).unwrap();
        let mut harms = response["harms"].as_array().into_iter().flatten();
        let has_warning =
            harms.any(|harm| harm["kind"] == "end-failover" && harm["allowed"] == false);
        assert_eq!(has_warning, warns, "{method}: {response}");
    }
}

#[test]
fn one_job_promotes_several_waiting_volumes() {
    let mut site = Site::new();
    let workloads = ["shop-a", "shop-b"].map(|name| {
        let mut spec = database(&["data"]);
        spec["name"] = json!(name);
        spec["resources"]["cpumem"]["memory-request"] = json!("10MiB");
        spec
    });
    for node in ["n2", "n3"] {
        site.admin("nodes.cordon", &json!({"node": node}));
    }
    for spec in workloads {
        site.lab.call("workloads.apply", spec);
    }
    site.run();
    site.admin("nodes.uncordon", &json!({"node": "n2"}));
    site.run();

    let input = json!({"volume": "shop-a-1.data", "with": ["shop-b-1.data"], "force": true});
    let refusal = site.lab.try_call("volumes.promote", input.clone()).unwrap_err();
    assert!(refusal.detail.contains("needs no takeover"), "{refusal}");

    site.age_ms = None;
    site.lose("n1");
    let job = site.lab.call("volumes.promote", input);
    site.run();
    site.assert_ended(&job, "done");
    for (_, row) in PAIRS.all(&site.world().view()).unwrap() {
        let wanted = if row.value.name() == DATA { "n1" } else { "n2" };
        assert_eq!(row.value.primary.node_name, wanted);
    }
}
