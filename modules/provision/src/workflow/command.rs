//! Sends a step's command to the site, with a deadline and a bounded number of attempts.

use std::time::Duration;

use palisade_contract::{Check, CommandKind, CommandRequest, CommandState, Error, Result};
use palisade_jobs::Step;
use palisade_site::{self as site, Kind, code};
use palisade_state::{Tx, json::from_value};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::Workflow;

const ATTEMPTS_MAX: u32 = 3;
const RETRY_MS: u64 = 5000;
/// How long a command waits for a site that is not connected.
const DELIVERY_LIMIT: Duration = Duration::from_secs(300);

/// A payload whose fields come from records that were checked.
#[derive(Deserialize, JsonSchema)]
#[serde(transparent)]
struct Payload<P>(P);

impl<P> Check for Payload<P> {}

fn declared<P: DeserializeOwned + JsonSchema + 'static>(kind: Kind) -> CommandKind {
    let declared = CommandKind::new::<Payload<P>>(kind.name, site::LANE, kind.timeout);
    if kind.retry_safe { declared.retry_safe() } else { declared }
}

pub fn kinds() -> Vec<CommandKind> {
    vec![
        declared::<site::Prepare>(site::PREPARE),
        declared::<site::Identify>(site::IDENTIFY),
        declared::<site::Erase>(site::ERASE),
        declared::<site::Write>(site::WRITE),
        declared::<site::Deliver>(site::DELIVER),
        declared::<site::Reboot>(site::REBOOT),
    ]
}

/// A step's memo.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Attempts {
    /// Attempts that failed.
    pub failed: u32,
    /// The log index that the transaction which sent the current attempt had read.
    pub sent_after: Option<u64>,
    pub retry_at_ms: u64,
    /// When the power actions in progress must have ended.
    pub power_until_ms: Option<u64>,
    pub join_until_ms: Option<u64>,
}

/// What a poll has found.
pub(crate) enum Polled<T> {
    Waiting,
    /// An attempt failed, and a later poll sends the next.
    Retrying,
    Done(T),
    Failed(String),
}

/// Sends the current attempt unless it was sent, and reads its result. The command's own limits are the deadline.
pub(crate) fn poll(
    step: &mut Step<'_>,
    tx: &mut Tx,
    workflow: &mut Workflow,
    kind: Kind,
    payload: &impl Serialize,
) -> Result<Polled<Value>> {
    let mut attempts: Attempts = step.memo()?.unwrap_or_default();
    let (commands, index) = (step.cx.ports.commands.get()?, tx.view().applied().index);
    let (reconciler, waker) = step.waker();
    let key = format!("{reconciler}:{waker}:{}", attempts.failed);
    let Some(sent_after) = attempts.sent_after else {
        if step.is_due(attempts.retry_at_ms) {
            let request = CommandRequest::new(&workflow.site, kind.name, json!(payload), &key);
            commands.enqueue(step.cx, tx, &request.not_after(DELIVERY_LIMIT))?;
            (workflow.progress.command, attempts.sent_after) = (key, Some(index));
            workflow.save(tx)?;
            step.remember(&attempts)?;
        }
        return Ok(Polled::Waiting);
    };
    let command = match commands.by_key(tx.view(), &workflow.site, &key)? {
        Some(command) if command.state.is_finished() => command,
        // PROV-2: sending it again could repeat it.
        None if index > sent_after => {
            return Ok(Polled::Failed(format!("the result of {} is no longer stored", kind.name)));
        }
        _ => return Ok(Polled::Waiting),
    };
    let result = command.result.unwrap_or_default();
    let (is_temporary, why) = match command.state {
        CommandState::Succeeded => return Ok(Polled::Done(result.data)),
        CommandState::Failed => (
            [code::IMAGE_UNAVAILABLE, code::INSTALLER_TIMEOUT].contains(&result.code.as_str()),
            format!("{} ({})", result.message, result.code),
        ),
        CommandState::TimedOut => (true, "the site did not report in time".to_owned()),
        CommandState::Expired => (false, "the site was not connected for 5 minutes".to_owned()),
        _ => (false, format!("command {} was cancelled", command.id)),
    };
    attempts.failed += 1;
    if !(kind.retry_safe && is_temporary) {
        return Ok(Polled::Failed(why));
    }
    if attempts.failed == ATTEMPTS_MAX {
        return Ok(Polled::Failed(format!("failed {ATTEMPTS_MAX} times: {why}")));
    }
    (attempts.sent_after, attempts.retry_at_ms) = (None, step.now_ms + RETRY_MS);
    step.remember(&attempts)?;
    step.poll_within(RETRY_MS);
    step.say(format!("attempt {} of {ATTEMPTS_MAX}, after: {why}", attempts.failed + 1));
    Ok(Polled::Retrying)
}

pub(crate) fn decode<T: DeserializeOwned>(data: Value) -> Result<T> {
    from_value(&data).map_err(Error::internal)
}
