//! Keeps the engine's state in a transaction, and polls steps for it.

use std::{collections::BTreeMap, rc::Rc};

use palisade_contract::{
    Context, Error, Result,
    cause::{Cause, Source},
    harms::{self, Consent, HarmKind},
};
use palisade_scheduler::dag::{self, Host, Outcome, Progress, Resource, State, Ticket};
use palisade_state::{Fence, Tx};

use crate::{
    JobState, Jobs, Step, StepRef, approve, history, process,
    records::{
        self, CANCELS, JOBS, JobRow, LANES, LaneRow, PAGE_STEPS, PLANS, PlanRow, RESOURCES, STEPS,
        StepRow, TICKETS, WAKES, WakeRow, lane, numbered,
    },
    runner::TIMER_KIND,
    series,
    service::{publish, wake_now, wake_step},
    step::{failure_of, shortened},
};

/// Steps whose poll returned an error in an earlier attempt to build the transaction.
#[derive(Default)]
pub(crate) struct Faults {
    pub errors: BTreeMap<StepRef, String>,
    /// The step that was polled last.
    pub last: Option<StepRef>,
}

/// One attempt to build the runner's transaction.
pub(crate) struct TxHost<'a> {
    pub tx: &'a mut Tx,
    cx: &'a Context,
    jobs: &'a Jobs,
    fence: Fence,
    faults: &'a mut Faults,
    /// Each job as it was read, and as it is now.
    rows: BTreeMap<String, (JobRow, JobRow)>,
    plans: BTreeMap<String, Rc<PlanRow>>,
    pages: BTreeMap<(String, u32), Vec<Rc<dag::Step>>>,
    /// The tickets that this transaction added or removed, which the view does not show.
    tickets: BTreeMap<String, Option<Ticket>>,
}

fn ticket_key(name: &str, ticket: &Ticket) -> String {
    format!("{name} {:020} {} {:05}", ticket.order, ticket.job, ticket.step.unwrap_or(0))
}

impl<'a> TxHost<'a> {
    pub(crate) fn new(
        cx: &'a Context,
        jobs: &'a Jobs,
        tx: &'a mut Tx,
        fence: Fence,
        faults: &'a mut Faults,
    ) -> Self {
        let (rows, plans, pages, tickets) = Default::default();
        Self { tx, cx, jobs, fence, faults, rows, plans, pages, tickets }
    }

    /// Writes the jobs that changed.
    pub(crate) fn flush(mut self, tenant: &str) -> Result<()> {
        let (mut admitted, mut ended) = (0, 0);
        for (id, (before, mut row)) in std::mem::take(&mut self.rows) {
            admitted += u64::from(before.state.order == 0);
            if row.state.ended && !before.state.ended {
                ended += 1;
                self.end(&mut row)?;
            }
            let only_waits = row.waiting > 0 && row.waiting >= row.state.running;
            row.wait.set(only_waits, self.tx.view().clock().wall_ms);
            if row != before {
                self.tx.put(&JOBS, &id, &row)?;
            }
        }
        if admitted != ended {
            let open = self.tx.get(&LANES, &lane(tenant))?.unwrap_or_default().open;
            match (open + admitted).saturating_sub(ended) {
                0 => self.tx.delete(&LANES, &lane(tenant))?,
                open => {
                    let row = LaneRow { tenant: tenant.to_owned(), open };
                    self.tx.put(&LANES, &lane(tenant), &row)?;
                }
            }
        }
        Ok(())
    }

    fn end(&mut self, row: &mut JobRow) -> Result<()> {
        let clock = self.tx.view().clock();
        (row.finished_at_ms, row.ended_ms) = (Some(clock.wall_ms), clock.now_ms);
        self.move_timer((&row.tenant, &row.id, None), row.deadline_at_ms, None)?;
        for (kind, key) in &self.plan(&row.id)?.wake {
            self.tx.enqueue(kind, key)?;
        }
        if let Some(parent) = &row.parent {
            wake_step(self.tx, parent)?;
        }
        publish(self.tx, "job.finished", row);
        series::ended(self.tx, row)?;
        history::schedule(self.tx, row)
    }

    fn row(&mut self, id: &str) -> Result<&mut JobRow> {
        let row = self.rows.get_mut(id).map(|(_, row)| row);
        row.ok_or_else(|| Error::internal(format!("job {id} was not read")))
    }

    fn plan(&mut self, id: &str) -> Result<Rc<PlanRow>> {
        if let Some(plan) = self.plans.get(id) {
            return Ok(plan.clone());
        }
        let found = PLANS.get(self.tx.view(), &id.to_owned())?;
        let plan = Rc::new(found.map(|row| row.value).unwrap_or_default());
        self.plans.insert(id.to_owned(), plan.clone());
        Ok(plan)
    }

    fn step_row(&mut self, id: &str, at: u32) -> Result<StepRow> {
        Ok(self.tx.get(&STEPS, &numbered(id, at))?.unwrap_or_default())
    }

    fn execute(&mut self, at: &StepRef, row: &mut StepRow, cancelling: bool) -> Result<Outcome> {
        if let Some(error) = self.faults.errors.get(at) {
            return Ok(Outcome::Failed(error.clone()));
        }
        let (spec, plan) = (self.step(&at.job, at.step)?, self.plan(&at.job)?);
        let must_yield_slot = self.must_yield_slot(at, &spec)?;
        let result = spec.cleanup.then(|| self.result_so_far(&at.job)).transpose()?;
        let job = self.row(&at.job)?;
        let (tenant, created_by) = (job.tenant.clone(), job.created_by.clone());
        let mut cause = Cause::new(Source::Job, format!("part of {} job {}", job.template, job.id));
        cause.approval.clone_from(&job.approval);
        let to_all = || Consent::allowing(HarmKind::ALL);
        let consent = plan.consent.clone().unwrap_or_else(to_all);
        let cx = &self.cx.caused_by(cause).with_consent(consent);
        let mut step = Step {
            cx,
            jobs: self.jobs,
            reference: at.clone(),
            spec: &spec,
            data: &plan.data,
            tenant: &tenant,
            created_by: &created_by,
            cancelling,
            now_ms: self.tx.view().clock().now_ms,
            fence: self.fence,
            row,
            is_waiting: false,
            result,
            must_yield_slot,
            runners_started: 0,
            avoided: process::Avoided::default(),
            failure: None,
        };
        self.faults.last = Some(at.clone());
        let polled = self.jobs.kind(&spec.kind).and_then(|kind| {
            let outcome = kind.poll(&mut step, self.tx)?;
            harms::check(cx, self.tx)?;
            step.row.wait.set(step.is_waiting, self.tx.view().clock().wall_ms);
            Ok(outcome)
        });
        if let Some(failure) = step.failure {
            self.fail(&at.job, failure)?;
        }
        polled.inspect_err(|error| _ = self.faults.errors.insert(at.clone(), failure_of(error)))
    }

    fn result_so_far(&mut self, id: &String) -> Result<JobState> {
        Ok(match (self.row(id)?.error.is_empty(), self.tx.get(&CANCELS, id)?) {
            (false, _) => JobState::Failed,
            (true, Some(_)) => JobState::Cancelled,
            (true, None) => JobState::Done,
        })
    }

    /// `JOB-4`: whether the ticket of an earlier step waits for the slot of a sweep.
    fn must_yield_slot(&mut self, at: &StepRef, step: &dag::Step) -> Result<bool> {
        let Some(slot) = step.slot.as_ref().filter(|_| step.copies.is_some()) else {
            return Ok(false);
        };
        let order = self.row(&at.job)?.state.order;
        let own = Ticket { order, job: at.job.clone(), step: Some(at.step) };
        Ok(self.first_ticket(&slot.name)?.is_some_and(|first| first < own))
    }

    /// Records a job's failure, unless it has an earlier one.
    fn fail(&mut self, id: &str, error: String) -> Result<()> {
        let job = self.row(id)?;
        if job.error.is_empty() {
            job.error = error;
        }
        Ok(())
    }

    /// Starts the time limit of a job whose first step starts.
    fn start_deadline(&mut self, id: &str) -> Result<()> {
        let now_ms = self.tx.view().clock().now_ms;
        let at_ms = self.plan(id)?.deadline_ms.map(|limit_ms| now_ms.saturating_add(limit_ms));
        let job = self.row(id)?;
        job.deadline_at_ms = at_ms;
        let tenant = job.tenant.clone();
        self.move_timer((&tenant, id, None), None, at_ms)
    }

    fn move_timer(
        &mut self,
        (tenant, job, step): (&str, &str, Option<u32>),
        from: Option<u64>,
        to: Option<u64>,
    ) -> Result<()> {
        let wake = |due_ms| WakeRow { job: job.to_owned(), step, due_ms };
        if let Some(old) = from.map(wake) {
            self.tx.delete(&WAKES, &old.key(tenant, 0))?;
        }
        if let Some(new) = to.map(wake) {
            self.tx.put(&WAKES, &new.key(tenant, 0), &new)?;
            let delay_ms = new.due_ms.saturating_sub(self.tx.view().clock().now_ms);
            self.tx.enqueue_after(TIMER_KIND, &lane(tenant), delay_ms)?;
        }
        Ok(())
    }
}

impl Host for TxHost<'_> {
    type Error = Error;

    fn job(&mut self, id: &str) -> Result<Option<dag::Job>> {
        if !self.rows.contains_key(id) {
            let Some(found) = self.tx.get_versioned(&JOBS, &id.to_owned())? else {
                return Ok(None);
            };
            let mut row = found.value.clone();
            if row.state.order == 0 {
                row.state.order = found.stamp.created_rev;
            }
            self.rows.insert(id.to_owned(), (found.value, row));
        }
        Ok(Some(self.row(id)?.state.clone()))
    }

    fn set_job(&mut self, id: &str, job: dag::Job) -> Result<()> {
        self.row(id)?.state = job;
        Ok(())
    }

    fn is_cancel_requested(&mut self, id: &str) -> Result<bool> {
        if self.tx.get(&CANCELS, &id.to_owned())?.is_some() {
            return Ok(true);
        }
        let now_ms = self.tx.view().clock().now_ms;
        let is_late = self.row(id)?.deadline_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        if is_late {
            self.fail(id, "it exceeded its deadline".to_owned())?;
            self.jobs.cancel(self.tx, id, "its deadline")?;
        }
        Ok(is_late)
    }

    fn runs_cleanup(&mut self, id: &str) -> Result<bool> {
        let cancel = self.tx.get(&CANCELS, &id.to_owned())?;
        let job = self.row(id)?;
        Ok(cancel.is_none_or(|cancel| job.runs_cleanup(&cancel)))
    }

    fn leases(&mut self, id: &str) -> Result<Vec<String>> {
        Ok(self.plan(id)?.leases.clone())
    }

    fn step(&mut self, id: &str, at: u32) -> Result<Rc<dag::Step>> {
        let key = (id.to_owned(), at / PAGE_STEPS);
        if !self.pages.contains_key(&key) {
            let steps = records::page(self.tx.view(), id, key.1)?;
            self.pages.insert(key.clone(), steps.into_iter().map(Rc::new).collect());
        }
        let step = self.pages.get(&key).and_then(|page| page.get((at % PAGE_STEPS) as usize));
        step.cloned().ok_or_else(|| Error::internal(format!("job {id} has no step {at}")))
    }

    fn progress(&mut self, id: &str, at: u32) -> Result<Progress> {
        Ok(self.step_row(id, at)?.progress)
    }

    fn set_progress(&mut self, id: &str, at: u32, progress: Progress) -> Result<()> {
        let now = Some(self.tx.view().clock().wall_ms);
        let before = self.step_row(id, at)?;
        if before.progress == progress {
            return Ok(());
        }
        let mut row = StepRow { progress, ..before };
        match progress.state {
            State::Queued => {}
            State::Running => {
                row.started_at_ms = row.started_at_ms.or(now);
                if self.row(id)?.started_at_ms.is_none() {
                    self.row(id)?.started_at_ms = now;
                    self.start_deadline(id)?;
                }
            }
            _ => (row.finished_at_ms, row.memo) = (now, serde_json::Value::Null),
        }
        Ok(self.tx.put(&STEPS, &numbered(id, at), &row)?)
    }

    fn resource(&mut self, name: &str) -> Result<Resource> {
        Ok(self.tx.get(&RESOURCES, &name.to_owned())?.unwrap_or_default())
    }

    fn set_resource(&mut self, name: &str, resource: Resource) -> Result<()> {
        match resource == Resource::default() {
            true => Ok(self.tx.delete(&RESOURCES, &name.to_owned())?),
            false => Ok(self.tx.put(&RESOURCES, &name.to_owned(), &resource)?),
        }
    }

    fn set_ticket(&mut self, name: &str, ticket: &Ticket, waits: bool) -> Result<()> {
        let key = ticket_key(name, ticket);
        match waits {
            true => self.tx.put(&TICKETS, &key, ticket)?,
            false => self.tx.delete(&TICKETS, &key)?,
        }
        self.tickets.insert(key, waits.then(|| ticket.clone()));
        Ok(())
    }

    /// The queue is read from the view. Each change to it also writes the resource's row, which is in the read set.
    fn first_ticket(&mut self, name: &str) -> Result<Option<Ticket>> {
        let prefix = format!("{name} ");
        let own = self.tickets.range(prefix.clone()..);
        let mut own = own.take_while(|(key, _)| key.starts_with(&prefix));
        let added = own.find_map(|(_, ticket)| ticket.clone());
        for found in TICKETS.behind(self.tx.view(), &prefix) {
            let (key, stored) = found?;
            if !key.starts_with(&prefix) {
                break;
            }
            if !self.tickets.contains_key(&key) {
                return Ok(added.into_iter().chain([stored.value]).min());
            }
        }
        Ok(added)
    }

    fn wake(&mut self, id: &str, at: Option<u32>) -> Result<()> {
        match self.rows.get(id) {
            Some((_, row)) => wake_now(self.tx, row, at),
            None => JOBS
                .get(self.tx.view(), &id.to_owned())?
                .map_or(Ok(()), |row| wake_now(self.tx, &row.value, at)),
        }
    }

    fn slots(&mut self, id: &str, at: u32) -> Result<(u32, u32)> {
        Ok(self.step_row(id, at)?.slots)
    }

    fn poll(&mut self, id: &str, at: u32, cancelling: bool) -> Result<Outcome> {
        let (reference, before) =
            (StepRef { job: id.to_owned(), step: at }, self.step_row(id, at)?);
        let mut row = StepRow { timer_ms: None, ..before.clone() };
        let outcome = self.execute(&reference, &mut row, cancelling)?;
        if let Outcome::Failed(why) = &outcome {
            row.message = shortened(why);
        }
        if outcome != Outcome::Waiting {
            row.timer_ms = None;
            row.wait.set(false, self.tx.view().clock().wall_ms);
            // A step leaves no process behind, even if it failed with an error.
            if let Some(last) = row.processes.last() {
                process::stop(self.cx, self.tx, last, "its step has ended")?;
            }
            if matches!(outcome, Outcome::Failed(_)) {
                process::runner::stop_all(self.cx, self.tx, &reference)?;
            }
        }
        let waits = |row: &StepRow| u32::from(row.wait.since_ms.is_some());
        let job = self.row(id)?;
        job.waiting = (job.waiting + waits(&row)).saturating_sub(waits(&before));
        if row.timer_ms != before.timer_ms {
            let tenant = self.row(id)?.tenant.clone();
            self.move_timer((&tenant, id, Some(at)), before.timer_ms, row.timer_ms)?;
        }
        if row.output != before.output && self.step(id, at)?.kind == approve::KIND {
            let approval = row.output.get(approve::OUTPUT).and_then(serde_json::Value::as_str);
            self.row(id)?.approval = approval.map(str::to_owned);
        }
        let has_failed = matches!(outcome, Outcome::Failed(_));
        if has_failed || row.message != before.message {
            let line =
                palisade_contract::released_text::step_line(&self.step(id, at)?.id, &row.message);
            if has_failed {
                self.fail(id, line.clone())?;
            }
            self.row(id)?.message = line;
        }
        if row != before {
            self.tx.put(&STEPS, &numbered(id, at), &row)?;
        }
        Ok(outcome)
    }
}
