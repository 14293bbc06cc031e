//! A tenant that runs sweeps through power cuts (`durable`), and then beside a machine that fails everything (`bad node`).

use std::time::Duration;

use serde_json::{Value, json};

use super::{
    Session,
    specs::{resources, task},
};
use crate::agents::{
    Fleet,
    programs::{BAD_MACHINE, FINISH, QUICK},
    rows::text,
};

const TENANT: &str = "lab";
/// A machine has two to eight runners.
const TASK_MILLI: u64 = 500;
/// How long a job may take without faults.
const JOB_LIMIT: Duration = Duration::from_secs(60);

pub(super) async fn run(mut session: Session) {
    session.require("tenants.create", json!({ "name": TENANT })).await;
    while !session.is_over() {
        let mut step = step(QUICK, session.random.within(20, 60));
        // Faults use these up.
        step["retries"] = 20.into();
        finish(&mut session, "durable", step).await;
    }

    session.await_open_nodes().await;
    let machines = session.fleet.own_machines();
    let bad = &machines[session.random.index(machines.len())].name;
    for count in [session.random.within(20, 40), 1, 1] {
        let mut step = step(FINISH, count);
        step["retries"] = 1.into();
        step["task"]["env"][BAD_MACHINE] = bad.clone().into();
        finish(&mut session, "bad node", step).await;
    }
}

fn step(program: &str, count: u64) -> Value {
    json!({
        "name": "work",
        "count": count,
        "task": task(TENANT, program),
        "resources": resources(TASK_MILLI),
        "retryDelay": "200ms",
        "stopGrace": "1s",
    })
}

/// Runs a step, which must succeed at the latest soon after the faults.
async fn finish(session: &mut Session, check: &'static str, step: Value) {
    let pipeline = json!({ "name": "sweep", "tenant": TENANT, "steps": [step] });
    let job = text(&session.require("jobs.run", pipeline).await, "/id").to_owned();

    let outcome = |fleet: &Fleet| fleet.checks().tasks.outcome(&job);
    session.wait(Duration::MAX, |fleet| outcome(fleet).is_some() || session.is_over()).await;
    let outcome = session.poll(JOB_LIMIT, outcome).await;
    session.fleet.eyes.verify(check, outcome.as_deref() == Some("done"), || {
        format!("job {job} is {}", outcome.as_deref().unwrap_or("unfinished"))
    });
    session.poll(JOB_LIMIT, |fleet| fleet.check_durable(&job)).await;
}
