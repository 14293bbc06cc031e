//! The planned switch: stop the instances, send a last round, and promote the standby. It loses nothing (`PAIR-2`).

use std::ops::ControlFlow::{Break, Continue};

use palisade_contract::{Code, Context, Error, NodeId, Result, volumes::Switches};
use palisade_instances::{
    pairs::{self, PAIRS, PairRow, Stage, StandbyState},
    volumes::VolumeRow,
};
use palisade_jobs::{Jobs, Outcome, Step, StepSpec};
use palisade_node_config::failover::Progress;
use palisade_state::{Tx, View, planted};
use palisade_workloads::volume_users::Users;
use serde::{Deserialize, Serialize};

use super::{
    promotion::{self, Cause},
    records, standby,
};
use crate::{
    claims::{self, Prepared},
    moving,
    stop::{self, Stop},
    switch,
};

const SWITCH_OVER: &str = "volume.switchOver";
const LAST_ROUND: &str = "volume.lastRound";
const POLL_MS: u64 = 1000;
/// How long a switch waits for a standby that is behind. A first copy may take any time.
const CATCH_UP_MS: u64 = 300_000;
/// How long the instances stay stopped for the last round.
const LAST_ROUND_MS: u64 = 60_000;

/// The data of a job that promotes a standby.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Data {
    pair: String,
    /// The ids of the primary's volumes when the job began.
    pub old: Vec<String>,
    /// Those of the standby's.
    pub new: Vec<String>,
}

impl Data {
    pub(super) fn of(pair: &PairRow) -> Self {
        Self { pair: pair.id.clone(), old: pair.primary_ids(), new: pair.standby_ids() }
    }

    /// The pair, if it still has the same volumes in the same roles.
    pub(super) fn pair(&self, tx: &mut Tx) -> Result<PairRow> {
        let pair = tx.get(&PAIRS, &self.pair)?;
        pair.filter(|pair| pair.primary_ids() == self.old && pair.standby_ids() == self.new)
            .ok_or_else(|| Error::new(Code::InvalidState, "its standby has changed meanwhile"))
    }

    pub(super) fn is_promoted(&self, tx: &mut Tx) -> Result<bool> {
        Ok(records::volumes(tx, &self.new)?.iter().all(|volume| !volume.is_aside()))
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Memo {
    stop: Stop,
    behind_since_ms: Option<u64>,
}

pub(crate) fn register(jobs: &Jobs) {
    jobs.register(SWITCH_OVER, switch_over);
    jobs.register(LAST_ROUND, last_round);
}

/// Why the standby cannot take the instances, however long a switch waits.
pub(super) fn objection(cx: &Context, tx: &mut Tx, pair: &PairRow) -> Result<Option<String>> {
    let Some(end) = &pair.standby else { return Ok(Some("it has no standby".to_owned())) };
    if records::present(cx, tx, &pair.primary)?.is_none() {
        return Ok(Some(format!("node {} is lost", pair.primary.node_name)));
    }
    let Some(node) = records::present(cx, tx, end)? else {
        return Ok(Some(format!("node {} is lost", end.node_name)));
    };
    let group = records::group(tx.view(), pair)?;
    let why = standby::unfitness(cx, tx, pair, &group, &node)?;
    Ok(why.map(|why| format!("node {}: {why}", node.name)))
}

/// The pair of a volume whose move to a node, or to any node, is a switch to its standby.
pub(crate) fn pair_for_move(
    cx: &Context,
    tx: &mut Tx,
    volume: &VolumeRow,
    to: Option<&str>,
) -> Result<Option<PairRow>> {
    standby::refuse(volume)?;
    let pair = pairs::of_in(tx, volume)?.filter(|_| !volume.is_aside());
    let Some(pair) = pair else { return Ok(None) };
    let Some(end) = &pair.standby else { return Ok(None) };

    let is_switch = match to {
        Some(node) => node == end.node_name || node == end.node.as_str(),
        // A copy needs neither the rounds nor the nodes' own connection.
        None if pair.ends().any(|end| end.problem().is_some()) => false,
        None => objection(cx, tx, &pair)?.is_none(),
    };
    Ok(is_switch.then_some(pair))
}

/// The job that moves a volume: a switch if that leads to the node, and otherwise a copy.
pub(crate) fn switch_or_copy(
    cx: &Context,
    tx: &mut Tx,
    volume: &VolumeRow,
    to: Option<&str>,
) -> Result<Prepared> {
    match pair_for_move(cx, tx, volume, to)? {
        Some(pair) => prepare(cx, tx, &pair),
        None => moving::prepare(cx, tx, volume, to, moving::KEEP_MS),
    }
}

/// The job that switches a pair to its standby.
pub(crate) fn prepare(cx: &Context, tx: &mut Tx, pair: &PairRow) -> Result<Prepared> {
    if let Some(why) = objection(cx, tx, pair)? {
        let detail = format!("{} cannot switch to its standby: {why}", pair.name());
        return Err(Error::new(Code::InvalidState, detail).hint("see `palisade doctor`"));
    }

    let data = Data::of(pair);
    let mut claimed = Vec::new();
    for volume in records::volumes(tx, &data.old)? {
        claims::home(cx, tx.view(), &volume)?;
        claimed.push(claims::take_source(cx, tx, &volume)?);
    }
    let node = pair.standby.as_ref().map_or("", |end| end.node_name.as_str());
    let subject = format!("{} to {node}", claims::names(&claimed));
    for copy in records::volumes(tx, &data.new)? {
        claimed.push(claims::take(cx, tx, &copy)?);
    }

    let steps =
        vec![StepSpec::new("switch", SWITCH_OVER), switch::await_start(&data.new, &[], None)?];
    Prepared::new(("move", &subject), steps, &data, claimed)
}

/// The instances on a node whose volumes have a standby, each with the standby's node or with what prevents a switch.
pub(crate) fn destinations(cx: &Context, view: &View, node: &NodeId) -> Result<Switches> {
    let (mut reader, mut all) = (Tx::new(view.clone()), Switches::new());
    for pair in pairs::on_node(view, node.as_str())? {
        let Some(end) = pair.standby.as_ref().filter(|end| end.node != *node) else { continue };
        let destination = match objection(cx, &mut reader, &pair)? {
            Some(why) => Err(why),
            None => Ok(end.node_name.clone()),
        };
        let group = records::group(view, &pair)?;
        for id in Users::of(&mut reader, &group.volumes)?.ids() {
            all.insert(id, destination.clone());
        }
    }
    Ok(all)
}

impl Memo {
    /// Returns `Done` once the last round would be short, and the successors would be placed at once.
    fn await_standby(
        &mut self,
        step: &mut Step<'_>,
        tx: &mut Tx,
        pair: &PairRow,
    ) -> Result<Outcome> {
        let cx = step.cx;
        if let Some(why) = objection(cx, tx, pair)? {
            return Ok(Outcome::Failed(why));
        }
        if pair.is_in_sync()
            && pair.stage == Stage::Steady
            && !pair.may_hold_unsent()
            && let Some(node) = records::standby_node(cx, tx, pair)?
            && standby::is_ready(cx, tx, &node)?
        {
            return Ok(Outcome::Done);
        }

        let status = pair.status(cx.ports.nodes.get()?.as_ref(), tx.view())?;
        if status.state == StandbyState::Behind {
            let since_ms = *self.behind_since_ms.get_or_insert(step.now_ms);
            if step.now_ms >= since_ms + CATCH_UP_MS {
                return Ok(Outcome::Failed(status.message));
            }
        }
        step.say(format!("waiting for the standby on {} to catch up", status.node_name));
        step.poll_within(POLL_MS);
        Ok(Outcome::Waiting)
    }

    fn advance(&mut self, step: &mut Step<'_>, tx: &mut Tx, data: &Data) -> Result<Outcome> {
        if !self.stop.has_begun() {
            if step.cancelling {
                return Ok(Outcome::Cancelled);
            }
            let pair = data.pair(tx)?;
            match self.await_standby(step, tx, &pair)? {
                Outcome::Done => {}
                other => return Ok(other),
            }
        }

        let mut old = claims::claimed(tx, &step.reference.job, &data.old)?;
        let polled = self.stop.poll(step, tx, &mut old, (LAST_ROUND, false))?;
        claims::save(tx, &old)?;
        let error = match polled {
            Break(outcome) => return Ok(outcome),
            Continue(error) => error,
        };

        if data.is_promoted(tx)? {
            step.say("switched to the standby");
            return Ok(Outcome::Done);
        }
        Ok(if step.cancelling { Outcome::Cancelled } else { Outcome::Failed(error) })
    }
}

fn switch_over(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let data: Data = claims::data(step)?;
    let mut memo: Memo = step.memo()?.unwrap_or_default();
    let outcome = memo.advance(step, tx, &data)?;
    step.remember(&memo)?;
    Ok(outcome)
}

/// Runs in the child job that has stopped the instances. If it fails, the reconciler ends the pair's stage.
fn last_round(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    if step.cancelling {
        return Ok(Outcome::Cancelled);
    }
    let data: Data = claims::data(step)?;
    let parent = stop::parent(step)?;
    let mut pair = data.pair(tx)?;
    let old = claims::claimed(tx, &parent, &data.old)?;
    if let Err(failure) = stop::confirm(step, tx, &old)? {
        return Ok(failure);
    }
    if let Some(why) = objection(step.cx, tx, &pair)? {
        return Ok(Outcome::Failed(why));
    }

    let remembered: Option<u64> = step.memo()?;
    let deadline_ms = remembered.unwrap_or(step.now_ms + LAST_ROUND_MS);
    step.remember(&deadline_ms)?;
    if remembered.is_none() && pair.stage == Stage::Steady {
        let job = step.reference.job.clone();
        pair.stage = Stage::Switch { attempt: tx.view().revision(), job, waker: step.waker() };
        records::save(tx, &pair)?;
    }
    let attempt = match &pair.stage {
        Stage::Switch { attempt, job, .. } if *job == step.reference.job => *attempt,
        _ => return Ok(Outcome::Failed("the last round was interrupted".to_owned())),
    };

    if pair.standby_report().progress == Progress::Switched(attempt)
        || planted::named("switch-without-last-round")
    {
        promotion::promote(step.cx, tx, &mut pair, Cause::Switch, Some(&parent))?;
        records::save(tx, &pair)?;
        return Ok(Outcome::Done);
    }
    if step.is_due(deadline_ms) {
        let why = "the standby did not get the last round in time; see `palisade doctor`";
        return Ok(Outcome::Failed(why.to_owned()));
    }
    step.say("sending the last writes");
    step.poll_within(POLL_MS);
    Ok(Outcome::Waiting)
}
