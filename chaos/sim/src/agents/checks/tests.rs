//! The checks on made-up processes and snapshots: what each reports, and what it must allow.

use palisade_proto::agent::Mount;

use super::{
    super::super::nodes::Nodes,
    protections::{ADMIN, Protections, ROOT, Served},
    snapshot::{Instance, Workload, untried},
    *,
};

/// The checks that fail in a scene.
fn failed(scene: impl FnOnce(&Arc<Observer>, &mut Checks)) -> Vec<&'static str> {
    let eyes = Observer::new(Nodes::new(1, false));
    scene(&eyes, &mut Checks::new(&eyes));
    eyes.breaches().iter().map(|breach| breach.check).collect()
}

const NONE: [&str; 0] = [];

fn key() -> Key {
    ("north".to_owned(), "db".to_owned())
}

fn process(id: &str, machine: &str, edit: impl FnOnce(&mut InstanceSpec)) -> Process {
    let mut spec = InstanceSpec { id: id.to_owned(), workload: key().1, ..Default::default() };
    spec.env.insert(TENANT.to_owned(), key().0);
    edit(&mut spec);
    let (machine, node) = (machine.to_owned(), machine.to_owned());
    Process { spec: Arc::new(spec), machine, node, cpu_milli: 100, ..Process::default() }
}

fn with_host_path(read_only: bool) -> impl Fn(&mut InstanceSpec) {
    move |spec| spec.mounts.push(Mount { host_path: "/srv".into(), read_only, ..Mount::default() })
}

fn with_volume(id: &str) -> impl Fn(&mut InstanceSpec) {
    let mount = Mount { volume: id.into(), volume_name: "db-1.data".into(), ..Mount::default() };
    move |spec| spec.mounts.push(mount.clone())
}

fn snapshot(workload: Workload, instances: &[(&str, u64)]) -> Snapshot {
    let instance = |(id, version): &(&str, u64)| Instance {
        id: (*id).to_owned(),
        key: key(),
        version: *version,
        phase: "healthy".to_owned(),
        ..Instance::default()
    };
    let instances = instances.iter().map(instance).collect();
    Snapshot { instances, workloads: [(key(), workload)].into(), ..Snapshot::default() }
}

#[test]
fn an_instance_may_wait_at_the_end_only_for_the_full_machine_with_its_volume() {
    let may_wait = |reason: &str, full: &str| {
        let instance = Instance { reason: reason.to_owned(), ..Instance::default() };
        status::lacks_room(&instance, &[full.to_owned()])
    };
    let pinned = "fits on no node: m1: holds volume db, but cannot take the instance: 0 free";
    assert!(may_wait(pinned, "m1"));
    assert!(!may_wait(pinned, "m2"));
    assert!(!may_wait("fits on no node: m1: needs 0.1 CPUs, 0 free", "m1"));
}

#[test]
fn a_host_path_has_one_writer_on_each_machine() {
    let beside = |machine: &str, read_only| {
        let old = process("a", "m1", with_host_path(read_only));
        let new = process("b", machine, with_host_path(read_only));
        failed(|eyes, _| writers::check(eyes, &new, &[old, new.clone()]))
    };
    assert_eq!(beside("m1", false), ["SAFE-1"]);
    assert_eq!(beside("m2", false), NONE);
    assert_eq!(beside("m1", true), NONE);
}

#[test]
fn an_abandoned_writer_counts_only_on_another_machine() {
    let beside = |machine: &str, is_abandoned| {
        let old = Process { is_abandoned, ..process("a", "m1", with_volume("v1")) };
        let new = process("b", machine, with_volume("v1"));
        failed(|eyes, _| writers::check(eyes, &new, &[old, new.clone()]))
    };
    assert_eq!(beside("m1", false), ["SAFE-1"]);
    assert_eq!(beside("m1", true), NONE);
    assert_eq!(beside("m2", true), ["SAFE-1"]);
}

#[test]
fn an_abandoned_instance_counts_only_if_it_is_exclusive() {
    let beside = |stop_after_ms, is_abandoned| {
        let single = |spec: &mut InstanceSpec| {
            spec.env.insert(AT_MOST.to_owned(), "1".to_owned());
            spec.stop_after_ms = stop_after_ms;
        };
        let old = Process { is_abandoned, ..process("a", "m1", single) };
        let new = process("b", "m2", single);
        failed(|eyes, _| writers::check(eyes, &new, &[old, new.clone()]))
    };
    assert_eq!(beside(0, false), ["SAFE-1"]);
    assert_eq!(beside(0, true), NONE);
    assert_eq!(beside(10_000, true), ["A4"]);
}

#[test]
fn a_volume_is_replaced_deleted_or_returned_only_after_it_was_released() {
    let after_use = |released: &str, then: fn(&mut Checks)| {
        failed(|_, checks| {
            let first = process("a", "m1", with_volume("v1"));
            checks.data.begun(&first, &checks.moves, &checks.losses);
            checks.data.released.insert(released.to_owned());
            then(checks);
        })
    };
    let replace: fn(&mut Checks) = |checks| {
        checks.data.begun(&process("b", "m2", with_volume("v2")), &checks.moves, &checks.losses);
    };
    let delete: fn(&mut Checks) = |checks| checks.data.deleted("m1", "v1");
    let give_back: fn(&mut Checks) = |checks| checks.data.returned("m1", &[], &Snapshot::default());
    for (then, check) in [(replace, "SAFE-2"), (delete, "SAFE-3"), (give_back, "SAFE-3")] {
        assert_eq!(after_use("south", then), [check]);
        assert_eq!(after_use("v1", then), NONE);
        assert_eq!(after_use("north", then), NONE);
    }
}

#[test]
fn only_a_reader_may_leave_its_host_path_and_only_with_a_reason() {
    let moved = |read_only, is_lost: bool| {
        failed(|_, checks| {
            checks.losses.lost(if is_lost { "m1" } else { "m3" });
            for (id, machine) in [("a", "m1"), ("b", "m2")] {
                let new = process(id, machine, with_host_path(read_only));
                checks.data.begun(&new, &checks.moves, &checks.losses);
            }
        })
    };
    assert_eq!(moved(true, true), NONE);
    assert_eq!(moved(true, false), ["SAFE-2"]);
    assert_eq!(moved(false, true), ["SAFE-2"]);
}

#[test]
fn only_an_update_may_exceed_the_quota_and_only_by_its_surge() {
    let running = |instances: &[(&str, u64)]| {
        failed(|_, checks| {
            checks.quotas.limits.insert(key().0, Quota { instances: 1, cpu_milli: 1000 });
            let state = snapshot(Workload { count: 1, surge: 1, ..Workload::default() }, instances);
            let all = Vec::from_iter(instances.iter().map(|(id, _)| process(id, "m1", |_| {})));
            checks.quotas.observe(&checks.moves, &state);
            checks.quotas.begun(&all[0], &all, &state);
        })
    };
    assert_eq!(running(&[("a", 1), ("b", 2)]), NONE);
    assert_eq!(running(&[("a", 1), ("b", 1)]), ["SAFE-6"]);
    assert_eq!(running(&[("a", 1), ("b", 1), ("c", 2)]), ["SAFE-6"]);
}

#[test]
fn an_instance_is_not_listed_as_healthy_long_after_its_process_ended() {
    let after = |now_ms| {
        failed(|_, checks| {
            let state = snapshot(Workload::default(), &[("a", 1)]);
            let (grace, unaware) = (Duration::from_secs(6), Default::default());
            checks.status.observe(&state, &[], grace, &unaware);
            checks.status.observe(&Snapshot { now_ms, ..state }, &[], grace, &unaware);
        })
    };
    assert_eq!(after(5_000), NONE);
    assert_eq!(after(60_000), ["SAFE-8"]);
}

#[test]
fn an_attempt_starts_again_only_after_a_reboot() {
    let again = |id: &str, boot| {
        failed(|_, checks| {
            checks.tasks.begun(&process("a", "m1", |_| {}), &[], None);
            checks.tasks.begun(&Process { boot, ..process(id, "m1", |_| {}) }, &[], None);
        })
    };
    assert_eq!(again("a", 1), NONE);
    assert_eq!(again("a", 0), ["JOB-5"]);
    assert_eq!(again("b", 1), ["JOB-5"]);
}

#[test]
fn an_attempt_is_stored_if_it_waits_behind_another_task_in_its_runners_grant() {
    let second_attempt = process("a", "m1", |spec| {
        let variables = [("STEP", "dump"), ("TASK_INDEX", "10"), ("ATTEMPT", "2")];
        spec.env.extend(variables.map(|(name, value)| (format!("PALISADE_{name}"), value.into())));
    });
    let with_grant_of = |index: u32, attempt: u32| {
        let tasks = json!([
            { "serial": 0, "index": 31, "attempt": 1, "count": 1 },
            { "serial": 1, "index": index, "attempt": attempt, "count": 1 },
        ]);
        let stored = tasks::Stored {
            steps: json!({ "items": [{ "name": "dump.10", "attempts": 1 }] }),
            process: json!({ "runner": { "grant": { "tasks": tasks } } }),
        };
        failed(|_, checks| checks.tasks.begun(&second_attempt, &[], Some(stored)))
    };
    assert_eq!(with_grant_of(10, 2), NONE);
    assert_eq!(with_grant_of(10, 1), ["JOB-5"]);
    assert_eq!(with_grant_of(11, 2), ["JOB-5"]);
}

#[test]
fn a_due_time_fires_once_unless_it_was_missed() {
    let next = |time: &str, wall_seconds: u64| {
        failed(|_, checks| {
            checks.tasks.submitted("north", "report at 2025-12-31T23:59:50Z", 86_390_000);
            checks.tasks.submitted("north", &format!("report at {time}"), wall_seconds * 1000);
        })
    };
    assert_eq!(next("2026-01-01T00:00:00Z", 86_400), NONE);
    assert_eq!(next("2025-12-31T23:59:50Z", 86_400), ["CRON-1"]);
    assert_eq!(next("2026-01-01T00:00:10Z", 86_410), ["CRON-1"]);
    assert_eq!(next("2026-01-01T00:30:00Z", 86_400 + 1_915), NONE);
}

#[test]
fn a_held_rollout_adds_its_own_version_only_if_it_has_no_other_to_fall_back_on() {
    // Version 3 is a rollback to version 1.
    let adding = |version: u64, fallback: Option<u64>, good: u64| {
        let stored = |version: u64| {
            let release = if version == 2 { "second" } else { "first" };
            let spec = json!({ "task": { "env": { RELEASE: release } } });
            Some(json!({ "spec": spec, "rollout": { "fallback": fallback } }))
        };
        let status = json!({ "state": "paused", "version": 3, "good": good });
        let workload = Workload {
            rollout: "paused".to_owned(),
            untried: untried(&status, stored),
            ..Workload::default()
        };
        let before = snapshot(workload.clone(), &[("a", 3)]);
        let after = snapshot(workload, &[("a", 3), ("b", version)]);
        failed(|eyes, checks| rollouts::check(eyes, &checks.moves, &before, &after))
    };
    for good in [0, 1] {
        assert_eq!(adding(3, Some(2), good), ["ROLL-3"]);
        assert_eq!(adding(2, Some(2), good), NONE);
        assert_eq!(adding(3, None, good), NONE);
        assert_eq!(adding(3, Some(1), good), NONE);
    }
}

#[test]
fn a_protection_that_routers_have_changes_only_with_consent() {
    fn asking(protections: &mut Protections, list: &str) {
        protections.applying(&[json!({ "path": ROOT }), json!({ "path": ADMIN, "allow": [list] })]);
    }
    fn route(path: &str, list: Option<&str>) -> Served {
        let allow = json!(list.map(|list| [list])).to_string();
        Served { backend: String::new(), path: path.to_owned(), allow }
    }
    let after = |act: fn(&mut Protections), served: &[Served]| {
        failed(|eyes, checks| {
            for list in ["first", "second"] {
                asking(&mut checks.protections, list);
                checks.protections.check(eyes, &[route(ROOT, None), route(ADMIN, Some(list))]);
            }
            act(&mut checks.protections);
            checks.protections.check(eyes, served);
        })
    };

    assert_eq!(after(|_| {}, &[]), NONE);
    assert_eq!(after(|_| {}, &[route(ADMIN, None)]), ["ING-9"]);
    assert_eq!(after(|_| {}, &[route(ROOT, None)]), ["ING-9"]);
    assert_eq!(after(|_| {}, &[route(ADMIN, Some("first"))]), ["ING-9"]);
    assert_eq!(after(Protections::waive, &[route(ROOT, None)]), NONE);
    assert_eq!(after(Protections::rolling_back, &[route(ADMIN, Some("first"))]), NONE);
    assert_eq!(after(Protections::rolling_back, &[route(ADMIN, None)]), ["ING-9"]);

    // A call may or may not have taken effect.
    let change: fn(&mut Protections) = |protections| asking(protections, "third");
    assert_eq!(after(change, &[route(ADMIN, Some("second"))]), NONE);
    assert_eq!(after(change, &[route(ADMIN, Some("third"))]), NONE);
    assert_eq!(after(change, &[route(ADMIN, None)]), ["ING-9"]);
}
