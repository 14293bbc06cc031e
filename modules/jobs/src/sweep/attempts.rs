//! What the end of an attempt means for its copy, its node and its sweep.

use palisade_contract::{Result, released_text::step_line};
use palisade_runner::{End, Outcome, Output, Task};
use palisade_state::planted;

use super::{
    backlog::Next,
    poll::Poll,
    results::{Attempt, Ending, LogRange, Origin, Period, Verdict},
};
use crate::{
    StepOutputs,
    process::{self, Process},
    retries::START_NODES_MAX,
    step::shortened_to,
};

/// A page can have a different message for each attempt.
const MESSAGE_BYTES_MAX: usize = 240;
/// How many of its failures the next attempt of a copy remembers, which bounds the sweep's row.
const SETBACKS_MAX: usize = 4;

/// Why an attempt has not succeeded.
#[derive(Clone, Default)]
pub(super) struct Failure {
    message: String,
    code: String,
    exit_code: Option<i32>,
}

/// What became of an attempt.
pub(super) enum Fate {
    Succeeded(Option<Output>),
    Failed(Failure),
    /// Its node could not start it.
    NotStarted(Failure),
    /// It was given up with its node.
    Lost(Failure),
    /// It succeeded, but the outputs of its step are full.
    Overflowed(Failure),
    /// Its runner was stopped, which is no failure of the task.
    Stopped(Verdict, Failure),
}

/// An attempt that has ended.
pub(super) struct Ended<'a> {
    pub process: &'a Process,
    pub task: &'a Task,
    pub period: Period,
    pub log: LogRange,
}

impl Fate {
    /// `None` if the task has not run.
    pub fn of_end(end: End) -> Option<Self> {
        let failure = |code: &str, message: String, exit_code| {
            let message = if code.is_empty() { message } else { format!("{message} ({code})") };
            Failure { message, code: code.to_owned(), exit_code }
        };
        let failed =
            |code, message, exit_code| Self::Failed(failure(code, message, Some(exit_code)));
        Some(match end.outcome {
            Outcome::Returned => return None,
            Outcome::Exited(0) => Self::Succeeded(end.output),
            Outcome::Exited(code) => failed("EXIT_CODE", format!("exited with code {code}"), code),
            Outcome::Signaled(signal) => {
                failed("SIGNALED", format!("killed by signal {signal}"), 128 + signal)
            }
            Outcome::OutOfMemory(code) => failed("OUT_OF_MEMORY", "out of memory".to_owned(), code),
            Outcome::TimedOut(code) => failed("", process::TIMED_OUT.to_owned(), code),
            Outcome::NotStarted(code, message) if code == palisade_runner::SYNC_FAILED => {
                Self::Failed(failure(&code, message, None))
            }
            Outcome::NotStarted(code, message) => Self::NotStarted(failure(&code, message, None)),
        })
    }

    /// That of a task which was under way when its runner ended.
    pub fn of_process(process: &Process, is_lost: bool, is_cancelled: bool) -> Self {
        let Process { message, failure_code, exit_code, .. } = process.clone();
        let failure = Failure { message, code: failure_code, exit_code };
        if process.has_succeeded() {
            Self::Succeeded(process.output.clone())
        } else if is_cancelled {
            Self::Stopped(Verdict::Cancelled, failure)
        } else if process.is_interrupted {
            // With a code, it would pass for an attempt that has moved.
            Self::Stopped(Verdict::Interrupted, Failure { code: String::new(), ..failure })
        } else if is_lost {
            Self::Lost(failure)
        } else if process.has_not_started {
            Self::NotStarted(failure)
        } else {
            Self::Failed(failure)
        }
    }
}

impl Poll<'_, '_> {
    /// Stores an attempt, and has its copy run again or counts it.
    pub(super) fn record(&mut self, ended: &Ended<'_>, fate: Fate) -> Result<()> {
        let Ended { process, task, period, log } = *ended;
        let fate = self.keep_outputs(task.index, fate)?;
        self.note_node(ended, &fate);
        let mut failures = self.failures_of(task.index)?;
        let (verdict, failure) = self.judge(ended, fate, failures)?;

        let reason = shortened_to(&failure.message, MESSAGE_BYTES_MAX);
        let mut message = reason.clone();
        if matches!(verdict, Verdict::Failed | Verdict::Retried) {
            failures += 1;
            message = self.sweep.retries.explain(failures, &reason);
        }
        let Failure { code: failure_code, exit_code, .. } = failure;
        let ending =
            Ending { verdict, failures, exit_code, failure_code, message: message.clone() };
        let attempt =
            Attempt { number: task.attempt, ending, origin: Origin::of(process), period, log };
        self.pages.add(self.tx, &self.step.reference, task.index, attempt)?;

        let next = Next { index: task.index, attempt: task.attempt + 1 };
        match verdict {
            Verdict::Done | Verdict::Reused => self.row.done += 1,
            Verdict::Failed => {
                self.row.count_failure(task.index, &reason);
                let name = format!("{}.{}", self.step.spec.id, task.index);
                self.step.failure.get_or_insert_with(|| step_line(&name, &message));
            }
            Verdict::Retried => {
                self.put_back(next, self.step.now_ms.saturating_add(self.sweep.retries.delay_ms))?;
            }
            Verdict::Interrupted => self.put_back(next, 0)?,
            Verdict::Cancelled => {}
        }
        Ok(())
    }

    /// How many attempts of a copy have used up a retry.
    pub(super) fn failures_of(&mut self, index: u32) -> Result<u32> {
        let attempts = self.pages.of(self.tx, &self.step.reference, index)?;
        Ok(attempts.last().map_or(0, |attempt| attempt.ending.failures))
    }

    /// Returns a copy to the backlog, with the nodes on which it has failed.
    pub(super) fn put_back(&mut self, next: Next, due_ms: u64) -> Result<()> {
        let mut setbacks = Vec::new();
        if next.attempt > 1 && !planted::named("retry-stays-on-node") {
            let attempts = self.pages.of(self.tx, &self.step.reference, next.index)?;
            let failures = attempts.iter().filter_map(Attempt::failure);
            setbacks.extend(failures.map(|attempt| self.sweep.retries.setback(&attempt)));
            setbacks.drain(..setbacks.len().saturating_sub(SETBACKS_MAX));
        }
        self.backlog.put_back(next, due_ms, setbacks);
        Ok(())
    }

    fn note_node(&mut self, ended: &Ended<'_>, fate: &Fate) {
        let node = &ended.process.node_name;
        match fate {
            Fate::Succeeded(_) | Fate::Overflowed(_) => self.row.nodes.note_success(node),
            Fate::Failed(_) | Fate::NotStarted(_) => {
                self.row.nodes.note_failure(node, ended.period.length_ms());
            }
            Fate::Lost(_) | Fate::Stopped(..) => return,
        }
        self.row.has_started |= !matches!(fate, Fate::NotStarted(_));
    }

    /// Decides on an attempt after so many earlier failures. It closes the sweep if the other copies can only fail too.
    fn judge(
        &mut self,
        ended: &Ended<'_>,
        fate: Fate,
        failures: u32,
    ) -> Result<(Verdict, Failure)> {
        let retries = &self.sweep.retries;
        let after_failure = |failure: &Failure| {
            if retries.allow(failures + 1, failure.exit_code) {
                Verdict::Retried
            } else {
                Verdict::Failed
            }
        };
        Ok(match fate {
            Fate::Succeeded(_) => {
                (Verdict::Done, Failure { exit_code: Some(0), ..Failure::default() })
            }
            Fate::Stopped(verdict, failure) => (verdict, failure),
            Fate::Failed(failure) | Fate::Lost(failure) => (after_failure(&failure), failure),
            Fate::Overflowed(failure) => {
                self.row.refusal.clone_from(&failure.message);
                (Verdict::Failed, failure)
            }
            Fate::NotStarted(failure) if self.can_move(ended)? => {
                let node = &ended.process.node_name;
                let message =
                    format!("moved, because {node} could not start it: {}", failure.message);
                (Verdict::Interrupted, Failure { message, ..failure })
            }
            Fate::NotStarted(failure) => {
                let verdict = after_failure(&failure);
                if verdict == Verdict::Failed
                    && !self.row.has_started
                    && self.longest_run_ms()?.is_none()
                {
                    self.row.refusal = format!("no copy could start: {}", failure.message);
                }
                (verdict, failure)
            }
        })
    }

    /// Whether a copy that its node could not start goes to another without using a retry.
    fn can_move(&mut self, ended: &Ended<'_>) -> Result<bool> {
        let attempts = self.pages.of(self.tx, &self.step.reference, ended.task.index)?;
        let moved = attempts.iter().filter(|attempt| attempt.was_moved());
        let origins = moved.filter_map(|attempt| attempt.origin.as_ref());
        let mut nodes = Vec::from_iter(origins.map(|origin| origin.node_name.clone()));
        nodes.push(ended.process.node_name.clone());
        Ok(nodes.len() < START_NODES_MAX && self.candidates().has_other_than(&nodes)?)
    }

    /// A task whose outputs cannot be kept has failed.
    fn keep_outputs(&mut self, index: u32, fate: Fate) -> Result<Fate> {
        let Fate::Succeeded(Some(output)) = fate else { return Ok(fate) };
        let outputs = match self.outputs.take() {
            Some(known) => known,
            None => StepOutputs::read(self.tx, &self.step.reference.job, &self.step.spec.id)?,
        };
        let outputs = self.outputs.insert(outputs);
        let would_overflow = outputs.would_overflow(&output);
        let Err(message) = outputs.add(index, output) else { return Ok(Fate::Succeeded(None)) };

        let failure = Failure { message, code: String::new(), exit_code: Some(0) };
        Ok(if would_overflow { Fate::Overflowed(failure) } else { Fate::Failed(failure) })
    }
}
