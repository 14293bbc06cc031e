//! The tables. Every key starts with the id of the operation's job.

use palisade_contract::{Error, NodeId, Result};
use palisade_state::{Declared, Table, View};
use serde::{Deserialize, Serialize};

use crate::NodeResult;

/// An operation. After the submit, only its steps write it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct OperationRow {
    pub description: String,
    /// The names of the first nodes.
    pub preview: Vec<String>,
    pub matches_all: bool,
    /// The position at which each wave ends. The last is the number of nodes.
    pub wave_ends: Vec<u32>,
    pub parallel: u32,
    pub max_failures: u32,
    pub pause_ms: u64,
    /// Nodes start in order, so this is also the position of the next one.
    pub started: u32,
    pub succeeded: u32,
    pub failed: u32,
    /// Nodes that started and were cancelled.
    pub skipped: u32,
    /// The size of the distinct results.
    pub result_bytes: usize,
}

impl OperationRow {
    pub(crate) fn total(&self) -> u32 {
        self.wave_ends.last().copied().unwrap_or(0)
    }

    pub(crate) fn is_halted(&self) -> bool {
        self.failed > self.max_failures
    }
}

/// By job id.
pub(crate) const OPERATIONS: Table<String, OperationRow> = Table::new("fleet_operations", &[]);
/// The selected nodes in order, [`PAGE_NODES`] in a row, by [`page_key`].
pub(crate) const PAGES: Table<String, Vec<NodeId>> = Table::new("fleet_pages", &[]);
pub(crate) const PAGE_NODES: u32 = 200;
/// The distinct results, by `<job>/<hash of the result>`.
pub(crate) const RESULTS: Table<String, NodeResult> = Table::new("fleet_results", &[]);
/// The names of the nodes that have a result, by `<job>/<hash of the result>/<node id>`.
pub(crate) const MEMBERS: Table<String, String> = Table::new("fleet_result_nodes", &[]);

pub(crate) fn declared() -> Vec<Declared> {
    vec![OPERATIONS.declared(), PAGES.declared(), RESULTS.declared(), MEMBERS.declared()]
}

pub(crate) fn page_key(job: &str, page: u32) -> String {
    format!("{job}/{page:05}")
}

/// The selected nodes from position `from` up to `to`.
pub(crate) fn nodes(view: &View, job: &str, from: u32, to: u32) -> Result<Vec<NodeId>> {
    let mut all = Vec::new();
    if from >= to {
        return Ok(all);
    }
    for page in from / PAGE_NODES..to.div_ceil(PAGE_NODES) {
        let key = page_key(job, page);
        let found = PAGES.get(view, &key)?;
        all.extend(found.ok_or_else(|| Error::internal(format!("page {key} is missing")))?.value);
    }
    Ok(all.into_iter().skip((from % PAGE_NODES) as usize).take((to - from) as usize).collect())
}
