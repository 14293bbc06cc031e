//! The drains of a node, as its record shows them.

use palisade_contract::{Context, NodeId, Result, released_text::split_step_line};
use palisade_inventory::{DrainJobs, EndedDrain, NodeDrain};
use palisade_jobs::{JobRecord, JobState, Jobs};
use palisade_state::{Tx, View};

pub(crate) const TEMPLATE: &str = "drain";

/// The running drain first, and then the queued ones. `recorded` are the jobs in the node's row. The node's lease is
/// read as well, because the rows of earlier releases do not record drains.
pub(crate) fn drains(
    cx: &Context,
    view: &View,
    node: &NodeId,
    recorded: &[String],
) -> Result<Vec<JobRecord>> {
    let jobs = cx.service::<Jobs>()?;
    let holder = jobs.lease_holder(view, node.as_str())?;
    let mut found = Vec::new();
    for id in holder.iter().chain(recorded.iter().filter(|id| Some(*id) != holder.as_ref())) {
        found.extend(
            jobs.get(view, id)?.filter(|job| job.template == TEMPLATE && !job.is_finished()),
        );
    }
    Ok(found)
}

fn without_step(message: &str) -> &str {
    match split_step_line(message) {
        Some(("volumes" | "move" | "empty", message)) => message,
        _ => message,
    }
}

pub(crate) struct Service;

impl DrainJobs for Service {
    fn current(
        &self,
        cx: &Context,
        view: &View,
        node: &NodeId,
        recorded: &[String],
    ) -> Result<Option<NodeDrain>> {
        let found =
            drains(cx, view, node, recorded)?.into_iter().find(|job| job.cancelled_by.is_none());
        Ok(found.map(|job| {
            let message = without_step(&job.message);
            NodeDrain {
                message: if message.is_empty() { "starting" } else { message }.to_owned(),
                job: job.id,
            }
        }))
    }

    fn ended(&self, cx: &Context, view: &View, recorded: &[String]) -> Result<Option<EndedDrain>> {
        let Some(id) = recorded.last() else { return Ok(None) };
        let job = cx.service::<Jobs>()?.get(view, id)?.filter(JobRecord::is_finished);
        Ok(job.map(|job| {
            let message = match job.state.known() {
                Some(JobState::Done) => without_step(&job.message).to_owned(),
                Some(JobState::Failed) => format!("failed: {}", without_step(&job.error)),
                _ => "cancelled".to_owned(),
            };
            EndedDrain { succeeded: job.state == JobState::Done, message, job: job.id }
        }))
    }

    fn cancel(
        &self,
        cx: &Context,
        tx: &mut Tx,
        node: &NodeId,
        recorded: &[String],
        by: &str,
    ) -> Result<()> {
        let jobs = cx.service::<Jobs>()?;
        drains(cx, tx.view(), node, recorded)?
            .iter()
            .try_for_each(|job| jobs.cancel(tx, &job.id, by))
    }
}
