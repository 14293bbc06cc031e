//! What changes cost, pinned cores, and ledgers of release 0.1.

use super::*;
use crate::{Engine, lock};

fn decoded(bench: &Bench) -> u64 {
    lock(&Engine::of(&bench.context).unwrap().mirror).decoded
}

fn small(bench: &Bench) -> Demand {
    Demand { ports: vec![], ..demand(bench, "web", 0.001, 0) }
}

#[test]
fn a_change_on_a_node_with_a_thousand_instances_reads_and_writes_a_few_small_rows() {
    let bench = bench();
    let node = bench.node("a", 4000, 4 * GIB);
    let all: Vec<Demand> = (0..1000).map(|_| small(&bench)).collect();
    add_all(&bench, &all);
    bench.settle();
    bench.commit(|tx| port(&bench).release(tx, &all[0].id));
    bench.settle();
    let before = decoded(&bench);
    let last = add(&bench, &small(&bench));
    bench.settle();
    assert_eq!(node_of(&bench, &last).as_deref(), Some("a"));
    assert!(decoded(&bench) - before <= 2);
    assert!(
        bench.view().row(LEDGERS.name(), node.as_str().as_bytes()).unwrap().value().len() < 300
    );
    assert!(findings(&bench).is_empty());
}

#[test]
fn pending_requests_cost_nothing_while_nothing_changes() {
    let bench = bench();
    bench.node("a", 1000, GIB);
    add_all(&bench, &Vec::from_iter((0..300).map(|_| demand(&bench, "web", 2.0, 1))));
    bench.settle();
    let (before, listed) =
        (decoded(&bench), bench.call("pools.pending", json!({"name": "default"})).unwrap());
    assert_eq!((&listed[0]["count"], bench.view().count("capacity_waits")), (&json!(300), 1));
    bench.advance(60_000);
    assert_eq!((bench.step(), decoded(&bench)), (0, before));
    assert_eq!(bench.call("pools.pending", json!({"name": "default"})).unwrap(), listed);
}

#[test]
fn pinned_cores_are_taken_from_the_others_and_given_back() {
    let bench = bench();
    capable(&bench, "a", 4000);
    let plain = add(&bench, &small(&bench));
    let mut pinned = small(&bench);
    pinned.resources.insert("cpumem".to_owned(), json!({"cpu-request": 2, "cpu-bind": true}));
    add(&bench, &pinned);
    bench.settle();
    let all = assigned(&bench, "a");
    assert_eq!(all[pinned.id.as_str()], json!({"cpus": "0,1", "memoryNodes": "", "pinned": true}));
    assert_eq!(all[plain.as_str()], json!({"cpus": "2,3"}));
    bench.commit(|tx| port(&bench).release(tx, &pinned.id));
    assert!(assigned(&bench, "a").is_empty());
}

#[test]
fn a_ledger_of_the_first_release_is_read_and_carried_on() {
    const RAW: palisade_state::Table<String, serde_json::Value> =
        palisade_state::Table::new("capacity_nodes", &[]);
    let bench = bench();
    let node = bench.node("a", 2000, 4 * GIB);
    let first = add(&bench, &demand(&bench, "web", 1.0, 1));
    bench.settle();
    let amount = json!({"cpuMilli": 1000, "memoryBytes": GIB});
    let held = json!({"group": "web", "amount": amount, "ports": {"http": 20_000}});
    let old = json!({"used": amount, "portNext": 20_001, "allocations": {first.as_str(): held}});
    bench.commit(|tx| Ok(tx.put(&RAW, &node.key(), &old)?));
    assert!(findings(&bench).is_empty());
    let more = [(); 2].map(|()| add(&bench, &demand(&bench, "web", 1.0, 1)));
    bench.settle();
    assert_eq!(
        (node_of(&bench, &more[0]).as_deref(), node_of(&bench, &more[1])),
        (Some("a"), None)
    );
    assert_eq!(port(&bench).node(&bench.view(), &node).unwrap().allocations, 2);
    assert!(findings(&bench).is_empty());
}
