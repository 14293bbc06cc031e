//! Sweeps: steps that run many copies of a task. Rows and processes exist only for what runs at once.
//!
//! A sweep is one step of its job, with one [`SweepRow`]. Its [runners](crate::process::runner) get the indexes of
//! copies in grants, and their ends are stored in [pages](results).
//!
//! # Invariants
//! - `SWEEP-1` Each copy is in one place: the backlog, the grant of one runner, or the results with its last attempt.
//!   A grant is stored before its agent hears of it.

mod attempts;
mod backlog;
pub(crate) mod copies;
mod counts;
mod grants;
pub(crate) mod logs;
mod nodes;
mod placement;
mod poll;
pub(crate) mod results;

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Result, ports::Demand};
use palisade_scheduler::dag::{self, Copies, State};
use palisade_state::{Table, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::nodes::FailingNode;
pub(crate) use self::nodes::{STREAK_MIN, paused_nodes};
use self::{backlog::Backlog, counts::RunnerCounts, nodes::NodeRecords};
use crate::{
    Jobs, Retries, StepCounts,
    records::{self, is_default, numbered, serialize_as_list},
};

/// The most copies of one step.
pub const COPIES_MAX: u32 = 1_000_000;
/// How many failed indexes a sweep's row has.
const INDEXES_KEPT: usize = 100;
/// How many different reasons it counts.
const REASONS_KEPT: usize = 20;
const REASONS_SHOWN: usize = 5;

/// What a sweep runs. Its step gives the same at each poll.
#[derive(Clone, Debug)]
pub struct SweepSpec {
    /// How many copies there are.
    pub count: u32,
    /// The item of each copy, unless they have none.
    pub items: Vec<String>,
    /// When a copy is tried again.
    pub retries: Retries,
    /// The time limit of one attempt.
    pub timeout_ms: Option<u64>,
    /// What a runner asks of a node, with the node to which its volumes tie it.
    pub demand: Demand,
    /// It has one runner for each CPU of its nodes, because no requests limit them.
    pub is_per_cpu: bool,
    /// The job whose copies of this step need not run again if they have succeeded.
    pub earlier_job: Option<String>,
}

/// The step that a sweep is.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub(crate) struct SweepStep {
    pub position: u32,
    name: String,
}
serialize_as_list!(SweepStep: position, name);

/// The most runners for [`SweepSpec::is_per_cpu`].
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub(crate) struct CpuCount {
    cpus: u32,
    /// Logical milliseconds.
    counted_at_ms: u64,
}
serialize_as_list!(CpuCount: cpus, counted_at_ms);

/// How quickly the tasks of a sweep end.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub(crate) struct Pace {
    /// About how long one takes.
    task_ms: u64,
    /// Logical milliseconds.
    last_end_ms: u64,
}
serialize_as_list!(Pace: task_ms, last_end_ms);

/// The state of a sweep.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SweepRow {
    pub step: SweepStep,
    /// How many copies it has; 0 while that is not known.
    pub total: u32,
    pub done: u32,
    pub failed: u32,
    /// How many pages of results it has been through to find those of an earlier job.
    pub imported: u32,
    /// Absent until it has been through all of them.
    pub backlog: Option<Backlog>,
    #[serde(flatten)]
    pub runners: RunnerCounts,
    pub cpus: Option<CpuCount>,
    pub pace: Option<Pace>,
    /// Why it can start no more runners.
    #[serde(skip_serializing_if = "is_default")]
    pub refusal: String,
    /// The lowest indexes that have failed.
    #[serde(skip_serializing_if = "is_default")]
    pub failed_indexes: BTreeSet<u32>,
    /// How many copies have failed for each reason.
    #[serde(skip_serializing_if = "is_default")]
    pub reasons: BTreeMap<String, u32>,
    /// The program of a copy has run.
    #[serde(skip_serializing_if = "is_default")]
    pub has_started: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub nodes: NodeRecords,
    /// The nodes that the requests of its new runners exclude.
    #[serde(skip_serializing_if = "is_default")]
    pub excluded: Vec<String>,
}

/// By `<job>/<position>`.
pub(crate) const SWEEPS: Table<String, SweepRow> = Table::new("job_sweeps", &[]);

/// How far the copies of a step have come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "JobSweep")]
pub struct SweepRecord {
    /// The name of the step.
    pub step: String,
    /// Its copies by state. With `forEach` over an output, there are none until the step starts.
    pub copies: StepCounts,
    /// The lowest 100 indexes that have failed.
    pub failed_indexes: Vec<u32>,
    /// Their five commonest reasons, the commonest first.
    pub reasons: Vec<FailureReason>,
    /// The nodes that fail its copies while another node does better. They get one copy at a time. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing_nodes: Vec<FailingNode>,
}

/// Why some copies of a step have failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "JobSweepReason")]
pub struct FailureReason {
    /// The message of their last attempts.
    pub reason: String,
    /// How many have it.
    pub count: u32,
}

impl SweepRow {
    /// The rows of a new job's sweeps.
    pub fn of_steps(steps: &[dag::Step]) -> Vec<Self> {
        let row = |(position, step): (u32, &dag::Step)| {
            let total = match step.copies? {
                Copies::Exactly(count) => count,
                Copies::AtMost(_) => 0,
            };
            let step = SweepStep { position, name: step.id.clone() };
            Some(Self { step, total, ..Self::default() })
        };
        (0..).zip(steps).filter_map(row).collect()
    }

    /// Those of a stored job.
    pub fn of_job(view: &View, job: &str) -> Result<Vec<Self>> {
        let rows = SWEEPS.with_prefix(view, format!("{job}/").as_bytes())?;
        Ok(rows.into_iter().map(|(_, row)| row.value).collect())
    }

    pub fn read(view: &View, job: &str, at: u32) -> Result<Option<Self>> {
        Ok(SWEEPS.get(view, &numbered(job, at))?.map(|row| row.value))
    }

    fn unfinished(&self) -> u32 {
        self.total - self.done - self.failed
    }

    fn count_failure(&mut self, index: u32, reason: &str) {
        self.failed += 1;
        self.failed_indexes.insert(index);
        if self.failed_indexes.len() > INDEXES_KEPT {
            self.failed_indexes.pop_last();
        }
        if self.reasons.len() < REASONS_KEPT || self.reasons.contains_key(reason) {
            *self.reasons.entry(reason.to_owned()).or_default() += 1;
        }
    }

    /// Its record, and the state of its step. A copy counts as running for each runner, also one that waits for a node.
    pub fn record(&self, view: &View, job: &str) -> Result<(SweepRecord, State)> {
        let state = records::step_row(view, job, self.step.position)?.progress.state;
        let cancelled = if state.is_finished() { self.unfinished() } else { 0 };
        let running = self.runners.total().min(self.unfinished() - cancelled);
        let queued = self.unfinished() - cancelled - running;
        let Self { total, done, failed, .. } = *self;

        let mut reasons = Vec::from_iter(&self.reasons);
        reasons.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
        let reason = |(reason, count): (&String, &u32)| FailureReason {
            reason: reason.clone(),
            count: *count,
        };
        let record = SweepRecord {
            step: self.step.name.clone(),
            copies: StepCounts { total, queued, running, done, failed, cancelled },
            failed_indexes: self.failed_indexes.iter().copied().collect(),
            reasons: reasons.into_iter().take(REASONS_SHOWN).map(reason).collect(),
            failing_nodes: self.nodes.failing(),
        };
        Ok((record, state))
    }
}

impl Jobs {
    /// Whether a job has the results of a sweep, with those that it took over from an earlier job.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn has_sweep_results(&self, view: &View, job: &str, step: u32) -> Result<bool> {
        Ok(SweepRow::read(view, job, step)?.is_some_and(|row| row.backlog.is_some()))
    }
}
