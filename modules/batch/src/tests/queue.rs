//! Tasks without a node: quotas, priorities, interruptions, and what users see of the wait.

use std::sync::Arc;

use palisade_contract::{Module, Result};
use palisade_jobs::{JobsModule, process::stuck_jobs};
use palisade_metrics::{Collectors, Samples};
use serde_json::{Value, json};

use super::world::{Kills, World};

/// One node of 4 CPUs, and the tenant `acme`.
fn with_quotas(quotas: &Value) -> World {
    let world = World::new(&["a"]);
    world.call("tenants.create", json!({"name": "acme", "quotas": quotas}));
    world
}

/// A pipeline of `acme` with copies of a task that takes some CPUs and runs until it is stopped.
fn sweep(name: &str, count: u32, cpus: f64) -> Value {
    let resources = json!({"cpumem": {"cpu-request": cpus}});
    let step =
        json!({"name": "t", "count": count, "resources": resources, "task": {"command": ["slow"]}});
    json!({"name": name, "tenant": "acme", "steps": [step]})
}

fn with_priority(mut pipeline: Value, priority: i64) -> Value {
    pipeline["priority"] = json!(priority);
    pipeline
}

fn interruptible(mut pipeline: Value) -> Value {
    pipeline["steps"][0]["interruptible"] = json!(true);
    pipeline
}

impl World {
    /// Submits a pipeline, and lets a second pass so that the next one is younger.
    fn start(&self, pipeline: Value) -> String {
        let id = self.submit("jobs.run", pipeline);
        self.pass(1);
        id
    }

    fn cancel(&self, id: &str) {
        self.call("jobs.cancel", json!({ "job": id }));
        self.pass(1);
    }

    fn step(&self, id: &str, at: usize) -> Value {
        self.call("jobs.steps", json!({ "job": id }))[at].clone()
    }

    /// How many tasks of a job have a node.
    fn placed(&self, id: &str) -> u64 {
        let job = self.job(id);
        job["steps"]["running"].as_u64().unwrap() - job["queue"]["waiting"].as_u64().unwrap_or(0)
    }

    fn set_quotas(&self, quotas: &Value) {
        self.call("tenants.update", json!({"tenant": "acme", "quotas": quotas}));
        self.pass(6);
    }

    fn warnings(&self) -> Vec<String> {
        let found = JobsModule::default().self_check(&self.bench.context, &self.bench.view());
        found.unwrap().into_iter().map(|finding| finding.message).collect()
    }

    fn scrape(&self) -> Samples {
        let view = self.bench.view();
        let collectors = self.bench.context.service::<Collectors>().unwrap();
        collectors.collect(view.clone(), view.clock().wall_ms, true)
    }
}

#[test]
fn a_pipeline_larger_than_the_quota_runs_to_its_end_whenever_the_leader_changes() {
    for kills in [Kills::Never, Kills::BeforeCommit, Kills::AfterCommit] {
        let world = with_quotas(&json!({"cpu": 2}));
        world.kills.set(kills);
        let mut pipeline = sweep("p", 7, 1.0);
        pipeline["steps"][0]["task"]["command"] = json!(["true"]);
        let id = world.submit("jobs.run", pipeline);
        world.settle();
        assert_eq!(world.result(&id), "done", "{kills:?}");
        assert_eq!(world.take_effects().len(), 7);
        world.assert_idle(0);
        for table in ["tenant_charges", "job_processes#at-quota", "job_processes#charged"] {
            assert_eq!(world.bench.view().count(table), 0, "{table}");
        }
    }
}

#[test]
fn free_quota_goes_to_the_highest_priority_and_then_to_the_job_that_has_least() {
    let world = with_quotas(&json!({"instances": 2}));
    let large = world.start(sweep("large", 20, 0.1));
    let small = world.start(sweep("small", 20, 0.1));
    let urgent = world.start(with_priority(sweep("urgent", 2, 0.1), 5));
    let placed = || [&large, &small, &urgent].map(|id| world.placed(id));
    assert_eq!(placed(), [2, 0, 0]);
    for (quota, expected) in [(4, [2, 0, 2]), (5, [2, 1, 2]), (7, [3, 2, 2]), (10, [4, 4, 2])] {
        world.set_quotas(&json!({ "instances": quota }));
        assert_eq!(placed(), expected, "with {quota} instances");
    }
    assert!(world.take_effects().iter().all(|effect| effect.starts_with("start")));
}

#[test]
fn one_task_does_not_wait_for_a_whole_sweep_under_a_quota_of_one() {
    let world = with_quotas(&json!({"instances": 1}));
    let holder = world.start(sweep("holder", 1, 1.0));
    for (name, count) in [("sweep", 10), ("one", 1)] {
        let mut pipeline = sweep(name, count, 1.0);
        pipeline["steps"][0]["task"]["command"] = json!(["true"]);
        world.start(pipeline);
    }
    world.take_effects();
    world.cancel(&holder);
    let effects = world.take_effects();
    let turn = effects.iter().position(|effect| effect == "start one.t.0 true");
    assert!(turn.is_some_and(|turn| turn <= 3), "{effects:?}");
}

#[test]
fn the_cost_of_waiting_at_the_quota_does_not_depend_on_the_number_of_tasks() {
    let cost = |count| {
        let world = with_quotas(&json!({"instances": 1}));
        let id = world.start(sweep("p", count, 1.0));
        let (before, steps) = (world.bench.view(), world.call("jobs.steps", json!({ "job": id })));
        world.pass(20);
        assert_eq!(world.call("jobs.steps", json!({ "job": id })), steps);
        assert_eq!(world.bench.view().count("job_wakes"), 0);
        world.bench.view().applied().index - before.applied().index
    };
    assert_eq!(cost(2), cost(300));
}

#[test]
fn a_task_that_alone_exceeds_the_quota_is_refused_or_fails() {
    let world = with_quotas(&json!({"cpu": 2}));
    let refusal = world.refusal("jobs.run", sweep("p", 1, 3.0));
    assert!(refusal.starts_with("QUOTA_EXCEEDED the task cannot run even alone"), "{refusal}");

    world.start(sweep("first", 1, 1.0));
    let waiting = world.start(sweep("p", 1, 2.0));
    world.set_quotas(&json!({"cpu": 1}));
    let mut schedule = sweep("often", 1, 2.0);
    schedule["schedule"] = json!({"cron": "* * * * * *"});
    world.call("schedules.apply", schedule);
    world.pass(1);
    let run = world.call("schedules.get", json!({"name": "often", "tenant": "acme"}));
    for id in [waiting.as_str(), run["lastJob"].as_str().unwrap()] {
        assert_eq!(world.result(id), "failed");
        let error = world.job(id)["error"].to_string();
        assert!(error.contains("cannot run even alone") && error.contains("1 allowed"), "{error}");
    }
}

#[test]
fn small_tasks_do_not_take_the_quota_that_the_first_one_waits_for() {
    let world = with_quotas(&json!({"cpu": 2}));
    let holder = world.start(sweep("holder", 1, 1.0));
    let large = world.start(sweep("large", 1, 2.0));
    let small = world.start(sweep("small", 1, 1.0));
    assert_eq!([world.placed(&large), world.placed(&small)], [0, 0]);
    world.cancel(&holder);
    assert_eq!([world.placed(&large), world.placed(&small)], [1, 0]);
}

#[test]
fn a_task_for_which_workloads_leave_no_quota_is_reported_and_blocks_nobody() {
    let world = with_quotas(&json!({"cpu": 2}));
    let resources = json!({"cpumem": {"cpu-request": 1}});
    world.apply("v1", &json!({"tenant": "acme", "count": 1, "resources": resources}));
    let large = world.start(sweep("large", 1, 2.0));
    let small = world.start(sweep("small", 2, 1.0));
    assert_eq!([world.placed(&large), world.placed(&small)], [0, 1]);
    let warnings = world.warnings().concat();
    assert!(warnings.contains(&large) && !warnings.contains(&small), "{warnings}");
    let queue = world.job(&large)["queue"].clone();
    assert_eq!((&queue["rule"], &queue["position"]), (&json!("quota"), &Value::Null));
    assert!(queue["reason"].as_str().unwrap().contains("cpu: 2 used"), "{queue}");
}

#[test]
fn a_task_that_fits_no_node_takes_quota_only_when_it_gets_one() {
    let world = with_quotas(&json!({"instances": 1}));
    let unfit = world.start(with_priority(sweep("unfit", 2, 64.0), 9));
    let one = world.start(sweep("one", 1, 1.0));
    assert_eq!(world.placed(&one), 1);

    world.bench.node("large", 256_000, 4 << 30);
    world.bench.change_node("large", &[palisade_capacity::NODES_KIND], |node| {
        node.facts.drivers = vec!["process".to_owned(), "process.v2".to_owned()];
    });
    world.pass(1);
    assert_eq!(world.placed(&unfit), 0);
    assert_eq!(world.job(&unfit)["queue"]["rule"], "quota");
    world.cancel(&one);
    assert_eq!((world.placed(&unfit), world.step(&unfit, 0)["attempts"].clone()), (1, json!(1)));
}

#[test]
fn tasks_that_wait_in_a_full_pool_leave_their_quota_to_work_for_an_idle_one() {
    let world = World::new(&["a", "b"]);
    world
        .bench
        .change_node("b", &[palisade_capacity::NODES_KIND], |node| node.pool = "idle".to_owned());
    world.call("tenants.create", json!({"name": "acme", "quotas": {"cpu": 3}}));
    let mut filler = sweep("filler", 1, 4.0);
    filler["tenant"] = json!("");
    let filler = world.start(filler);
    let stuck = world.start(sweep("stuck", 5, 1.0));
    let mut elsewhere = sweep("elsewhere", 3, 1.0);
    elsewhere["steps"][0]["pool"] = json!("idle");
    let elsewhere = world.start(elsewhere);
    assert_eq!(world.placed(&elsewhere), 2);
    world.pass(10);
    assert_eq!(world.placed(&elsewhere), 3);

    world.cancel(&elsewhere);
    world.cancel(&filler);
    assert_eq!(world.placed(&stuck), 3);
    let steps = world.lines("jobs.steps", json!({ "job": stuck }), &["/state", "/attempts"]);
    assert_eq!(steps[..5], ["running 1"; 5]);
}

#[test]
fn only_an_interruptible_task_gives_way_to_a_higher_priority() {
    // First the quota is full, and then the node.
    for quotas in [json!({"cpu": 4}), json!({})] {
        let world = with_quotas(&quotas);
        world.start(sweep("firm", 1, 2.0));
        let low = world.start(interruptible(sweep("low", 1, 2.0)));
        let peer = world.start(sweep("peer", 1, 2.0));
        world.take_effects();
        world.cancel(&peer);
        let high = world.start(with_priority(sweep("high", 2, 2.0), 1));
        world.pass(15);
        assert_eq!(world.take_effects(), ["stop low.t.0", "start high.t.0 slow"], "{quotas}");
        world.cancel(&high);
        assert_eq!(world.take_effects(), ["stop high.t.0", "start low.t.0 slow"], "{quotas}");
        let step = world.step(&low, 0);
        let why = step["output"]["interruption"].as_str().unwrap();
        assert!(why.starts_with("attempt 1 was interrupted, because "), "{why}");
        assert_eq!(step["attempts"], 2);
    }
}

#[test]
fn a_priority_displaces_neither_workloads_nor_other_tenants() {
    let world = with_quotas(&json!({}));
    world.apply("v1", &json!({"resources": {"cpumem": {"cpu-request": 1}}}));
    let mut other = interruptible(sweep("other", 1, 2.0));
    world.call("tenants.create", json!({"name": "beta"}));
    other["tenant"] = json!("beta");
    world.start(other);
    world.take_effects();
    let id = world.start(with_priority(sweep("p", 1, 4.0), 1_000_000));
    world.pass(15);
    assert_eq!((world.placed(&id), world.take_effects()), (0, vec![]));
}

#[test]
fn a_drain_interrupts_only_tasks_that_allow_it_and_uses_no_retry() {
    let world = World::new(&["a", "b"]);
    let step = |name, interruptible| json!({"name": name, "interruptible": interruptible, "retries": 1, "task": {"command": ["slow"]}});
    world.bench.nodes.change("b", |node| node.schedulable = false);
    let id = world.start(json!({"name": "p", "steps": [step("soft", true), step("firm", false)]}));
    world.bench.nodes.change("b", |node| node.schedulable = true);
    let plan = world.call("nodes.drainPlan", json!({"node": "a"}));
    let actions = plan["items"].as_array().unwrap().iter();
    let actions =
        Vec::from_iter(actions.map(|item| format!("{} {}", item["name"], item["action"])));
    assert!(actions.contains(&r#""p.soft" "stop""#.to_owned()), "{actions:?}");

    world.submit("nodes.drain", json!({"node": "a"}));
    world.pass(3);
    let steps = world.lines("jobs.steps", json!({ "job": id }), &["/attempts", "/message"]);
    assert_eq!(steps, ["2 running on b", "1 running on a"]);

    // The loss of its node is its first failure, so it still has its retry.
    world.disconnect("b", palisade_contract::node::NodePhase::Lost);
    world.pass(8);
    let soft = world.step(&id, 0);
    assert_eq!((&soft["state"], &soft["attempts"]), (&json!("running"), &json!(3)), "{soft}");
}

#[test]
fn a_waiting_task_shows_its_reason_and_its_place_and_the_wait_is_recorded() {
    let world = with_quotas(&json!({}));
    let holder = world.start(sweep("holder", 1, 4.0));
    let id = world.start(sweep("p", 2, 4.0));
    let (job, second) = (world.job(&id), world.step(&id, 1));
    assert_eq!((&job["state"], &job["queue"]["waiting"]), (&json!("running"), &json!(2)));
    assert_eq!((&job["queue"]["since"], &job["queue"]["position"]), (&job["startedAt"], &json!(1)));
    assert_eq!(world.call("jobs.list", json!({}))[1]["queue"], job["queue"]);
    assert!(second["queue"]["reason"].as_str().unwrap().starts_with("no node has capacity: a: "));
    assert!(second["queue"]["rule"].is_string(), "{second}");
    assert!(second["message"].as_str().unwrap().contains("; number 2 in the queue: "), "{second}");
    assert_eq!(world.warnings(), [""; 0]);

    world.pass(9);
    world.cancel(&holder);
    let queue = world.job(&id)["queue"].clone();
    assert_eq!((&queue["waiting"], &queue["since"]), (&json!(1), &Value::Null));
    assert!((10_000..11_000).contains(&queue["waitedMs"].as_u64().unwrap()), "{queue}");
    assert_eq!(world.step(&id, 2)["queue"]["waitedMs"], queue["waitedMs"]);
    world.cancel(&id);
    assert_eq!(world.job(&id)["queue"]["waiting"], 0);
}

#[test]
fn a_task_that_fits_no_node_is_reported_until_it_is_cancelled() {
    let world = World::with_module(&["a"], Arc::new(Metrics));
    world.call("tenants.create", json!({"name": "acme"}));
    let age = || world.scrape().value("palisade_instances_oldest_pending_age_seconds", &[]);
    let id = world.start(sweep("p", 1, 64.0));
    world.pass(4);
    assert!(world.warnings().concat().ends_with(&id));
    assert!(age() >= Some(5.0), "{:?}", age());
    world.cancel(&id);
    assert!(stuck_jobs(&world.bench.context, &world.bench.view()).unwrap().is_empty());
    assert_eq!(age(), Some(0.0));
}

#[test]
fn tasks_that_wait_at_the_quota_take_turns_with_their_volume() {
    let world = with_quotas(&json!({"instances": 2}));
    let holder = world.start(sweep("holder", 2, 1.0));
    let mut pipeline = sweep("p", 1, 1.0);
    pipeline["steps"][0]["task"]["mounts"] = json!([{"volume": "data", "path": "data"}]);
    let [first, second, third] = [(); 3].map(|()| world.start(pipeline.clone()));
    world.cancel(&third);
    world.cancel(&holder);
    assert_eq!([world.placed(&first), world.placed(&second)], [1, 0]);
    let reason = world.step(&second, 0)["queue"]["reason"].to_string();
    assert!(reason.contains("another task uses volume"), "{reason}");
    world.cancel(&first);
    world.pass(2);
    assert_eq!((world.placed(&second), world.step(&second, 0)["attempts"].clone()), (1, json!(1)));
}

#[test]
fn a_rerun_keeps_the_priority() {
    let world = with_quotas(&json!({"instances": 1}));
    let high = world.start(with_priority(sweep("high", 1, 1.0), 1));
    world.cancel(&high);
    world.start(interruptible(sweep("low", 1, 1.0)));
    let rerun = world.submit("jobs.rerun", json!({ "job": high }));
    world.pass(1);
    assert_eq!(world.placed(&rerun), 1);
}

#[test]
fn bad_priorities_and_interruptible_clients_are_refused() {
    let world = with_quotas(&json!({}));
    let refusal = world.refusal("jobs.run", with_priority(sweep("p", 1, 1.0), 1_000_001));
    assert!(refusal.contains("/priority: must be at most 1000000"), "{refusal}");
    let mut attached = interruptible(sweep("p", 1, 1.0));
    attached["steps"][0]["attach"] = json!({});
    let refusal = world.refusal("jobs.run", attached);
    assert!(refusal.contains("/steps/0/interruptible: cannot be used with attach"), "{refusal}");
}

/// Provides the collectors before the other modules start.
struct Metrics;

impl Module for Metrics {
    fn name(&self) -> &'static str {
        "metrics"
    }

    fn start<'a>(
        &'a self,
        cx: &'a palisade_contract::Context,
    ) -> futures::future::BoxFuture<'a, Result<()>> {
        Box::pin(futures::future::ready(cx.provide(Arc::new(Collectors::default()))))
    }
}

#[test]
fn metrics_name_the_tenant_and_the_schedule_and_keep_its_last_success() {
    let world = World::with_module(&["a"], Arc::new(Metrics));
    world.call("tenants.create", json!({"name": "acme"}));
    let labels = [("tenant", "acme"), ("schedule", "s")];
    let value = |name| world.scrape().value(name, &labels).unwrap();
    let success = || value("palisade_schedule_last_success_timestamp_seconds");
    let failing = || value("palisade_schedule_failing") > 0.0;
    let apply = |program: &str, overlap: &str| {
        let steps = json!([{"name": "t", "task": {"command": [program]}}]);
        let schedule = json!({"cron": "* * * * * *", "overlap": overlap});
        world.call(
            "schedules.apply",
            json!({"name": "s", "tenant": "acme", "schedule": schedule, "steps": steps}),
        );
    };
    apply("true", "skip");
    assert!(success() < 1.0 && !failing());
    world.pass(1);
    let succeeded = success();
    assert!(succeeded > 0.0 && !failing());

    // More runs fail than the schedule remembers.
    apply("false", "skip");
    world.pass(12);
    assert_eq!((success(), failing()), (succeeded, true));
    assert!(value("palisade_jobs_last_failure_timestamp_seconds") > succeeded);
    let failed = [labels[0], labels[1], ("state", "failed")];
    assert_eq!(world.scrape().value("palisade_jobs_by_tenant", &failed), Some(12.0));
    assert_eq!(world.scrape().value("palisade_jobs", &[("state", "failed")]), Some(12.0));

    // A run hangs, so the later ones are skipped, or hang too.
    for overlap in ["skip", "allow"] {
        apply("true", "allow");
        world.pass(1);
        assert!(!failing());
        apply("slow", overlap);
        world.pass(3);
        assert!(failing(), "{overlap}");
    }
    world.call("schedules.pause", json!({"name": "s", "tenant": "acme"}));
    assert!(!failing());
}
