//! The copies of a sweep as the API shows them: as steps, which are computed from its results and its runners.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Result, time::rfc3339};
use palisade_runner::Task;
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    SweepRow,
    results::{Attempt, PAGE_COPIES, Page, Verdict},
};
use crate::{
    JobState, QueueRecord, StepRecord, StepRef,
    process::{Phase, Process, runner::Group, waiting::Explainer},
};

/// Which copies of a job's sweeps to list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "JobCopies")]
pub enum Selection {
    /// All of them.
    #[default]
    All,
    /// Those that have failed.
    Failed,
    /// Those that run, or wait for a node.
    Running,
    /// None.
    None,
}

/// The copies of one sweep in one view.
pub(crate) struct Copies<'a> {
    view: &'a View,
    step: StepRef,
    pub total: u32,
    runners: Vec<Process>,
    /// The position in `runners` of each copy that is granted, or next for a runner that waits for a node.
    held: BTreeMap<u32, usize>,
    /// The page that was read last.
    page: Option<(u32, Page)>,
}

impl<'a> Copies<'a> {
    pub fn read(view: &'a View, step: StepRef) -> Result<Self> {
        let row = SweepRow::read(view, &step.job, step.step)?.unwrap_or_default();
        let mut runners = Group::Working.read(view, &step)?;
        runners.extend(Group::Stopped.read(view, &step)?);
        let mut held = BTreeMap::new();
        for (position, process) in runners.iter().enumerate() {
            held.extend(tasks_of(process).iter().map(|task| (task.index, position)));
        }

        let mut copies = Self { view, total: row.total, runners, held, page: None, step };
        let backlog = row.backlog.unwrap_or_default();
        let mut indexes =
            backlog.next_indexes(view.clock().now_ms).take_while(|index| *index < row.total);
        for process in Group::New.read(view, &copies.step)? {
            for index in indexes.by_ref() {
                if !copies.attempts(index)?.last().is_some_and(Attempt::has_succeeded) {
                    copies.held.insert(index, copies.runners.len());
                    copies.runners.push(process);
                    break;
                }
            }
        }
        Ok(copies)
    }

    /// The attempts of a copy that have ended and are kept.
    pub fn attempts(&mut self, index: u32) -> Result<&[Attempt]> {
        let number = index / PAGE_COPIES;
        let page = match self.page.take().filter(|(known, _)| *known == number) {
            Some(known) => known,
            None => (number, Page::read(self.view, &self.step, number)?),
        };
        Ok(self.page.insert(page).1.of(index))
    }

    /// The runner whose first task a copy is, with that task.
    pub fn under_way(&self, index: u32) -> Option<(&Process, &Task)> {
        let process = &self.runners[*self.held.get(&index)?];
        Some((process, tasks_of(process).first().filter(|task| task.index == index)?))
    }

    /// The runner without a node for which a copy is next.
    fn awaited(&self, index: u32) -> Option<&Process> {
        Some(&self.runners[*self.held.get(&index)?]).filter(|process| tasks_of(process).is_empty())
    }

    /// The indexes from `first` on that `selection` can include.
    pub fn candidates(&self, selection: Selection, first: u32) -> Box<dyn Iterator<Item = u32>> {
        match selection {
            Selection::All | Selection::Failed => Box::new(first..self.total),
            Selection::Running => Box::new(
                BTreeSet::from_iter(self.held.range(first..).map(|(index, _)| *index)).into_iter(),
            ),
            Selection::None => Box::new(std::iter::empty()),
        }
    }

    /// The record of a copy, if it is selected. `sweep` is that of its step.
    pub fn record(
        &mut self,
        sweep: &StepRecord,
        index: u32,
        selection: Selection,
        explainer: &Explainer<'_>,
    ) -> Result<Option<StepRecord>> {
        let attempts = self.attempts(index)?;
        let has_failed = attempts.last().is_some_and(|last| last.ending.verdict == Verdict::Failed);
        if selection == Selection::Failed && !has_failed {
            return Ok(None);
        }
        let mut record = of_attempts(sweep, index, attempts);
        if record.finished_at.is_none() && sweep.finished_at.is_some() {
            record.state = JobState::Cancelled.into();
            record.finished_at.clone_from(&sweep.finished_at);
        } else if let Some((process, task)) = self.under_way(index) {
            show_runner(&mut record, process);
            record.attempts = task.attempt as usize;
            record.logs =
                record.attempts - usize::from(!process.has_log && process.phase != Phase::Ended);
            record.node = Some(process.node_name.clone());
            record.instance = (process.phase == Phase::Running).then(|| process.id().clone());
        } else if let Some(process) = self.awaited(index) {
            show_runner(&mut record, process);
            let since = process.runner.as_ref().map(|runner| rfc3339(runner.since_ms));
            record.attempts += 1;
            let mut queue = QueueRecord { waiting: 1, since, ..QueueRecord::default() };
            if process.phase == Phase::Placing {
                record.message = explainer.explain(process, &mut queue)?.unwrap_or(record.message);
                record.queue = Some(queue);
            }
        }
        let is_selected = selection != Selection::Running || record.state == JobState::Running;
        Ok(is_selected.then_some(record))
    }
}

fn tasks_of(process: &Process) -> &[Task] {
    process.runner.as_ref().map_or(&[], |runner| &runner.grant.tasks.0)
}

fn show_runner(record: &mut StepRecord, process: &Process) {
    record.state = JobState::Running.into();
    record.message = process.describe();
    let since = process.runner.as_ref().map(|runner| rfc3339(runner.since_ms));
    record.started_at = record.started_at.take().or(since);
}

/// A copy as the attempts that have ended show it.
fn of_attempts(sweep: &StepRecord, index: u32, attempts: &[Attempt]) -> StepRecord {
    let mut record = StepRecord {
        name: format!("{}.{index}", sweep.name),
        state: JobState::Queued.into(),
        output: BTreeMap::new(),
        started_at: attempts.first().map(|first| rfc3339(first.period.start_ms)),
        finished_at: None,
        ..sweep.clone()
    };
    let is_interrupted = |attempt: &&Attempt| attempt.ending.verdict == Verdict::Interrupted;
    if let Some(Attempt { number, ending, .. }) = attempts.iter().rfind(is_interrupted) {
        let text = format!("attempt {number} was {}", ending.message);
        record.output.insert("interruption".to_owned(), text.into());
    }
    let Some(Attempt { number, ending, origin, period, .. }) = attempts.last() else {
        return record;
    };

    record.attempts = *number as usize;
    record.logs = record.attempts;
    record.node = origin.as_ref().map(|origin| origin.node_name.clone());
    record.output.insert("exitCode".to_owned(), ending.exit_code.into());
    let (state, message) = match ending.verdict {
        Verdict::Done => {
            (JobState::Done, format!("succeeded on {}", record.node.as_deref().unwrap_or_default()))
        }
        Verdict::Reused => (JobState::Done, format!("succeeded in job {}", ending.message)),
        Verdict::Failed => (JobState::Failed, ending.message.clone()),
        Verdict::Cancelled => (JobState::Cancelled, ending.message.clone()),
        Verdict::Retried | Verdict::Interrupted => (JobState::Queued, ending.message.clone()),
    };
    record.state = state.into();
    record.message = message;
    if record.state != JobState::Queued {
        record.finished_at = Some(rfc3339(period.end_ms));
    }
    if record.state == JobState::Failed && !ending.failure_code.is_empty() {
        record.output.insert("failureCode".to_owned(), ending.failure_code.clone().into());
    }
    record
}
