//! Counted resources: offers, their units, and who holds them.

use palisade_contract::{Problems, Result};
use palisade_node_config::Capabilities;
use serde_json::Value;

use super::*;
use crate::service::Pools;

fn set(bench: &Bench, resources: &Value, change: &str) -> Result<Value> {
    bench.call("nodes.setCapacity", json!({"node": "a", "resources": resources, "change": change}))
}

/// One node, `a`.
fn offering(resources: &Value) -> Bench {
    let bench = bench();
    bench.node("a", 8000, 8 * GIB);
    set(&bench, resources, "set").unwrap();
    bench
}

fn wanting(bench: &Bench, name: &str, count: u64) -> Demand {
    let mut demand = demand(bench, "train", 0.0, 0);
    demand.resources.insert(name.to_owned(), count.into());
    demand
}

fn take(bench: &Bench, name: &str, count: u64) -> InstanceId {
    let id = add(bench, &wanting(bench, name, count));
    bench.settle();
    id
}

fn release(bench: &Bench, id: &InstanceId) {
    bench.commit(|tx| port(bench).release(tx, id));
    bench.settle();
}

fn units(bench: &Bench, id: &InstanceId) -> Value {
    assigned(bench, "a").get(id.as_str()).map_or(Value::Null, |own| own["counted"].clone())
}

#[test]
fn each_device_has_one_holder_and_goes_to_the_next_when_it_is_released() {
    let bench = offering(&json!({"gpu": [4, 5, 6]}));
    let [first, second, third] = [2, 1, 1].map(|count| take(&bench, "gpu", count));
    assert_eq!(units(&bench, &first), json!({"gpu": ["4", "5"]}));
    assert_eq!(units(&bench, &second), json!({"gpu": ["6"]}), "PLACE-2");
    assert_eq!(reasons(&bench, &third), ["a: needs 1 gpu, 0 free"]);

    release(&bench, &second);
    assert_eq!(units(&bench, &third), json!({"gpu": ["6"]}));
    let node = bench.call("nodes.resources", json!({"node": "a"})).unwrap();
    assert_eq!([&node["capacity"]["gpu"], &node["used"]["gpu"]], [&json!(["4", "5", "6"]); 2]);
    let pool = bench.call("pools.get", json!({"name": "default"})).unwrap();
    assert_eq!([&pool["capacity"]["gpu"], &pool["used"]["gpu"]], [&json!(3); 2]);
    assert!(findings(&bench).is_empty());
}

#[test]
fn a_device_that_is_withdrawn_stays_with_its_holder_and_goes_to_no_other() {
    let bench = offering(&json!({"gpu": [0, 1]}));
    let holder = take(&bench, "gpu", 1);
    set(&bench, &json!({"gpu": [0]}), "subtract").unwrap();
    let [next, last] = [1, 1].map(|count| take(&bench, "gpu", count));
    assert_eq!(units(&bench, &holder), json!({"gpu": ["0"]}));
    assert_eq!(units(&bench, &next), json!({"gpu": ["1"]}));
    assert_eq!(findings(&bench), ["capacity.overcommitted"]);

    release(&bench, &holder);
    assert_eq!(node_of(&bench, &last), None);
    assert!(findings(&bench).is_empty());
}

#[test]
fn holders_count_against_a_count_that_was_lowered() {
    let bench = offering(&json!({"licence": 4}));
    let [low, high] = [2, 2].map(|count| take(&bench, "licence", count));
    set(&bench, &json!({"licence": 2}), "set").unwrap();
    release(&bench, &low);
    let next = take(&bench, "licence", 1);
    assert_eq!(reasons(&bench, &next), ["a: needs 1 licence, 0 free"]);

    release(&bench, &high);
    assert_eq!(units(&bench, &next), json!({"licence": ["0"]}));
}

#[test]
fn an_agents_offer_counts_unless_an_operator_has_set_another() {
    let bench = bench();
    bench.node("a", 8000, 8 * GIB);
    let waiting = take(&bench, "gpu", 2);
    assert_eq!(reasons(&bench, &waiting), ["a: offers no gpu"]);

    let offer = Capabilities::resource_offer("gpu", &json!([0, 1]));
    bench.change_node("a", &[NODES_KIND], |node| node.facts.drivers.push(offer));
    bench.settle();
    assert_eq!(units(&bench, &waiting), json!({"gpu": ["0", "1"]}));
    assert!(findings(&bench).is_empty(), "it is no offer to a missing plugin");

    assert_eq!(set(&bench, &json!({"gpu": 0}), "set").unwrap()["capacity"]["gpu"], Value::Null);
    let reset = bench.call("nodes.setCapacity", json!({"node": "a", "reset": true})).unwrap();
    assert_eq!(reset["capacity"]["gpu"], json!(["0", "1"]));
}

#[test]
fn a_container_gets_a_gpu_only_on_a_node_whose_agent_allows_it() {
    let bench = offering(&json!({"gpu": 1}));
    bench.change_node("a", &[NODES_KIND], |node| node.facts.drivers.push("docker".to_owned()));
    let id = add(&bench, &Demand { driver: "docker".to_owned(), ..wanting(&bench, "gpu", 1) });
    bench.settle();
    assert!(reasons(&bench, &id)[0].contains("--offer-resource"));

    let offer = Capabilities::resource_offer("gpu", &json!(1));
    bench.change_node("a", &[NODES_KIND], |node| node.facts.drivers.push(offer));
    bench.settle();
    assert_eq!(units(&bench, &id), json!({"gpu": ["0"]}));
}

#[test]
fn drains_and_the_autoscaler_count_devices() {
    let bench = offering(&json!({"gpu": 2}));
    bench.node("b", 8000, 8 * GIB);
    take(&bench, "gpu", 1);
    let (cx, pools) = (&bench.context, bench.context.service::<dyn Pools>().unwrap());
    let can_leave = || {
        let node = node_named(&bench, "a");
        pools.fits_elsewhere(cx, &bench.view(), &node, &Default::default()).unwrap()
    };
    let copies = || {
        let (demand, node) = (wanting(&bench, "gpu", 2), node_named(&bench, "b"));
        pools.would_fit(cx, &bench.view(), &demand, &node).unwrap()
    };
    assert_eq!((can_leave(), copies()), (false, 0));

    let offer = Capabilities::resource_offer("gpu", &json!(5));
    bench.change_node("b", &[NODES_KIND], |node| node.facts.drivers.push(offer));
    assert_eq!((can_leave(), copies()), (true, 2));
}

#[test]
fn bad_requests_and_offers_are_refused() {
    let bench = offering(&json!({"gpu": [0, 1], "licence": 2}));
    for bad in [
        json!({"gpu": 0.5}),
        json!({"gpu": -1}),
        json!({"gpu": "1"}),
        json!({"GPU": 1}),
        json!({"cpu-request": 1}),
        json!({"cpumem": 1}),
    ] {
        let mut problems = Problems::default();
        port(&bench).check(&serde_json::from_value(bad.clone()).unwrap(), "", &mut problems);
        assert!(problems.into_result().is_err(), "{bad}");
    }

    for (bad, change) in [
        (json!({"gpu": [1]}), "add"),
        (json!({"gpu": 1}), "add"),
        (json!({"gpu": [7]}), "subtract"),
        (json!({"licence": 3}), "subtract"),
        (json!({"memory": 3}), "set"),
    ] {
        assert_eq!(set(&bench, &bad, change).unwrap_err().code, Code::InvalidInput, "{bad}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn no_device_is_held_twice_whatever_comes_and_goes(
        steps in prop::collection::vec((0..3_u8, 0..16_u8), 1..24),
    ) {
        let (bench, mut ids) = (offering(&json!({"gpu": 4})), Vec::new());
        for (kind, number) in steps {
            match kind {
                0 if !ids.is_empty() => {
                    release(&bench, &ids.swap_remove(usize::from(number) % ids.len()));
                }
                1 => {
                    let offered = Vec::from_iter((0..4).filter(|bit| number >> bit & 1 == 1));
                    set(&bench, &json!({"gpu": offered}), "set").unwrap();
                    bench.settle();
                }
                _ => ids.push(take(&bench, "gpu", u64::from(number % 2 + 1))),
            }

            let of = |id| units(&bench, id)["gpu"].as_array().cloned().unwrap_or_default();
            let held = Vec::from_iter(ids.iter().flat_map(of).map(|unit| unit.to_string()));
            let distinct = std::collections::BTreeSet::from_iter(&held);
            prop_assert_eq!(distinct.len(), held.len(), "PLACE-2");
            prop_assert!(!findings(&bench).contains(&"capacity.books".to_owned()));
        }
    }
}
