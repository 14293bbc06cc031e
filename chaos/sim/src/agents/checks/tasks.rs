//! `JOB-5`: no step takes effect twice, or before it is stored (`JOB-6`). `CRON-1`: each due time fires once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use palisade_proto::agent::InstanceSpec;
use palisade_runner::Grant;
use serde::Deserialize;
use serde_json::Value;

use super::{
    super::{
        super::observer::Observer,
        programs::variable,
        rows::{number, text},
    },
    Process,
};

/// The variable that names the step which must have succeeded first.
pub(crate) const AFTER: &str = "SIM_AFTER";
/// The interval of the operator's schedules.
pub(crate) const PERIOD_SECONDS: u64 = 10;
/// A run that is this late may stand for earlier ones that were missed.
const MISSED_SECONDS: u64 = 120 - PERIOD_SECONDS;
const DAY_SECONDS: u64 = 86_400;

/// The state in which each job ended, by its id.
pub(super) type Outcomes = BTreeMap<String, String>;

/// A job, the name of a step, and the number of its copy.
type Task = (String, String, String);

/// The job that runs a task. In a rerun, `PALISADE_JOB` names the first job.
pub(super) fn job_of(spec: &InstanceSpec) -> &str {
    spec.env.get("PALISADE_RERUN").map_or_else(|| variable(spec, "PALISADE_JOB"), String::as_str)
}

fn task(spec: &InstanceSpec) -> Task {
    let [step, index] =
        ["PALISADE_STEP", "PALISADE_TASK_INDEX"].map(|name| variable(spec, name).to_owned());
    (job_of(spec).to_owned(), step, index)
}

fn attempt(spec: &InstanceSpec) -> u64 {
    variable(spec, "PALISADE_ATTEMPT").parse().unwrap_or(0)
}

/// The second of the day in an RFC 3339 time.
fn second_of_day(time: &str) -> Option<u64> {
    let mut parts = time.get(11..19)?.split(':');
    parts.try_fold(0, |sum, part| Some(sum * 60 + part.parse::<u64>().ok()?))
}

/// The seconds from one second of the day to another.
fn since(from: u64, to: u64) -> u64 {
    (to + DAY_SECONDS - from) % DAY_SECONDS
}

/// What the cluster has stored about a task.
pub(super) struct Stored {
    /// The response of `jobs.steps`.
    pub(super) steps: Value,
    /// The row of its process.
    pub(super) process: Value,
}

impl Stored {
    /// `jobs.steps` counts the attempt of a runner's task only once the tasks before it have stored ends. Until then,
    /// the attempt is in the runner's grant.
    fn has(&self, (_, name, index): &Task, attempt: u64) -> bool {
        let is_counted = |step: &Value| {
            text(step, "/name").split('.').next() == Some(name)
                && number(step, "/attempts") >= attempt
        };
        let is_granted = |task: &palisade_runner::Task| {
            task.index.to_string() == *index && u64::from(task.attempt) == attempt
        };
        let grant = Grant::deserialize(&self.process["runner"]["grant"]);
        self.steps["items"].as_array().into_iter().flatten().any(is_counted)
            || grant.is_ok_and(|grant| grant.tasks.0.iter().any(is_granted))
    }
}

pub(crate) struct Tasks {
    eyes: Arc<Observer>,
    /// The latest process of each attempt.
    attempts: BTreeMap<(Task, u64), Process>,
    /// The attempts that exited with code 0, and whether each had been asked to stop.
    succeeded: BTreeMap<(Task, u64), bool>,
    pub(super) ended: Outcomes,
    /// The due times that got a job, by tenant and schedule.
    fired: BTreeMap<(String, String), Vec<u64>>,
    /// The schedules that have not fired since a restore, which skips the due times after its backup.
    restored: BTreeSet<(String, String)>,
    /// The last correction of the cluster's clock, by its logical time.
    pub(super) correction: Option<u64>,
    /// The last correction that moved each schedule out of its sequence.
    rewound: BTreeMap<(String, String), u64>,
    /// The schedules that skip a run while the previous one lasts or have been paused, by tenant and name.
    pub(crate) skipping: BTreeSet<(String, String)>,
}

impl Tasks {
    pub(super) fn new(eyes: Arc<Observer>) -> Self {
        Self {
            eyes,
            attempts: BTreeMap::new(),
            succeeded: BTreeMap::new(),
            ended: BTreeMap::new(),
            fired: BTreeMap::new(),
            restored: BTreeSet::new(),
            correction: None,
            rewound: BTreeMap::new(),
            skipping: BTreeSet::new(),
        }
    }

    /// After a restore, jobs end again. No attempt may run again, and no due time that has passed may fire again.
    pub(super) fn rewind(&mut self, ended: Outcomes, wall_ms: u64) {
        self.ended = ended;
        self.restored = self.fired.keys().cloned().collect();
        self.rewound.clear();
        // The old cluster's clock may have been ahead.
        let has_passed = |due: &u64| since(*due, wall_ms / 1000 % DAY_SECONDS) < DAY_SECONDS / 2;
        self.fired.values_mut().for_each(|fired| fired.retain(has_passed));
    }

    /// The state in which a job ended, if it has.
    pub(crate) fn outcome(&self, job: &str) -> Option<String> {
        self.ended.get(job).cloned()
    }

    /// Whether a copy of a step has exited with code 0.
    pub(crate) fn has_succeeded(&self, job: &str, step: &str) -> bool {
        self.succeeded.keys().any(|(task, _)| task.0 == job && task.1 == step)
    }

    pub(super) fn succeeded(&mut self, spec: &InstanceSpec, was_stopped: bool) {
        self.succeeded.insert((task(spec), attempt(spec)), was_stopped);
    }

    /// A power cut has left no trace of this attempt of a runner, so any runner may start it again.
    pub(super) fn forget(&mut self, spec: &InstanceSpec) {
        let key = (task(spec), attempt(spec));
        self.attempts.remove(&key);
        self.succeeded.remove(&key);
    }

    /// Checks a task that has just started. `stored` is absent if no replica has the newest state.
    pub(super) fn begun(&mut self, new: &Process, running: &[Process], stored: Option<Stored>) {
        let (own, number) = (task(&new.spec), attempt(&new.spec));
        let verify = |holds, what: &str| {
            self.eyes.verify("JOB-5", holds, || format!("attempt {number} of {new} {what}"));
        };
        let key = (own.clone(), number);
        // An attempt that a reboot interrupts starts again.
        let is_first = self.attempts.get(&key).is_none_or(|before| {
            before.spec.id == new.spec.id
                && before.boot != new.boot
                && !self.succeeded.contains_key(&key)
        });
        verify(is_first, "has run before");
        let after = variable(&new.spec, AFTER);
        verify(
            after.is_empty()
                || self.has_succeeded(&own.0, after)
                || self.has_succeeded(variable(&new.spec, "PALISADE_JOB"), after),
            "began before its dependency",
        );
        let others = running.iter().filter(|one| one.spec.id != new.spec.id);
        let mut others = others.filter(|one| one.is_task() && task(&one.spec) == own);
        let is_exclusive = new.spec.stop_after_ms > 0;
        let is_alone = others.all(|one| !is_exclusive && (one.is_abandoned || new.is_abandoned));
        verify(is_alone, "runs beside another attempt");
        if let Some(stored) = stored {
            verify(stored.has(&own, number), "is not stored");
        }
        self.attempts.insert(key, new.clone());
    }

    /// The earlier attempts of a task that has just started which exited with code 0 without being asked to stop.
    pub(super) fn repeated(&self, new: &Process) -> Vec<&Process> {
        let own = task(&new.spec);
        let earlier = self.succeeded.range((own.clone(), 0)..(own, attempt(&new.spec)));
        earlier
            .filter(|(_, was_stopped)| !**was_stopped)
            .filter_map(|(key, _)| self.attempts.get(key))
            .collect()
    }

    /// Takes in the event `job.finished`.
    pub(super) fn finished(&mut self, event: &Value) {
        let (job, state) = (text(event, "/job"), text(event, "/state"));
        let before = self.ended.insert(job.to_owned(), state.to_owned());
        self.eyes.verify("JOB-5", before.is_none(), || format!("job {job} ended twice"));
    }

    /// Takes in the event `job.submitted`. The subject of a scheduled job is `NAME at TIME`.
    pub(super) fn submitted(&mut self, tenant: &str, subject: &str, wall_ms: u64) {
        let Some((name, time)) = subject.split_once(" at ") else { return };
        let Some(due) = second_of_day(time) else { return };
        let key = (tenant.to_owned(), name.to_owned());
        let may_skip = self.restored.remove(&key)
            || self.skipping.contains(&key)
            || since(due, wall_ms / 1000 % DAY_SECONDS) >= MISSED_SECONDS;
        let fired = self.fired.entry(key.clone()).or_default();
        // Each correction can restart the sequence once, but not at the due time that fired last.
        if let Some((last, correction)) = fired.last().zip(self.correction)
            && since(*last, due) > PERIOD_SECONDS
            && (!may_skip || since(due, *last) < DAY_SECONDS / 2)
            && self.rewound.insert(key, correction) != Some(correction)
        {
            fired.clear();
        }
        self.eyes
            .verify("CRON-1", !fired.contains(&due), || format!("{tenant}/{subject} fired twice"));
        let gap = fired.last().map_or(0, |last| since(*last, due));
        self.eyes.verify("CRON-1", gap <= PERIOD_SECONDS || may_skip, || {
            format!("{tenant}/{subject} fired, but the due time before it never did")
        });
        fired.push(due);
    }
}
