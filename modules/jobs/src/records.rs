//! The tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use palisade_contract::{Error, InstanceId, Result, cause::Source, harms::Consent};
use palisade_scheduler::dag::{self, Progress, Resource, Ticket};
use palisade_state::{Declared, Index, Table, View};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::process::waiting::Wait;

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Stores a struct as the list of its fields, in this order. A derived `Deserialize` reads that too.
macro_rules! serialize_as_list {
    ($name:ident: $($field:ident),+) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
                serde::Serialize::serialize(&($(&self.$field),+), serializer)
            }
        }
    };
}
pub(crate) use serialize_as_list;

/// Names one step of one job.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StepRef {
    /// The job's id.
    pub job: String,
    /// The step's position.
    pub step: u32,
}

impl fmt::Display for StepRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&numbered(&self.job, self.step))
    }
}

/// A job. Between the submit and its end, only the runner writes it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct JobRow {
    pub id: String,
    pub tenant: String,
    pub template: String,
    pub subject: String,
    pub created_by: String,
    /// Absent in a job that an earlier release has written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<Source>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub approval: Option<String>,
    pub parent: Option<StepRef>,
    /// The name of its [`Series`](crate::Series), if it has one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub series: String,
    /// `order` is 0 until the runner has seen the job.
    pub state: dag::Job,
    /// The latest message of a step.
    pub message: String,
    /// The first failure of a step or a copy, or that it has missed its deadline.
    pub error: String,
    /// Wall-clock milliseconds, as are the next two.
    pub created_at_ms: u64,
    pub started_at_ms: Option<u64>,
    pub finished_at_ms: Option<u64>,
    /// Logical milliseconds.
    pub ended_ms: u64,
    /// How many of its running steps wait for a node.
    #[serde(skip_serializing_if = "is_default")]
    pub waiting: u32,
    /// The time in which all of them did.
    #[serde(skip_serializing_if = "is_default")]
    pub wait: Wait,
    /// Logical milliseconds at which it fails unless it has ended. It is set when its first step starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_at_ms: Option<u64>,
    /// The job that has continued it after its end. Release 0.7.0 does not record that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rerun: Option<String>,
}

/// The part of a job that never changes, except for its steps.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PlanRow {
    pub leases: Vec<String>,
    pub data: Value,
    pub wake: Vec<(String, String)>,
    /// The harm that its steps may do. Absent in a job that release 0.4.0 has admitted by its own checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consent: Option<Consent>,
    /// See [`JobRequest::deadline_ms`](crate::JobRequest::deadline_ms).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
}

/// The state of a step. A step to which nothing has happened has no row.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct StepRow {
    pub progress: Progress,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finished_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// What the executor keeps between polls.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub memo: Value,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub output: BTreeMap<String, Value>,
    /// Logical milliseconds at which it is polled again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timer_ms: Option<u64>,
    /// The processes that it started, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub processes: Vec<InstanceId>,
    /// The attempts that gave way to other work, from 1.
    #[serde(skip_serializing_if = "is_default")]
    pub interruptions: BTreeSet<usize>,
    /// The time that it has waited for a node.
    #[serde(skip_serializing_if = "is_default")]
    pub wait: Wait,
    /// How many times a sweep uses its slot, and how many times it wants to.
    #[serde(skip_serializing_if = "is_default")]
    pub slots: (u32, u32),
}

/// A request that the runner attend to a job or a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct WakeRow {
    pub job: String,
    pub step: Option<u32>,
    /// Logical milliseconds.
    pub due_ms: u64,
}

impl WakeRow {
    /// `revision` is that of the writer's view, so a new wake-up never rewrites a row that the runner is deleting.
    pub(crate) fn key(&self, tenant: &str, revision: u64) -> String {
        let step = self.step.map(|step| format!("{step:05}")).unwrap_or_default();
        format!("{tenant}/{:013}/{revision:013}/{}/{step}", self.due_ms, self.job)
    }
}

/// A request to cancel. It has its own row, so that it does not conflict with the runner of a busy job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CancelRow {
    pub by: String,
    /// Cleanup steps are cancelled too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skips_cleanup: bool,
}

/// The history of a [`Series`](crate::Series).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SeriesRow {
    pub tenant: String,
    /// Its latest finished jobs. The one that ended last comes first.
    pub finished: Vec<String>,
    /// Wall-clock milliseconds at which a job last succeeded. Release 0.7.0 does not record it.
    #[serde(rename = "succeededAtMs", skip_serializing_if = "Option::is_none")]
    pub succeeded_at_ms: Option<u64>,
}

/// The count of a tenant's unfinished jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LaneRow {
    pub tenant: String,
    pub open: u64,
}

pub(crate) const BY_TENANT: &str = "tenant";
pub(crate) const BY_PARENT: &str = "parent";
/// Finished jobs by `<tenant>/<template>`.
pub(crate) const FINISHED: &str = "finished";
/// Unfinished jobs by `<tenant>/<series>`.
pub(crate) const OPEN_IN_SERIES: &str = "series";

/// Jobs by id.
pub(crate) const JOBS: Table<String, JobRow> = Table::new(
    "jobs",
    &[
        Index { name: BY_TENANT, keys: |row: &JobRow| vec![row.tenant.clone()] },
        Index {
            name: BY_PARENT,
            keys: |row: &JobRow| row.parent.iter().map(|parent| parent.job.clone()).collect(),
        },
        Index {
            name: FINISHED,
            keys: |row: &JobRow| Vec::from_iter(row.state.ended.then(|| row.history_key())),
        },
        Index {
            name: OPEN_IN_SERIES,
            keys: |row: &JobRow| Vec::from_iter(row.series_key().filter(|_| !row.state.ended)),
        },
    ],
);
/// By job id.
pub(crate) const PLANS: Table<String, PlanRow> = Table::new("job_plans", &[]);
/// The steps of jobs, [`PAGE_STEPS`] in a row, by `<job>/<page>`.
pub(crate) const PAGES: Table<String, Vec<dag::Step>> = Table::new("job_pages", &[]);
pub(crate) const PAGE_STEPS: u32 = 32;
/// By `<job>/<position>`.
pub(crate) const STEPS: Table<String, StepRow> = Table::new("job_steps", &[]);
/// By [`WakeRow::key`].
pub(crate) const WAKES: Table<String, WakeRow> = Table::new("job_wakes", &[]);
/// By job id.
pub(crate) const CANCELS: Table<String, CancelRow> = Table::new("job_cancels", &[]);
/// Leases and slots that are held or awaited, by name.
pub(crate) const RESOURCES: Table<String, Resource> = Table::new("job_resources", &[]);
/// Their queues, by `<resource> <order> <job> <step>`.
pub(crate) const TICKETS: Table<String, Ticket> = Table::new("job_tickets", &[]);
/// By `<tenant>/<series>`.
pub(crate) const SERIES: Table<String, SeriesRow> = Table::new("job_series", &[]);
/// By [`lane`].
pub(crate) const LANES: Table<String, LaneRow> = Table::new("job_lanes", &[]);

pub(crate) fn declared() -> Vec<Declared> {
    vec![
        JOBS.declared(),
        PLANS.declared(),
        PAGES.declared(),
        STEPS.declared(),
        WAKES.declared(),
        CANCELS.declared(),
        RESOURCES.declared(),
        TICKETS.declared(),
        LANES.declared(),
        SERIES.declared(),
        crate::process::PROCESSES.declared(),
        crate::sweep::SWEEPS.declared(),
        crate::sweep::results::RESULTS.declared(),
        crate::outputs::OUTPUTS.declared(),
    ]
}

impl JobRow {
    /// Its state. A failed copy and a missed deadline fail it, although no step has failed.
    pub(crate) fn roll_up(&self) -> dag::State {
        if self.error.is_empty() { self.state.state() } else { dag::State::Failed }
    }

    pub(crate) fn history_key(&self) -> String {
        format!("{}/{}", self.tenant, self.template)
    }

    pub(crate) fn series_key(&self) -> Option<String> {
        (!self.series.is_empty()).then(|| format!("{}/{}", self.tenant, self.series))
    }

    pub(crate) fn succeeded_at_ms(&self) -> Option<u64> {
        self.finished_at_ms.filter(|_| self.roll_up() == dag::State::Done)
    }

    /// Whether its cleanup steps run after this cancel. A job that never started has nothing to clean up.
    pub(crate) fn runs_cleanup(&self, cancel: &CancelRow) -> bool {
        self.started_at_ms.is_some() && !cancel.skips_cleanup
    }
}

/// The runner's key for a tenant, which is also the prefix of the tenant's wake-ups.
pub(crate) fn lane(tenant: &str) -> String {
    format!("{tenant}/")
}

/// The key of a job's step or page.
pub(crate) fn numbered(job: &str, number: u32) -> String {
    format!("{job}/{number:05}")
}

/// The keys of a table's index that begin with `prefix`, each with the key of its row. Nothing is decoded.
pub(crate) fn index_entries<'a>(
    view: &'a View,
    table: &str,
    index: &str,
    prefix: &'a str,
) -> Vec<(&'a str, &'a str)> {
    let rows = view.rows(&format!("{table}#{index}"), prefix.as_bytes(), None);
    let keys =
        rows.map(|(key, _)| key.as_slice()).take_while(|key| key.starts_with(prefix.as_bytes()));
    keys.filter_map(|key| str::from_utf8(key).ok()?.split_once('\0')).collect()
}

/// One page of a job's steps.
pub(crate) fn page(view: &View, job: &str, number: u32) -> Result<Vec<dag::Step>> {
    let key = numbered(job, number);
    let found = PAGES.get(view, &key)?;
    found.map(|row| row.value).ok_or_else(|| Error::internal(format!("page {key} is missing")))
}

/// All steps of a job.
pub(crate) fn all_steps(view: &View, job: &str) -> Result<Vec<dag::Step>> {
    let pages = PAGES.with_prefix(view, format!("{job}/").as_bytes())?;
    Ok(pages.into_iter().flat_map(|(_, row)| row.value).collect())
}

/// The state of a step.
pub(crate) fn step_row(view: &View, job: &str, at: u32) -> Result<StepRow> {
    Ok(STEPS.get(view, &numbered(job, at))?.map(|row| row.value).unwrap_or_default())
}
