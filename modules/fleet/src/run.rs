//! `fleet.run`: runs a program on each node.

use std::time::Duration;

use palisade_contract::{
    Check, MethodContext, Problems, Result, command::CommandKind, secrets::without_credentials,
};
use palisade_state::Tx;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{Action, COMMAND_ROLES, NodeResult, OperationRecord, Pace, Request, Target, Turn};

const COMMAND_BYTES_MAX: usize = 4096;
const AUDITED_CHARS_MAX: usize = 100;
const PARALLEL: u32 = 100;
const LABEL: &str = "run";

pub(crate) fn command_kind() -> CommandKind {
    // The agent enforces the payload's limit, which is at most an hour.
    CommandKind::new::<Payload>(Run::KIND, "run", Duration::from_mins(61)).roles(COMMAND_ROLES)
}

/// The payload of `node.run`.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "NodeRunPayload")]
pub(crate) struct Payload {
    /// The program and its arguments.
    command: Vec<String>,
    /// The program is killed after this time.
    timeout_seconds: u64,
}

impl Check for Payload {}

/// Input of `fleet.run`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "FleetRunRequest")]
pub struct Input {
    /// The program and its arguments. No shell is involved. It is stored and visible, so it must hold no secrets.
    command: Vec<String>,
    /// The program is killed after this time, up to an hour. Default: 60.
    #[serde(default)]
    #[schemars(range(min = 1, max = 3600))]
    timeout_seconds: Option<u64>,
    /// The nodes.
    #[serde(default)]
    target: Target,
    /// By default there is one wave, with 100 nodes at a time.
    #[serde(default)]
    pace: Pace,
}

impl Check for Input {
    fn check(&self, at: &str, problems: &mut Problems) {
        let pointer = format!("{at}/command");
        if self.command.first().is_none_or(String::is_empty) {
            problems.add(pointer, "must start with a program");
        } else if self.command.iter().any(|word| word.contains('\0')) {
            problems.add(pointer, "must not contain a NUL character");
        } else if json!(self.command).to_string().len() > COMMAND_BYTES_MAX {
            let why = format!(
                "must have at most {COMMAND_BYTES_MAX} bytes; deliver a longer script in a bundle"
            );
            problems.add(pointer, why);
        }
        self.target.check(&format!("{at}/target"), problems);
        self.pace.check(&format!("{at}/pace"), problems);
    }
}

pub fn submit(cx: &MethodContext, tx: &mut Tx, input: Input) -> Result<OperationRecord> {
    let Input { command, timeout_seconds, target, pace } = input;
    let description = format!("run {}", json!(command));
    let params = Payload { command, timeout_seconds: timeout_seconds.unwrap_or(60) };
    crate::submit(
        cx,
        tx,
        Request::<Run> { target, pace: pace.or(&[], PARALLEL), description, params },
    )
}

/// The agent's response.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Response {
    exit_code: i32,
    timed_out: bool,
    stdout: String,
    stderr: String,
    truncated: bool,
}

pub(crate) struct Run;

impl Action for Run {
    const TEMPLATE: &'static str = "fleet-run";
    const KIND: &'static str = "node.run";
    const IS_DISRUPTIVE: bool = false;

    type Params = Payload;
    /// Whether the command is enqueued.
    type State = bool;

    /// Only the program, also if a whole command line or a variable was given in its place.
    fn audited(params: &Payload) -> String {
        let first = params.command.first().map_or("", String::as_str);
        let program = first.split(|letter: char| letter.is_whitespace() || letter == '=').next();
        let program = without_credentials(program.unwrap_or_default());
        program.chars().take(AUDITED_CHARS_MAX).collect()
    }

    fn poll(
        &self,
        turn: &Turn<'_>,
        tx: &mut Tx,
        params: &Payload,
        is_sent: &mut bool,
    ) -> Result<Option<NodeResult>> {
        if !std::mem::replace(is_sent, true) {
            return turn.send(tx, LABEL, Self::KIND, params).map(|()| None);
        }
        if turn.step.cancelling && turn.withdraw(tx, LABEL)? {
            return Ok(Some(NodeResult::cancelled()));
        }
        Ok(match turn.reply(tx, LABEL)? {
            None => turn.is_node_given_up(tx)?.then(|| {
                NodeResult::failed(
                    "NODE_LOST",
                    "the node was lost, so the command's outcome is unknown",
                )
            }),
            Some(Err(failure)) => Some(failure),
            Some(Ok(data)) => Some(match serde_json::from_value::<Option<Response>>(data) {
                Ok(response) => result(response.unwrap_or_default(), params.timeout_seconds),
                Err(error) => NodeResult::failed("INVALID_RESPONSE", error.to_string()),
            }),
        })
    }
}

fn result(response: Response, limit_seconds: u64) -> NodeResult {
    let Response { exit_code, timed_out, stdout, stderr, truncated } = response;
    let result = match exit_code {
        _ if timed_out => {
            NodeResult::failed("TIMED_OUT", format!("killed after {limit_seconds} s"))
        }
        0 => NodeResult::succeeded("exit code 0"),
        code => NodeResult::failed("EXITED", format!("exit code {code}")),
    };
    NodeResult { exit_code: (!timed_out).then_some(exit_code), stdout, stderr, truncated, ..result }
}
