//! Prints the logs of a job's steps, one attempt after another.

mod missing;
mod read;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use futures::future::join_all;
use palisade_client::{
    Client, edge,
    typed::{Record, Request},
};
use palisade_contract::Page;
use palisade_jobs::api::{self, JobRecord, JobState, LIST_STEPS, StepRecord};
use serde_json::Value;

use self::{missing::Missing, read::Log};
use super::{follow::pause, no_such_step, selects, sweeps};
use crate::output::{self, Outcome};

/// How many logs are fetched at once.
const AHEAD_MAX: usize = 16;
/// The copies of a sweep that one request lists. While it follows, each poll repeats one such request.
const PAGE_SIZE: usize = 256;

/// Whether a step will make no more attempts.
pub(in crate::commands) fn has_finished(step: &StepRecord) -> bool {
    step.finished_at.is_some()
}

/// Which logs to print.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::commands) struct Selection<'a> {
    /// Only this step and its copies, or one copy.
    pub step: Option<&'a str>,
    /// Only the tasks that have failed.
    pub failed: bool,
    /// Continue until the selected steps have finished.
    pub follow: bool,
}

/// Runs `job logs` for a job's record. If one log cannot be read, the others are still printed.
pub(in crate::commands) async fn print(
    client: &Client,
    job: &Value,
    selection: Selection<'_>,
) -> Outcome {
    // From here on, a closed pipe ends the process.
    output::stream(b"")?;
    Printer::new(client, &super::read(job)?, selection, &mut output::stream).run().await
}

/// How many logs of each step were printed, by its name.
type Printed = BTreeMap<String, usize>;

/// How far the copies of a sweep were printed.
#[derive(Default)]
struct Position {
    /// The first page that has a copy which may get another log.
    cursor: Option<String>,
    /// Covers only that page.
    printed: Printed,
    is_at_end: bool,
}

struct Printer<'a> {
    client: &'a Client,
    job: &'a Record<JobRecord>,
    selection: Selection<'a>,
    write: &'a mut dyn FnMut(&[u8]) -> Outcome,
    /// Whether each log gets a line with its step's name.
    has_headings: bool,
    has_found_log: bool,
    missing: Missing,
}

impl<'a> Printer<'a> {
    fn new(
        client: &'a Client,
        job: &'a Record<JobRecord>,
        selection: Selection<'a>,
        write: &'a mut dyn FnMut(&[u8]) -> Outcome,
    ) -> Self {
        let missing = Missing::new(selection.follow);
        Self { client, job, selection, write, has_headings: false, has_found_log: false, missing }
    }

    async fn run(mut self) -> Outcome {
        let mut printed = Printed::new();
        let mut positions = BTreeMap::<String, Position>::new();
        let begin = edge::now();
        loop {
            let steps = self.steps().await?;
            let job = self.job;
            let is_sweep = |step: &StepRecord| sweeps::is_sweep(job, &step.name);
            self.has_headings = steps.len() > 1 || steps.iter().any(is_sweep);
            for group in steps.chunk_by(|step, next| !is_sweep(step) && !is_sweep(next)) {
                match group {
                    [sweep] if is_sweep(sweep) => {
                        let position = positions.entry(sweep.name.clone()).or_default();
                        self.print_copies(sweep, position).await?;
                    }
                    _ => self.print_new(group, &mut printed).await?,
                }
            }

            if !self.selection.follow || steps.iter().all(has_finished) {
                break;
            }
            self.missing.retry_nodes();
            pause(begin).await;
        }

        if !self.has_found_log {
            output::say(if self.selection.failed {
                "no task with a log has failed"
            } else {
                "no step has a log; only tasks and builds have one, once they have started"
            });
        }
        self.missing.into_outcome()
    }

    /// The selected steps in the order of their starts. A sweep is one step.
    async fn steps(&self) -> Outcome<Vec<StepRecord>> {
        let request = match self.selection.step.filter(|name| sweeps::is_copy(self.job, name)) {
            Some(copy) => sweeps::copies(self.job, copy, api::Selection::All),
            None => sweeps::steps(self.job, api::Selection::None),
        };
        let steps = self.client.records(Request::new(LIST_STEPS, &request)?).await?;
        let mut steps = Vec::from_iter(steps.into_iter().map(|step| step.value));
        if let Some(name) = self.selection.step {
            steps.retain(|step| selects(name, &step.name));
            if steps.is_empty() {
                return Err(no_such_step(self.job, name));
            }
        }
        steps.sort_by_cached_key(|step| (step.started_at.is_none(), step.started_at.clone()));
        Ok(steps)
    }

    /// Prints a sweep's new logs. While it follows, it stops after the first page that has an unfinished copy.
    async fn print_copies(&mut self, sweep: &StepRecord, position: &mut Position) -> Outcome {
        let copies =
            if self.selection.failed { api::Selection::Failed } else { api::Selection::All };
        let request = sweeps::copies(self.job, &sweep.name, copies);
        while !position.is_at_end {
            let cursor = position.cursor.as_deref();
            let Page { items: page, next_cursor: next } =
                sweeps::page(self.client, &request, Some(PAGE_SIZE), cursor).await?;
            self.print_new(&page, &mut position.printed).await?;
            if self.selection.follow && !has_finished(sweep) && !page.iter().all(has_finished) {
                break;
            }
            *position =
                Position { is_at_end: next.is_none(), cursor: next, printed: Printed::new() };
        }
        Ok(())
    }

    /// Prints the logs of these steps that are not in `printed`, and adds them to it.
    async fn print_new(&mut self, steps: &[StepRecord], printed: &mut Printed) -> Outcome {
        let mut logs = Vec::new();
        for step in
            steps.iter().filter(|step| !self.selection.failed || step.state == JobState::Failed)
        {
            let before = printed.insert(step.name.clone(), step.logs).unwrap_or(0);
            logs.extend(
                (before + 1..=step.logs).map(|attempt| Log::new(&self.job.body, step, attempt)),
            );
        }
        self.has_found_log |= !logs.is_empty();

        for batch in logs.chunks(AHEAD_MAX) {
            let fetch = async |log: &Log| match self.missing.of_node(log) {
                Some(failure) => Ok(Err(failure.clone())),
                None => log.fetch_if_short(self.client).await,
            };
            let fetched = join_all(batch.iter().map(fetch)).await;
            for (log, fetched) in batch.iter().zip(fetched) {
                let outcome = match fetched? {
                    Ok(whole) => self.print_one(log, whole).await,
                    Err(failure) => Err(failure),
                };
                if let Err(failure) = outcome {
                    self.missing.add(log, failure);
                }
            }
        }
        Ok(())
    }

    /// Prints a log from its bytes, or else from the cluster.
    async fn print_one(&mut self, log: &Log, whole: Option<Vec<u8>>) -> Outcome {
        if let Some(failure) = self.missing.of_node(log).filter(|_| whole.is_none()) {
            return Err(failure.clone());
        }
        if self.has_headings || log.attempt > 1 {
            (self.write)(format!("==> {} <==\n", log.title()).as_bytes())?;
        }
        log.copy(self.client, whole, self.selection.follow, self.write).await
    }
}
