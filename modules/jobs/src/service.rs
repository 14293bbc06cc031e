//! The service by which modules add kinds of steps, and submit and follow jobs.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, RwLock},
};

use palisade_contract::{
    Code, Context, Error, Result,
    cause::{Cause, Source},
    id,
};
use palisade_scheduler::dag::{self, Dag, PlanError, StepSpec};
use palisade_state::{Tx, View};
use serde_json::{Value, json};

use crate::{
    JobRecord, RUN_KIND, StepKind, StepRecord, StepRef,
    records::{
        self, BY_PARENT, CANCELS, CancelRow, JOBS, JobRow, LANES, PAGE_STEPS, PAGES, PLANS,
        PlanRow, RESOURCES, WAKES, WakeRow, lane, numbered,
    },
    responses, series,
    sweep::{SWEEPS, SweepRow},
};

/// The most unfinished jobs of a tenant, above which users cannot submit more.
pub(crate) const OPEN_MAX: u64 = 20_000;

/// A job to submit. Start from [`JobRequest::new`] and set the fields that you need.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JobRequest {
    /// The kind of operation, such as `restart`. History is kept by template.
    pub template: &'static str,
    /// What it works on, for people: `web-1`, `node-2`.
    pub subject: String,
    /// Its steps.
    pub dag: Dag,
    /// Its tenant; empty for the cluster.
    pub tenant: String,
    /// The principal that asked for it; empty for a reconciler.
    pub created_by: String,
    /// The step that fanned it out, which is woken when it ends.
    pub parent: Option<StepRef>,
    /// Input that all its steps share.
    pub data: Value,
    /// The reconcilers and keys to wake when it ends.
    pub wake: Vec<(String, String)>,
    /// The name of its [`Series`](crate::Series); empty for none.
    pub series: String,
    /// It fails, and its steps are cancelled, if it has not ended so many milliseconds after its first step started.
    pub deadline_ms: Option<u64>,
}

impl JobRequest {
    /// A cluster-scoped job of these steps.
    ///
    /// # Errors
    /// `INVALID_INPUT` if they do not form a DAG, and `TOO_LARGE` if they exceed a limit.
    pub fn new(template: &'static str, subject: &str, steps: Vec<StepSpec>) -> Result<Self> {
        let dag = Dag::new(steps).map_err(|error| match error {
            PlanError::TooMany { .. } => Error::new(Code::TooLarge, error.to_string()),
            _ => Error::new(Code::InvalidInput, error.to_string()),
        })?;
        Ok(Self {
            template,
            subject: subject.to_owned(),
            dag,
            tenant: String::new(),
            created_by: String::new(),
            parent: None,
            data: Value::Null,
            wake: Vec::new(),
            series: String::new(),
            deadline_ms: None,
        })
    }
}

/// The job queue: `cx.service::<Jobs>()`. Each call is part of the caller's transaction.
#[derive(Default)]
pub struct Jobs {
    kinds: RwLock<BTreeMap<&'static str, Arc<dyn StepKind>>>,
    pub(crate) planners: RwLock<BTreeMap<&'static str, crate::Planner>>,
    log_guards: RwLock<BTreeMap<&'static str, crate::LogGuard>>,
}

#[expect(clippy::missing_errors_doc, reason = "each method fails if a record cannot be read")]
impl Jobs {
    /// Adds a kind of step, named `<area>.<what>`. Call it in [`start`](palisade_contract::Module::start).
    pub fn register(&self, kind: &'static str, executor: impl StepKind + 'static) {
        self.kinds.write().unwrap_or_else(PoisonError::into_inner).insert(kind, Arc::new(executor));
    }

    /// Lets a kind of step decide who gets its output. Without a guard, everyone who may read logs does.
    pub fn guard_logs(&self, kind: &'static str, guard: crate::LogGuard) {
        self.log_guards.write().unwrap_or_else(PoisonError::into_inner).insert(kind, guard);
    }

    pub(crate) fn log_guard(&self, kind: &str) -> Option<crate::LogGuard> {
        self.log_guards.read().unwrap_or_else(PoisonError::into_inner).get(kind).copied()
    }

    /// The kinds of steps that are registered.
    #[must_use]
    pub fn step_kinds(&self) -> Vec<&'static str> {
        self.kinds.read().unwrap_or_else(PoisonError::into_inner).keys().copied().collect()
    }

    pub(crate) fn kind(&self, kind: &str) -> Result<Arc<dyn StepKind>> {
        let kinds = self.kinds.read().unwrap_or_else(PoisonError::into_inner);
        kinds.get(kind).cloned().ok_or_else(|| {
            Error::new(Code::Unsupported, format!("no module runs steps of kind {kind:?}"))
        })
    }

    /// Queues a job, whose steps get the consent of `cx`. It records the [cause](Context::caused_by) of `cx`.
    ///
    /// It fails with `UNSUPPORTED` for an unknown kind of step, and with `INVALID_STATE` if the tenant is
    /// being deleted or has too many unfinished jobs.
    pub fn submit(&self, cx: &Context, tx: &mut Tx, request: JobRequest) -> Result<JobRecord> {
        let JobRequest {
            template,
            subject,
            dag,
            tenant,
            created_by,
            parent,
            data,
            wake,
            series,
            deadline_ms,
        } = request;
        dag.steps().iter().try_for_each(|step| self.kind(&step.kind).map(drop))?;
        if !created_by.is_empty() {
            cx.ports.tenant_open(tx, &tenant)?;
            crate::approve::check(cx, tx, (&tenant, &created_by), dag.steps())?;
            if LANES.get(tx.view(), &lane(&tenant))?.is_some_and(|row| row.value.open >= OPEN_MAX) {
                let detail = format!("{OPEN_MAX} jobs are unfinished, which is the limit");
                return Err(Error::new(Code::InvalidState, detail)
                    .hint("wait for some, or cancel them; see `palisade job ls --active`"));
            }
        }

        let source = if created_by.is_empty() { Source::Controller } else { Source::User };
        let cause = cx.cause().cloned().unwrap_or_else(|| Cause::new(source, ""));
        let steps = u32::try_from(dag.steps().len()).map_err(Error::internal)?;
        let row = JobRow {
            id: id::mint(&*cx.rt, "jb"),
            tenant,
            template: template.to_owned(),
            subject,
            created_by,
            source: Some(cause.source),
            reason: cause.reason,
            approval: cause.approval,
            parent,
            series,
            state: dag::Job { steps, ..dag::Job::default() },
            created_at_ms: tx.view().clock().wall_ms,
            ..JobRow::default()
        };
        for (number, page) in (0..).zip(dag.steps().chunks(PAGE_STEPS as usize)) {
            tx.put(&PAGES, &numbered(&row.id, number), &page.to_vec())?;
        }
        tx.put(
            &PLANS,
            &row.id,
            &PlanRow {
                leases: dag.leases().to_vec(),
                data,
                wake,
                consent: Some(cx.consent()),
                deadline_ms,
            },
        )?;
        tx.put(&JOBS, &row.id, &row)?;
        series::submitted(tx, &row)?;
        wake_now(tx, &row, None)?;
        publish(tx, "job.submitted", &row);
        let sweeps = SweepRow::of_steps(dag.steps());
        for sweep in &sweeps {
            tx.put(&SWEEPS, &numbered(&row.id, sweep.step.position), sweep)?;
        }
        responses::job_with(tx.view(), &row, 0, &sweeps)
    }

    /// A job, unless it has left the history. It has ended once [`JobRecord::is_finished`].
    pub fn get(&self, view: &View, id: &str) -> Result<Option<JobRecord>> {
        let found = JOBS.get(view, &id.to_owned())?;
        found.map(|row| responses::job(view, &row.value, row.stamp.modified_rev)).transpose()
    }

    /// The steps of a job, in their order, without the copies of sweeps. There are none if it has left the history.
    pub fn steps(&self, view: &View, id: &str) -> Result<Vec<StepRecord>> {
        let steps = records::all_steps(view, id)?;
        (0..).zip(&steps).map(|(at, _)| responses::step(view, id, &steps, at)).collect()
    }

    /// [`JobRequest::data`] of a job, and its steps as they were submitted.
    pub fn plan(&self, view: &View, id: &str) -> Result<(Value, Vec<dag::Step>)> {
        let plan = PLANS.get(view, &id.to_owned())?.ok_or_else(|| Error::not_found("job", id))?;
        Ok((plan.value.data, records::all_steps(view, id)?))
    }

    /// Records that `rerun` continues a job that has ended. Two reruns of one job conflict here.
    pub fn record_rerun(&self, tx: &mut Tx, id: &str, rerun: &str) -> Result<()> {
        let id = id.to_owned();
        let row = tx.get(&JOBS, &id)?.ok_or_else(|| Error::not_found("job", &id))?;
        Ok(tx.put(&JOBS, &id, &JobRow { rerun: Some(rerun.to_owned()), ..row })?)
    }

    /// Whether a job exists and has not ended.
    pub fn is_open(&self, view: &View, id: &str) -> Result<bool> {
        Ok(JOBS.get(view, &id.to_owned())?.is_some_and(|row| !row.value.state.ended))
    }

    /// The ids of the unfinished jobs that a job fanned out.
    pub(crate) fn open_children(&self, view: &View, id: &str) -> Result<Vec<String>> {
        let children = JOBS.by_index(view, BY_PARENT, id)?.into_iter();
        Ok(children.filter(|(_, row)| !row.value.state.ended).map(|(id, _)| id).collect())
    }

    /// Cancels a job, unless it has ended or is cancelled already. No more of its steps start, except cleanup steps.
    pub fn cancel(&self, tx: &mut Tx, id: &str, by: &str) -> Result<()> {
        let id = id.to_owned();
        let Some(row) = JOBS.get(tx.view(), &id)? else { return Ok(()) };
        if row.value.state.ended || tx.get(&CANCELS, &id)?.is_some() {
            return Ok(());
        }
        tx.put(&CANCELS, &id, &CancelRow { by: by.to_owned(), skips_cleanup: false })?;
        publish(tx, "job.cancelling", &row.value);
        wake_now(tx, &row.value, None)
    }

    /// Cancels a job and its cleanup steps, also if it is cancelled already.
    pub(crate) fn abort(&self, tx: &mut Tx, id: &String, by: &str) -> Result<()> {
        self.cancel(tx, id, by)?;
        let cancel = tx.get(&CANCELS, id)?.filter(|cancel| !cancel.skips_cleanup);
        let job = JOBS.get(tx.view(), id)?.filter(|job| !job.value.state.ended);
        let Some((cancel, job)) = cancel.zip(job) else { return Ok(()) };
        tx.put(&CANCELS, id, &CancelRow { skips_cleanup: true, ..cancel })?;
        let steps = (0..).zip(records::all_steps(tx.view(), id)?);
        let mut cleanup = steps.filter(|(_, step)| step.cleanup);
        cleanup.try_for_each(|(at, _)| wake_now(tx, &job.value, Some(at)))
    }

    /// Has a step polled again. Nothing happens if its job has ended.
    pub fn wake(&self, tx: &mut Tx, step: &StepRef) -> Result<()> {
        wake_step(tx, step)
    }

    /// The id of the job that holds a lease.
    pub fn lease_holder(&self, view: &View, lease: &str) -> Result<Option<String>> {
        let row = RESOURCES.get(view, &lease.to_owned())?;
        Ok(row.map(|row| row.value.holder).filter(|holder| !holder.is_empty()))
    }
}

pub(crate) fn wake_step(tx: &mut Tx, step: &StepRef) -> Result<()> {
    match JOBS.get(tx.view(), &step.job)? {
        Some(row) if !row.value.state.ended => wake_now(tx, &row.value, Some(step.step)),
        _ => Ok(()),
    }
}

pub(crate) fn wake_now(tx: &mut Tx, job: &JobRow, step: Option<u32>) -> Result<()> {
    let wake = WakeRow { job: job.id.clone(), step, due_ms: tx.view().clock().now_ms };
    tx.put(&WAKES, &wake.key(&job.tenant, tx.view().applied().index), &wake)?;
    Ok(tx.enqueue(RUN_KIND, &lane(&job.tenant))?)
}

pub(crate) fn publish(tx: &mut Tx, kind: &str, row: &JobRow) {
    let data = json!({
        "job": row.id,
        "template": row.template,
        "subject": row.subject,
        "state": row.roll_up(),
        "error": row.error,
    });
    tx.publish(kind, &row.tenant, format!("job/{}", row.id), &data);
}
