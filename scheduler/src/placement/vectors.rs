//! The test vectors of Eru's `cpumem` plugin and deploy strategies.

use std::collections::BTreeMap;

use palisade_contract::{Problems, node::HostFacts};
use serde_json::{Value, json};

use super::{
    Amount, Ask, Class, Machine,
    cores::{self, CpuMap, Pin, Pinned},
    cpumem,
    divide::{self, Division, Room, Shortfall},
    index::{Index, Request},
    strategy::Strategy,
    topology::{Change, Settings, Topology},
};
use crate::resources::Fit;

const GIB: u64 = 1 << 30;

/// `0:30 1` is 30 pieces of core 0 and all of core 1.
fn map(text: &str) -> CpuMap {
    let core = |word: &str| {
        let (id, pieces) = word.split_once(':').unwrap_or((word, "100"));
        (id.parse().unwrap(), pieces.parse().unwrap())
    };
    text.split_whitespace().map(core).collect()
}

fn maps(text: &str) -> Vec<CpuMap> {
    text.split(',').filter(|plan| !plan.is_empty()).map(map).collect()
}

fn whole(count: u32) -> CpuMap {
    (0..count).map(|id| (id, 100)).collect()
}

fn plans(free: &str, pieces: u32) -> Vec<CpuMap> {
    cores::plans(&map(free), pieces, None, None)
}

fn need(cpu_milli: u64, memory_bytes: u64) -> Amount {
    Amount { cpu_milli, memory_bytes }
}

#[test]
fn cpu_plans() {
    for (free, pieces, expected) in [
        ("0:400 1:200 2:400", 200, "0 1,0 2,0 2,0 2,1 2"),
        ("0:200 1:200 2:200", 200, "0 1,0 2,1 2"),
        ("0:300 1:300", 200, "0 1,0 1,0 1"),
        ("0:300", 50, "0:50,0:50,0:50,0:50,0:50,0:50"),
        ("0:70 1:100 2:400", 130, "0:30 2,0:30 2,1:30 2,1:30 2"),
        ("0 1", 0, ""),
    ] {
        let mut found = plans(free, pieces);
        found.sort();
        assert_eq!(found, maps(expected), "{free}");
    }
    let found = plans("0:100 1:200 2:300", 100);
    assert_eq!((found.len(), &found[..2]), (6, &maps("0,1")[..]));
    assert_eq!(plans("0:50 1:100 2:300 3:70 4:200 5:30 6:230", 170).len(), 5);
    assert_eq!(plans("0:230 1:200", 170)[0], map("0:70 1"));
    assert_eq!(plans("0:160 1:100", 170)[0], map("0:70 1"));
    for (free, pieces, used) in [
        ("0:230 1:80 2:300 3:200", 170, "0:70 1:70 3:200"),
        ("0:70 1:50 2:100 3:100 4:100", 170, "0:70 2:70 3 4"),
        ("0:70 1:50 2:90", 50, "0:50 1:50"),
    ] {
        let mut pinned = Pinned::default();
        for cores in plans(free, pieces).into_iter().take(2) {
            pinned.add(&Pin { cores, numa_node: None }, 0);
        }
        assert_eq!(pinned.cores, map(used), "{free}");
    }
    assert_eq!(cores::plans(&map("0 1 2:30 3:40 4:50"), 50, Some(2), None), maps("4:50"));
}

#[test]
fn numbers_of_plans() {
    let count = |free: CpuMap, pieces, most| cores::plans(&free, pieces, most, None).len();
    assert_eq!([4, 14, 12, 18, 8].map(|n| count(whole(n), 170, None)), [2, 7, 6, 9, 4]);
    assert_eq!((count(whole(6), 170, Some(2)), count(map("2 3"), 120, Some(2))), (2, 1));
    assert_eq!(count(whole(24), 130, None), 18);
    assert_eq!((count(whole(8), 250, None), count(whole(8), 250, Some(1))), (3, 2));
    assert_eq!(cores::plans(&whole(12), 100, None, None)[..5], maps("0,1,10,11,2"));
    // Eru truncates these to one piece less.
    let rounded = [290, 570, 1130, 1150, 2300, 4350].map(cores::pieces);
    assert_eq!(rounded, [29, 57, 113, 115, 230, 435]);
}

fn changed(mut settings: Settings, request: Value, how: Change) -> Result<Settings, String> {
    let (offered, topology) = capacity(&settings);
    let mut problems = Problems::default();
    settings.change((offered, &topology), (&request, how), "", &mut problems);
    problems.into_result().map(|()| settings).map_err(|error| error.detail)
}

fn capacity(settings: &Settings) -> (Amount, Topology) {
    let facts = HostFacts { threads: 2, memory_bytes: 4_000_000_000, ..HostFacts::default() };
    let offered = settings.offered(&facts, None);
    (offered, settings.topology(&facts, offered))
}

fn node(request: Value) -> (Amount, Topology) {
    capacity(&changed(Settings::default(), request, Change::Set).unwrap())
}

#[test]
fn memory_and_numa_nodes() {
    let plans = |request, need| -> Vec<(CpuMap, Option<u32>)> {
        let (offered, topology) = node(request);
        let found = Pinned::default().plans(&topology, need, offered.memory_bytes, None);
        found.into_iter().map(|pin| (pin.cores, pin.numa_node)).collect()
    };
    assert_eq!(plans(json!({"cpu": 2, "share": 300, "memory": "12G"}), need(2000, 1)).len(), 3);
    let found = plans(json!({"cpu": 4, "memory": "4G"}), need(1300, 3 * GIB));
    assert_eq!(found, [(map("0:30 1"), None)]);
    let found = plans(json!({"cpu": 4, "memory": "4G", "numa-cpu": ["0,1", "2,3"]}), need(1300, 1));
    assert_eq!(found, [(map("0:30 1"), Some(0)), (map("2:30 3"), Some(1))]);
    let six =
        json!({"cpu": 6, "memory": "6G", "numa-cpu": ["0-2", "3-5"], "numa-memory": ["3G", "3G"]});
    let expected = [(map("1 2"), Some(0)), (map("4 5"), Some(1)), (map("0 3"), None)];
    assert_eq!(plans(six, need(2000, 2 * GIB)), expected);
    assert_eq!([1024, 1025].map(|n| plans(json!({"memory": 1024}), need(100, n)).len()), [1, 0]);
}

#[test]
fn a_resize_prefers_the_cores_that_it_holds() {
    for (free, held, pieces, expected) in [
        ("1:30", "0 1:30 2:40", 100, "0"),
        ("1:30", "0 1:30 2:40", 120, "0 1:20"),
        ("1:80", "0 1:20 2:40 3:10", 200, "0 1"),
        ("1:69 2:10", "0 1:30 2:40", 200, ""),
        ("1:70 2:10", "0 1:30 2:40", 200, "0 1"),
        ("0 1:60 3 4", "0 1:30 2:40", 200, "0 3,0 4"),
    ] {
        let mut all = map(free);
        map(held).iter().for_each(|(id, pieces)| *all.entry(*id).or_default() += pieces);
        assert_eq!(cores::plans(&all, pieces, None, Some(&map(held))), maps(expected), "{free}");
    }
    let (_, topology) = node(json!({"memory": 2_000_000_000, "numa-cpu": ["0", "1"]}));
    let held = Pin { cores: map("1"), numa_node: Some(1) };
    let first = |need| {
        Pinned::default().plans(&topology, need, 2_000_000_000, Some(&held)).into_iter().next()
    };
    assert_eq!(first(need(500, 1_000_000_000)), Some(Pin { cores: map("1:50"), ..held.clone() }));
    assert_eq!((first(need(3000, 1)), first(need(1000, 10_u64.pow(15)))), (None, None));
}

/// How many copies fit on a node of two cores.
fn fitting(memory: u64, resources: Value) -> Result<u64, String> {
    let (resources, mut problems) =
        ([("cpumem".to_owned(), resources)].into(), Problems::default());
    let need = cpumem::resources(&resources, "", &mut problems).need();
    problems.into_result().map_err(|error| error.detail)?;
    let (offered, topology) = node(json!({"memory": memory}));
    let mut index = Index::new("default");
    let machine = Machine { offered, ..Machine::default() };
    index.set_host("n", machine, HostFacts::default(), topology);
    let class = Class {
        tenant: String::new(),
        labels: BTreeMap::new(),
        includes: vec![],
        excludes: vec![],
        driver: String::new(),
        strategy: Strategy::Auto,
    };
    let ask = Ask { id: String::new(), group: String::new(), class, need, ports: vec![] };
    let request = Request { pinned: cpumem::is_pinned(&resources), ..Request::new(ask) };
    Ok(index.host(0).fit(&request).capacity)
}

#[test]
fn the_capacity_of_a_node() {
    let of = |request| fitting(4 * GIB, request);
    assert_eq!(of(json!({"memory-request": 512_000_000})), Ok(8));
    // In Eru these two are 8 and unlimited: it does not count the CPU of unpinned work, or instances.
    assert_eq!(of(json!({"memory-request": 512_000_000, "cpu-request": 1})), Ok(2));
    assert_eq!(of(json!({})), Ok(super::ALLOCATIONS_MAX));
    assert_eq!(of(json!({"cpu-request": 3})), Ok(0));
    let bound = |cpu: f64| fitting(4_000_000_000, json!({"cpu-bind": true, "cpu-request": cpu}));
    assert_eq!([1.1, 2.2, 1.0].map(bound), [Ok(1), Ok(0), Ok(2)]);
    assert_eq!(fitting(4_000_000_000, json!({"memory-request": 5_000_000_000_u64})), Ok(0));
    assert_eq!(of(json!({"cpu-bind": true, "cpu-request": 1, "cpu-limit": 2})), Ok(1));
    assert!(bound(-1.0).is_err() && bound(0.0).is_err() && bound(0.004).is_err());
    assert!(of(json!({"memory-request": -1})).is_err());
}

#[test]
fn node_requests() {
    let start = changed(Settings::default(), json!({"numa-cpu": ["0", "1"]}), Change::Set).unwrap();
    let (offered, topology) = capacity(&start);
    assert_eq!((offered, topology.numa_memory[&1]), (need(2000, 3_200_000_000), 1_600_000_000));
    let more = changed(start, json!({"cpu": "2:100,3:100"}), Change::Add).unwrap();
    assert_eq!(capacity(&more).1.cores, whole(4));
    let less = changed(more, json!({"cpu": "2:100,3:100"}), Change::Subtract).unwrap();
    assert_eq!(capacity(&less), (offered, topology));
    assert!(node(json!({"cpu": "0:100,1:100"})).1.numa.is_empty());
    assert_eq!(node(json!({"cpu": 1.5})).1.cores, map("0 1:50"));
    for junk in [
        json!({"cpu": "0,1"}),
        json!({"cpu": "x:100"}),
        json!({"cpu": 0}),
        json!({"cpu": -1}),
        json!({"cpu": 100_000}),
        json!({"cpu": "0:99999"}),
        json!({"cpu": 1, "share": 0}),
        json!({"memory": "hhhh"}),
        json!({"numa-cpu": ["0", "0"]}),
        json!({"numa-cpu": ["0-4000000000"]}),
        json!({"numa-cpu": ["0", "1"], "numa-memory": ["1G"]}),
        json!({"cpus": 1}),
        json!([]),
    ] {
        assert!(changed(Settings::default(), junk.clone(), Change::Set).is_err(), "{junk}");
    }
    assert!(changed(Settings::default(), json!({"memory": "1T"}), Change::Subtract).is_err());
}

#[test]
fn usage_differences_and_remap() {
    let (mut pinned, none) = (Pinned::default(), Pinned::default());
    let pins = [0, 1].map(|id| Pin { cores: [(id, 100)].into(), numa_node: Some(id) });
    pins.iter().for_each(|pin| pinned.add(pin, 1_000_000_000));
    let held = (need(2000, 2_000_000_000), &pinned);
    assert_eq!(cores::differences((Amount::default(), &none), held).len(), 6);
    assert!(cores::differences(held, held).is_empty());
    let (_, four) = node(json!({"cpu": 4}));
    assert_eq!(pinned.shared(&four), [2, 3]);
    assert_eq!(Pinned { cores: whole(4), ..none }.shared(&four), [0, 1, 2, 3]);
    pins.iter().for_each(|pin| pinned.remove(pin, 1_000_000_000));
    assert!(pinned.is_empty());
}

fn rooms(capacities: &[u64], counts: &[u64]) -> Vec<Room> {
    let fit = |capacity| Fit { capacity, usage: 0.0, rate: 0.0, weight: 1.0 };
    capacities.iter().zip(counts).map(|(n, count)| Room { count: *count, fit: fit(*n) }).collect()
}

fn shares<const N: usize>(division: Division) -> [u64; N] {
    let mut shares = [0; N];
    division.unwrap().into_iter().for_each(|(at, count)| shares[at] += count);
    shares
}

#[test]
fn strategy_even() {
    let four = rooms(&[10; 4], &[2, 3, 5, 7]);
    for (need, expected) in [
        (1, [1, 0, 0, 0]),
        (2, [1, 1, 0, 0]),
        (3, [2, 1, 0, 0]),
        (4, [2, 2, 0, 0]),
        (29, [9, 8, 7, 5]),
        (37, [10, 10, 9, 8]),
        (40, [10; 4]),
    ] {
        assert_eq!(shares(divide::even(&four, need, 0)), expected, "{need}");
    }
    assert_eq!(divide::even(&rooms(&[1], &[0]), 2, 0), Err(Shortfall::Capacity));
    assert_eq!(shares(divide::even(&rooms(&[1, 2, 1, 5, 10], &[0; 5]), 3, 0)), [0, 1, 0, 1, 1]);
    assert_eq!(shares(divide::even(&rooms(&[10, 4, 4], &[1, 1, 10]), 5, 0)), [3, 2, 0]);
    assert_eq!(shares(divide::even(&rooms(&[4, 5, 4, 10], &[2, 2, 4, 0]), 3, 0)), [0, 0, 0, 3]);
    let busy = rooms(&[3, 4, 5, 10], &[3, 5, 7, 10]);
    assert_eq!(divide::even(&busy, 3, 5), Err(Shortfall::Limit));
    assert_eq!(shares(divide::even(&busy, 3, 6)), [2, 1, 0, 0]);
}

#[test]
fn strategies_fill_and_each() {
    let (four, five) = (rooms(&[10; 4], &[2, 3, 5, 7]), rooms(&[1, 2, 3, 4, 5], &[3; 5]));
    assert_eq!(shares(divide::fill(&four, 10, 0)), [8, 7, 5, 3]);
    assert_eq!(shares(divide::fill(&four, 5, 0)), [3, 2, 0, 0]);
    assert_eq!(divide::fill(&four, 15, 0), Err(Shortfall::Nodes));
    assert_eq!(divide::fill(&four, 1, 0), Ok(vec![]), "already filled");
    assert_eq!(shares(divide::fill(&four, 10, 2)), [0, 0, 5, 3]);
    assert_eq!(shares(divide::fill(&five, 4, 3)), [0, 0, 1, 1, 1]);
    assert_eq!(divide::fill(&five, 5, 0), Err(Shortfall::Nodes));
    assert_eq!(divide::fill(&rooms(&[0, 10], &[0, 0]), 1, 3), Err(Shortfall::Nodes));

    assert_eq!(shares(divide::each(&four, 1, 0)), [1; 4]);
    assert_eq!(divide::each(&four, 100, 5), Err(Shortfall::Nodes));
    assert_eq!(divide::each(&four, 100, 0), Err(Shortfall::Capacity));
    assert_eq!(divide::each(&five, 4, 4), Err(Shortfall::Nodes));
    assert_eq!(divide::each(&five, 2, 0), Err(Shortfall::Nodes));
    assert_eq!(shares(divide::each(&five, 2, 3)), [0, 0, 2, 2, 2]);
}

#[test]
fn strategies_global_and_drained() {
    let global = |nodes: &[(f64, f64, u64)], need| {
        let room = |&(usage, rate, capacity): &(f64, f64, u64)| Room {
            count: 0,
            fit: Fit { capacity, usage, rate, weight: 1.0 },
        };
        divide::global(&nodes.iter().map(room).collect::<Vec<_>>(), need)
    };
    assert_eq!(shares(global(&[(0.8, 0.05, 1), (0.5, 0.12, 2), (2.2, 0.05, 1)], 3)), [1, 2, 0]);
    let three = [(0.8, 0.05, 4), (0.5, 0.35, 1), (2.2, 0.05, 1)];
    assert_eq!(shares(global(&three, 3)), [2, 1, 0]);
    assert_eq!(global(&three, 10), Err(Shortfall::Capacity));
    assert_eq!(shares(global(&[0.8, 0.5, 2.2].map(|u| (u, 0.0, 10_u64.pow(10))), 10)), [0, 10, 0]);
    assert_eq!(shares(global(&[(1.6, 0.05, 100), (0.5, 0.11, 100)], 2)), [0, 2]);
    assert_eq!(shares(global(&[(0.5, 0.5, 1), (0.6, 0.1, 4)], 1)), [0, 1]);
    assert_eq!(shares(global(&[(0.0, 3.7e-8, u64::MAX); 2], 2)), [1, 1]);

    let four = rooms(&[10, 9, 10, 8], &[2, 3, 5, 7]);
    for (need, expected) in [
        (1, [0, 0, 0, 1]),
        (10, [0, 2, 0, 8]),
        (25, [8, 9, 0, 8]),
        (29, [10, 9, 2, 8]),
        (37, [10, 9, 10, 8]),
    ] {
        assert_eq!(shares(divide::drained(&four, need)), expected, "{need}");
    }
}
