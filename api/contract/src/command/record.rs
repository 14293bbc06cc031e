//! A command as operators see it.

use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Command, CommandResult, CommandState};
use crate::{
    Open,
    context::Context,
    error::Result,
    id::{CommandId, NodeId},
    time::rfc3339,
};

/// A command sent to a node's agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CommandRecord {
    /// The unique ID.
    pub id: CommandId,
    /// The ID of the node that runs the command.
    pub node: NodeId,
    /// The name of that node.
    pub node_name: String,
    /// The owning tenant. Empty for cluster-scoped resources.
    pub tenant: String,
    /// The command kind.
    pub kind: String,
    /// The queue on the node. An agent runs one command at a time in each lane.
    pub lane: String,
    /// Deduplication key. Requests with the same key and node refer to the same command.
    pub key: String,
    /// The parameters sent to the agent.
    pub payload: Value,
    /// The approval batch that contains the command.
    pub batch: Option<String>,
    /// The current state.
    pub state: Open<CommandState>,
    /// The caller who sent the command. Empty if a reconciler sent it.
    pub created_by: String,
    /// Creation time.
    pub created_at: String,
    /// The command expires if it has not been sent by this time.
    pub not_after: String,
    /// Time that the agent has to finish, in milliseconds.
    pub timeout_ms: u64,
    /// Whether the command can be sent again when its outcome is unknown.
    pub retry_safe: bool,
    /// Number of times the command was sent.
    pub sent: u32,
    /// Completion time.
    pub finished_at: Option<String>,
    /// The result.
    pub result: Option<CommandResult>,
    /// The revision of the record. It is 0 in the response to a call that changes the record; use
    /// the revision of the response instead.
    pub revision: u64,
}

impl CommandRecord {
    /// The node's name, or its id if it has been removed.
    #[must_use]
    pub fn node_label(&self) -> String {
        if self.node_name.is_empty() { self.node.to_string() } else { self.node_name.clone() }
    }

    /// Its result on one line, or `-` if it has none.
    #[must_use]
    pub fn result_line(&self) -> String {
        let Some(result) = &self.result else { return "-".to_owned() };
        match (result.code.as_str(), result.message.as_str()) {
            ("", "") if result.data.is_null() => "-".to_owned(),
            ("", "") => result.data.to_string(),
            (one, "") | ("", one) => one.to_owned(),
            (code, message) => format!("{code}: {message}"),
        }
    }

    /// Builds the API record of a command.
    ///
    /// # Errors
    /// Its node's record cannot be read.
    pub fn new(cx: &Context, view: &View, row: &Command, revision: u64) -> Result<Self> {
        let node = cx.ports.nodes.get()?.find(view, row.node.as_str())?;
        Ok(Self {
            id: row.id.clone(),
            node: row.node.clone(),
            node_name: node.map(|node| node.name).unwrap_or_default(),
            tenant: row.tenant.clone(),
            kind: row.kind.clone(),
            lane: row.lane.clone(),
            key: row.key.clone(),
            payload: row.payload.clone(),
            batch: row.batch.clone(),
            state: row.state.into(),
            created_by: row.created_by.clone(),
            created_at: rfc3339(row.created_at_ms),
            not_after: rfc3339(row.created_at_ms.saturating_add(row.not_after_ms)),
            timeout_ms: row.timeout_ms,
            retry_safe: row.retry_safe,
            sent: row.sending.as_ref().map_or(0, |sending| sending.times),
            finished_at: row.finished_at_ms.map(rfc3339),
            result: row.result.clone(),
            revision,
        })
    }
}
