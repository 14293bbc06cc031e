//! One poll of a sweep: it stores what its runners have done, grants them more, and adjusts their number.

use palisade_contract::{Error, Result, released_text::step_line};
use palisade_runner::{End, Outcome as TaskOutcome, Output, Task};
use palisade_scheduler::dag::Outcome;
use palisade_state::{Tx, planted};

use super::{
    SWEEPS, SweepRow, SweepSpec,
    backlog::Backlog,
    results::{Attempt, Ending, LogRange, Origin, PAGE_COPIES, Page, Pages, Period, Verdict},
};
use crate::{
    Step, StepOutputs, StepRef,
    process::{
        self, PROCESSES, Phase, Process,
        runner::{self, Runner},
    },
};

/// One poll attends to at most so many runners, and stops when it has changed so many pages. That bounds its transaction.
const RUNNERS_MAX: usize = 64;
const PAGES_MAX: usize = 32;
/// A page can have a different message for each attempt.
const MESSAGE_BYTES_MAX: usize = 240;

/// Asks for one runner with [`Step::start_process_with`], unless it has to wait, for which it then sets a timer.
pub(super) type Start<'a> = &'a dyn Fn(&mut Step<'_>, &mut Tx) -> Result<()>;

pub(super) struct Poll<'a, 'b> {
    pub step: &'a mut Step<'b>,
    pub tx: &'a mut Tx,
    pub sweep: &'a SweepSpec,
    pub row: SweepRow,
    pub backlog: Backlog,
    pub pages: Pages,
    /// Read when the first task has any.
    outputs: Option<StepOutputs>,
}

/// A runner whose reported ends are stored, and which has not ended itself.
pub(super) struct LiveRunner {
    pub process: Process,
    pub runner: Runner,
    /// It has ended a task, and returned none.
    pub has_progress: bool,
}

/// Why an attempt has not succeeded.
#[derive(Clone, Default)]
struct Failure {
    message: String,
    code: String,
    exit_code: Option<i32>,
}

/// What became of an attempt.
enum Fate {
    Succeeded(Option<Output>),
    Failed(Failure),
    /// Its runner was stopped, which is no failure of the task.
    Stopped(Verdict, Failure),
}

impl Fate {
    /// `None` if the task has not run.
    fn of_end(end: End) -> Option<Self> {
        let failed = |code: &str, message: String, exit_code| {
            let message = if code.is_empty() { message } else { format!("{message} ({code})") };
            Self::Failed(Failure { message, code: code.to_owned(), exit_code })
        };
        Some(match end.outcome {
            TaskOutcome::Returned => return None,
            TaskOutcome::Exited(0) => Self::Succeeded(end.output),
            TaskOutcome::Exited(code) => {
                failed("EXIT_CODE", format!("exited with code {code}"), Some(code))
            }
            TaskOutcome::Signaled(signal) => {
                failed("SIGNALED", format!("killed by signal {signal}"), Some(128 + signal))
            }
            TaskOutcome::OutOfMemory(code) => {
                failed("OUT_OF_MEMORY", "out of memory".to_owned(), Some(code))
            }
            TaskOutcome::TimedOut(code) => failed("", process::TIMED_OUT.to_owned(), Some(code)),
            TaskOutcome::NotStarted(code, message) => failed(&code, message, None),
        })
    }

    /// That of the task which was under way when its runner ended.
    fn of_process(process: &Process, is_cancelled: bool) -> Self {
        let Process { message, failure_code, exit_code, .. } = process.clone();
        let failure = Failure { message, code: failure_code, exit_code };
        if process.has_succeeded() {
            Self::Succeeded(process.output.clone())
        } else if is_cancelled {
            Self::Stopped(Verdict::Cancelled, failure)
        } else if process.is_interrupted {
            Self::Stopped(Verdict::Interrupted, failure)
        } else {
            Self::Failed(failure)
        }
    }
}

impl Step<'_> {
    /// Polls a step that has [copies](palisade_scheduler::dag::StepSpec::copies). It is done when all have succeeded.
    /// If one has failed, the job fails, and the step counts as cancelled.
    ///
    /// # Errors
    /// A record cannot be read or written.
    pub fn poll_sweep(
        &mut self,
        tx: &mut Tx,
        sweep: &SweepSpec,
        start: Start<'_>,
    ) -> Result<Outcome> {
        let reference = self.reference.clone();
        let key = reference.to_string();
        let before =
            tx.get(&SWEEPS, &key)?.ok_or_else(|| Error::internal("the step has no copies"))?;
        let mut row = SweepRow { total: sweep.count, ..before.clone() };
        let stored = row.backlog.take();
        let is_imported = stored.is_some();
        let backlog = stored.unwrap_or_default();
        let mut poll =
            Poll { step: self, tx, sweep, row, backlog, pages: Pages::default(), outputs: None };

        let is_imported = is_imported || poll.import()?;
        let outcome = match is_imported {
            true => poll.run(start)?,
            false if poll.step.cancelling => Outcome::Cancelled,
            false => poll.again().map(|()| Outcome::Waiting)?,
        };
        let Poll { mut row, backlog, pages, outputs, .. } = poll;
        row.backlog = is_imported.then_some(backlog);
        pages.save(tx, &reference)?;
        if let Some(outputs) = outputs {
            outputs.save(tx)?;
        }
        if row != before {
            tx.put(&SWEEPS, &key, &row)?;
        }
        Ok(outcome)
    }
}

impl Poll<'_, '_> {
    /// Has the step polled again in the next transaction.
    pub fn again(&mut self) -> Result<()> {
        self.step.jobs.wake(self.tx, &self.step.reference)
    }

    /// Takes over the next successes of an earlier job. Returns whether it has all.
    fn import(&mut self) -> Result<bool> {
        let view = self.tx.view().clone();
        let own = self.step.reference.clone();
        if let Some(job) = &self.sweep.earlier_job {
            if SweepRow::read(&view, job, own.step)?.is_none() {
                let detail =
                    format!("job {job} has left the history; run the pipeline from the start");
                return Err(Error::new(palisade_contract::Code::NotFound, detail));
            }
            let earlier = StepRef { job: job.clone(), step: own.step };
            for number in self.row.imported..self.row.total.div_ceil(PAGE_COPIES) {
                if self.pages.changed() == PAGES_MAX {
                    return Ok(false);
                }
                let page = Page::read(&view, &earlier, number)?.0.into_iter();
                let lasts = page.filter_map(|(copy, mut attempts)| Some((copy, attempts.pop()?)));
                for (copy, mut last) in lasts.filter(|(_, last)| last.has_succeeded()) {
                    if last.ending.verdict == Verdict::Done {
                        last.ending.verdict = Verdict::Reused;
                        last.ending.message.clone_from(job);
                    }
                    let reused = Attempt { number: 0, origin: None, log: LogRange::EMPTY, ..last };
                    self.pages.add(self.tx, &own, number * PAGE_COPIES + copy, reused)?;
                    self.row.done += 1;
                }
                self.row.imported += 1;
            }
        }
        self.backlog = Backlog::of(self.row.unfinished());
        Ok(true)
    }

    fn run(&mut self, start: Start<'_>) -> Result<Outcome> {
        // A slot that a runner frees in this poll is first offered to those that wait for it.
        let spare_slots = self.step.row.progress.slots.saturating_sub(self.row.runners.total());
        self.attend_to_runners()?;
        self.adjust_runners(spare_slots, start)?;

        let SweepRow { total, done, failed, runners, .. } = self.row;
        self.step.say(match failed {
            0 => format!("{done} of {total} copies succeeded"),
            _ => format!("{done} of {total} copies succeeded, and {failed} failed"),
        });
        if runners.are_all_waiting() {
            self.step.show_waiting();
        }
        Ok(match self.row.unfinished() {
            _ if runners.total() > 0 => Outcome::Waiting,
            0 if failed == 0 => Outcome::Done,
            0 => Outcome::Cancelled,
            _ if self.step.cancelling => Outcome::Cancelled,
            _ if !self.row.refusal.is_empty() => Outcome::Failed(self.row.refusal.clone()),
            _ => Outcome::Waiting,
        })
    }

    fn attend_to_runners(&mut self) -> Result<()> {
        let view = self.tx.view().clone();
        let reference = self.step.reference.clone();
        let mut living = Vec::new();
        for (position, found) in runner::due(&view, &reference).enumerate() {
            let (due_ms, id) = found?;
            if !self.step.is_due(due_ms) {
                break;
            }
            if position == RUNNERS_MAX || self.pages.changed() >= PAGES_MAX {
                self.again()?;
                break;
            }
            // An earlier poll of this transaction may have changed it.
            let Some(mut process) = self.tx.get(&PROCESSES, &id.key())? else { continue };
            let Some(mut runner) = process.runner.take() else { continue };
            let has_progress = self.collect(&process, &mut runner)?;
            if process.phase == Phase::Ended {
                self.settle(&process, runner)?;
            } else {
                living.push(LiveRunner { process, runner, has_progress });
            }
        }
        // Only now, so that they get the tasks which others have returned.
        living.into_iter().try_for_each(|live| self.supply(live))
    }

    /// Stores the ends that a runner has reported. Returns whether any of those tasks has run.
    fn collect(&mut self, process: &Process, runner: &mut Runner) -> Result<bool> {
        if !matches!(process.phase, Phase::Assigned | Phase::Stopping) {
            self.row.runners.end_start(runner);
        }
        let mut ends = std::mem::take(&mut runner.ends);
        ends.sort_by_key(|end| end.serial);
        let mut durations = Vec::new();
        let mut has_returned = false;
        for task in std::mem::take(&mut runner.grant.tasks.0) {
            let Ok(found) = ends.binary_search_by_key(&task.serial, |end| end.serial) else {
                runner.grant.tasks.0.push(task);
                continue;
            };
            let End { ms: (start_ms, end_ms), log_end, .. } = ends[found];
            let is_forgotten = planted::named("ended-copy-granted-again") && task.serial == 1;
            let Some(fate) = Fate::of_end(ends[found].clone()).filter(|_| !is_forgotten) else {
                self.backlog.put_back(task.index, task.attempt, 0);
                has_returned = true;
                continue;
            };
            let period = Period { start_ms, end_ms };
            let start = runner.log_position;
            let log = LogRange { start, length: Some(log_end.saturating_sub(start)) };
            self.record(process, &task, fate, period, log)?;

            runner.log_position = log_end;
            runner.since_ms = end_ms;
            durations.push(period.length_ms());
        }
        self.note_pace(&durations, has_returned);
        Ok(!durations.is_empty() && !has_returned)
    }

    /// Accounts for the tasks that are left when a runner has ended, and removes it. Its node keeps the log.
    fn settle(&mut self, process: &Process, runner: Runner) -> Result<()> {
        self.row.runners.remove(&runner);
        if process.node.is_none() && !process.is_interrupted && !self.step.cancelling {
            self.row.refusal.clone_from(&process.message);
        }
        // Tasks start in order, so only the first can have been under way, unless the runner has left between two.
        let has_left = process.has_succeeded() && !runner.is_single;
        let begun = if runner.is_lost { usize::MAX } else { usize::from(!has_left) };
        let period = Period { start_ms: runner.since_ms, end_ms: self.tx.view().clock().wall_ms };
        for (position, task) in runner.grant.tasks.0.iter().enumerate() {
            if position >= begun {
                self.backlog.put_back(task.index, task.attempt, 0);
                continue;
            }
            let length = (!process.has_log).then_some(0);
            let log = LogRange { start: runner.log_position, length };
            self.record(
                process,
                task,
                Fate::of_process(process, self.step.cancelling),
                period,
                log,
            )?;
        }
        process::delete(self.tx, process.id()).map(drop)
    }

    /// Stores an attempt, and has its copy run again or counts it.
    fn record(
        &mut self,
        process: &Process,
        task: &Task,
        fate: Fate,
        period: Period,
        log: LogRange,
    ) -> Result<()> {
        let reference = self.step.reference.clone();
        let before = self.pages.last(self.tx, &reference, task.index)?;
        let mut failures = before.map_or(0, |attempt| attempt.ending.failures);
        let (verdict, failure) = match self.keep_outputs(task.index, fate)? {
            Fate::Succeeded(_) => {
                (Verdict::Done, Failure { exit_code: Some(0), ..Failure::default() })
            }
            Fate::Stopped(verdict, failure) => (verdict, failure),
            Fate::Failed(failure) => {
                failures += 1;
                let is_retried = self.sweep.retries.allow(failures, failure.exit_code);
                (if is_retried { Verdict::Retried } else { Verdict::Failed }, failure)
            }
        };
        let reason = crate::step::shortened_to(&failure.message, MESSAGE_BYTES_MAX);
        let message = match verdict {
            Verdict::Failed | Verdict::Retried => self.sweep.retries.explain(failures, &reason),
            _ => reason.clone(),
        };
        match verdict {
            Verdict::Done | Verdict::Reused => self.row.done += 1,
            Verdict::Failed => {
                self.row.count_failure(task.index, &reason);
                let name = format!("{}.{}", self.step.spec.id, task.index);
                self.step.failure.get_or_insert_with(|| step_line(&name, &message));
            }
            Verdict::Retried => {
                let due_ms = self.step.now_ms.saturating_add(self.sweep.retries.delay_ms);
                self.backlog.put_back(task.index, task.attempt + 1, due_ms);
            }
            Verdict::Interrupted => self.backlog.put_back(task.index, task.attempt + 1, 0),
            Verdict::Cancelled => {}
        }

        let Failure { code: failure_code, exit_code, .. } = failure;
        let ending = Ending { verdict, failures, exit_code, failure_code, message };
        let origin = Origin::of(process);
        let attempt = Attempt { number: task.attempt, ending, origin, period, log };
        self.pages.add(self.tx, &reference, task.index, attempt)
    }

    /// A task whose outputs cannot be kept has failed.
    fn keep_outputs(&mut self, index: u32, fate: Fate) -> Result<Fate> {
        let Fate::Succeeded(Some(output)) = fate else { return Ok(fate) };
        let outputs = match self.outputs.take() {
            Some(known) => known,
            None => StepOutputs::read(self.tx, &self.step.reference.job, &self.step.spec.id)?,
        };
        Ok(match self.outputs.insert(outputs).add(index, output) {
            Ok(()) => Fate::Succeeded(None),
            Err(message) => {
                Fate::Failed(Failure { message, code: String::new(), exit_code: Some(0) })
            }
        })
    }
}
