//! Sweeps, outputs, retries by exit code and deadlines.

use std::collections::BTreeSet;

use palisade_contract::node::NodePhase;
use serde_json::{Value, json};

use super::world::{Kills, World};

fn step(name: &str, command: &[&str], more: Value) -> Value {
    let mut step = json!({"name": name, "task": {"command": command}});
    step.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    step
}

fn cpus(count: u32) -> Value {
    json!({"cpumem": {"cpu-request": count}})
}

impl World {
    fn run_steps(&self, steps: &[Value]) -> String {
        let id = self.submit("jobs.run", json!({"name": "p", "slots": {"all": 4}, "steps": steps}));
        self.settle();
        id
    }

    /// The tasks that runners have ended since the last call, in their order.
    fn ran(&self) -> Vec<String> {
        self.take_effects()
            .iter()
            .filter_map(|line| Some(line.strip_prefix("run ")?.to_owned()))
            .collect()
    }

    fn copies(&self, id: &str) -> Value {
        self.job(id)["sweeps"][0]["copies"].clone()
    }

    fn listed(&self, id: &str, filter: &Value, pointers: &[&str]) -> Vec<String> {
        let mut input = filter.clone();
        input["job"] = id.into();
        self.lines("jobs.steps", input, pointers)
    }
}

#[test]
fn each_copy_runs_once_in_few_entries_and_little_space() {
    let world = World::with_runners(&["a", "b"]);
    let before = world.bench.view().applied().index;
    let id = world.run_steps(&[step("t", &["true"], json!({"count": 10_000, "slot": "all"}))]);
    assert_eq!(world.result(&id), "done");
    let ran = world.ran();
    assert_eq!((ran.len(), BTreeSet::from_iter(&ran).len()), (10_000, 10_000));

    let view = world.bench.view();
    assert!(view.applied().index - before < 500, "{}", view.applied().index - before);
    let bytes: usize = view.rows("job_results", &[], None).map(|(_, row)| row.value().len()).sum();
    assert!(bytes < 35 * 10_000, "{bytes}");
    assert_eq!((view.count("job_processes"), view.count("job_steps")), (0, 1));
    assert_eq!(world.job(&id)["steps"]["done"], 10_001);
    let last = world.listed(
        &id,
        &json!({"step": "t.9999"}),
        &["/id", "/state", "/attempts", "/output/exitCode"],
    );
    assert_eq!(last, ["09999 done 1 0"]);
    world.assert_idle(0);
}

#[test]
fn a_new_leader_loses_and_repeats_no_copy() {
    for kills in [Kills::BeforeCommit, Kills::AfterCommit] {
        let world = World::with_runners(&["a", "b"]);
        world.kills.set(kills);
        let id = world.run_steps(&[step(
            "t",
            &["flaky"],
            json!({"count": 300, "slot": "all", "retries": 1}),
        )]);
        world.pass(3);
        assert_eq!(world.result(&id), "done");
        let ran = world.ran();
        assert_eq!((ran.len(), BTreeSet::from_iter(&ran).len()), (600, 300));
        world.assert_idle(0);
    }
}

#[test]
fn a_failed_sweep_counts_its_reasons_and_a_rerun_repeats_only_the_failures() {
    for world in [World::with_runners(&["a"]), World::new(&["a"])] {
        let id = world.run_steps(&[
            step("t", &["odd"], json!({"count": 6})),
            step("next", &["true"], json!({"after": ["t"]})),
        ]);
        assert_eq!(world.result(&id), "failed");
        let job = world.job(&id);
        assert_eq!((&job["steps"]["failed"], &job["steps"]["cancelled"]), (&json!(3), &json!(2)));
        assert_eq!(job["sweeps"][0]["failedIndexes"], json!([1, 3, 5]));
        assert_eq!(job["sweeps"][0]["reasons"][0]["count"], 3);
        let failed = world.listed(&id, &json!({"copies": "failed"}), &["/name", "/state"]);
        assert_eq!(
            failed,
            ["t.1 failed", "t.3 failed", "t.5 failed", "t cancelled", "next cancelled"]
        );

        let mut last = id.clone();
        for _ in 0..2 {
            last = world.submit("jobs.rerun", json!({ "job": last }));
            world.settle();
            let copies = world.listed(&last, &json!({"step": "t"}), &["/state", "/attempts"]);
            assert_eq!(copies[..2], ["done 0", "failed 1"]);
            let message = world.listed(&last, &json!({"step": "t.0"}), &["/message"]);
            assert_eq!(message, [format!("succeeded in job {id}")]);
        }
        world.assert_idle(0);
    }
}

#[test]
fn each_granted_copy_on_a_lost_node_uses_an_attempt() {
    let world = World::with_runners(&["a", "b"]);
    world.pace.set(Some(10));
    let id = world.run_steps(&[step(
        "t",
        &["true"],
        json!({"count": 400, "retries": 1, "resources": cpus(4)}),
    )]);
    world.disconnect("b", NodePhase::Lost);
    world.pass(40);
    assert_eq!(world.result(&id), "done");
    let attempts = world.listed(&id, &json!({"step": "t"}), &["/attempts", "/node"]);
    assert!(attempts.iter().filter(|line| *line == "2 a").count() > 1, "{attempts:?}");
}

#[test]
fn a_cancel_stops_the_runners_and_a_deadline_fails_the_job() {
    let world = World::with_runners(&["a"]);
    let steps = [
        step("t", &["slow"], json!({"count": 1_000_000, "resources": cpus(2)})),
        step("last", &["true"], json!({"cleanup": true})),
    ];
    let id = world.run_steps(&steps);
    assert_eq!(
        world.listed(&id, &json!({"step": "t.1"}), &["/id", "/message"]),
        ["0000001 running on a"]
    );
    world.call("jobs.cancel", json!({ "job": id }));
    world.settle();
    assert_eq!(
        (world.result(&id), &world.copies(&id)["cancelled"]),
        ("cancelled".into(), &json!(1_000_000))
    );

    let id = world.submit("jobs.run", json!({"name": "p", "deadline": "5s", "steps": steps}));
    world.pass(4);
    assert_eq!(world.job(&id)["state"], "running");
    world.pass(2);
    assert_eq!(
        (world.result(&id), &world.job(&id)["error"]),
        ("failed".into(), &json!("it exceeded its deadline"))
    );
    assert_eq!(world.listed(&id, &json!({"copies": "none"}), &["/state"]), ["cancelled", "done"]);
    world.assert_idle(0);
}

#[test]
fn a_runner_is_given_back_only_to_work_that_comes_first() {
    let world = World::with_runners(&["a"]);
    world.pace.set(Some(5));
    let sweep =
        || world.run_steps(&[step("t", &["true"], json!({"count": 5000, "resources": cpus(1)}))]);
    let first = sweep();
    let small = world.run_steps(&[step("t", &["true"], json!({"resources": cpus(1)}))]);
    world.pass(3);
    assert_eq!(world.result(&small), "done");

    let second = sweep();
    world.pass(5);
    let runners = |id: &str| {
        let own = world.sent_to("a").into_iter().filter(|spec| spec.env["PALISADE_JOB"] == id);
        Vec::from_iter(own.map(|spec| spec.id))
    };
    let before = [runners(&first), runners(&second)];
    assert_eq!(before.each_ref().map(Vec::len), [2, 2]);
    world.pass(5);
    assert_eq!([runners(&first), runners(&second)], before);
}

#[test]
fn a_runner_is_given_back_at_a_quota_and_to_a_drain() {
    let world = World::with_runners(&["a", "b"]);
    world.pace.set(Some(5));
    world.call("tenants.create", json!({"name": "acme", "quotas": {"instances": 1}}));
    let run = |more| {
        world.submit(
            "jobs.run",
            json!({"name": "p", "tenant": "acme", "steps": [step("t", &["true"], more)]}),
        )
    };
    let sweep = run(json!({"count": 5000}));
    world.pass(2);
    let small = run(json!({}));
    world.pass(4);
    assert_eq!(world.result(&small), "done");

    let node = if world.sent_to("a").is_empty() { "b" } else { "a" };
    let drain = world.submit("nodes.drain", json!({ "node": node }));
    world.pass(8);
    assert_eq!((world.result(&drain), &world.copies(&sweep)["failed"]), ("done".into(), &json!(0)));
}

#[test]
fn slots_bind_runners_and_go_to_the_earlier_job() {
    let world = World::with_runners(&["a"]);
    world.pace.set(Some(5));
    let earlier = world.run_steps(&[
        step("first", &["flaky"], json!({"retries": 1, "retryDelay": "2s"})),
        step("second", &["true"], json!({"after": ["first"], "slot": "all"})),
    ]);
    let sweep = world.run_steps(&[step("t", &["true"], json!({"count": 5000, "slot": "all"}))]);
    for _ in 0..6 {
        assert!(world.sent_to("a").len() <= 4);
        world.pass(1);
    }
    assert_eq!(
        (world.result(&earlier), &world.copies(&sweep)["running"]),
        ("done".into(), &json!(4))
    );
}

#[test]
fn copies_without_requests_get_a_runner_for_each_cpu() {
    let world = World::with_runners(&["a", "b"]);
    for name in ["a", "b"] {
        world.bench.nodes.change(name, |node| node.facts.threads = 3);
    }
    let few = world.run_steps(&[step("t", &["slow"], json!({"count": 100}))]);
    assert_eq!(world.copies(&few)["running"], 6);
    let many = world.run_steps(&[step("t", &["slow"], json!({"count": 4001}))]);
    assert_eq!(world.copies(&many)["running"], 6);
}

#[test]
fn outputs_reach_later_steps_and_a_rerun_keeps_them() {
    for world in [World::with_runners(&["a"]), World::new(&["a"])] {
        let id = world.run_steps(&[
            step("list-files", &["write", "file=a b", r#"file=["c"]"#, "none="], json!({})),
            step(
                "each",
                &["write", "n=#"],
                json!({"after": ["list-files"], "forEach": {"output": "list-files.file"}}),
            ),
            step(
                "never",
                &["false"],
                json!({"after": ["list-files"], "forEach": {"output": "list-files.none"}}),
            ),
            step("merge", &["slow"], json!({"after": ["each", "never"]})),
            step("beside", &["slow"], json!({})),
        ]);
        let outputs = |name: &str| {
            let env = world.sent_to("a").into_iter().find(|spec| spec.name == name).unwrap().env;
            json!(Vec::from_iter(
                env.into_iter().filter(|(name, _)| name.starts_with("PALISADE_OUTPUT_"))
            ))
        };
        let expected = json!([
            ["PALISADE_OUTPUT_EACH_N", "0\n1"],
            ["PALISADE_OUTPUT_LIST_FILES_FILE", "a b\n[\"c\"]"],
            ["PALISADE_OUTPUT_LIST_FILES_NONE", ""],
        ]);
        assert_eq!((outputs("p.merge"), outputs("p.beside")), (expected.clone(), json!([])));

        world.call("jobs.cancel", json!({ "job": id }));
        world.settle();
        world.submit("jobs.rerun", json!({ "job": id }));
        world.settle();
        assert_eq!(outputs("p.merge"), expected);
    }
}

#[test]
fn invalid_and_missing_outputs_fail_their_steps() {
    let world = World::with_runners(&["a"]);
    let long = format!("x={}", "y".repeat(20_000));
    let id = world.run_steps(&[
        step("bad", &["write", "just text"], json!({})),
        step("large", &["write", &long], json!({"count": 4})),
        step("list", &["write", "file=a"], json!({})),
        step("each", &["true"], json!({"after": ["list"], "forEach": {"output": "list.files"}})),
    ]);
    let failed = world.listed(&id, &json!({}), &["/state", "/message"]);
    let failed = Vec::from_iter(failed.iter().filter_map(|line| line.strip_prefix("failed ")));
    let expected = [
        "line 1 of its outputs",
        "the outputs of its step exceed 64 KiB",
        "step list wrote no output files",
    ];
    assert_eq!(failed.len(), 3, "{failed:?}");
    assert!(
        failed.iter().zip(expected).all(|(message, start)| message.starts_with(start)),
        "{failed:?}"
    );
}

#[test]
fn each_item_gets_a_copy() {
    for (items, expected) in [
        (json!(["a,b", 7]), ["a,b", "7"]),
        (json!("a, b,"), ["a", "b"]),
        (json!(r#"["a,b", {"c": 1}]"#), ["a,b", r#"{"c":1}"#]),
        (json!("a,b\r\nc\r\n"), ["a,b", "c"]),
    ] {
        let world = World::new(&["a"]);
        world.run_steps(&[step("t", &["slow"], json!({ "forEach": items }))]);
        let mut sent = world.sent_to("a");
        sent.sort_by_key(|spec| spec.name.clone());
        assert_eq!(Vec::from_iter(sent.iter().map(|spec| &spec.env["PALISADE_ITEM"])), expected);
        assert_eq!(sent[0].env["PALISADE_TASK_COUNT"], "2");
    }
}

#[test]
fn only_the_listed_exit_codes_are_retried() {
    for (count, code, state) in
        [(None, 3, "done"), (None, 75, "failed"), (Some(2), 3, "done"), (Some(2), 75, "failed")]
    {
        let world = World::with_runners(&["a"]);
        let id = world.run_steps(&[step(
            "t",
            &["flaky"],
            json!({"count": count, "retries": 1, "retryOn": [code]}),
        )]);
        world.pass(2);
        assert_eq!(world.result(&id), state);
    }
}

#[test]
fn copies_that_cannot_run_are_refused() {
    let world = World::new(&["a"]);
    let own = json!({"command": ["true"], "mounts": [{"volume": "v", "path": "v"}]});
    for (more, expected) in [
        (json!({"count": 1_000_001}), "/steps/1/count"),
        (json!({"count": 4001, "task": own}), "must be at most 4000"),
        (json!({"forEach": ["a"], "task": own}), "use `workspace`"),
        (json!({"forEach": ["a"], "count": 1}), "cannot be used with count"),
        (json!({"forEach": {"output": "first.x"}}), "add that step to `after`"),
        (json!({"forEach": {"output": "first"}}), "must be STEP.NAME"),
        (json!({"forEach": "1-7"}), "takes no range"),
        (json!({"forEach": "${var.days}"}), "declare that"),
        (json!({"retryOn": [3]}), "without `retries`"),
    ] {
        let steps = [step("first", &["true"], json!({})), step("t", &["true"], more)];
        let refusal = world.refusal("jobs.run", json!({"name": "p", "steps": steps}));
        assert!(refusal.contains(expected), "{refusal}");
    }
}

#[test]
fn a_rerun_repeats_a_step_that_saw_a_partial_result() {
    let world = World::with_runners(&["a"]);
    let id = world.run_steps(&[
        step("t", &["odd"], json!({"count": 2})),
        step("tally", &["write", "n=1"], json!({"afterAny": ["t"], "count": 1})),
        step("beside", &["true"], json!({"count": 1})),
    ]);
    world.take_effects();
    world.submit("jobs.rerun", json!({ "job": id }));
    world.settle();
    assert_eq!(world.ran(), ["p.t.1", "p.tally.0"]);
}

#[test]
fn a_cleanup_step_knows_how_the_others_have_ended() {
    for (program, state) in [("true", "done"), ("odd", "failed"), ("slow", "cancelled")] {
        let world = World::with_runners(&["a"]);
        let id = world.run_steps(&[
            step("t", &[program], json!({"count": 2})),
            step("last", &["slow"], json!({"cleanup": true})),
        ]);
        world.call("jobs.cancel", json!({ "job": id }));
        world.settle();
        assert_eq!(world.sent_to("a")[0].env["PALISADE_JOB_STATE"], state);
    }
}
