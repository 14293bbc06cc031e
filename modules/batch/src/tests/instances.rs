//! Power operations, updates in place, builds and deploys.

use serde_json::{Value, json};

use super::world::World;

fn in_place() -> Value {
    json!({"update": {"strategy": "inPlace"}})
}

fn operate(world: &World, operation: &str, instance: &str) -> String {
    world.submit(&format!("instances.{operation}"), json!({"instances": [instance]}))
}

fn pass_without_reports(world: &World) {
    for _ in 0..20 {
        world.bench.advance(250);
        world.reconcile();
    }
}

#[test]
fn a_stopped_instance_waits_out_an_update_and_starts_on_the_new_version() {
    let world = World::with_web(&in_place());
    let stop = operate(&world, "stop", "web-1");
    world.settle();
    assert_eq!(world.steps(&stop), ["web-1.set-wanted done", "web-1.reconcile done"]);
    assert_eq!(world.status()["message"], "1 of 2 instances are stopped");
    world.apply("v2", &in_place());
    world.pass(3);
    assert_eq!(world.status()["rollout"]["state"], "complete");
    assert_eq!(world.take_effects(), ["stop web-1", "stop web-2", "start web-2 v2"]);
    operate(&world, "start", "web-1");
    world.pass(2);
    assert_eq!(world.take_effects(), ["start web-1 v2"]);
    world.assert_idle(2);
}

#[test]
fn a_stop_does_not_count_a_report_from_before_an_overtaken_start() {
    let world = World::with_web(&in_place());
    operate(&world, "stop", "web-1");
    world.settle();
    operate(&world, "start", "web-1");
    pass_without_reports(&world);
    let stop = operate(&world, "stop", "web-1");
    world.apply("v2", &in_place());
    pass_without_reports(&world);
    assert_ne!(world.job(&stop)["state"], "done", "SAFE-8");
    world.pass(5);
    assert_eq!(world.result(&stop), "done");
}

#[test]
fn a_stop_does_not_count_a_report_from_before_the_start_of_the_workload() {
    let world = World::with_web(&in_place());
    world.call("workloads.stop", json!({"workload": "web"}));
    world.settle();
    world.call("workloads.start", json!({"workload": "web"}));
    pass_without_reports(&world);

    let stop = operate(&world, "stop", "web-1");
    pass_without_reports(&world);
    assert_ne!(world.job(&stop)["state"], "done", "SAFE-4");
    world.pass(2);
    assert_eq!(world.result(&stop), "done");
    assert_eq!(world.instances()[0], "web-1 a 1 stopped");
}

#[test]
fn an_instance_of_a_stopped_workload_stops_without_its_agent() {
    let world = World::with_web(&in_place());
    world.call("workloads.stop", json!({"workload": "web"}));
    world.settle();

    let stop = operate(&world, "stop", "web-1");
    pass_without_reports(&world);
    assert_eq!(world.result(&stop), "done");
}

#[test]
fn with_waves_an_update_in_place_waits_only_for_its_first_instance() {
    let spec = json!({"update": {"strategy": "inPlace", "minHealthy": "10s", "waveSize": 10}});
    let world = World::with_web(&spec);
    world.apply("v2", &spec);
    world.pass(9);
    assert_eq!(world.take_effects(), ["stop web-1", "start web-1 v2"]);
    world.pass(3);
    assert_eq!(world.take_effects(), ["stop web-2", "start web-2 v2"]);
    assert_eq!(world.status()["rollout"]["state"], "complete");
}

/// `ENG-3`
#[test]
fn an_agent_may_undo_the_stop_of_a_restart_or_an_update() {
    let resumable = |world: &World| {
        let (view, ports) = (world.bench.view(), &world.bench.context.ports);
        let node = ports.nodes.get().unwrap().find(&view, "a").unwrap().unwrap();
        let told = palisade_contract::node_spec::read(&view, node.id.as_str()).unwrap().unwrap();
        let instances = told.spec.instances.into_values();
        instances.filter(|spec| spec.labels.contains_key("palisade.paused")).count()
    };
    for (operation, expected) in [("restart", 1), ("update", 1), ("stop", 0)] {
        let world = World::with_web(&in_place());
        if operation == "update" {
            world.apply("v2", &in_place());
        } else {
            operate(&world, operation, "web-1");
        }

        // No agent reports, so the job waits at the stop.
        pass_without_reports(&world);
        assert_eq!(resumable(&world), expected, "{operation}");
        world.pass(5);
        assert_eq!(resumable(&world), 0, "{operation}");
    }
}

#[test]
fn a_rebuild_leaves_a_stopped_instance_stopped() {
    let world = World::with_web(&in_place());
    operate(&world, "stop", "web-1");
    world.settle();
    world.apply("v2", &in_place());
    let rebuild = operate(&world, "rebuild", "web-1");
    world.pass(3);
    assert_eq!(world.result(&rebuild), "done");
    assert_eq!(world.instances(), ["web-1 a 2 stopped", "web-2 b 2 healthy"]);
}

#[test]
fn a_restart_leaves_discovery_first_and_honours_parallel() {
    let world = World::with_web(&json!({"shutdownDelay": "2s"}));
    let restart = world.submit("instances.restart", json!({"workload": "web", "parallel": 1}));
    world.pass(1);
    assert_eq!(world.instances(), ["web-1 a 1 stopping", "web-2 b 1 healthy"]);
    assert!(world.take_effects().is_empty());
    world.pass(4);
    assert_eq!(world.result(&restart), "done");
    assert_eq!(
        world.take_effects(),
        ["stop web-1", "start web-1 v1", "stop web-2", "start web-2 v1"]
    );
}

#[test]
fn an_instance_with_a_volume_pulls_before_it_stops() {
    let spec = |image: &str, cpu: f64| {
        let task = json!({"image": image, "mounts": [{"volume": "data", "path": "/data"}]});
        json!({"count": 1, "task": task, "resources": {"cpumem": {"cpu-request": cpu}}})
    };
    let world = World::with_web(&spec("app:1", 0.5));
    let id = || world.call("instances.get", json!({"instance": "web-1"}))["id"].clone();
    let before = id();
    assert_eq!(world.apply("v2", &spec("app:2", 0.5))["plan"]["restart"], json!(["web-1"]));
    world.pass(2);
    assert_eq!(world.take_effects(), ["start web-1.prepare pull", "stop web-1", "start web-1 v2"]);
    assert_eq!(id(), before);
    assert_eq!(world.lines("instances.list", json!({}), &["/status/downtimeMs"]), ["0"]);
    // Other resources need a new allocation, and so a new instance.
    world.apply("v3", &spec("app:3", 1.0));
    world.pass(3);
    assert_eq!(world.take_effects(), ["start web-1.prepare pull", "stop web-1", "start web-1 v3"]);
    assert_ne!(id(), before);
    world.assert_idle(1);
}

#[test]
fn a_failed_swap_comes_back_on_the_old_version_and_halts_the_rollout() {
    let world = World::with_web(&in_place());
    world.apply("false", &in_place());
    world.pass(10);
    assert_eq!(world.take_effects(), ["stop web-1", "start web-1 false", "start web-1 v1"]);
    assert_eq!(world.instances(), ["web-1 a 1 healthy", "web-2 b 1 healthy"]);
    let reason = world.status()["rollout"]["halt"]["reason"].to_string();
    assert!(reason.contains("web-1.swap: web-1 failed: false failed"), "{reason}");
    world.apply("v3", &in_place());
    world.pass(4);
    assert_eq!(world.status()["rollout"]["state"], "complete");
    world.assert_idle(2);
}

#[test]
fn a_newer_version_takes_over_from_one_that_hangs_and_auto_revert_restarts_nothing_else() {
    let spec = json!({"update": {"strategy": "inPlace", "autoRevert": true}});
    let world = World::with_web(&spec);
    world.apply("sick", &spec);
    world.pass(1);
    world.apply("false", &spec);
    world.pass(12);
    assert_eq!(world.status()["rollout"]["revert"]["to"], 1);
    assert_eq!(world.instances(), ["web-1 a 4 healthy", "web-2 b 4 healthy"]);
    assert!(!world.take_effects().contains(&"stop web-2".to_owned()));
}

#[test]
fn a_fixed_port_is_updated_in_place_only_if_no_node_has_it_free() {
    for (count, jobs) in [(1, 0), (2, 2)] {
        let spec = json!({"count": count, "ports": [{"name": "http", "port": 8080}]});
        let world = World::with_web(&spec);
        world.apply("v2", &spec);
        world.pass(4);
        assert_eq!(world.status()["rollout"]["state"], "complete");
        assert_eq!(world.jobs().len(), jobs);
    }
}

#[test]
fn a_failed_build_stops_nothing_and_a_new_instance_waits_for_its_build() {
    let built_by = |program: &str| json!({"count": 1, "task": {"build": {"command": [program]}}, "update": {"strategy": "inPlace"}});
    let world = World::new(&["a"]);
    world.apply("v1", &built_by("false"));
    world.pass(2);
    assert_eq!(world.instances(), ["web-1 a 1 failed"]);
    assert_eq!(world.status()["phase"], "degraded");
    world.apply("v1", &built_by("true"));
    world.pass(2);
    assert_eq!(
        world.take_effects(),
        ["start web-1.prepare false", "start web-1.prepare true", "start web-1 v1"]
    );
    world.apply("v2", &built_by("false"));
    world.pass(2);
    assert_eq!(world.take_effects(), ["start web-1.prepare false"]);
    assert_eq!(world.status()["rollout"]["state"], "halted");
}

#[test]
fn a_stop_lands_during_a_build_and_a_start_that_fails_keeps_both_errors() {
    let world = World::with_web(&in_place());
    world.apply(
        "v2",
        &json!({"task": {"build": {"command": ["slow"]}}, "update": {"strategy": "inPlace"}}),
    );
    world.settle();
    let stop = operate(&world, "stop", "web-1");
    world.settle();
    assert_eq!(world.result(&stop), "done");
    assert_eq!(world.jobs()[0], "update web-1 running");

    let world = World::new(&["a"]);
    world.apply("false", &json!({"count": 1}));
    world.settle();
    let restart = operate(&world, "restart", "web-1");
    world.settle();
    let error =
        "web-1.reconcile: it failed to start: false failed; and after a full stop: false failed";
    assert_eq!(world.job(&restart)["error"], error);
}

#[test]
fn cancel_in_each_state() {
    let world = World::with_web(&json!({"shutdownDelay": "10s"}));
    let cancel = |id: &str| world.call("jobs.cancel", json!({ "job": id }));
    let (running, queued) = (operate(&world, "stop", "web-1"), operate(&world, "restart", "web-1"));
    let unseen = operate(&world, "stop", "web-2");
    cancel(&unseen);
    world.settle();
    assert_eq!(world.job(&queued)["message"], format!("waiting for job {running}"));
    for id in [&queued, &running] {
        cancel(id);
        world.settle();
    }
    assert!([&unseen, &queued, &running].iter().all(|id| world.result(id) == "cancelled"));
    assert_eq!(cancel(&running)["cancelledBy"], "user/ada");
    world.pass(12);
    assert!(world.take_effects().is_empty());
    assert_eq!(world.status()["healthy"], 2);
    let done = operate(&world, "start", "web-1");
    world.settle();
    assert!(world.refusal("jobs.cancel", json!({ "job": done })).contains("has already ended"));
    world.assert_idle(2);
}

#[test]
fn drift_is_repaired_and_otherwise_a_resync_writes_nothing() {
    let world = World::with_web(&json!({}));
    let restart = operate(&world, "restart", "web-1");
    world.reconcile();
    // The stop is not interrupted, and nothing of this job starts the instance again.
    world.call("jobs.cancel", json!({ "job": restart }));
    world.pass(1);
    assert_eq!(world.jobs(), ["restart web-1 cancelled", "reconcile web-1 done"]);
    assert_eq!(world.status()["healthy"], 2);

    let rows = || {
        let view = world.bench.view();
        let all = view.tables().flat_map(|(table, _)| view.rows(table, &[], None));
        all.map(|(_, row)| row.stamp().modified_rev).collect::<Vec<_>>()
    };
    let (before, id) =
        (rows(), world.call("workloads.get", json!({"workload": "web"}))["id"].clone());
    world.bench.store.elect();
    world.bench.beat();
    world.bench.commit(|tx| {
        tx.enqueue(palisade_jobs::RUN_KIND, "/")?;
        Ok(tx.enqueue(palisade_workloads::RECONCILE_KIND, id.as_str().unwrap())?)
    });
    world.pass(1);
    assert_eq!(rows(), before);
}

#[test]
fn jobs_fail_when_their_instance_vanishes() {
    let world = World::with_web(&json!({"shutdownDelay": "60s"}));
    let jobs = [operate(&world, "stop", "web-1"), operate(&world, "restart", "web-1")];
    world.settle();
    world.call("workloads.remove", json!({"workload": "web"}));
    world.pass(6);
    for id in &jobs {
        assert_eq!(world.result(id), "failed");
        assert!(
            world.job(id)["error"]
                .as_str()
                .unwrap()
                .ends_with("was removed, replaced or has finished")
        );
    }
    world.assert_idle(0);
}

fn deploying() -> (World, String) {
    let spec = json!({"task": {"build": {"command": ["true"]}}, "update": {"strategy": "inPlace"}});
    let world = World::with_web(&spec);
    let id = world.submit(
        "workloads.deploy",
        json!({"workload": "web", "spec": World::web("v2", &spec), "approvals": 1}),
    );
    world.pass(1);
    assert_eq!(world.take_effects(), [""; 0], "no build runs before the approval");
    let approvals = world.call("approvals.list", json!({})).to_string();
    assert!(approvals.contains("deploy web (changes task.command): v2"), "{approvals}");
    assert_eq!(
        world.steps(&id)[2..],
        ["approve running", "commit queued", "fan-out queued", "undo queued"]
    );
    (world, id)
}

#[test]
fn an_approved_deploy_uses_what_it_built_and_fans_out() {
    let (world, id) = deploying();
    world.approve().unwrap();
    world.pass(5);
    assert_eq!(world.result(&id), "done");
    assert_eq!(
        world.take_effects(),
        [
            "start web-1.prepare true",
            "start web-2.prepare true",
            "stop web-1",
            "start web-1 v2",
            "stop web-2",
            "start web-2 v2"
        ]
    );
    assert_eq!(
        world.lines("jobs.list", json!({ "job": id }), &["/template"]),
        ["deploy", "update", "update"]
    );
}

#[test]
fn a_deploy_without_approvals_follows_the_version_that_it_applied() {
    let world = World::new(&["a", "b"]);
    let deploy = |program: &str| {
        let input = json!({"workload": "web", "spec": World::web(program, &in_place())});
        let id = world.submit("workloads.deploy", input);
        world.pass(10);
        world.result(&id)
    };
    assert_eq!(deploy("v1"), "done");
    assert_eq!(world.status()["healthy"], 2);
    assert_eq!(deploy("false"), "failed");
}

#[test]
fn a_deploy_fails_with_its_resize_although_an_earlier_rollout_is_complete() {
    let world = World::new(&["a", "b"]);
    for (program, cpu, result) in
        [("v1", 1.0, "done"), ("rigid", 1.0, "done"), ("rigid", 1.5, "failed")]
    {
        let spec = World::web(program, &json!({"resources": {"cpumem": {"cpu-request": cpu}}}));
        let id = world.submit("workloads.deploy", json!({"workload": "web", "spec": spec}));
        world.pass(10);
        assert_eq!(world.result(&id), result, "{program} with {cpu} CPUs");
    }
}

#[test]
fn a_cancelled_rejected_or_overtaken_deploy_changes_nothing() {
    let (world, id) = deploying();
    world.call("jobs.cancel", json!({ "job": id }));
    world.settle();
    let refusal = world.approve().unwrap_err().detail;
    assert!(
        refusal.ends_with(&format!("is withdrawn and cannot be approved: job {id} was cancelled")),
        "{refusal}"
    );
    assert_eq!(world.result(&id), "cancelled");
    assert_eq!(world.job(&id)["message"], "approve: the job was cancelled");
    let view = world.bench.view();
    assert_eq!(view.events(1).filter(|(_, event)| &*event.kind == "approval.withdrawn").count(), 1);

    let (world, id) = deploying();
    let approval = world.call("approvals.list", json!({}))[0]["id"].clone();
    world
        .bench
        .request("approvals.reject", json!({ "approval": approval }))
        .by(&palisade_testing::admin("user/bob"))
        .send()
        .unwrap();
    world.pass(1);
    assert_eq!(world.result(&id), "failed");
    assert_eq!(world.instances(), ["web-1 a 1 healthy", "web-2 b 1 healthy"]);

    let (world, id) = deploying();
    world.apply("v3", &json!({}));
    world.approve().unwrap();
    world.pass(2);
    let error = world.job(&id)["error"].to_string();
    assert!(error.contains("the plan is stale: web was changed"), "{error}");
}

#[test]
#[ignore = "slow; runs nightly"]
fn a_thousand_instances_restart_in_one_job() {
    let world = World::new(&["a", "b", "c"]);
    world.apply("v1", &json!({"count": 1000, "shutdownDelay": "1ms"}));
    world.settle();
    world.take_effects();
    assert_eq!(world.status()["healthy"], 1000, "{}", world.status());
    let restart = world.submit("instances.restart", json!({"workload": "web"}));
    world.pass(1);
    assert_eq!(world.job(&restart)["steps"]["done"], 5000);
    assert_eq!(world.take_effects().len(), 2000);
    world.assert_idle(1000);
}
