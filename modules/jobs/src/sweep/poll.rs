//! One poll of a sweep: it stores what its runners have done, grants them more, and adjusts their number.

use std::collections::BTreeSet;

use palisade_contract::{Error, Result};
use palisade_runner::{End, Task};
use palisade_scheduler::dag::Outcome;
use palisade_state::{Tx, View, planted};

use super::{
    SWEEPS, SweepRow, SweepSpec,
    attempts::{Ended, Fate},
    backlog::{Backlog, Next},
    placement::Likings,
    results::{Attempt, LogRange, PAGE_COPIES, Page, Pages, Period, Verdict},
};
use crate::{
    Step, StepOutputs, StepRef,
    process::{
        self, PROCESSES, Phase, Process,
        avoid::Candidates,
        runner::{self, Runner},
    },
};

/// One poll attends to at most so many runners, and stops when it has changed so many pages. That bounds its transaction.
const RUNNERS_MAX: usize = 64;
const PAGES_MAX: usize = 32;

/// Asks for one runner with [`Step::start_process_with`], unless it has to wait, for which it then sets a timer.
pub(super) type Start<'a> = &'a dyn Fn(&mut Step<'_>, &mut Tx) -> Result<()>;

pub(super) struct Poll<'a, 'b> {
    pub step: &'a mut Step<'b>,
    pub tx: &'a mut Tx,
    /// That of `tx`.
    pub view: View,
    pub sweep: &'a SweepSpec,
    pub row: SweepRow,
    pub backlog: Backlog,
    pub pages: Pages,
    /// Read when the first task has any.
    pub outputs: Option<StepOutputs>,
    pub likings: Likings,
    /// The names of the nodes that fail while another does better.
    pub outdone: BTreeSet<String>,
}

/// A runner whose reported ends are stored, and which has not ended itself.
pub(super) struct LiveRunner {
    pub process: Process,
    pub runner: Runner,
    /// It has ended a task, and returned none.
    pub has_progress: bool,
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
        let mut poll = Poll {
            step: self,
            view: tx.view().clone(),
            tx,
            sweep,
            row,
            backlog,
            pages: Pages::default(),
            outputs: None,
            likings: Likings::default(),
            outdone: BTreeSet::new(),
        };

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
    pub fn candidates(&self) -> Candidates<'_> {
        Candidates { cx: self.step.cx, view: &self.view, demand: &self.sweep.demand }
    }

    /// Has the step polled again in the next transaction.
    pub fn again(&mut self) -> Result<()> {
        self.step.jobs.wake(self.tx, &self.step.reference)
    }

    /// Takes over the next successes of an earlier job. Returns whether it has all.
    fn import(&mut self) -> Result<bool> {
        let view = self.view.clone();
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
        self.steer_new_runners()?;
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
        let view = self.view.clone();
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
                self.settle(&process, &runner)?;
            } else {
                living.push(LiveRunner { process, runner, has_progress });
            }
        }
        self.compare_nodes()?;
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
                self.return_unstarted(&task)?;
                has_returned = true;
                continue;
            };
            let period = Period { start_ms, end_ms };
            let start = runner.log_position;
            let log = LogRange { start, length: Some(log_end.saturating_sub(start)) };
            self.record(&Ended { process, task: &task, period, log }, fate)?;

            if !planted::named("log-range-not-advanced") {
                runner.log_position = log_end;
            }
            runner.since_ms = end_ms;
            runner.progress_ms = Some(self.step.now_ms);
            durations.push(period.length_ms());
        }
        // The quick failures of a paused node say nothing about the copies on the others.
        if !self.row.nodes.paused().contains(&process.node_name) {
            self.note_pace(&durations, has_returned);
        }
        if runner.grant.tasks.0.is_empty() {
            self.end_probe(process)?;
        }
        Ok(!durations.is_empty() && !has_returned)
    }

    /// Accounts for the tasks that are left when a runner has ended, and removes it. Its node keeps the log.
    fn settle(&mut self, process: &Process, runner: &Runner) -> Result<()> {
        self.row.runners.remove(runner);
        if process.node.is_none() && !process.is_interrupted && !self.step.cancelling {
            self.row.refusal.clone_from(&process.message);
        }
        // Tasks start in order, so only the first can have been under way, unless the runner has left between two.
        let has_left = process.has_succeeded() && !runner.is_single;
        let begun = if runner.is_lost { usize::MAX } else { usize::from(!has_left) };
        let period = Period { start_ms: runner.since_ms, end_ms: self.view.clock().wall_ms };
        let log = rest_of_log(process, runner);
        for (position, task) in runner.grant.tasks.0.iter().enumerate() {
            if position < begun {
                let fate = Fate::of_process(process, runner.is_lost, self.step.cancelling);
                self.record(&Ended { process, task, period, log }, fate)?;
            } else {
                self.return_unstarted(task)?;
            }
        }
        self.end_probe(process)?;
        process::delete(self.tx, process.id()).map(drop)
    }

    fn return_unstarted(&mut self, task: &Task) -> Result<()> {
        self.put_back(Next { index: task.index, attempt: task.attempt }, 0)
    }
}

/// The output of a task that was under way when its runner ended.
fn rest_of_log(process: &Process, runner: &Runner) -> LogRange {
    if !process.has_log || process.has_not_started {
        LogRange::EMPTY
    } else if runner.grant.tasks.0.len() > 1 && process.exit_code.is_none() {
        // The runner may have gone on to later tasks, whose ends were lost with it.
        LogRange::UNKNOWN
    } else {
        LogRange { start: runner.log_position, length: None }
    }
}
