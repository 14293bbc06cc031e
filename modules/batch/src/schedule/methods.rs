//! The methods `schedules.*`.

use std::collections::BTreeMap;

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problem, Problems, Resource, Result, Verb, Watched,
    method::Records, time::rfc3339,
};
use palisade_document::variables::{Setting, Settings};
use palisade_jobs::{JobRecord, Jobs};
use palisade_state::{Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    KIND, Pause, SCHEDULES, ScheduleRow, correction_ms,
    runs::{self, RunRecord},
};
use crate::pipeline::Layout;
use crate::{Pipeline, api, pipeline::check_reason, submit};

const READ: &str = "compute:schedules:read";
const RUN: &str = "compute:jobs:run";
/// The most schedules of a tenant.
const SCHEDULES_MAX: usize = 1000;

/// A pipeline that runs on a schedule.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ScheduleRecord {
    /// `<tenant>/<name>`.
    pub id: String,
    /// The name, unique within its tenant.
    pub name: String,
    /// The owning tenant. Empty for cluster-scoped resources.
    pub tenant: String,
    /// The pipeline and its schedule.
    pub spec: Pipeline,
    /// Whether it is paused.
    pub paused: bool,
    /// Who paused it. Absent unless it is paused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_by: Option<String>,
    /// When it was paused. Absent unless it is paused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_at: Option<String>,
    /// The next due time. Null if there is none, or if it is paused.
    pub next_run_at: Option<String>,
    /// The ID of the latest job.
    pub last_job: Option<String>,
    /// The run that ended last. Null if none has.
    pub last_result: Option<RunRecord>,
    /// Its last 10 finished runs and about as many unfinished ones, newest first. Only `schedules.get` returns them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runs: Option<Vec<RunRecord>>,
    /// Why the latest due time got no run. Empty if it got one.
    pub message: String,
    /// The revision of the record. It is 0 in the response to a call that changes the record; use
    /// the revision of the response instead.
    pub revision: u64,
}

/// Identifies a schedule.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "ScheduleSelector")]
pub struct OneSchedule {
    /// The name.
    pub name: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
}

/// Input of `schedules.list`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListSchedules {
    /// Return only this tenant's schedules.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// Input of `schedules.run`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RunSchedule {
    /// The name.
    name: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// Values for this run, by the names of the schedule's variables. The other variables keep their defaults.
    #[serde(default)]
    variables: BTreeMap<String, String>,
    /// Why it is run, which the job shows: one line of at most 500 bytes.
    #[serde(default)]
    reason: String,
}

impl Check for RunSchedule {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_reason(&self.reason, at, problems);
    }
}

impl Check for OneSchedule {}
impl Check for ListSchedules {}

fn record(
    cx: &MethodContext,
    view: &View,
    row: ScheduleRow,
    revision: u64,
) -> Result<ScheduleRecord> {
    Ok(ScheduleRecord {
        id: row.pipeline.key(),
        name: row.pipeline.name.clone(),
        tenant: row.pipeline.tenant.clone(),
        last_result: row.last_result(&*cx.context.service::<Jobs>()?, view)?,
        runs: None,
        spec: row.pipeline,
        paused: row.paused.is_some(),
        paused_at: row.paused.as_ref().map(|pause| rfc3339(pause.at_ms)),
        paused_by: row.paused.map(|pause| pause.by),
        next_run_at: row.next_ms.map(rfc3339),
        last_job: row.last_job,
        message: row.message,
        revision,
    })
}

fn invalid(pointer: &str, message: &str) -> Error {
    Error::invalid(vec![Problem { pointer: pointer.to_owned(), message: message.to_owned() }])
}

fn apply(cx: &MethodContext, tx: &mut Tx, pipeline: Pipeline) -> Result<ScheduleRecord> {
    let mut pipeline = pipeline.completed()?;
    pipeline.refuse_app()?;
    let before = tx.get(&SCHEDULES, &pipeline.key())?;
    if let Some(app) = before.as_ref().and_then(|row| row.pipeline.app()) {
        let detail = format!("schedule {} belongs to app {app}", pipeline.name);
        return Err(Error::new(Code::InvalidState, detail)
            .hint("change the app's files and run `palisade up`, or choose another name"));
    }
    pipeline.admit_exemptions(tx.view(), before.as_ref().map(|row| &row.pipeline))?;
    store(cx, tx, pipeline)
}

pub(crate) fn store(cx: &MethodContext, tx: &mut Tx, pipeline: Pipeline) -> Result<ScheduleRecord> {
    let spec = pipeline.schedule.clone().ok_or_else(|| invalid("/schedule", "is required"))?;
    pipeline.admit(&cx.context, tx)?;
    let key = pipeline.key();
    // A job that is too large is refused now, and not when it is due.
    let mut trial = Tx::new(tx.view().clone());
    let request = pipeline.job(Layout::Sweeps, Some(&format!("schedule/{key}")))?;
    cx.context.service::<Jobs>()?.submit(&cx.context, &mut trial, request)?;
    trial.build()?;
    let before = tx.get_versioned(&SCHEDULES, &key)?;
    cx.check_if_match(before.as_ref().map_or(0, |row| row.stamp.modified_rev))?;
    let never = || invalid("/schedule/cron", "matches no future time, so it would never run");
    let next_ms = Some(spec.next_after(tx.view().clock().wall_ms)?.ok_or_else(never)?);
    let (created_by, correction_ms) = (cx.principal.name.clone(), correction_ms(tx.view())?);
    let row = match before {
        Some(Versioned { value, stamp }) if value.pipeline == pipeline => {
            return record(cx, tx.view(), value, stamp.modified_rev);
        }
        // A time that is due already keeps its run.
        Some(Versioned { value, .. }) if value.pipeline.schedule == pipeline.schedule => {
            ScheduleRow { pipeline, created_by, runners_per_cpu: true, ..value }
        }
        Some(Versioned { value, .. }) => {
            let next_ms = next_ms.filter(|_| value.paused.is_none());
            ScheduleRow {
                pipeline,
                created_by,
                next_ms,
                correction_ms,
                runners_per_cpu: true,
                ..value
            }
        }
        None => {
            let (first, end) = (format!("{}/", pipeline.tenant), format!("{}0", pipeline.tenant));
            let others = tx.view().rows(SCHEDULES.name(), first.as_bytes(), Some(end.as_bytes()));
            if others.count() >= SCHEDULES_MAX {
                let detail = format!("there are {SCHEDULES_MAX} schedules, which is the limit");
                return Err(Error::new(Code::InvalidState, detail).hint("remove one first"));
            }
            ScheduleRow {
                pipeline,
                created_by,
                next_ms,
                last_job: None,
                message: String::new(),
                last_due_ms: None,
                correction_ms,
                paused: None,
                runners_per_cpu: true,
            }
        }
    };
    tx.put(&SCHEDULES, &key, &row)?;
    tx.enqueue(KIND, &key)?;
    record(cx, tx.view(), row, 0)
}

fn find(view: &View, input: &OneSchedule) -> Result<Versioned<ScheduleRow>> {
    SCHEDULES.get(view, &format!("{}/{}", input.tenant, input.name))?.ok_or_else(|| {
        Error::not_found("schedule", &input.name).hint(
            "run `palisade schedule ls` to list schedules; add --tenant if it belongs to a tenant",
        )
    })
}

fn get(cx: &MethodContext, view: &View, input: OneSchedule) -> Result<ScheduleRecord> {
    let Versioned { value, stamp } = find(view, &input)?;
    let runs = Some(value.recent_runs(&*cx.context.service::<Jobs>()?, view)?);
    Ok(ScheduleRecord { runs, ..record(cx, view, value, stamp.modified_rev)? })
}

fn run(cx: &MethodContext, tx: &mut Tx, input: RunSchedule) -> Result<JobRecord> {
    let RunSchedule { name, tenant, variables, reason } = input;
    // The caller chooses parts of the job, and the job and its errors show what the schedule contains.
    let access = cx.context.ports.access.get()?;
    access.authorize(tx.view(), &cx.principal, RUN, &Resource::of_tenant("job", "", &tenant))?;
    let schedule = Resource::of_tenant("schedule", &name, &tenant);
    access.authorize(tx.view(), &cx.principal, READ, &schedule)?;

    let row = find(tx.view(), &OneSchedule { name, tenant })?.value;
    let stored = row.pipeline.clone();

    let setting = |text| Setting { text, origin: format!("schedule {}", stored.name) };
    let values: Settings =
        variables.into_iter().map(|(name, text)| (name, setting(text))).collect();
    let once = |pipeline| Pipeline { reason, schedule: None, template: None, ..pipeline };
    if values.is_empty() {
        let pipeline = once(stored);
        return runs::submit_manual(cx, tx, &pipeline, |lease| {
            Ok(row.keep_rules(pipeline.job(Layout::Sweeps, lease)?))
        });
    }
    // Other values give another pipeline, which gets no more than if the caller had sent it.
    submit::run(cx, tx, once(stored.with_values(&values)?))
}

fn pause(cx: &MethodContext, tx: &mut Tx, input: OneSchedule) -> Result<ScheduleRecord> {
    set_paused(cx, tx, &input, true)
}

fn resume(cx: &MethodContext, tx: &mut Tx, input: OneSchedule) -> Result<ScheduleRecord> {
    set_paused(cx, tx, &input, false)
}

/// The due times of a pause are not missed runs: a schedule resumes with the first one that is still to come.
fn set_paused(
    cx: &MethodContext,
    tx: &mut Tx,
    input: &OneSchedule,
    is_paused: bool,
) -> Result<ScheduleRecord> {
    let Versioned { value: mut row, stamp } = find(tx.view(), input)?;
    let (key, now_ms) = (row.pipeline.key(), tx.view().clock().wall_ms);
    // Read through the transaction too, so that it conflicts with a run that is submitted meanwhile.
    tx.get(&SCHEDULES, &key)?;
    cx.check_if_match(stamp.modified_rev)?;
    if row.paused.is_some() == is_paused {
        return record(cx, tx.view(), row, stamp.modified_rev);
    }
    row.paused = is_paused.then(|| Pause { by: cx.principal.name.clone(), at_ms: now_ms });
    row.next_ms = match row.pipeline.schedule.as_ref().filter(|_| !is_paused) {
        Some(spec) => spec.next_after(now_ms)?,
        None => None,
    };
    row.correction_ms = correction_ms(tx.view())?;
    tx.put(&SCHEDULES, &key, &row)?;
    tx.enqueue(KIND, &key)?;
    record(cx, tx.view(), row, 0)
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: OneSchedule) -> Result<ScheduleRecord> {
    let found = find(tx.view(), &input)?;
    cx.check_if_match(found.stamp.modified_rev)?;
    let removed = record(cx, tx.view(), found.value, 0)?;
    super::remove(tx, &input.tenant, &input.name)?;
    Ok(removed)
}

fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    ListSchedules { tenant }: ListSchedules,
    after: &str,
) -> Result<Records<'a, ScheduleRecord>> {
    Ok(Box::new(SCHEDULES.behind(view, after).filter_map(move |found| match found {
        Ok((_, Versioned { value, stamp })) => {
            let is_wanted = tenant.as_ref().is_none_or(|tenant| *tenant == value.pipeline.tenant);
            is_wanted.then(|| record(cx, view, value, stamp.modified_rev))
        }
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}

pub(crate) fn all() -> Vec<Method> {
    let on = |value: &Value| {
        let text = |field| value[field].as_str().unwrap_or_default();
        Resource::of_tenant("schedule", text("name"), text("tenant"))
    };
    let (read, write) = (READ, "compute:schedules:write");
    vec![
        Method::mutation("schedules", "apply", write, apply)
            .summary("Create or update a schedule from a pipeline that has one.")
            .rest(Verb::Put, "/schedules/{name}")
            .on(on),
        api::LIST_SCHEDULES
            .listing(read, list)
            .summary("List schedules.")
            .watched(Watched::Records)
            .on(on),
        api::GET_SCHEDULE.query(read, get).summary("Get a schedule and its recent runs.").on(on),
        Method::mutation("schedules", "run", RUN, run)
            .summary("Run a schedule once now, optionally with other values for its variables.")
            .rest(Verb::Post, "/schedules/{name}/run")
            .on(on),
        Method::mutation("schedules", "pause", write, pause)
            .summary("Pause a schedule. Jobs that it has started continue.")
            .rest(Verb::Post, "/schedules/{name}/pause")
            .on(on),
        Method::mutation("schedules", "resume", write, resume)
            .summary("Resume a paused schedule at its next due time.")
            .rest(Verb::Post, "/schedules/{name}/resume")
            .on(on),
        Method::mutation("schedules", "remove", write, remove)
            .summary("Remove a schedule. Jobs that it has started continue.")
            .rest(Verb::Delete, "/schedules/{name}")
            .on(on),
    ]
}
