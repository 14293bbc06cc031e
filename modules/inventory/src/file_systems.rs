//! The free space of nodes, which their agents report in a condition.

use palisade_contract::node::{FileSystem, NodeStatus};
use palisade_state::Tx;

use crate::{NodeQuestions, lifecycle, records::NodeRow};

/// Its message is a JSON list.
const CONDITION: &str = "FILE_SYSTEMS";
/// The warning that describes the file systems that are nearly full.
pub(crate) const DISK_LOW: &str = "DISK_LOW";
const BYTES_MAX: usize = 8192;
const COUNT_MAX: usize = 16;

/// Empty if the agent has not measured them yet.
pub(crate) fn reported(status: &NodeStatus) -> Vec<FileSystem> {
    let found = status
        .conditions
        .iter()
        .find(|one| one.code == CONDITION && one.message.len() <= BYTES_MAX);
    let all = found.and_then(|one| serde_json::from_str::<Vec<_>>(&one.message).ok());
    all.into_iter().flatten().take(COUNT_MAX).collect()
}

/// The node's file systems, if it is connected.
pub(crate) fn current(row: &NodeRow) -> &[FileSystem] {
    if row.node.has_current_reports() { &row.file_systems } else { &[] }
}

/// Publishes the start or the end of a shortage.
pub(crate) fn publish_change(tx: &mut Tx, before: &NodeRow, after: &NodeRow) {
    let [before, now] =
        [before, after].map(|row| row.warnings.iter().find(|one| one.code == DISK_LOW));
    match (before, now) {
        (None, Some(warning)) => {
            let mut data = lifecycle::data_of(&after.node);
            data["message"] = warning.message.as_str().into();
            lifecycle::publish_with(tx, "node.disk.low", &after.node, data);
        }
        (Some(_), None) if !after.file_systems.is_empty() => {
            lifecycle::publish(tx, "node.disk.recovered", &after.node)
        }
        _ => {}
    }
}
