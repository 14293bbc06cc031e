//! The stored configurations, and how far each node is.

use palisade_contract::{NodeId, Result, node::Node};
use palisade_node_config::host::Settings;
use palisade_state::{Table, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// By pool.
pub(crate) const POOLS: Table<String, PoolRow> = Table::new("hosts_pools", &[]);
/// The revisions that a node may have, by [`key`].
pub(crate) const SETTINGS: Table<String, Settings> = Table::new("hosts_settings", &[]);
/// The revision that a wave has given to a node, by `<pool>/<node id>`.
pub(crate) const TARGETS: Table<String, u64> = Table::new("hosts_targets", &[]);
/// By node id.
pub(crate) const REPORTS: Table<String, Report> = Table::new("hosts_reports", &[]);

/// The state of the latest change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "HostConfigState")]
pub(crate) enum State {
    /// It is going out in waves.
    #[default]
    Rolling,
    /// A node has failed or disappeared, so no other gets it.
    Halted,
    /// Every connected node has applied it. The others get it when they return.
    Done,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PoolRow {
    /// The latest revision.
    pub revision: u64,
    /// The last revision that passed all waves; 0 if none has.
    pub proven: u64,
    pub state: State,
    pub message: String,
    pub parallel: u32,
    pub pause_seconds: u32,
    /// The row goes once the latest revision, which is empty, is proven.
    pub is_removed: bool,
    pub wave: Vec<NodeId>,
    /// Logical milliseconds at which the wave began, and at which all its nodes had applied the revision.
    pub began_ms: u64,
    pub passed_ms: Option<u64>,
}

/// What an agent has last reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Report {
    pub revision: u64,
    pub failure: String,
    pub drift: String,
}

pub(crate) fn key(pool: &str, of: impl std::fmt::Display) -> String {
    format!("{pool}/{of}")
}

/// The revision that a node should have.
pub(crate) fn revision_of(view: &View, pool: &PoolRow, node: &Node) -> Result<u64> {
    let target = TARGETS.get(view, &key(&node.pool, &node.id))?;
    Ok(target.map_or(0, |row| row.value).max(pool.proven))
}
