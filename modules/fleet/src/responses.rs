//! Operations and their results as the API shows them.

use palisade_contract::Open;
use palisade_jobs::{JobRecord, JobState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{NodeResult, in_place::Downtime, records::OperationRow};

/// A command, a reboot or an agent upgrade on many nodes.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "FleetOperation")]
pub struct OperationRecord {
    /// The ID, which is also the ID of its job.
    pub id: String,
    /// The job's template: `fleet-run`, `fleet-reboot` or `agent-upgrade`.
    pub kind: String,
    /// What it does on each node.
    pub description: String,
    /// How the nodes were selected.
    pub target: String,
    /// Whether that is every node of the cluster.
    pub matches_all: bool,
    /// The names of the first 20 nodes, in the order in which they start.
    pub first_nodes: Vec<String>,
    /// The number of nodes in each wave.
    pub waves: Vec<u32>,
    /// The most nodes at a time.
    pub parallel: u32,
    /// It halts when more nodes than this have failed.
    pub max_failures: u32,
    /// The job's state. It is `done` even if nodes failed, as long as they stayed within `maxFailures`.
    pub state: Open<JobState>,
    /// The nodes by state.
    pub nodes: NodeCounts,
    /// What it is doing or waiting for.
    pub message: String,
    /// Why it halted. Empty if it did not.
    pub error: String,
    /// Who submitted it.
    pub created_by: String,
    /// When it was submitted.
    pub created_at: String,
    /// When it ended.
    pub finished_at: Option<String>,
    /// Only in the response to `fleet.reboot`: the nodes that need `inPlace`, and what is down while each reboots.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub downtime: Vec<Downtime>,
    /// Only in the response to `fleet.reboot`: the published ports that move to another node with their volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// How many nodes of an operation are in each state.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "FleetNodeCounts")]
pub struct NodeCounts {
    /// All selected nodes.
    pub total: u32,
    /// Nodes that wait for their turn.
    pub queued: u32,
    /// Nodes in progress.
    pub running: u32,
    /// Nodes that succeeded.
    pub succeeded: u32,
    /// Nodes that failed.
    pub failed: u32,
    /// Nodes that were left out after a halt or a cancellation.
    pub skipped: u32,
}

/// The nodes that have one result in common.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "FleetResultGroup")]
pub struct GroupRecord {
    /// Identifies the group within its operation.
    pub id: String,
    /// The result.
    pub result: NodeResult,
    /// The names of the nodes, sorted.
    pub nodes: Vec<String>,
}

pub(crate) fn operation(job: JobRecord, row: OperationRow) -> OperationRecord {
    let unstarted = row.total() - row.started;
    let queued = if job.is_finished() { 0 } else { unstarted };
    let starts = [0].into_iter().chain(row.wave_ends.iter().copied());
    OperationRecord {
        nodes: NodeCounts {
            total: row.total(),
            queued,
            running: row.started - row.succeeded - row.failed - row.skipped,
            succeeded: row.succeeded,
            failed: row.failed,
            skipped: row.skipped + unstarted - queued,
        },
        waves: starts.zip(&row.wave_ends).map(|(start, end)| end - start).collect(),
        id: job.id,
        kind: job.template,
        description: row.description,
        target: job.subject,
        matches_all: row.matches_all,
        first_nodes: row.preview,
        parallel: row.parallel,
        max_failures: row.max_failures,
        state: job.state,
        message: job.message,
        error: job.error,
        created_by: job.created_by,
        created_at: job.created_at,
        finished_at: job.finished_at,
        downtime: Vec::new(),
        notes: Vec::new(),
    }
}
