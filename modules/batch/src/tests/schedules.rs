//! Schedules: due times, missed runs, overlap and daylight saving.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::world::{Kills, World};
use crate::schedule::{SCHEDULES, ScheduleSpec};

fn pipeline(program: &str, schedule: &Value) -> Value {
    json!({"name": "p", "schedule": schedule, "steps": [{"name": "s", "task": {"command": [program]}}]})
}

fn scheduled(program: &str, schedule: &Value) -> World {
    let world = World::new(&["a"]);
    world.call("schedules.apply", pipeline(program, schedule));
    world
}

#[test]
fn each_due_time_runs_once_while_leaders_are_killed() {
    for kills in [Kills::BeforeCommit, Kills::AfterCommit] {
        let world = scheduled("true", &json!({"cron": "*/2 * * * * *", "missed": "all"}));
        world.kills.set(kills);
        world.pass(5);
        // No reconciler runs for some due times.
        world.bench.advance(6000);
        world.pass(2);
        let expected: Vec<String> = (22..=32)
            .step_by(2)
            .map(|at| format!("schedule p at 2023-11-14T22:13:{at}Z done"))
            .collect();
        assert_eq!(world.jobs(), expected);
        assert_eq!(world.take_effects().len(), expected.len());
    }
}

#[test]
fn an_earlier_schedule_keeps_root_and_a_new_one_cannot_claim_it() {
    use palisade_workloads::spec::Exemption;

    let (world, daily) = (World::new(&["a"]), json!({"cron": "@daily"}));
    world.call("schedules.apply", pipeline("true", &daily));
    world.bench.remove_field(crate::schedule::SCHEDULES.name(), "exemptions");
    world.call("schedules.apply", pipeline("false", &daily));
    let mut new = pipeline("true", &daily);
    new["name"] = json!("q");
    new["steps"][0]["exemptions"] = json!(["root"]);
    world.call("schedules.apply", new);

    let tasks = crate::scheduled_tasks(&world.bench.view()).unwrap();
    let kept = Vec::from_iter(tasks.iter().map(|(_, task)| task.is_exempt(Exemption::Root)));
    assert_eq!(kept, [true, false], "EXEMPT-1");
}

#[test]
fn a_pipeline_gets_no_exemption_from_the_name_of_a_schedule() {
    let (world, daily) = (World::new(&["a"]), json!({"cron": "@daily"}));
    world.call("schedules.apply", pipeline("true", &daily));
    world.bench.remove_field(crate::schedule::SCHEDULES.name(), "exemptions");

    let jobs = world.bench.context.service::<palisade_jobs::Jobs>().unwrap();
    for (program, expected) in [("true", Value::Null), ("false", json!([]))] {
        let job = world.submit("jobs.run", pipeline(program, &Value::Null));
        let (data, _) = jobs.plan(&world.bench.view(), &job).unwrap();
        assert_eq!(data["steps"][0]["exemptions"], expected, "EXEMPT-1: {program}");
    }
}

#[test]
fn a_schedule_counts_as_a_user_of_its_secrets() {
    use palisade_contract::{Module, SecretRef};
    let world = scheduled("true", &json!({"cron": "@daily"}));
    let (mut tx, key) = (palisade_state::Tx::new(world.bench.view()), "/p".to_owned());
    let mut row = json!(tx.get(&SCHEDULES, &key).unwrap());
    row["pipeline"]["steps"][0]["task"]["env"] = json!({"PASSWORD": {"secret": "pw"}});
    world.bench.commit(|tx| {
        Ok(tx.put(&SCHEDULES, &key, &serde_json::from_value(row.clone()).unwrap())?)
    });
    let users = |tenant: &str, name: &str| {
        let (mut tx, secret) =
            (palisade_state::Tx::new(world.bench.view()), SecretRef { secret: name.into() });
        Vec::from_iter(crate::BatchModule.secret_users(&mut tx, tenant, &secret).unwrap().by)
    };
    assert_eq!(users("", "pw"), ["schedule/p"]);
    assert!(users("", "other").is_empty() && users("acme", "pw").is_empty());
}

#[test]
fn missed_runs_follow_their_policy() {
    for (missed, runs) in [("skip", 0), ("once", 1), ("all", 3)] {
        let world = scheduled("true", &json!({"cron": "*/10 * * * *", "missed": missed}));
        world.bench.advance(31 * 60 * 1000);
        world.settle();
        assert_eq!(world.jobs().len(), runs, "{missed}");
        assert_eq!(
            world.call("schedules.get", json!({"name": "p"}))["nextRunAt"],
            "2023-11-14T22:50:00.000Z"
        );
    }
}

#[test]
fn due_times_that_have_piled_up_get_one_run_unless_all_are_asked_for() {
    for (cron, outage_seconds, latest) in [
        ("* * * * *", 125, "22:15:00"),
        ("*/20 * * * * *", 125, "22:15:20"),
        ("*/20 * * * * *", 3605, "23:13:20"),
    ] {
        for missed in ["once", "skip"] {
            let world = scheduled("true", &json!({"cron": cron, "missed": missed}));
            world.bench.advance(outage_seconds * 1000);
            world.settle();
            let expected = format!("schedule p at 2023-11-14T{latest}Z done");
            assert_eq!(world.jobs(), [expected], "{cron}, {missed}");
        }
    }
}

#[test]
fn overlapping_runs_follow_their_policy() {
    let cases = [
        ("allow", &["running", "running"][..]),
        ("skip", &["running"]),
        ("queue", &["running", "queued"]),
        ("replace", &["cancelled", "running"]),
    ];
    for (overlap, states) in cases {
        let world = scheduled("slow", &json!({"cron": "*/2 * * * * *", "overlap": overlap}));
        world.pass(5);
        assert_eq!(world.lines("jobs.list", json!({}), &["/state"]), states, "{overlap}");
        world.call("schedules.remove", json!({"name": "p"}));
        world.pass(3);
        assert_eq!(world.jobs().len(), states.len());
    }
}

#[test]
fn a_fixed_time_runs_once_on_the_days_when_the_clocks_change() {
    let due = |cron: &str, from: &str| {
        let spec: ScheduleSpec =
            serde_json::from_value(json!({"cron": cron, "timeZone": "Europe/Berlin"})).unwrap();
        let mut at = u64::try_from(from.parse::<Timestamp>().unwrap().as_millisecond()).unwrap();
        [(); 3].map(|()| {
            at = spec.next_after(at).unwrap().unwrap();
            palisade_contract::time::rfc3339(at)[5..16].to_owned()
        })
    };
    // 02:30 does not exist on 29 March, and exists twice on 25 October.
    assert_eq!(
        due("30 2 * * *", "2026-03-28T00:00Z"),
        ["03-28T01:30", "03-29T01:00", "03-30T00:30"]
    );
    assert_eq!(
        due("30 2 * * *", "2026-10-24T00:00Z"),
        ["10-24T00:30", "10-25T00:30", "10-26T01:30"]
    );
    assert_eq!(
        due("30 * * * *", "2026-10-25T00:00Z"),
        ["10-25T00:30", "10-25T01:30", "10-25T02:30"]
    );
}

#[test]
fn bad_schedules_are_refused() {
    let world = World::new(&["a"]);
    let cases = [
        (json!({"cron": "0 0 30 2 *"}), "/schedule/cron: matches no future time"),
        (json!({"cron": "61 * * * *"}), "/schedule/cron: is not a cron expression"),
        (json!({"cron": ""}), "/schedule/cron: is not a cron expression"),
        (
            json!({"cron": "@daily", "timeZone": "Mars/Olympus"}),
            "/schedule/timeZone: there is no time zone",
        ),
        (Value::Null, "/schedule: is required"),
    ];
    for (schedule, expected) in cases {
        let refusal = world.refusal("schedules.apply", pipeline("true", &schedule));
        assert!(refusal.contains(expected), "{refusal}");
    }
}

#[test]
fn a_schedule_resumes_after_the_clock_was_ahead() {
    for ahead_ms in [3_600_000, 365 * 86_400_000] {
        let world = scheduled("true", &json!({"cron": "0 * * * * *"}));
        world.bench.store.set_clock_ahead(ahead_ms);
        world.bench.advance(60_000);
        world.settle();
        let early = world.jobs().len();
        assert!(early > 0);
        world.bench.store.correct_clock().unwrap();
        // The first check comes within a minute, and does not miss the due time before it.
        world.bench.advance(60_000);
        world.settle();
        let jobs = world.jobs();
        assert_eq!(jobs.len(), early + 1, "{jobs:?}");
        assert!(jobs.iter().any(|job| job.contains("2023-11-14T22:15:00Z")), "{jobs:?}");
    }
}

#[test]
fn a_daily_job_that_ran_early_does_not_run_twice() {
    let world = scheduled("true", &json!({"cron": "20 22 * * *"}));
    let minutes = |count: u64| {
        world.bench.advance(count * 60_000);
        world.settle();
    };
    world.bench.store.set_clock_ahead(3_600_000);
    minutes(1);
    assert_eq!(world.jobs().len(), 1);
    world.bench.store.correct_clock().unwrap();
    minutes(1);
    minutes(6);
    assert_eq!(world.jobs().len(), 1);
    let schedule = world.call("schedules.get", json!({"name": "p"}));
    assert_eq!(schedule["nextRunAt"], "2023-11-15T22:20:00.000Z");
}

#[test]
fn a_restore_skips_the_due_times_that_a_clock_correction_brings_back() {
    let world = scheduled("true", &json!({"cron": "0 * * * * *"}));
    world.bench.store.set_clock_ahead(3_600_000);
    world.bench.advance(60_000);
    world.settle();
    let early = world.jobs().len();

    // The backup has the correction, but the schedule has not noticed it yet.
    world.bench.store.correct_clock().unwrap();
    world.bench.advance(60_000);
    let now_ms = world.bench.view().clock().wall_ms;
    world.bench.commit(|tx| crate::skip_runs_before_restore(tx, "/p", now_ms));
    world.settle();
    assert_eq!(world.jobs().len(), early, "CRON-1: {:?}", world.jobs());
}
