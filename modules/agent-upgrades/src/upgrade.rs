//! The upgrade of one node's agent.

use palisade_contract::{Check, Context, NodeId, Result, node_spec};
use palisade_fleet::{Action, NodeResult, Turn};
use palisade_state::{Table, Tx};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The command by which a new binary reports, and an old one says why it is back.
pub(crate) const STATUS: &str = "daemon.status";

/// The `daemon` sections of the nodes that have their turn, by node id.
pub(crate) const SECTIONS: Table<String, Daemon> = Table::new("rollout_daemons", &[]);

/// The `daemon` section, which is also the payload of both commands.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "DaemonSection")]
pub(crate) struct Daemon {
    /// The ID of the operation.
    pub operation: String,
    /// Where to download the executable.
    pub url: String,
    /// Its digest, in lowercase hexadecimal.
    pub sha256: String,
    /// How long the new binary has to report.
    pub report_timeout_seconds: u64,
}

impl Check for Daemon {}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Stage {
    #[default]
    New,
    Upgrading,
    Confirming,
}

pub(crate) struct Upgrade;

impl Action for Upgrade {
    const TEMPLATE: &'static str = "agent-upgrade";
    const KIND: &'static str = "daemon.upgrade";
    const IS_DISRUPTIVE: bool = true;

    type Params = Daemon;
    type State = Stage;

    fn poll(
        &self,
        turn: &Turn<'_>,
        tx: &mut Tx,
        params: &Daemon,
        stage: &mut Stage,
    ) -> Result<Option<NodeResult>> {
        let node = &turn.node.id;
        let daemon = Daemon { operation: turn.step.reference.job.clone(), ..params.clone() };
        match *stage {
            Stage::New => {
                turn.send(tx, Self::KIND, Self::KIND, &daemon)?;
                tx.put(&SECTIONS, &node.key(), &daemon)?;
                node_spec::invalidate(tx, node)?;
                *stage = Stage::Upgrading;
                Ok(None)
            }
            Stage::Upgrading => {
                if turn.step.cancelling {
                    // Without the section, the agent abandons its download.
                    remove_section(tx, node)?;
                    if turn.withdraw(tx, Self::KIND)? {
                        return Ok(Some(NodeResult::cancelled()));
                    }
                }
                match turn.reply(tx, Self::KIND)? {
                    // This only means that some agent is running again.
                    Some(Ok(_)) => {
                        turn.send(tx, STATUS, STATUS, &daemon)?;
                        *stage = Stage::Confirming;
                        Ok(None)
                    }
                    Some(Err(failure)) if turn.step.cancelling && failure.code == "WITHDRAWN" => {
                        Ok(Some(NodeResult::cancelled()))
                    }
                    other => Ok(other.and_then(Result::err)),
                }
            }
            Stage::Confirming => Ok(turn.reply(tx, STATUS)?.map(verdict)),
        }
    }

    fn finish(&self, _: &Context, tx: &mut Tx, node: &NodeId, _: &Stage) -> Result<()> {
        remove_section(tx, node)
    }
}

fn verdict(reply: Result<Value, NodeResult>) -> NodeResult {
    match reply {
        Ok(data) => {
            let version = data["agentVersion"].as_str().unwrap_or("unknown");
            NodeResult::succeeded(format!("runs the new binary, version {version}"))
        }
        Err(failure) => failure,
    }
}

fn remove_section(tx: &mut Tx, node: &NodeId) -> Result<()> {
    if tx.get(&SECTIONS, &node.key())?.is_none() {
        return Ok(());
    }
    tx.delete(&SECTIONS, &node.key())?;
    node_spec::invalidate(tx, node)
}
