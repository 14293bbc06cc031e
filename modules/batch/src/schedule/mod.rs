//! Schedules: pipelines that run at the times of a cron expression.

pub mod cli;
pub mod methods;
pub mod runs;
mod template;

use std::time::Duration;

use futures::future::BoxFuture;
use palisade_contract::{
    Code, Context, Problems, ReconcileContext, Reconciler, Result, Run, ShardBy,
    cause::{Cause, Source},
    time::rfc3339,
};
use palisade_jobs::JobRequest;
use palisade_state::{Table, Tx, View, wall_clock};
use palisade_workloads::spec::Cron;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Pipeline;
use crate::pipeline::Layout;

/// The reconciler that submits scheduled jobs. Its keys are those of [`SCHEDULES`].
const KIND: &str = "batch.schedule";
/// A run that is later than this counts as missed, as does one whose next time is due too.
const GRACE_MS: u64 = 2 * 60 * 1000;
/// Timers use the cluster's clock, which stands still without a leader. So the wall clock is checked this often.
const CHECK_MS: u64 = 60_000;

/// When a pipeline runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ScheduleSpec {
    /// A cron expression of five fields, of six with seconds first, or an alias such as `@daily`.
    pub cron: String,
    /// The IANA time zone of the expression, such as `Europe/Berlin`. Default: UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// What happens to runs that are more than two minutes late, or whose next time is due too, as after an outage.
    /// Default: `once`.
    #[serde(default)]
    pub missed: Missed,
    /// What happens when an earlier run has not ended, also for manual runs. Default: `allow`.
    #[serde(default)]
    pub overlap: Overlap,
}

/// What happens to missed runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "MissedRunPolicy")]
pub enum Missed {
    /// One run makes up for all of them.
    #[default]
    Once,
    /// None of them runs.
    Skip,
    /// Each of them runs.
    All,
}

/// What happens when the previous run has not ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "OverlapPolicy")]
pub enum Overlap {
    /// Both run.
    #[default]
    Allow,
    /// The new one does not run.
    Skip,
    /// The new one waits.
    Queue,
    /// The previous one is cancelled, and the new one waits for its end.
    Replace,
}

impl ScheduleSpec {
    fn cron(&self) -> Cron<'_> {
        Cron::new(&self.cron, self.time_zone.as_deref())
    }

    pub(crate) fn check(&self, at: &str, problems: &mut Problems) {
        self.cron().check(at, "cron", problems);
    }

    /// The first due time after a time, in wall-clock milliseconds; nothing if there is none.
    pub(crate) fn next_after(&self, wall_ms: u64) -> Result<Option<u64>> {
        self.cron().next_after(wall_ms)
    }

    /// The latest due time within [`GRACE_MS`] before `now_ms`, or else `first_ms`, the oldest that has had no run.
    fn latest_due(&self, first_ms: u64, now_ms: u64) -> Result<u64> {
        let mut latest_ms = first_ms;
        let mut after_ms = first_ms.max(now_ms.saturating_sub(GRACE_MS));
        while let Some(due_ms) = self.next_after(after_ms)?.filter(|due_ms| *due_ms <= now_ms) {
            latest_ms = due_ms;
            after_ms = due_ms;
        }
        Ok(latest_ms)
    }
}

/// A schedule. Times are wall-clock milliseconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ScheduleRow {
    pub pipeline: Pipeline,
    created_by: String,
    next_ms: Option<u64>,
    #[serde(default)]
    last_job: Option<String>,
    /// Why the latest due time got no run.
    #[serde(default)]
    message: String,
    /// The latest due time that was handled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_due_ms: Option<u64>,
    /// The last correction of the cluster's clock that `next_ms` allows for, by its logical time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    correction_ms: Option<u64>,
    /// While it is paused, `next_ms` is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    paused: Option<Pause>,
    /// Its sweeps without requests get one runner for each CPU. One that release 0.8.0 stored lacks this until it changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    runners_per_cpu: bool,
}

impl ScheduleRow {
    /// Takes the rules of later releases out of the job of a run.
    fn keep_rules(&self, mut request: JobRequest) -> JobRequest {
        if let Some(data) = request.data.as_object_mut().filter(|_| !self.runners_per_cpu) {
            data.remove(crate::sweep::PER_CPU);
        }
        request
    }
}

/// Who paused a schedule, and when.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Pause {
    by: String,
    at_ms: u64,
}

/// Schedules by `<tenant>/<name>`.
pub(crate) const SCHEDULES: Table<String, ScheduleRow> = Table::new("batch_schedules", &[]);

/// Removes a schedule. Its unfinished runs continue, and its finished ones expire like other jobs.
pub(crate) fn remove(tx: &mut Tx, tenant: &str, name: &str) -> Result<()> {
    runs::series(tenant, name).release(tx)?;
    Ok(tx.delete(&SCHEDULES, &format!("{tenant}/{name}"))?)
}

/// The keys of all schedules.
///
/// # Errors
/// A record cannot be read.
pub fn schedule_keys(view: &View) -> Result<Vec<String>> {
    Ok(SCHEDULES.all(view)?.into_iter().map(|(key, _)| key).collect())
}

/// `CRON-1`: skips a restored schedule's due times up to `now_ms`, since the old cluster may have run them.
///
/// # Errors
/// A record cannot be read or written.
pub fn skip_runs_before_restore(tx: &mut Tx, key: &str, now_ms: u64) -> Result<()> {
    let key = key.to_owned();
    let Some(mut row) = tx.get(&SCHEDULES, &key)? else { return Ok(()) };
    // The machine that restores may not know the time zone. That must not fail the restore.
    let Ok(()) = row.follow(wall_clock::last_correction(tx.view())?) else { return Ok(()) };
    let due = row.next_ms.filter(|due_ms| *due_ms <= now_ms).zip(row.pipeline.schedule.as_ref());
    let Some((due_ms, spec)) = due else { return Ok(()) };
    let Ok(next_ms) = spec.next_after(now_ms) else { return Ok(()) };
    row.next_ms = next_ms;
    row.message = format!(
        "the runs from {} to {} were skipped: the cluster was restored, and may have run them before",
        rfc3339(due_ms),
        rfc3339(now_ms)
    );
    tx.put(&SCHEDULES, &key, &row)?;
    Ok(tx.enqueue(KIND, &key)?)
}

/// Submits the jobs that are due.
pub(crate) struct Clock;

impl Reconciler for Clock {
    fn name(&self) -> &'static str {
        KIND
    }

    fn acts_outside(&self) -> bool {
        true
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        schedule_keys(view)
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let (key, view) = (key.to_owned(), cx.view());
            let Some(row) = SCHEDULES.get(&view, &key)?.map(|row| row.value) else {
                return Ok(Run::Done);
            };
            if row.correction_ms != correction_ms(&view)? {
                cx.go_on(0, |tx| rewind(tx, &key)).await?;
                return Ok(Run::Again);
            }
            let Some(next_ms) = row.next_ms else { return Ok(Run::Done) };
            let left_ms = next_ms.saturating_sub(view.clock().wall_ms);
            if left_ms > 0 {
                return Ok(Run::After(Duration::from_millis(left_ms.min(CHECK_MS))));
            }
            cx.go_on(0, |tx| fire(&cx.context, tx, &key)).await?;
            Ok(Run::Again)
        })
    }
}

fn correction_ms(view: &View) -> Result<Option<u64>> {
    Ok(wall_clock::last_correction(view)?.map(|last| last.at_ms))
}

impl ScheduleRow {
    /// Moves the next run back if the cluster's clock was set back. The due time that was handled last is not repeated,
    /// so a daily job that ran early does not run twice.
    fn follow(&mut self, correction: Option<wall_clock::Correction>) -> Result<()> {
        let news = correction.filter(|last| self.correction_ms != Some(last.at_ms));
        let spec = self.pipeline.schedule.as_ref().filter(|_| self.paused.is_none());
        if let Some((correction, spec)) = news.zip(spec) {
            let mut next_ms = spec.next_after(correction.to_ms)?;
            if let Some(handled_ms) = self.last_due_ms.filter(|due_ms| next_ms == Some(*due_ms)) {
                next_ms = spec.next_after(handled_ms)?;
            }
            self.next_ms = next_ms.into_iter().chain(self.next_ms).min();
        }
        self.correction_ms = correction.map(|last| last.at_ms);
        Ok(())
    }
}

fn rewind(tx: &mut Tx, key: &String) -> Result<()> {
    let Some(mut row) = tx.get(&SCHEDULES, key)? else { return Ok(()) };
    row.follow(wall_clock::last_correction(tx.view())?)?;
    Ok(tx.put(&SCHEDULES, key, &row)?)
}

/// `CRON-1`: handles one due time.
fn fire(cx: &Context, tx: &mut Tx, key: &String) -> Result<()> {
    let now_ms = tx.view().clock().wall_ms;
    let Some(mut row) = tx.get(&SCHEDULES, key)? else { return Ok(()) };
    let due = row.next_ms.filter(|due_ms| *due_ms <= now_ms).zip(row.pipeline.schedule.clone());
    let Some((first_ms, spec)) = due else { return Ok(()) };

    let due_ms = match spec.missed {
        Missed::All => first_ms,
        // One run stands for all times that are due, so that they do not start together.
        Missed::Once | Missed::Skip => spec.latest_due(first_ms, now_ms)?,
    };
    row.last_due_ms = Some(due_ms);
    row.next_ms = spec.next_after(if spec.missed == Missed::All { due_ms } else { now_ms })?;
    if palisade_state::planted::named("due-time-kept") && row.last_job.is_none() {
        row.next_ms = Some(due_ms);
    }

    let refusal = match spec.missed == Missed::Skip && now_ms - due_ms > GRACE_MS {
        true => Some("it was missed".to_owned()),
        false => submit(cx, tx, &mut row, due_ms)?,
    };
    let skipped = |why| format!("the run of {} was skipped: {why}", rfc3339(due_ms));
    row.message = refusal.map(skipped).unwrap_or_default();
    Ok(tx.put(&SCHEDULES, key, &row)?)
}

/// Returns why no job was submitted, if none was.
fn submit(cx: &Context, tx: &mut Tx, row: &mut ScheduleRow, due_ms: u64) -> Result<Option<String>> {
    let mut request = row.keep_rules(row.pipeline.job(Layout::Sweeps, row.lease().as_deref())?);
    request.data["dueAt"] = rfc3339(due_ms).into();
    request.subject = format!("{} at {}", row.pipeline.name, rfc3339(due_ms).replace(".000", ""));
    request.created_by.clone_from(&row.created_by);
    let cause = Cause::new(Source::Schedule, format!("schedule {} was due", row.pipeline.name));
    match row.submit(&cx.caused_by(cause), tx, request) {
        Ok(_) => Ok(None),
        Err(error) if error.code == Code::InvalidState => Ok(Some(error.detail)),
        Err(error) => Err(error),
    }
}
