//! Volumes that several instances share.

use palisade_contract::{Code, node::NodePhase};

use super::{
    volumes::{answer_deletion, done, mounted, remove, set_phase, states, upgrade, world},
    *,
};
use crate::spec::WorkloadSpec;

const BOTH: [&str; 2] = ["a", "b"];

fn sharing(count: usize, program: &str, overlap: bool) -> Value {
    let mount = json!({"volume": "files", "path": "files", "shared": true, "overlap": overlap});
    json!({
        "name": "web", "count": count, "update": {"minHealthy": "0s"},
        "task": {"command": [program], "mounts": [mount]},
    })
}

/// The nodes and the volume ids that instances have.
fn places(world: &World) -> BTreeMap<&'static str, String> {
    mounted(world, &BOTH).into_values().map(|(node, mount)| (node, mount.volume)).collect()
}

fn settle(world: &World) {
    (0..3).for_each(|_| world.settle(&BOTH));
}

#[test]
fn all_users_get_one_volume_on_one_node_and_it_outlives_them() {
    let world = world();
    world.apply(sharing(4, "v1", false));
    settle(&world);
    let first = places(&world);
    assert_eq!((world.ready(), first.len()), (4, 1), "VOL-1");
    assert_eq!(states(&world), ["web_files attached"]);
    assert_eq!(remove(&world, "web_files", true).unwrap_err().code, Code::InvalidState);

    world.call("workloads.remove", json!({"workload": "web"})).unwrap();
    settle(&world);
    assert_eq!(states(&world), ["web_files detached"]);
    world.apply(sharing(2, "v2", true));
    settle(&world);
    assert_eq!((world.ready(), places(&world)), (2, first));
    world.books_balance();
}

#[test]
fn an_update_runs_two_writers_at_once_only_with_overlap() {
    for (overlap, during) in [(false, 1), (true, 2)] {
        let world = world();
        world.apply(sharing(1, "v1", overlap));
        settle(&world);
        let first = places(&world);
        let sized = json!({"resources": {"cpumem": {"memory-request": "1MiB"}}});
        world.apply(with(sharing(1, "v2", overlap), &sized));
        world.bench.settle();
        assert_eq!(world.instances().len(), during, "overlap: {overlap}");
        settle(&world);
        assert_eq!((world.phase("web"), places(&world)), ("running".into(), first));
    }
}

#[test]
fn users_wait_for_a_lost_node_until_the_volume_is_given_up() {
    let world = world();
    world.apply(sharing(2, "v1", true));
    settle(&world);
    let (home, old) = places(&world).pop_first().unwrap();
    let other = if home == "a" { "b" } else { "a" };
    set_phase(&world, home, NodePhase::Lost);
    world.settle(&[other]);
    assert!(mounted(&world, &[other]).is_empty());

    remove(&world, "web_files", true).unwrap();
    (0..3).for_each(|_| world.settle(&[other]));
    let moved = mounted(&world, &[other]);
    assert_eq!(moved.len(), 2);
    assert!(moved.values().all(|(_, mount)| mount.volume != old));
    set_phase(&world, home, NodePhase::Ready);
    upgrade(&world, home);
    assert_eq!(answer_deletion(&world, home, &done()), Some(old));
    assert_eq!(states(&world), ["web_files attached"]);
}

fn reserve(world: &World, specs: &[Value]) -> Result<bool> {
    let specs: Vec<WorkloadSpec> =
        specs.iter().map(|spec| serde_json::from_value(spec.clone()).unwrap()).collect();
    world.bench.settle();
    let mut trial = palisade_state::Tx::new(world.bench.view());
    crate::shared::reserve(&world.bench.context, &mut trial, &specs)?;
    let cx = &world.bench.context;
    world.bench.commit(|tx| crate::shared::reserve(cx, tx, &specs).map(drop));
    Ok(!trial.is_empty())
}

#[test]
fn a_group_gets_a_node_that_suits_all_or_is_refused() {
    let world = world();
    let member = |changes: Value| with(sharing(1, "v1", false), &changes);
    let on = |node: &str| member(json!({"placement": {"includes": [node]}}));
    let large = member(json!({"resources": {"cpumem": {"memory-request": "3GiB"}}}));
    for unfit in [[on("a"), on("b")], [large.clone(), large.clone()]] {
        let error = reserve(&world, &unfit).unwrap_err();
        assert!(error.detail.contains("fit on no one node"), "{error}");
        assert!(!error.detail.contains("excludes"), "{error}");
    }
    assert!(states(&world).is_empty());

    let group = [large.clone(), on("b")];
    assert!(reserve(&world, &group).unwrap());
    assert!(!reserve(&world, &group).unwrap(), "nothing is written again");
    world.apply(large.clone());
    settle(&world);
    assert_eq!(places(&world).into_keys().collect::<Vec<_>>(), ["b"]);
    assert!(!reserve(&world, &[large]).unwrap(), "what it holds already is not counted twice");
    let error = reserve(&world, &[on("a")]).unwrap_err();
    assert!(error.detail.contains("b holds volume web_files"), "{error}");
}

/// A world in which the only user of `web_files` is placed on `a`, whose agent has not reported it.
fn placed_without_a_report() -> World {
    let world = world();
    world.apply(with(sharing(1, "v1", false), &json!({"placement": {"includes": ["a"]}})));
    world.bench.settle();
    assert_eq!(places(&world).into_keys().collect::<Vec<_>>(), ["a"]);
    world
}

#[test]
fn a_volume_keeps_its_lost_node_if_its_user_may_have_run_there() {
    let world = placed_without_a_report();
    set_phase(&world, "a", NodePhase::Lost);
    world.settle(&["b"]);
    world.call("workloads.remove", json!({"workload": "web"})).unwrap();
    world.settle(&["b"]);
    assert!(world.instances().is_empty());

    let again = [sharing(1, "v2", false)];
    let error = reserve(&world, &again).unwrap_err();
    assert!(error.detail.contains("a holds volume web_files"), "SAFE-2: {error}");
    assert!(error.hint.unwrap().contains("try again when a is ready"));
    set_phase(&world, "a", NodePhase::Ready);
    assert!(!reserve(&world, &again).unwrap());
    world.apply(again[0].clone());
    world.bench.settle();
    let mounts = Vec::from_iter(mounted(&world, &BOTH).into_values());
    assert!(matches!(&mounts[..], [("a", mount)] if !mount.must_exist), "{mounts:?}");
}

#[test]
fn a_volume_whose_user_could_not_start_can_get_another_node() {
    let world = placed_without_a_report();
    let mut status = world.status_of("a");
    for instance in &mut status.instances {
        (instance.phase, instance.pid, instance.started_at_ms) = (InstancePhase::Failed, 0, 0);
        instance.code = "START_FAILED".into();
    }
    assert!(world.report_as("a", &status));
    world.call("workloads.remove", json!({"workload": "web"})).unwrap();
    settle(&world);

    let on_b = with(sharing(1, "v2", false), &json!({"placement": {"includes": ["b"]}}));
    assert!(reserve(&world, std::slice::from_ref(&on_b)).unwrap());
    world.apply(on_b);
    settle(&world);
    assert_eq!(places(&world).into_keys().collect::<Vec<_>>(), ["b"]);
}

#[test]
fn a_group_that_lacks_only_a_driver_waits_with_a_warning() {
    let world = world();
    let container = |placement: Value| {
        let mount = json!({"volume": "files", "path": "/files", "shared": true});
        json!({"name": "web", "task": {"image": "web", "mounts": [mount]}, "placement": placement})
    };
    let mut spec: WorkloadSpec = serde_json::from_value(container(json!({}))).unwrap();
    spec.driver = "docker".into();
    world.bench.settle();
    let mut trial = palisade_state::Tx::new(world.bench.view());
    let warnings = crate::shared::reserve(&world.bench.context, &mut trial, &[spec]).unwrap();
    assert!(matches!(&warnings[..], [one] if one.contains("lacks driver docker")), "{warnings:?}");
    assert!(trial.is_empty(), "the volume is not tied to a node that may never get an engine");

    let apart = BOTH.map(|node| container(json!({"includes": [node]})));
    let error = reserve(&world, &apart).unwrap_err();
    assert!(error.detail.contains("fit on no one node"), "{error}");
}
