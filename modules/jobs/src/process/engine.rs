//! Fails the attempts that wait for a container engine that stays down, so that a retry can run elsewhere.
//!
//! A container that still runs keeps its progress. Once it has exited, its agent either reports that as a failure, or
//! waits for the engine to start it again, which ends here. Both wait as long as they would for a silent node (`JOB-9`).

use palisade_contract::{Context, Result, node::Node};
use palisade_node_config::{
    container::{ENGINE_GRACE_MS, ENGINE_UNAVAILABLE},
    wire,
};
use palisade_state::Tx;

use super::{ACTIVE, PROCESSES, Phase, Process};

/// The most processes that one transaction changes.
const BATCH_MAX: usize = 100;

fn waits_for_engine(row: &Process) -> bool {
    // One that has run stays in that phase, and has a message only while it has no process.
    let has_no_process =
        row.phase == Phase::Assigned || (row.phase == Phase::Running && !row.message.is_empty());
    has_no_process && wire::driver(row.driver()) == "docker"
}

pub(super) fn check(cx: &Context, tx: &mut Tx, node: &Node) -> Result<()> {
    let view = tx.view().clone();
    let down_since = cx.ports.nodes.get()?.engine_down_since(&view, &node.id)?;
    let now_ms = view.clock().now_ms;
    let Some(since_ms) = down_since.filter(|since_ms| since_ms + ENGINE_GRACE_MS <= now_ms) else {
        return Ok(());
    };

    let active = PROCESSES.by_index(&view, ACTIVE, node.id.as_str())?;
    let is_overdue = |row: &Process| !row.has_log || since_ms + row.patience_ms(since_ms) <= now_ms;
    let waiting =
        active.into_iter().map(|(_, row)| row.value).filter(waits_for_engine).filter(is_overdue);
    let why = format!("the container engine of node {} is down", node.name);
    for mut row in waiting.take(BATCH_MAX) {
        ENGINE_UNAVAILABLE.clone_into(&mut row.failure_code);
        // The attempt is over only when its agent has heard of that, because the engine may return first.
        row.switch_off(cx, tx, &why, false)?;
        row.save(tx)?;
    }
    Ok(())
}
