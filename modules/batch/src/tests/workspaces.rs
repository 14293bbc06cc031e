//! The volumes that the steps of a pipeline share: the workspace of a run, and those with `shared: true`.

use palisade_contract::{Module, harms::HarmKind, removal::Removable};
use palisade_state::Tx;
use serde_json::{Value, json};

use super::world::World;

const DAY_MS: u64 = 24 * 3_600_000;

/// A cluster whose nodes support shared volumes.
pub(super) fn cluster(nodes: &[&'static str]) -> World {
    let world = World::new(nodes);
    for name in nodes {
        let drivers = ["process.v3", "process.v4"].map(str::to_owned);
        world.bench.nodes.change(name, |node| node.facts.drivers.extend(drivers));
    }
    world
}

/// A step that mounts the workspace, and waits for the steps `after`.
pub(super) fn step(name: &str, program: &str, after: &[&str]) -> Value {
    json!({"name": name, "after": after, "workspace": "work", "task": {"command": [program]}})
}

/// A step that mounts a volume with `shared: true`.
pub(super) fn sharing(name: &str, program: &str, volume: &str) -> Value {
    let mount = json!({"volume": volume, "shared": true, "path": "data"});
    json!({"name": name, "task": {"command": [program], "mounts": [mount]}})
}

fn run(world: &World, steps: &[Value]) -> String {
    let job = world.submit("jobs.run", json!({"name": "etl", "steps": steps}));
    world.pass(3);
    job
}

fn rerun(world: &World, job: &str) -> String {
    let job = world.submit("jobs.rerun", json!({ "job": job }));
    world.pass(1);
    job
}

fn cancel(world: &World, job: &str) {
    world.call("jobs.cancel", json!({ "job": job }));
    world.pass(1);
}

/// The names of the volumes that are not being deleted.
fn volumes(world: &World) -> Vec<String> {
    let lines = world.lines("volumes.list", json!({}), &["/name", "/state"]);
    let kept = lines.iter().filter(|line| !line.ends_with(" deleting"));
    let mut names = Vec::from_iter(kept.map(|line| line.split(' ').next().unwrap().to_owned()));
    names.sort();
    names
}

fn workspace(job: &str) -> String {
    format!("WORKSPACE-etl_{job}")
}

fn pass_days(world: &World, days: u64) {
    for _ in 0..days {
        world.bench.advance(DAY_MS);
        world.settle();
    }
}

#[test]
fn each_run_has_one_workspace_which_ties_its_tasks_to_one_node() {
    let world = cluster(&["a", "b", "c"]);
    let steps =
        [step("first", "true", &[]), step("x", "slow", &["first"]), step("y", "slow", &["first"])];
    let first = run(&world, &steps);
    let second = run(&world, &steps);

    assert_eq!(volumes(&world), [workspace(&first), workspace(&second)]);
    for job in [first, second] {
        let mut nodes = world.lines("jobs.steps", json!({ "job": job }), &["/node"]);
        nodes.dedup();
        assert_eq!(nodes.len(), 1, "{nodes:?}");
    }
    let started = world.take_effects().into_iter().filter(|effect| effect.ends_with(" slow"));
    assert_eq!(started.count(), 4);
}

#[test]
fn the_workspace_of_a_run_that_succeeds_goes_to_the_trash() {
    let world = cluster(&["a"]);
    let job = run(&world, &[step("extract", "true", &[]), step("load", "true", &["extract"])]);
    assert_eq!(world.result(&job), "done");
    assert_eq!(volumes(&world), [""; 0]);

    let view = world.bench.view();
    let volume = palisade_workloads::volume_users::find(&view, &workspace(&job), None).unwrap();
    assert!(!volume.value.deletion.unwrap().purges);
}

#[test]
fn a_rerun_gets_the_workspace_and_none_can_follow_its_success() {
    let world = cluster(&["a"]);
    let mut load = step("load", "true", &["extract"]);
    load["resources"] = json!({"cpumem": {"cpu-request": 3}});
    world.apply("v1", &json!({"count": 1, "resources": {"cpumem": {"cpu-request": 3}}}));
    let first = run(&world, &[step("extract", "true", &[]), load]);
    cancel(&world, &first);
    let ids = world.lines("volumes.list", json!({}), &["/id"]);

    let second = rerun(&world, &first);
    assert_eq!(world.lines("volumes.list", json!({}), &["/id"]), ids);
    let refusal = world.refusal("jobs.rerun", json!({ "job": first }));
    assert!(refusal.contains(&format!("job {second}, which has not ended")), "{refusal}");

    world.call("workloads.remove", json!({"workload": "web"}));
    world.pass(5);
    assert_eq!(world.result(&second), "done");
    assert_eq!(volumes(&world), [""; 0]);
    let refusal = world.refusal("jobs.rerun", json!({ "job": first }));
    assert!(refusal.contains("which succeeded"), "{refusal}");
}

#[test]
fn a_workspace_stays_until_the_failed_job_and_its_reruns_have_left_the_history() {
    let world = cluster(&["a"]);
    let first = run(&world, &[step("extract", "true", &[]), step("load", "false", &["extract"])]);
    world.bench.advance(DAY_MS / 2);
    let second = rerun(&world, &first);
    assert_eq!(world.result(&second), "failed");
    assert_eq!(volumes(&world), [workspace(&first)]);

    // The history keeps the latest jobs whatever their age.
    for _ in 0..6 {
        world.call(
            "jobs.run",
            json!({"name": "p", "steps": [{"name": "a", "task": {"command": ["false"]}}]}),
        );
        world.settle();
    }
    let is_kept = |job: &str| world.bench.call("jobs.get", json!({ "job": job })).is_ok();
    for _ in 0..40 {
        world.bench.advance(DAY_MS / 4);
        world.settle();
        if is_kept(&second) {
            assert_eq!(volumes(&world), [workspace(&first)]);
        }
    }
    pass_days(&world, 1);
    assert!(!is_kept(&second));
    assert_eq!(volumes(&world), [""; 0]);
    assert_eq!(world.bench.view().count("batch_workspaces"), 0);
}

#[test]
fn a_workspace_cannot_be_removed_while_its_run_needs_it_and_no_rerun_follows_its_removal() {
    let world = cluster(&["a"]);
    let pause = json!({"name": "pause", "after": ["extract"], "task": {"command": ["slow"]}});
    let job = run(&world, &[step("extract", "true", &[]), pause, step("load", "true", &["pause"])]);
    let name = workspace(&job);
    let dependents = || {
        let mut tx = Tx::new(world.bench.view());
        let volume = Removable::Volume { tenant: "", name: &name };
        crate::BatchModule.dependents(&world.bench.context, &mut tx, volume).unwrap().len()
    };
    assert_eq!(dependents(), 1);

    cancel(&world, &job);
    assert_eq!(dependents(), 0);
    world.call("volumes.remove", json!({ "volume": name }));
    let refusal = world.refusal("jobs.rerun", json!({ "job": job }));
    assert!(refusal.contains("was deleted"), "{refusal}");
}

#[test]
fn a_workspace_is_checked_at_the_submit() {
    let world = cluster(&["a"]);
    let refusal = |steps: Value| world.refusal("jobs.run", json!({"name": "etl", "steps": steps}));
    let changed = |field: &str, value: Value| {
        let mut step = step("b", "true", &[]);
        step[field] = value;
        step
    };

    let absolute = refusal(json!([changed("workspace", json!("/work"))]));
    assert!(absolute.contains("/steps/0/workspace: must be a relative path"), "{absolute}");
    let task = json!({"command": ["true"], "mounts": [{"volume": "data", "path": "work"}]});
    let overlapping = refusal(json!([changed("task", task)]));
    assert!(overlapping.contains("/steps/0/workspace: overlaps"), "{overlapping}");
    let apart = refusal(json!([step("a", "true", &[]), changed("pool", json!("gpu"))]));
    assert!(apart.contains("/steps/1/pool: must be that of step \"a\""), "{apart}");
}

#[test]
fn a_shared_volume_belongs_to_its_pipeline() {
    let world = cluster(&["a"]);
    let steps = [sharing("extract", "true", "work"), sharing("load", "true", "work")];
    run(&world, &steps);
    run(&world, &steps);
    world.call("jobs.run", json!({"name": "logs", "steps": steps}));
    run(&world, &[sharing("extract", "true", "shop_uploads")]);
    assert_eq!(volumes(&world), ["PIPELINE-etl_work", "PIPELINE-logs_work", "shop_uploads"]);
}

#[test]
fn a_submit_that_would_leave_data_under_the_name_of_a_step_is_refused() {
    let world = cluster(&["a"]);
    let steps = [sharing("extract", "true", "work")];
    run(&world, &[sharing("extract", "true", "extract_work")]);

    let pipeline = json!({"name": "etl", "steps": steps});
    let error = world.bench.call("jobs.run", pipeline.clone()).unwrap_err();
    let hint = format!("{:?}", error.hint);
    assert!(hint.contains("`volume: extract_work`") && hint.contains("strand-data"), "{hint}");
    run(&world, &[sharing("extract", "true", "extract_work")]);
    assert_eq!(volumes(&world), ["extract_work"]);

    world.bench.request("jobs.run", pipeline).allowing(HarmKind::StrandData).send().unwrap();
    world.pass(1);
    run(&world, &steps);
    assert_eq!(volumes(&world), ["PIPELINE-etl_work", "extract_work"]);
}

#[test]
fn a_stored_schedule_and_a_rerun_keep_their_volumes_until_the_mounts_change() {
    let world = cluster(&["a"]);
    let schedule =
        |steps: &[Value]| json!({"name": "etl", "schedule": {"cron": "@daily"}, "steps": steps});
    let steps = [sharing("extract", "false", "work")];
    world.call("schedules.apply", schedule(&steps));
    // Release 0.7.0 stored the short name.
    world.bench.rewrite_rows(crate::schedule::SCHEDULES.name(), |row| {
        row["pipeline"]["steps"][0]["task"]["mounts"][0]["volume"] = json!("work");
    });
    let failed = run(&world, &steps);

    rerun(&world, &failed);
    run(&world, &steps);
    world.call("schedules.apply", schedule(&[sharing("extract", "true", "work")]));
    pass_days(&world, 1);
    assert_eq!(volumes(&world), ["extract_work"]);

    let longer = schedule(&[sharing("extract", "true", "work"), sharing("load", "true", "work")]);
    let refusal = world.refusal("schedules.apply", longer.clone());
    assert!(refusal.contains("its data is in extract_work"), "{refusal}");
    let request = world.bench.request("schedules.apply", longer.clone());
    request.allowing(HarmKind::StrandData).send().unwrap();
    world.call("schedules.apply", longer);
}
