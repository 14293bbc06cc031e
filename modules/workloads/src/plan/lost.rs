//! The instances of a node that is lost, removed, stuck or without its engine: when they are given up, and what they
//! wait for until then.
//!
//! [`RULES`] decides about each instance of a node that is lost or removed.
//!
//! # Invariants
//! - `WL-2` An instance on a lost node is replaced once. It leaves its node's spec when the replacement is placed, so an
//!   agent that returns later stops it, and one that returns earlier keeps it.

use palisade_contract::{Result, node::Node, scope};
use palisade_instances::{Absence, Event, Loss, State, Stop, gate, volumes};
use palisade_state::planted;

use super::{Action, ReconcilePlan, replace::Cause};
use crate::{records::InstanceRow, spec::WorkloadSpec};

/// The first rule that applies decides. An instance to which none applies stays as it is: it is not live, so it needs
/// no replacement, and only its agent can confirm that it has stopped.
const RULES: &[Rule] = &[
    // The reasons to wait for the node. Those without an end come first, so that a user reads what it takes to continue.
    wait_for_volume,
    wait_for_files,
    wait_for_remote_writer,
    wait_forever,
    wait_out_outage,
    wait_for_replace_after,
    wait_for_grace,
    // Unlike those, this also holds if the node was removed, because its machine may still run.
    wait_until_fenced,
    // Nothing is left to wait for.
    forget_gone,
    give_up,
];

/// Returns `None` if it does not apply. A rule may ask to be run again, at a time or an event, but changes no instance.
type Rule = fn(&mut ReconcilePlan<'_>, &Lost<'_>) -> Result<Option<Outcome>>;

/// What becomes of an instance whose node is absent.
enum Outcome {
    /// It stays for now. If it is live, its status gives this reason.
    Wait(String),
    /// It is given up, and replaced if it is live. Its record stays until its agent confirms its end.
    GiveUp,
    /// The same, but its record is deleted at once.
    Forget,
}

/// An instance whose node is absent, with what several rules ask about it.
struct Lost<'a> {
    row: &'a InstanceRow,
    absence: Absence,
    /// One of its volumes is being deleted, or has been replaced by a copy.
    is_abandoned: bool,
    /// Its node, if it could continue there when that returns.
    awaited: Option<&'a Node>,
    /// If it is exclusive and may run: when its node has certainly stopped it.
    fenced_at_ms: Option<u64>,
}

impl InstanceRow {
    /// The place outside volumes for whose files it waits for a lost node. `own` is the spec of its version.
    pub(crate) fn awaited_files<'a>(
        &self,
        own: &'a WorkloadSpec,
        newest: &WorkloadSpec,
    ) -> Option<&'a str> {
        if newest.is_per_node() || newest.disconnect.is_some() {
            return None;
        }
        let of_image = self.keeps_image_data(newest).then_some(super::image_data::PLACE);
        own.task.written_host_path().map(String::as_str).or(of_image)
    }
}

impl ReconcilePlan<'_> {
    pub(super) fn tend_lost(&mut self) -> Result<()> {
        let is_forgotten =
            |row: &InstanceRow| matches!(row.state, State::Stopping(Stop::Forget { .. }));
        let rows = self.rows.clone();
        for row in rows.values().filter(|row| row.may_run_unobserved() || is_forgotten(row)) {
            // The removal of a workload does not wait for its live instances.
            if row.is_live() && self.workload.removing {
                continue;
            }

            let node = self.cluster.node_of(row)?;
            match (Absence::of(node.as_deref()), node) {
                (Some(absence), node) => self.settle_loss(row, absence, node.as_deref())?,
                (None, Some(node)) if self.is_unstarted_on_stuck(row, &node)? => {
                    let sent = self.cluster.is_sent(row)?;
                    self.replace(row, Cause::Loss(Event::GiveUp { sent }))?;
                }
                (None, _) => {}
            }
            if !self.has_room() {
                break;
            }
        }

        for row in self.lost_with_engine()? {
            self.lose_with_engine(&row)?;
        }
        Ok(())
    }

    /// Gives up an instance that its node cannot run. It is not spared, because it does not serve.
    fn lose_with_engine(&mut self, row: &InstanceRow) -> Result<()> {
        let now_ms = self.now_ms;
        let Some(edited) = self.edit(&row.id) else { return Ok(()) };
        edited.instance.apply(Event::Lose, now_ms);
        let lost = edited.clone();

        if let Some(place) = &row.place {
            // If the engine returns before this plan is written, the plan is void.
            self.actions.push(Action::RelyOn(place.node.clone()));
            let reason = format!("the container engine of node {} is down", place.node_name);
            self.actions.push(Action::Evicted(row.id.clone(), reason));
        }
        let sent = self.cluster.is_sent(row)?;
        self.replace(&lost, Cause::Loss(Event::GiveUp { sent }))
    }

    /// Whether an instance is best placed elsewhere, because its node's agent cannot start it.
    fn is_unstarted_on_stuck(&self, row: &InstanceRow, node: &Node) -> Result<bool> {
        Ok(row.is_live()
            && !row.seen.has_run()
            && !row.keeps_image_data(&self.workload.spec)
            && self.cluster.is_stuck(node)?
            && !self.cluster.spec_of(row, &self.workload)?.task.writes())
    }

    /// Asks the [`RULES`], and carries out their outcome.
    fn settle_loss(
        &mut self,
        row: &InstanceRow,
        absence: Absence,
        node: Option<&Node>,
    ) -> Result<()> {
        let is_abandoned = self.cluster.is_losing_volume(row)?;
        let could_continue = row.is_live() && !absence.is_removed && !is_abandoned;
        let lost = Lost {
            row,
            absence,
            is_abandoned,
            awaited: node.filter(|_| could_continue),
            fenced_at_ms: row.fenced_at_ms(absence, self.now_ms),
        };

        let outcome = RULES.iter().find_map(|rule| rule(self, &lost).transpose()).transpose()?;
        match outcome {
            Some(Outcome::Wait(reason)) if row.is_live() => self.explain(row, "", &reason),
            None | Some(Outcome::Wait(_)) => {}
            // The next plan comes to the same outcome.
            Some(_) if !self.has_room() => {}
            Some(Outcome::GiveUp) => self.record_loss(&lost)?,
            Some(Outcome::Forget) => {
                self.record_loss(&lost)?;
                self.forget(&row.id);
            }
        }
        Ok(())
    }

    /// Gives an instance up, and replaces it if it is live.
    fn record_loss(&mut self, lost: &Lost<'_>) -> Result<()> {
        let row = lost.row;
        // If the node returns before this plan is written, the plan is void.
        if let Some(node) = row.node() {
            self.actions.push(Action::RelyOn(node.clone()));
        }

        let sent = match row.state.sent() {
            Some(sent) => sent,
            None => self.cluster.is_sent(row)?,
        };
        let event = match row.state {
            _ if lost.fenced_at_ms.is_some() => Event::Fence { sent },
            // `WL-2`: it may still serve, so it stays in its node's spec until its replacement is placed.
            State::Lost(Loss::Waiting) if sent && !row.ops.stopped => Event::Spare,
            _ => Event::GiveUp { sent },
        };

        if row.is_live() {
            self.replace(row, Cause::Loss(event))?;
        } else {
            self.apply(&row.id, event);
        }
        Ok(())
    }

    /// The name of a volume that an instance would still wait for if its lost node were removed.
    fn awaited_volume(&self, row: &InstanceRow) -> Result<Option<String>> {
        if let Some(named) = row.named_volumes().next() {
            return Ok(Some(volumes::name(&row.name, named)));
        }

        // Removing the node ends a wait for files, but not if the instance also has a volume that outlasts that.
        let spec = self.cluster.spec_of(row, &self.workload)?;
        if row.awaited_files(&spec, &self.workload.spec).is_none() {
            return Ok(None);
        }
        for own in row.volumes.keys() {
            let found = self.cluster.volume(&row.tenant, &volumes::name(&row.name, own))?;
            if let Some(volume) = found.filter(|volume| gate::check_removed(volume).is_some()) {
                return Ok(Some(volume.name));
            }
        }
        Ok(None)
    }
}

fn wait_if(applies: bool, reason: &str) -> Result<Option<Outcome>> {
    Ok(applies.then(|| Outcome::Wait(reason.to_owned())))
}

/// A replacement elsewhere would start without the volume's data.
fn wait_for_volume(plan: &mut ReconcilePlan<'_>, lost: &Lost<'_>) -> Result<Option<Outcome>> {
    let Some(Node { name, .. }) = lost.awaited else { return Ok(None) };
    let row = lost.row;
    let Some(volume) = plan.awaited_volume(row)? else { return Ok(None) };

    let held = plan.cluster.volume(&row.tenant, &volume)?;
    if held.is_some_and(|held| held.storage().failover().is_some()) {
        return Ok(Some(Outcome::Wait(format!(
            "node {name} is lost; waits for a standby to take over; see `palisade volume show {volume} --tenant {}`",
            scope::label(&row.tenant)
        ))));
    }
    let advice = plan.advice_on_lost(row)?;
    Ok(Some(Outcome::Wait(format!(
        "waits for node {name}, which holds volume {volume}; if the node is gone for good, {advice}"
    ))))
}

/// The same holds for what it has written to a host path, or to a `VOLUME` of its image.
fn wait_for_files(plan: &mut ReconcilePlan<'_>, lost: &Lost<'_>) -> Result<Option<Outcome>> {
    let Some(Node { name, .. }) = lost.awaited else { return Ok(None) };
    let own = plan.cluster.spec_of(lost.row, &plan.workload)?;
    let Some(path) = lost.row.awaited_files(&own, &plan.workload.spec) else { return Ok(None) };
    Ok(Some(Outcome::Wait(format!(
        "waits for node {name}, which holds its files in {path}; if the node is gone for good, `palisade node rm \
         {name} --force` starts it elsewhere without them"
    ))))
}

/// Its node may only be cut off from the cluster, so a replacement would be a second writer.
fn wait_for_remote_writer(
    plan: &mut ReconcilePlan<'_>,
    lost: &Lost<'_>,
) -> Result<Option<Outcome>> {
    let Some(Node { name, .. }) = lost.awaited else { return Ok(None) };
    let own = plan.cluster.spec_of(lost.row, &plan.workload)?;
    let applies = plan.workload.spec.awaits_remote_writer(&own);
    let reason = format!(
        "waits for node {name}, where it may still write to a remote volume; once that machine is off, `palisade node \
         rm {name} --force` starts it elsewhere"
    );
    wait_if(applies, &reason)
}

/// Its spec says that it is never replaced.
fn wait_forever(plan: &mut ReconcilePlan<'_>, lost: &Lost<'_>) -> Result<Option<Outcome>> {
    let applies = lost.awaited.is_some() && plan.workload.spec.replace_after_ms() == Some(u64::MAX);
    wait_if(applies, "its node is lost, and disconnect.replaceAfter is never")
}

/// When much of a pool is lost at once, the network is the likely cause, and replacements would swamp the other nodes.
fn wait_out_outage(plan: &mut ReconcilePlan<'_>, lost: &Lost<'_>) -> Result<Option<Outcome>> {
    let Some(node) = lost.awaited else { return Ok(None) };
    // A workload with an instance on each node gets no replacement on another.
    let applies = !plan.workload.spec.is_per_node() && plan.cluster.is_in_outage(node)?;

    let watch = Action::WatchOutage(node.pool.clone());
    if applies && plan.actions.last() != Some(&watch) {
        plan.actions.push(watch);
    }
    wait_if(
        applies,
        "its node is lost with many others, so replacement is paused; see `palisade doctor`",
    )
}

/// Its spec gives the node some time to return.
fn wait_for_replace_after(
    plan: &mut ReconcilePlan<'_>,
    lost: &Lost<'_>,
) -> Result<Option<Outcome>> {
    let Some(after_ms) = plan.workload.spec.replace_after_ms() else { return Ok(None) };
    let since_ms = lost.row.absent_since_ms(lost.absence, plan.now_ms);
    let applies = lost.awaited.is_some() && !plan.is_due(since_ms.saturating_add(after_ms));
    wait_if(applies, "its node is lost; it is replaced when disconnect.replaceAfter has passed")
}

/// A node whose machine has died counts as lost before its grace period ends. Some workloads still need all of that.
fn wait_for_grace(plan: &mut ReconcilePlan<'_>, lost: &Lost<'_>) -> Result<Option<Outcome>> {
    let Some(node) = lost.awaited else { return Ok(None) };
    let spec = &plan.workload.spec;
    // A `disconnect` with no time of its own relies on the grace period, for example to let `stopAfter` pass.
    let relies_on_grace = spec.disconnect.is_some() && spec.replace_after_ms().is_none();
    // An instance of a per-node workload has no other node to go to, so giving it up early gains nothing.
    if !relies_on_grace && !spec.is_per_node() {
        return Ok(None);
    }

    let applies = plan.cluster.grace_ends_at(node)?.is_some_and(|at_ms| !plan.is_due(at_ms));
    wait_if(applies, "its node does not answer; it is kept until nodeLostMs has passed")
}

/// `WL-6`: an exclusive instance must never run beside its replacement.
fn wait_until_fenced(plan: &mut ReconcilePlan<'_>, lost: &Lost<'_>) -> Result<Option<Outcome>> {
    if planted::named("exclusive-no-wait") {
        return Ok(None);
    }
    let applies = lost.fenced_at_ms.is_some_and(|at_ms| !plan.is_due(at_ms));
    wait_if(
        applies,
        "its node is cut off; it is exclusive, so it is replaced once it must have stopped",
    )
}

/// No report of its end will come, or nothing needs one. If the node returns, its agent stops the instance before it
/// deletes a volume (`VOL-2`).
fn forget_gone(plan: &mut ReconcilePlan<'_>, lost: &Lost<'_>) -> Result<Option<Outcome>> {
    let is_gone = lost.absence.is_removed
        || lost.is_abandoned
        || plan.workload.removing
        || lost.row.has_finished();
    Ok(is_gone.then_some(Outcome::Forget))
}

/// A live instance needs its replacement. An exclusive one has stopped by now, and recording that lets its successor start.
fn give_up(_: &mut ReconcilePlan<'_>, lost: &Lost<'_>) -> Result<Option<Outcome>> {
    let applies = lost.row.is_live() || lost.fenced_at_ms.is_some();
    Ok(applies.then_some(Outcome::GiveUp))
}
