//! The services by which other modules cordon, drain and uncordon a node.

use palisade_contract::{Context, Error, NodeId, Result};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    lifecycle,
    records::{NodeRow, live_node},
};

/// Cordons nodes: `cx.service::<dyn Cordon>()`.
#[expect(clippy::missing_errors_doc, reason = "each method fails if the node was removed")]
pub trait Cordon: Send + Sync {
    /// Keeps new instances off a node.
    fn cordon(&self, tx: &mut Tx, node: &NodeId) -> Result<()>;

    /// Cordons a node and records its drain jobs. With `by_operator`, [`Uncordon`] leaves the node cordoned.
    fn cordon_for_drains(
        &self,
        tx: &mut Tx,
        node: &NodeId,
        _jobs: Vec<String>,
        _by_operator: bool,
    ) -> Result<()> {
        self.cordon(tx, node)
    }

    /// Cordons a node until an agent with another incarnation than `agent` connects. An earlier cordon stays as it is.
    fn cordon_for_shutdown(&self, tx: &mut Tx, node: &NodeId, _agent: &str) -> Result<()> {
        self.cordon(tx, node)
    }

    /// The drain jobs that were recorded since the node was cordoned.
    fn drains(&self, _tx: &mut Tx, _node: &NodeId) -> Result<Vec<String>> {
        Ok(Vec::new())
    }
}

/// Makes nodes schedulable again: `cx.service::<dyn Uncordon>()`.
pub trait Uncordon: Send + Sync {
    /// Lets a node take new instances. Nothing happens if it was removed, or if an operator cordoned or drained it
    /// (`SAFE-5`).
    ///
    /// # Errors
    /// A record cannot be read or written.
    fn uncordon(&self, tx: &mut Tx, node: &NodeId) -> Result<()>;
}

/// A drain that has not ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeDrain {
    /// The ID of its job.
    pub job: String,
    /// What it waits for.
    pub message: String,
}

/// How a drain has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EndedDrain {
    /// The ID of its job.
    pub job: String,
    /// Whether it succeeded.
    pub succeeded: bool,
    /// Its result, or why it did not succeed.
    pub message: String,
}

/// Reads and cancels the drains of a node. The drain module provides it. `recorded` is [`Cordon::drains`].
#[expect(clippy::missing_errors_doc, reason = "each method fails if a record cannot be read")]
pub trait DrainJobs: Send + Sync {
    /// The drain that is working on the node, or is next.
    fn current(
        &self,
        cx: &Context,
        view: &View,
        node: &NodeId,
        recorded: &[String],
    ) -> Result<Option<NodeDrain>>;

    /// The latest of the recorded drains, if it has ended and is still in the history.
    fn ended(&self, cx: &Context, view: &View, recorded: &[String]) -> Result<Option<EndedDrain>>;

    /// Cancels the running drain and the queued ones.
    fn cancel(
        &self,
        cx: &Context,
        tx: &mut Tx,
        node: &NodeId,
        recorded: &[String],
        by: &str,
    ) -> Result<()>;
}

pub(crate) struct Service;

fn existing(tx: &mut Tx, node: &NodeId) -> Result<NodeRow> {
    live_node(tx, node)?.ok_or_else(|| Error::not_found("node", node.as_str()))
}

impl Uncordon for Service {
    fn uncordon(&self, tx: &mut Tx, node: &NodeId) -> Result<()> {
        match live_node(tx, node)?.filter(|row| !row.cordon_requested) {
            Some(row) => lifecycle::uncordon(tx, &row).map(drop),
            None => Ok(()),
        }
    }
}

impl Cordon for Service {
    fn cordon(&self, tx: &mut Tx, node: &NodeId) -> Result<()> {
        let row = existing(tx, node)?;
        lifecycle::cordon(tx, &row, row.drains.clone(), false).map(drop)
    }

    fn cordon_for_drains(
        &self,
        tx: &mut Tx,
        node: &NodeId,
        jobs: Vec<String>,
        by_operator: bool,
    ) -> Result<()> {
        let row = existing(tx, node)?;
        lifecycle::cordon(tx, &row, jobs, by_operator).map(drop)
    }

    fn cordon_for_shutdown(&self, tx: &mut Tx, node: &NodeId, agent: &str) -> Result<()> {
        let row = existing(tx, node)?;
        lifecycle::cordon_for_shutdown(tx, &row, agent)
    }

    fn drains(&self, tx: &mut Tx, node: &NodeId) -> Result<Vec<String>> {
        Ok(existing(tx, node)?.drains)
    }
}
