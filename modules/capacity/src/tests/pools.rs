//! Pools, reservations, offers and usage.

use std::sync::Arc;

use palisade_contract::{Problems, Registry, Sweep, extension::Extension};
use palisade_scheduler::placement::{
    Ask,
    rules::{Candidate, EXTENSION, PlacementExtension},
};
use serde_json::Value;

use super::*;
use crate::{
    pools::{POLICY_EXTENSION, PolicyValidator, Pool},
    service::Pools,
};

fn of_tenant(bench: &Bench, tenant: &str, cpus: f64) -> InstanceId {
    let id = add(bench, &Demand { tenant: tenant.to_owned(), ..demand(bench, "web", cpus, 1) });
    bench.settle();
    id
}

fn one_node() -> Bench {
    let bench = bench();
    bench.node("a", 4000, 4 * GIB);
    bench
}

fn amount(cpu: &str, more: &Value) -> Value {
    let mut input = json!({"pool": "default", "cpu": cpu, "memory": "1GiB", "ttlSeconds": 60});
    input.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    input
}

/// Demands a rack in the policy, and keeps everything off node `a`.
struct Racks;

impl PolicyValidator for Racks {
    fn validate(&self, pool: &Pool, problems: &mut Problems) {
        if pool.policy.extensions.get("racks").is_some_and(|own| !own.is_u64()) {
            problems.add("/policy/extensions/racks", "must be a number");
        }
    }
}

impl PlacementExtension for Racks {
    fn reject(&self, _: &Ask, node: Candidate<'_>) -> Option<String> {
        (node.name == "a").then(|| "is in no rack".to_owned())
    }
}

impl Module for Racks {
    fn name(&self) -> &'static str {
        // The name of the module that `capacity` requires.
        "inventory"
    }

    fn extensions(&self) -> Vec<Extension> {
        vec![
            Extension::new::<dyn PolicyValidator>(POLICY_EXTENSION, "racks", "1", Arc::new(Self)),
            Extension::new::<dyn PlacementExtension>(EXTENSION, "racks", "1", Arc::new(Self)),
        ]
    }
}

#[test]
fn extensions_check_policies_and_take_part_in_placement() {
    let mut bench = one_node();
    bench.context = bench
        .context
        .clone()
        .with_registry(&Registry::new(vec![Arc::new(Racks), Arc::new(CapacityModule)]).unwrap());
    let apply =
        |policy: Value| bench.call("pools.apply", json!({"name": "default", "policy": policy}));
    for (policy, problem) in [
        (json!({"extensions": {"racks": "many"}}), "must be a number"),
        (json!({"extensions": {"other": 1}}), "no pool-policy extension"),
        (json!({"defaultStrategy": "fill"}), "/policy/defaultStrategy"),
        (json!({"memoryPercent": 0}), "/policy/memoryPercent"),
    ] {
        let refusal = format!("{:?}", apply(policy));
        assert!(refusal.contains(problem), "{refusal}");
    }
    assert_eq!(apply(json!({"extensions": {"racks": 2}})).unwrap()["nodes"], 1);
    let reason = reasons(&bench, &of_tenant(&bench, "", 1.0)).remove(0);
    assert!(reason.contains("is in no rack"), "{reason}");
}

#[test]
fn a_reservation_holds_capacity_until_it_expires() {
    let bench = one_node();
    let reserve = |cpu| bench.call("reservations.create", amount(cpu, &json!({"holder": "red"})));
    assert_eq!(reserve("5").unwrap_err().code, Code::InsufficientCapacity);
    reserve("3").unwrap();
    let blue = of_tenant(&bench, "blue", 2.0);
    assert!(reasons(&bench, &blue)[0].contains("reserv"), "{:?}", reasons(&bench, &blue));
    assert!(node_of(&bench, &of_tenant(&bench, "red", 2.0)).is_some());
    bench.advance(61_000);
    bench.settle();
    assert!(node_of(&bench, &blue).is_some());
    assert_eq!(bench.call("reservations.list", json!({})).unwrap(), json!([]));
}

#[test]
fn a_guest_runs_in_a_dedicated_pool_within_the_offer_that_it_accepted() {
    let bench = one_node();
    bench
        .call("pools.apply", json!({"name": "default", "owner": "red", "sharing": "dedicated"}))
        .unwrap();
    let first = of_tenant(&bench, "blue", 1.0);
    assert_eq!(node_of(&bench, &first), None);
    let offer = |from: &str| {
        bench.call("offers.create", amount("1", &json!({"tenant": from, "to": "blue"})))
    };
    assert_eq!(offer("green").unwrap_err().code, Code::NotFound);
    let id = offer("red").unwrap()["id"].clone();
    let accept = |tenant: &str| bench.call("offers.accept", json!({"offer": id, "tenant": tenant}));
    assert!(accept("green").is_err() && accept("red").is_err());
    assert_eq!(accept("blue").unwrap()["tenant"], "blue");
    assert_eq!(accept("blue").unwrap_err().code, Code::NotFound);
    let second = of_tenant(&bench, "blue", 1.0);
    assert_eq!((node_of(&bench, &first).as_deref(), node_of(&bench, &second)), (Some("a"), None));
    assert_eq!(
        bench.call("pools.remove", json!({"name": "default"})).unwrap_err().code,
        Code::InvalidState
    );

    bench.advance(36_000);
    let usage = bench.call("pools.usage", json!({"tenant": "blue"})).unwrap();
    assert!((usage[0]["cpuHours"].as_f64().unwrap() - 0.01).abs() < 1e-6, "{usage}");

    offer("red").unwrap();
    bench
        .commit(|tx| [&first, &second].into_iter().try_for_each(|id| port(&bench).release(tx, id)));
    bench.settle();
    for tenant in ["blue", "red"] {
        bench.commit(|tx| {
            assert_eq!(CapacityModule.tenant_deleted(&bench.context, tx, tenant)?, Sweep::Done);
            Ok(())
        });
    }
    for method in ["reservations.list", "offers.list", "pools.usage"] {
        assert_eq!(bench.call(method, json!({})).unwrap(), json!([]), "{method}");
    }
    assert_eq!(bench.call("pools.get", json!({"name": "default"})).unwrap()["owner"], "");
}

#[test]
fn another_module_is_woken_for_pending_requests_and_reads_them() {
    let bench = one_node();
    let pools = bench.context.service::<dyn Pools>().unwrap();
    pools.subscribe("test.scaler");
    let ids = [(); 3].map(|()| of_tenant(&bench, "", 3.0));
    add(&bench, &Demand { includes: vec!["b".to_owned()], ..demand(&bench, "picky", 1.0, 0) });
    bench.settle();
    assert!(bench.view().work("test.scaler", "default").is_some());
    let mut pending = pools.pending(&bench.view(), "default").unwrap();
    pending.sort_by_key(|one| one.count);
    let told: Vec<_> =
        pending.iter().map(|one| (one.count, one.need.cpu_milli, one.waits_for_capacity)).collect();
    assert_eq!(told, [(1, 1000, false), (2, 3000, true)]);
    let node = node_named(&bench, "a");
    assert_eq!(
        pools.would_fit(&bench.context, &bench.view(), &pending[1].demand, &node).unwrap(),
        1
    );
    assert_eq!(pools.usage(&bench.view(), &node.id).unwrap().used.cpu_milli, 3000);
    bench.commit(|tx| ids.iter().try_for_each(|id| port(&bench).release(tx, id)));
    bench.settle();
    assert_eq!(pools.pending(&bench.view(), "default").unwrap().len(), 1);
}

#[test]
fn default_limits_fill_in_what_a_request_lacks_and_reserve_nothing() {
    let bench = one_node();
    let apply =
        |policy: Value| bench.call("pools.apply", json!({"name": "default", "policy": policy}));
    for wrong in [json!(0), json!("much"), json!([])] {
        assert!(apply(json!({"defaultCpuLimit": wrong})).is_err(), "{wrong}");
        assert!(apply(json!({"defaultMemoryLimit": wrong})).is_err(), "{wrong}");
    }
    apply(json!({"defaultCpuLimit": 2, "defaultMemoryLimit": "1GiB"})).unwrap();

    for (cpumem, expected) in [
        (json!({}), [0, 2000, 0, GIB]),
        (json!({"cpu-limit": 3}), [3000, 3000, 0, GIB]),
        (json!({"memory-request": "2GiB"}), [0, 2000, 2 * GIB, 2 * GIB]),
    ] {
        let resources = BTreeMap::from([("cpumem".to_owned(), cpumem)]);
        let id = add(&bench, &Demand { resources, ..demand(&bench, "web", 0.0, 0) });
        bench.settle();
        let allocation = port(&bench).allocation(&bench.view(), &id).unwrap();
        let Some(Allocation::Placed { limits, .. }) = allocation else { panic!("not placed") };
        let found = [
            limits.cpu_request_milli,
            limits.cpu_limit_milli,
            limits.memory_request_bytes,
            limits.memory_limit_bytes,
        ];
        assert_eq!(found, expected);
    }
}
