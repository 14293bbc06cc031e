//! Signals to instances and the grace periods of their stops, as commands to their nodes' agents.

use std::time::Duration;

use palisade_contract::{
    Check, Code, CommandKind, CommandRequest, Error, MethodContext, Problems, Result,
    command::CommandRecord, id,
};
use palisade_state::{Tx, Versioned};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Signal;
use crate::{lookup, records::InstanceRow};

/// The signals that an agent sends, without their prefix.
const SIGNALS: [&str; 8] = ["TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "KILL", "WINCH"];
const KIND: &str = "instance.signal";
const GRACE_KIND: &str = "instance.grace";
const TIMEOUT: Duration = Duration::from_secs(10);
/// For how long a signal may be sent: later it would surprise.
const LIFE: Duration = Duration::from_secs(30);

/// The parameters sent to the agent.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Payload {
    /// The instance ID.
    instance: String,
    /// The signal name without the `SIG` prefix.
    signal: String,
}

impl Check for Payload {
    fn check(&self, at: &str, problems: &mut Problems) {
        check(&self.signal, at, problems);
    }
}

/// Not retry-safe: a program may count its signals.
pub(crate) fn kind() -> CommandKind {
    CommandKind::new::<Payload>(KIND, "instances", TIMEOUT)
}

/// Input of `instances.setGrace`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct SetInstanceGrace {
    /// The ID or name.
    instance: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    tenant: Option<String>,
    /// The time between the stop signal and the kill. With 0, it is killed without a stop signal.
    #[schemars(range(min = 0, max = 3600))]
    seconds: u32,
}

impl Check for SetInstanceGrace {}

/// The parameters sent to the agent.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct GracePayload {
    /// The instance ID.
    instance: String,
    /// The grace period.
    seconds: u32,
}

impl Check for GracePayload {}

/// Not retry-safe: a second delivery could reach a later run.
pub(crate) fn grace_kind() -> CommandKind {
    CommandKind::new::<GracePayload>(GRACE_KIND, "instances", TIMEOUT)
}

fn bare(signal: &str) -> String {
    let upper = signal.to_ascii_uppercase();
    upper.strip_prefix("SIG").map(str::to_owned).unwrap_or(upper)
}

pub(super) fn check(signal: &str, at: &str, problems: &mut Problems) {
    if !SIGNALS.contains(&bare(signal).as_str()) {
        problems.add(format!("{at}/signal"), format!("must be one of {}", SIGNALS.join(", ")));
    }
}

pub(super) fn signal(cx: &MethodContext, tx: &mut Tx, input: Signal) -> Result<CommandRecord> {
    let found = lookup::instance(tx.view(), &input.instance, input.tenant.as_ref())?;
    let payload = json!({ "instance": found.value.id, "signal": bare(&input.signal) });
    send(cx, tx, found, KIND, payload)
}

pub(super) fn set_grace(
    cx: &MethodContext,
    tx: &mut Tx,
    input: SetInstanceGrace,
) -> Result<CommandRecord> {
    let found = lookup::instance(tx.view(), &input.instance, input.tenant.as_ref())?;
    let payload = json!({ "instance": found.value.id, "seconds": input.seconds });
    send(cx, tx, found, GRACE_KIND, payload)
}

fn send(
    cx: &MethodContext,
    tx: &mut Tx,
    found: Versioned<InstanceRow>,
    kind: &'static str,
    payload: Value,
) -> Result<CommandRecord> {
    cx.check_if_match(found.stamp.modified_rev)?;
    let row = found.value;
    let Some(node) = row.node() else {
        return Err(Error::new(
            Code::InvalidState,
            format!("{} is not running, because it is waiting for a node", row.name),
        )
        .hint(format!("run `palisade instance show {}` to see why", row.name)));
    };

    let key = format!("instances.signal:{}", id::mint(&*cx.context.rt, "once"));
    let request = CommandRequest::new(node, kind, payload, key)
        .of_tenant(&row.tenant)
        .by(&cx.principal)
        .not_after(LIFE);
    let sent = cx.context.ports.commands.get()?.enqueue(&cx.context, tx, &request)?;
    CommandRecord::new(&cx.context, tx.view(), &sent, 0)
}
