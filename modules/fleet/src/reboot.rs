//! `fleet.reboot`: drains each node, reboots it, waits for a new boot id, and uncordons it (`FLEET-3`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use palisade_contract::{
    Check, Context, InstanceId, MethodContext, NodeId, Problems, Result, command::CommandKind,
    released_text::split_step_line,
};
use palisade_drain::{DrainOptions, Drains};
use palisade_inventory::{NodeQuestions, Uncordon};
use palisade_jobs::JobState;
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    Action, COMMAND_ROLES, NodeResult, OperationRecord, Pace, Request, Target, Turn,
    in_place::{self, Runs},
};

const CHECK: &str = "check";
const REBOOT: &str = "reboot";
/// The failures of the reboot command after which the node is known not to reboot.
const REFUSALS: [&str; 5] =
    ["NOT_ALLOWED", "NOT_STARTED", "NOT_RECORDED", "REBOOT_FAILED", "CANCELLED"];

pub(crate) fn command_kind() -> CommandKind {
    let kind = CommandKind::new::<Payload>(Reboot::KIND, "control", Duration::from_mins(5));
    kind.self_terminating().roles(COMMAND_ROLES)
}

/// The payload of `node.reboot`.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "NodeRebootPayload")]
struct Payload {
    /// The boot to end. If absent, the agent only reports whether it allows a reboot.
    boot_id: Option<String>,
}

impl Check for Payload {}

/// Input of `fleet.reboot`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "FleetRebootRequest")]
pub struct Input {
    /// How long each drain may take, up to 30 days. Default: 3600.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2_592_000))]
    drain_deadline_seconds: Option<u64>,
    /// At that deadline, stop the remaining instances and reboot. Otherwise the node fails then, and is not rebooted.
    #[serde(default)]
    force: bool,
    /// Reboot a node that holds data, or is alone in its pool, with the instances that cannot leave it. Otherwise they
    /// block its drain. A dry run lists them in `downtime`.
    #[serde(default)]
    in_place: bool,
    /// How long a node may take to come back, up to a day. Default: 900.
    #[serde(default)]
    #[schemars(range(min = 1, max = 86_400))]
    boot_timeout_seconds: Option<u64>,
    /// The nodes.
    #[serde(default)]
    target: Target,
    /// By default there is one wave, with one node at a time.
    #[serde(default)]
    pace: Pace,
}

impl Check for Input {
    fn check(&self, at: &str, problems: &mut Problems) {
        self.target.check(&format!("{at}/target"), problems);
        self.pace.check(&format!("{at}/pace"), problems);
    }
}

pub fn submit(cx: &MethodContext, tx: &mut Tx, input: Input) -> Result<OperationRecord> {
    let nodes = input.target.select(cx, tx.view())?.nodes;
    let downtime = in_place::downtime(&cx.context, tx.view(), &nodes)?;
    let mut in_place = BTreeMap::new();
    if input.in_place {
        in_place.extend(downtime.iter().map(|node| (node.id.clone(), node.stateless.clone())));
    }

    let params = Params {
        in_place,
        drain_seconds: input.drain_deadline_seconds.unwrap_or(3600),
        force: input.force,
        boot_seconds: input.boot_timeout_seconds.unwrap_or(900),
    };
    let mut description = match params.force {
        true => format!(
            "reboot, stopping instances that have not moved after {} s",
            params.drain_seconds
        ),
        false => "reboot".to_owned(),
    };
    if !params.in_place.is_empty() {
        description.push_str(", with downtime for the instances that cannot move");
    }

    let (target, pace) = (input.target, input.pace.or(&[], 1));
    let mut operation =
        crate::submit(cx, tx, Request::<Reboot> { target, pace, description, params })?;
    operation.downtime = downtime.into_iter().map(|node| node.downtime).collect();
    let drains = cx.context.service::<Drains>()?;
    for node in &nodes {
        operation.notes.extend(drains.moving_ports(&cx.context, tx.view(), node)?);
    }
    Ok(operation)
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Params {
    drain_seconds: u64,
    force: bool,
    boot_seconds: u64,
    /// The nodes to reboot in place, each with the instances that may stay although they hold no data.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    in_place: BTreeMap<NodeId, BTreeSet<InstanceId>>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    stage: Stage,
    /// Whether to uncordon the node at the end.
    uncordon: bool,
    /// The healthy instances that went down with the node.
    #[serde(default, skip_serializing_if = "Runs::is_empty")]
    interrupted: Runs,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Stage {
    #[default]
    New,
    /// The agent is asked first, so that a node that would refuse is not drained.
    Checking,
    Draining {
        job: String,
    },
    Rebooting {
        boot_id: String,
        deadline_ms: u64,
    },
    /// The next node may have the other copies of the interrupted instances, so it waits for them.
    Resuming {
        deadline_ms: u64,
    },
}

pub(crate) struct Reboot;

impl Action for Reboot {
    const TEMPLATE: &'static str = "fleet-reboot";
    const KIND: &'static str = "node.reboot";
    const IS_DISRUPTIVE: bool = true;

    type Params = Params;
    type State = State;

    fn poll(
        &self,
        turn: &Turn<'_>,
        tx: &mut Tx,
        params: &Params,
        state: &mut State,
    ) -> Result<Option<NodeResult>> {
        match state.stage.clone() {
            Stage::New => {
                turn.send(tx, CHECK, Self::KIND, &Payload { boot_id: None })?;
                state.stage = Stage::Checking;
                Ok(None)
            }
            Stage::Checking => checking(turn, tx, params, state),
            Stage::Draining { job } => draining(turn, tx, params, state, &job),
            Stage::Rebooting { boot_id, deadline_ms } => {
                rebooting(turn, tx, params, state, (&boot_id, deadline_ms))
            }
            Stage::Resuming { deadline_ms } => resuming(turn, tx.view(), state, deadline_ms),
        }
    }

    fn activity(&self, turn: &Turn<'_>, view: &View, state: &State) -> Result<Option<String>> {
        Ok(match &state.stage {
            Stage::New | Stage::Checking => None,
            Stage::Draining { job } => {
                let message =
                    turn.step.jobs.get(view, job)?.map(|drain| drain.message).unwrap_or_default();
                Some(match split_step_line(&message) {
                    Some((_, progress)) => format!("is draining: {progress}"),
                    None => "is draining".to_owned(),
                })
            }
            Stage::Rebooting { .. } => Some("is rebooting".to_owned()),
            Stage::Resuming { .. } => Some("is starting its instances".to_owned()),
        })
    }

    fn finish(&self, cx: &Context, tx: &mut Tx, node: &NodeId, state: &State) -> Result<()> {
        if state.uncordon { cx.service::<dyn Uncordon>()?.uncordon(tx, node) } else { Ok(()) }
    }
}

fn checking(
    turn: &Turn<'_>,
    tx: &mut Tx,
    params: &Params,
    state: &mut State,
) -> Result<Option<NodeResult>> {
    if turn.step.cancelling {
        turn.withdraw(tx, CHECK)?;
        return Ok(Some(NodeResult::cancelled()));
    }
    match turn.reply(tx, CHECK)? {
        Some(Ok(_)) => {}
        other => return Ok(other.and_then(Result::err)),
    }
    let mut options = DrainOptions::default();
    (options.deadline, options.force) = (Duration::from_secs(params.drain_seconds), params.force);
    (options.created_by, options.wake) = (turn.step.created_by.to_owned(), Some(turn.step.waker()));
    let drains = turn.step.cx.service::<Drains>()?;
    if let Some(announced) = params.in_place.get(&turn.node.id) {
        options.staying = in_place::staying(turn.step.cx, tx.view(), turn.node, announced)?;
    }

    let job = drains.start(turn.step.cx, tx, turn.node, options)?.id;
    state.stage = Stage::Draining { job };
    state.uncordon = turn.node.schedulable;
    Ok(None)
}

fn draining(
    turn: &Turn<'_>,
    tx: &mut Tx,
    params: &Params,
    state: &mut State,
    job: &str,
) -> Result<Option<NodeResult>> {
    let step = turn.step;
    if step.jobs.is_open(tx.view(), job)? {
        if step.cancelling {
            step.jobs.cancel(tx, job, &format!("job {}", step.reference.job))?;
        }
        return Ok(None);
    }
    if step.cancelling {
        return Ok(Some(NodeResult::cancelled()));
    }
    let why = match step.jobs.get(tx.view(), job)? {
        Some(drain) if drain.state == JobState::Failed => drain.error,
        Some(drain) if drain.state != JobState::Done => "it was cancelled".to_owned(),
        None => "its job was deleted".to_owned(),
        Some(_) if turn.node.schedulable => "the node was uncordoned".to_owned(),
        Some(_) => {
            state.interrupted = in_place::healthy_runs(step.cx, tx.view(), &turn.node.id)?;
            let boot_id = turn.node.facts.boot_id.clone();
            turn.send(tx, REBOOT, Reboot::KIND, &Payload { boot_id: Some(boot_id.clone()) })?;
            let deadline_ms = step.now_ms + params.boot_seconds * 1000;
            state.stage = Stage::Rebooting { boot_id, deadline_ms };
            return Ok(None);
        }
    };
    Ok(Some(NodeResult::failed(
        "DRAIN_FAILED",
        format!("not rebooted, because the drain failed: {why}"),
    )))
}

fn rebooting(
    turn: &Turn<'_>,
    tx: &mut Tx,
    params: &Params,
    state: &mut State,
    (boot_id, deadline_ms): (&str, u64),
) -> Result<Option<NodeResult>> {
    let has_rebooted = turn.node.facts.boot_id != boot_id;
    if has_rebooted && turn.node.applies_its_spec() {
        if state.interrupted.is_empty() {
            return Ok(Some(NodeResult::succeeded("rebooted")));
        }

        // They may depend on instances that wait for a place on this node.
        Reboot.finish(turn.step.cx, tx, &turn.node.id, state)?;
        state.uncordon = false;
        state.stage = Stage::Resuming { deadline_ms };
        return Ok(None);
    }
    if turn.step.cancelling && turn.withdraw(tx, REBOOT)? {
        return Ok(Some(NodeResult::cancelled()));
    }
    if turn.step.now_ms >= deadline_ms {
        turn.withdraw(tx, REBOOT)?;
        state.uncordon = false;
        let what = if has_rebooted { "rebooted, but not ready" } else { "no new boot id" };
        let why = format!("{what} after {} s; the node stays cordoned", params.boot_seconds);
        return Ok(Some(NodeResult::failed("BOOT_TIMED_OUT", why)));
    }
    // A machine that shuts down may never confirm the command, so other failures wait for the deadline.
    let failure = turn.reply(tx, REBOOT)?.and_then(Result::err);
    Ok(failure.filter(|failure| REFUSALS.contains(&failure.code.as_str())))
}

fn resuming(
    turn: &Turn<'_>,
    view: &View,
    state: &State,
    deadline_ms: u64,
) -> Result<Option<NodeResult>> {
    let down = in_place::still_down(turn.step.cx, view, &turn.node.id, &state.interrupted)?;
    if down.is_empty() || turn.step.cancelling {
        return Ok(Some(NodeResult::succeeded("rebooted")));
    }
    if turn.step.now_ms < deadline_ms {
        return Ok(None);
    }

    let why = format!("rebooted, but these instances are not healthy again: {}", down.join(", "));
    Ok(Some(NodeResult::failed("INSTANCES_DOWN", why)))
}
