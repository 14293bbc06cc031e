//! What an operation does on one node.

use std::time::Duration;

use palisade_contract::{
    Context, Error, NodeId, Result,
    command::{Command, CommandRequest, CommandState},
    node::Node,
};
use palisade_jobs::Step;
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

/// How long a command may wait for its turn on the node.
const NOT_AFTER: Duration = Duration::from_mins(15);

/// A kind of operation.
pub trait Action: Send + Sync + 'static {
    /// The template of its jobs.
    const TEMPLATE: &'static str;
    /// The kind of its steps, and of the agent command by which approval policies name it.
    const KIND: &'static str;
    /// Whether it interrupts agents. Such operations run one at a time.
    const IS_DISRUPTIVE: bool;

    /// The parameters that all nodes share.
    type Params: Serialize + DeserializeOwned;
    /// The progress of one node.
    type State: Clone + Default + PartialEq + Serialize + DeserializeOwned;

    /// What the audit log says that it does. A record is permanent, so this must have nothing that could be a secret.
    fn audited(_: &Self::Params) -> String {
        Self::TEMPLATE.to_owned()
    }

    /// Advances one node, and returns its result once there is one. It is called at most once in a transaction, and at
    /// least every second.
    ///
    /// # Errors
    /// An internal error fails the whole operation. Any other is the node's result.
    fn poll(
        &self,
        turn: &Turn<'_>,
        tx: &mut Tx,
        params: &Self::Params,
        state: &mut Self::State,
    ) -> Result<Option<NodeResult>>;

    /// What a node is doing or waiting for, for the operation's message.
    ///
    /// # Errors
    /// A record cannot be read.
    fn activity(&self, _: &Turn<'_>, _: &View, _: &Self::State) -> Result<Option<String>> {
        Ok(None)
    }

    /// Cleans up after a node has ended in any way, including its removal.
    ///
    /// # Errors
    /// A record cannot be read or written.
    fn finish(&self, _: &Context, _: &mut Tx, _: &NodeId, _: &Self::State) -> Result<()> {
        Ok(())
    }
}

/// How an operation ended on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "FleetResultStatus")]
pub enum NodeResultStatus {
    /// It succeeded.
    #[default]
    Succeeded,
    /// It failed, or its outcome is unknown.
    Failed,
    /// The operation halted or was cancelled before it changed the node.
    Skipped,
}

/// The result on one node. Nodes with equal results are shown together, so it does not name the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(rename = "FleetResult")]
pub struct NodeResult {
    /// How it ended.
    pub status: NodeResultStatus,
    /// A machine-readable reason for a failure, such as `NOT_ALLOWED`.
    pub code: String,
    /// What happened.
    pub message: String,
    /// The command's exit code, if it has one.
    pub exit_code: Option<i32>,
    /// The command's standard output.
    pub stdout: String,
    /// The command's standard error.
    pub stderr: String,
    /// Whether some of the output is missing.
    pub truncated: bool,
}

impl NodeResult {
    /// A success.
    pub fn succeeded(message: impl Into<String>) -> Self {
        Self { message: message.into(), ..Self::default() }
    }

    /// A failure.
    pub fn failed(code: &str, message: impl Into<String>) -> Self {
        Self { status: NodeResultStatus::Failed, code: code.to_owned(), ..Self::succeeded(message) }
    }

    /// The operation was cancelled in time.
    #[must_use]
    pub fn cancelled() -> Self {
        Self { status: NodeResultStatus::Skipped, ..Self::succeeded("the operation was cancelled") }
    }

    pub(crate) fn unreachable() -> Self {
        Self::failed("UNREACHABLE", "the node's agent is not connected")
    }
}

/// One poll of one node.
pub struct Turn<'a> {
    /// The step of the node's wave.
    pub step: &'a Step<'a>,
    /// The node.
    pub node: &'a Node,
}

#[expect(clippy::missing_errors_doc, reason = "each fails if a record cannot be read or written")]
impl Turn<'_> {
    fn key(&self, label: &str) -> String {
        let (reconciler, key) = self.step.waker();
        format!("{reconciler}:{key}:{label}")
    }

    /// Sends a command to the node's agent. `label` tells it from the operation's other commands (`FLEET-2`).
    pub fn send(
        &self,
        tx: &mut Tx,
        label: &str,
        kind: &str,
        payload: &impl Serialize,
    ) -> Result<()> {
        let payload = serde_json::to_value(payload).map_err(Error::internal)?;
        let request = CommandRequest::new(&self.node.id, kind, payload, self.key(label));
        let cx = self.step.cx;
        cx.ports.commands.get()?.enqueue(cx, tx, &request.not_after(NOT_AFTER)).map(drop)
    }

    fn command(&self, tx: &Tx, label: &str) -> Result<Option<Command>> {
        self.step.cx.ports.commands.get()?.by_key(tx.view(), &self.node.id, &self.key(label))
    }

    /// Whether the node is lost, and its grace period is over.
    pub(crate) fn is_node_given_up(&self, tx: &Tx) -> Result<bool> {
        self.step.cx.ports.nodes.get()?.is_given_up(tx.view(), self.node)
    }

    /// Cancels a command unless it has been delivered. Returns whether it did.
    pub fn withdraw(&self, tx: &mut Tx, label: &str) -> Result<bool> {
        let pending = self.command(tx, label)?.filter(|one| one.state == CommandState::Pending);
        let Some(command) = pending else { return Ok(false) };
        let why = format!("job {} no longer needs it", self.step.reference.job);
        self.step.cx.ports.commands.get()?.cancel(tx, &command.id, &why)?;
        Ok(true)
    }

    /// The agent's response to a command of an earlier poll, or the failure; `None` while it is unfinished. A command
    /// that a lost node has not received is withdrawn.
    pub fn reply(&self, tx: &mut Tx, label: &str) -> Result<Option<Result<Value, NodeResult>>> {
        let Some(command) = self.command(tx, label)? else {
            let why = "the command's record was deleted, so its outcome is unknown";
            return Ok(Some(Err(NodeResult::failed("COMMAND_LOST", why))));
        };
        if !command.state.is_finished() {
            let gives_up = self.is_node_given_up(tx)? && self.withdraw(tx, label)?;
            return Ok(gives_up.then(|| Err(NodeResult::unreachable())));
        }
        let result = command.result.unwrap_or_default();
        Ok(Some(match command.state {
            CommandState::Succeeded => Ok(result.data),
            _ => Err(NodeResult::failed(&result.code, result.message)),
        }))
    }
}
