//! Tells `doctor` of the nodes that fail tasks which other nodes run.

use palisade_contract::{Context, Finding, Result, Severity, risks};
use palisade_inventory::NodeQuestions;
use palisade_state::View;

use crate::{process::avoid::failing_nodes, records::JOBS, sweep::paused_nodes};

/// For how long after the end of its job a failure is reported.
const REPORTED_MS: u64 = 3_600_000;

pub(crate) fn finding(cx: &Context, view: &View) -> Result<Option<Finding>> {
    let nodes = Vec::from_iter(cx.ports.nodes.get()?.list(view)?.into_iter().map(|node| node.id));
    let mut found = Vec::new();
    for (job, failing) in paused_nodes(view)?.into_iter().chain(failing_nodes(view, &nodes)?) {
        let is_recent = JOBS.get(view, &job)?.is_some_and(|row| {
            !row.value.state.ended || view.clock().now_ms < row.value.ended_ms + REPORTED_MS
        });
        let node = cx.ports.nodes.get()?.find(view, &failing.node)?;
        if is_recent && node.is_some_and(|node| node.can_take_work()) {
            found.push(format!("{failing} (job {job})"));
        }
    }

    Ok((!found.is_empty()).then(|| Finding {
        check: "jobs.failing-nodes".to_owned(),
        severity: Severity::Warning,
        message: format!("nodes fail tasks that other nodes run: {}", risks::abridged(&found)),
        fix: "`palisade job logs JOB` has the failed attempts; repair the node, or run `palisade node cordon NODE`".to_owned(),
        count: Some(found.len() as u64),
    }))
}
