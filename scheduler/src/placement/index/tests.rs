//! Strategies and rules on a pool of six nodes in three zones.

use std::{collections::BTreeMap, sync::Arc};

use palisade_contract::{Registered, node::HostFacts};
use serde_json::{Value, json};

use super::*;
use crate::placement::{Class, strategy::Strategy};

fn pool() -> Index {
    let mut index = Index::new("default");
    for (name, zone) in [("a", 1), ("b", 1), ("c", 1), ("d", 2), ("e", 2), ("f", 3)] {
        let machine = Machine {
            name: name.to_owned(),
            labels: BTreeMap::from([("zone".to_owned(), format!("z{zone}"))]),
            ready: true,
            schedulable: true,
            drivers: vec!["process".to_owned()],
            offered: Amount { cpu_milli: if name == "f" { 8000 } else { 4000 }, memory_bytes: 100 },
            ..Machine::default()
        };
        let facts = HostFacts { threads: zone * 4, ..HostFacts::default() };
        index.set_host(name, machine, facts, Topology::default());
    }
    index
}

fn request(group: &str, strategy: &str, rules: Value) -> Request {
    let class = Class {
        tenant: String::new(),
        labels: BTreeMap::new(),
        includes: vec![],
        excludes: vec![],
        driver: "process".to_owned(),
        strategy: Strategy::parse(strategy).unwrap(),
    };
    let need = Amount { cpu_milli: 1000, memory_bytes: 10 };
    let ask = Ask { id: String::new(), group: group.to_owned(), class, need, ports: vec![] };
    Request { rules: serde_json::from_value(rules).unwrap(), ..Request::new(ask) }
}

fn outside() -> Outside {
    let groups = ["web", "db"].map(|name| (name.to_owned(), name.to_owned())).into();
    Outside { groups, ..Outside::default() }
}

/// The names of the chosen nodes, in order.
fn place_with(index: &mut Index, request: &Request, outside: &Outside, count: usize) -> String {
    let ids: Vec<Id> = (0..count).map(|n| format!("{:04}", index.mark() + n).into()).collect();
    let placed = index.place(request, outside, &ids);
    placed.iter().map(|one| index.host(one.slot).machine.name.as_str()).collect()
}

fn place(index: &mut Index, request: &Request, count: usize) -> String {
    place_with(index, request, &outside(), count)
}

fn reason(index: &Index, request: &Request) -> String {
    index.explain(request, &outside()).misfits[0].reason.clone()
}

#[test]
fn each_strategy_chooses_its_nodes() {
    for (strategy, rules, count, nodes) in [
        ("auto", json!({}), 7, "fabcdef"),
        ("auto", json!({"limit": 1}), 7, "fabcde"),
        ("binpack", json!({}), 5, "aaaab"),
        ("binpack", json!({"limit": 2}), 5, "aabbc"),
        ("spread", json!({"spread": ["zone"]}), 6, "fadbef"),
        ("even", json!({"limit": 1}), 7, "fabcde"),
        ("global", json!({}), 7, "abcdefa"),
        ("drained", json!({}), 5, "aaaab"),
        ("fill", json!({"limit": 2, "count": 6}), 6, "fafafa"),
        ("each", json!({"limit": 3, "count": 4}), 4, "fabf"),
        ("each", json!({"count": 12}), 12, "fabcdefabcde"),
        ("fill", json!({"limit": 2, "count": 12}), 12, ""),
        ("auto", json!({"constraints": ["facts.threads >= 8", "labels.zone != z3"]}), 3, "ded"),
        ("auto", json!({"affinity": [{"nodes": "name in (b, c)"}]}), 9, "bcbcbcbcf"),
    ] {
        let request = request("web", strategy, rules.clone());
        assert_eq!(place(&mut pool(), &request, count), nodes, "{strategy} {rules}");
    }
}

#[test]
fn fill_and_each_stay_on_their_nodes_across_batches_and_updates() {
    for strategy in ["fill", "each"] {
        let (mut index, rules) = (pool(), json!({"limit": 2, "count": 4}));
        let old = request("web", strategy, rules);
        assert_eq!(place(&mut index, &old, 3) + &place(&mut index, &old, 1), "fafa");
        let mut new = old.clone();
        (new.rules.revision, new.rules.replaces) = (2, true);
        assert_eq!(place(&mut index, &new, 1) + &place(&mut index, &new, 1), "fa");
    }
}

#[test]
fn affinity_attracts_and_repels_by_node_or_label() {
    let mut index = pool();
    let near = request("web", "auto", json!({"affinity": [{"near": "db", "by": "zone"}]}));
    assert_eq!(place(&mut index, &near, 1), "");
    assert_eq!(reason(&index, &near), "its zone has no instance of db");
    let apart = request("db", "auto", json!({"affinity": [{"awayFrom": "db", "by": "zone"}]}));
    assert_eq!(place(&mut index, &apart, 2), "fa");
    assert_eq!(place(&mut index, &near, 4), "bcfa");
    assert_eq!(place(&mut index, &apart, 2), "d");
    assert_eq!(reason(&index, &apart), "its zone has an instance of db");
    let mut rather = apart.clone();
    rather.rules.affinity[0].preferred = true;
    assert_eq!(place(&mut index, &rather, 1), "e");
}

#[test]
fn outgoing_copies_do_not_count_for_balance() {
    let mut index = pool();
    let mut old = request("web", "auto", json!({}));
    old.ask.need = Amount::default();
    assert_eq!(place(&mut index, &old, 3), "abc");
    let mut new = old.clone();
    (new.rules.revision, new.rules.replaces) = (2, true);
    assert_eq!(place(&mut index, &new, 6), "abcdef");
}

#[test]
fn a_constraint_that_nothing_matches_is_not_a_lack_of_capacity() {
    let (mut index, rules) = (pool(), json!({"constraints": ["facts.arch = vax"]}));
    let request = request("web", "auto", rules);
    assert_eq!(place(&mut index, &request, 1), "");
    assert_eq!(reason(&index, &request), "does not match the constraint `facts.arch = vax`");
    assert!(!index.explain(&request, &outside()).lacks_capacity);
}

#[test]
fn rankings_follow_changes_and_roll_backs() {
    let (mut index, web) = (pool(), request("web", "auto", json!({})));
    assert_eq!(place(&mut index, &web, 100).len(), 28);
    index.roll_back();
    assert!(index.tenants().is_empty());
    index.remove_host("f");
    let cordoned = Machine { schedulable: false, ..index.host(0).machine.clone() };
    assert!(index.set_host("a", cordoned.clone(), HostFacts::default(), Topology::default()));
    assert!(!index.set_host("a", cordoned, HostFacts::default(), Topology::default()));
    assert_eq!(place(&mut index, &web, 5), "bcdeb");
}

#[test]
fn an_extension_rejects_and_penalises() {
    struct Picky;
    impl PlacementExtension for Picky {
        fn reject(&self, _: &Ask, node: Candidate<'_>) -> Option<String> {
            (node.name < "e").then(|| "too old".to_owned())
        }
        fn penalty(&self, _: &Ask, node: Candidate<'_>) -> u32 {
            u32::from(node.name == "f")
        }
    }
    let code: Arc<dyn PlacementExtension> = Arc::new(Picky);
    let extensions = vec![Registered { id: "picky", version: "1", code }];
    let (mut index, outside) = (pool(), Outside { extensions, ..Outside::default() });
    let web = request("web", "auto", json!({}));
    assert_eq!(place_with(&mut index, &web, &outside, 5), "eeeef");
    assert_eq!(index.explain(&web, &outside).misfits[0].reason, "extension picky: too old");
}

#[test]
fn preemption_takes_the_fewest_and_lowest_and_spares_other_tenants() {
    let mut index = pool();
    let on_a = |group, priority, cpu_milli| {
        let mut request = request(group, "auto", json!({"priority": priority}));
        (request.ask.class.includes, request.ask.need.cpu_milli) = (vec!["a".into()], cpu_milli);
        request
    };
    for (priority, cpu_milli) in [(-5, 500), (0, 2500), (9, 1000)] {
        assert_eq!(place(&mut index, &on_a("db", priority, cpu_milli), 1), "a");
    }
    let urgent = on_a("web", 5, 2000);
    let among = index.evictable(&urgent, &outside()).remove(0);
    assert_eq!(among.victims, ["0000", "0001"].map(Id::from));
    assert!(
        index
            .evictable(&Request { tenant: "acme".into(), ..urgent.clone() }, &outside())
            .is_empty()
    );
    assert_eq!(index.displace(&on_a("web", 5, 3500), &among, &"x".into()), None);
    assert_eq!(index.displace(&urgent, &among, &"x".into()), Some(vec!["0001".into()]));
}
