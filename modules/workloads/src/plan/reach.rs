//! Whether the ingress can connect to an instance that its own node finds healthy.
//!
//! # Invariants
//! - `ING-5` A new instance takes the place of one that serves only after each serving router has connected to it.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::Result;
use palisade_node_config::ingress::Unreachable;
use palisade_state::planted;

use crate::{
    plan::Cluster,
    records::{InstanceRow, Phase, WorkloadRow},
};

/// How soon to ask again, since a change of an ingress node wakes no workload.
pub(crate) const POLL_MS: u64 = 2000;
/// How long an instance that passes a health check may be unreachable. Without one, it may still be starting.
const CHECKED_SECONDS_MAX: u64 = 30;
/// The least time that routers have to report on an instance.
const AWAITED_MS_MIN: u64 = 60_000;
/// The longest failure that a router reports.
const SECONDS_MAX: u64 = 3600;

/// What the ingress nodes know of a workload's instances, by [`crate::routing::RoutedInstance::run`].
#[derive(Clone, Debug, Default)]
pub struct Reachability {
    /// Those that every connected router has reached.
    pub reached: BTreeSet<String>,
    /// Those that a router cannot connect to, with the name of its node.
    pub failed: BTreeMap<String, (String, Unreachable)>,
    /// Those that no router can connect to.
    pub cut_off: BTreeSet<String>,
    /// Those that a router has yet to report on, with the name of its node.
    pub awaited: BTreeMap<String, String>,
    /// For how long the same instances have been awaited.
    pub awaited_ms: u64,
    /// The name of a node whose router may be serving, and cannot learn of new instances.
    pub absent: Option<String>,
    /// Routers have not been asked about all instances, and will be asked only about successors.
    pub is_partial: bool,
    /// Whether any connected router tests instances.
    pub is_tested: bool,
    /// Why a change of the routes is not in force yet.
    pub routes_awaited: Option<String>,
    /// Why a router cannot apply it.
    pub routes_failure: Option<String>,
}

/// Why an instance cannot be relied on to serve its routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Doubt {
    /// A router cannot be asked. That matters only to an instance that this one is to replace.
    Absent,
    /// A router has not reported on it yet.
    Awaited,
    /// A router has not been able to connect to it yet.
    Failing,
    /// A router can no longer connect to it.
    Broken,
    /// A router has not reported on it for too long.
    Overdue,
    /// A router has been unable to connect to it for too long.
    Failed,
}

impl InstanceRow {
    pub(crate) fn run(&self) -> String {
        format!("{}/{}", self.id, self.generation)
    }

    pub(crate) fn is_successor(&self) -> bool {
        self.replaces.is_some() || self.trial.is_some_and(|trial| !trial.passed)
    }
}

/// The doubt about a healthy instance, and a sentence for the user.
pub(crate) fn doubt(
    cluster: &dyn Cluster,
    workload: &WorkloadRow,
    row: &InstanceRow,
) -> Result<Option<(Doubt, String)>> {
    let spec = &workload.spec;
    let has_no_routes = spec.routes.is_empty() && workload.is_current(row);
    if has_no_routes
        || !row.is_serving()
        || !workload.is_up()
        || planted::named("stop-before-reached")
    {
        return Ok(None);
    }

    let Some(known) = cluster.reachability(workload)? else { return Ok(None) };
    let (run, name) = (row.run(), &row.name);
    let was_reached = known.reached.contains(&run);
    if let Some((node, Unreachable { reason, seconds, .. })) = known.failed.get(&run) {
        let most = if spec.health.is_some() { CHECKED_SECONDS_MAX } else { SECONDS_MAX };
        let doubt = if *seconds >= most.min(spec.update.health_deadline.ms() / 1000) {
            Doubt::Failed
        } else if was_reached {
            Doubt::Broken
        } else {
            Doubt::Failing
        };
        return Ok(Some((
            doubt,
            format!("the ingress on {node} cannot connect to {name} at {reason}"),
        )));
    }

    if known.is_tested && !was_reached && (row.is_successor() || !known.is_partial) {
        let on = known.awaited.get(&run).map(|node| format!(" on {node}")).unwrap_or_default();
        if !on.is_empty()
            && known.awaited_ms >= AWAITED_MS_MIN.max(spec.update.health_deadline.ms())
        {
            let why = format!(
                "the ingress{on} has not connected to {name} within update.healthDeadline; \
                 see `palisade ingress nodes`"
            );
            return Ok(Some((Doubt::Overdue, why)));
        }
        return Ok(Some((
            Doubt::Awaited,
            format!("waiting for the ingress{on} to connect to {name}"),
        )));
    }

    if let Some(node) = &known.absent
        && row.is_successor()
    {
        return Ok(Some((Doubt::Absent, waiting_for(node, name))));
    }
    Ok(None)
}

fn waiting_for(node: &str, new: &str) -> String {
    format!(
        "waiting for the ingress on {node}, which cannot learn of {new} while its agent is not \
         connected; start that agent, or choose other nodes with `palisade ingress enable`"
    )
}

/// Why an instance must keep its address, also if it would stop before its successor starts (`ING-5`).
pub(crate) fn pinned(
    cluster: &dyn Cluster,
    workload: &WorkloadRow,
    row: &InstanceRow,
) -> Result<Option<String>> {
    let is_wanted = workload.is_up() && workload.count() > 0 && !workload.spec.routes.is_empty();
    if !is_wanted
        || !row.is_good()
        || planted::named("stop-before-reached")
        || is_useless(cluster, workload, row)?
    {
        return Ok(None);
    }

    let absent = cluster.reachability(workload)?.and_then(|known| known.absent.clone());
    Ok(absent.map(|node| waiting_for(&node, &format!("a successor of {}", row.name))))
}

/// Why the ingress has given up on an instance.
pub(crate) fn failure(
    cluster: &dyn Cluster,
    workload: &WorkloadRow,
    row: &InstanceRow,
) -> Result<Option<String>> {
    let doubt = doubt(cluster, workload, row)?;
    Ok(doubt.filter(|(doubt, _)| *doubt >= Doubt::Overdue).map(|(_, why)| why))
}

/// Whether no router can connect to an instance, so that nothing is lost when it stops.
pub(crate) fn is_useless(
    cluster: &dyn Cluster,
    workload: &WorkloadRow,
    row: &InstanceRow,
) -> Result<bool> {
    Ok(cluster.reachability(workload)?.is_some_and(|known| known.cut_off.contains(&row.run())))
}

/// The phase that the worst doubt about the instances gives their workload.
pub(crate) fn phase(
    cluster: &dyn Cluster,
    workload: &WorkloadRow,
    rows: &[&InstanceRow],
) -> Result<Option<(Phase, String)>> {
    let mut worst = None;
    for row in rows.iter().filter(|row| workload.is_current(row)) {
        worst = worst.max(doubt(cluster, workload, row)?);
    }

    // An update in place keeps the addresses.
    let is_in_place = rows.iter().any(|row| row.ops.job.is_some());
    for row in rows.iter().filter(|row| !workload.is_current(row) && !is_in_place) {
        if worst.is_none() {
            worst = pinned(cluster, workload, row)?.map(|why| (Doubt::Absent, why));
        }
    }

    if !workload.spec.routes.is_empty()
        && let Some(known) = cluster.reachability(workload)?
    {
        worst = worst.max(known.routes_failure.clone().map(|why| (Doubt::Failed, why)));
        worst = worst.or(known.routes_awaited.clone().map(|why| (Doubt::Awaited, why)));
    }

    let phase = |doubt| if doubt >= Doubt::Broken { Phase::Degraded } else { Phase::Progressing };
    Ok(worst.map(|(doubt, why)| (phase(doubt), why)))
}
