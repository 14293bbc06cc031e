//! Holds the workloads of an app still while their specs and their data go back together.

use palisade_contract::{
    Context, NodeId, Result,
    node::{InstancePhase, Wanted},
};
use palisade_instances::volumes::{self, VolumeRow};
use palisade_state::{Tx, View};

use super::Current;
use crate::{
    lookup::instances_of,
    records::VersionReason,
    routing::Routing,
    store::start_or_stop,
    tenancy,
    versions::{self, Cause},
};

impl Current {
    /// Stops it, or starts it again. No policy is checked, so a job can always undo its own stop.
    pub fn set_wanted(&self, cx: &Context, tx: &mut Tx, wanted: Wanted, by: &str) -> Result<()> {
        if self.spec.wanted == wanted || self.is_removing {
            return Ok(());
        }
        let mut spec = self.spec.clone();
        spec.wanted = wanted;
        let cause = Cause::Edit(if wanted == Wanted::Up {
            VersionReason::Start
        } else {
            VersionReason::Stop
        });

        let rows = instances_of(tx.view(), &self.id)?;
        let (after, _) = versions::advance(tx, &self.row, &rows, spec, (cause, by))?;
        tenancy::ask(cx, tx, &after, &rows)?;
        start_or_stop(cx, tx, (&self.row, &after), &rows)
    }

    /// Has the ingress drain it and hold its requests. Call this until it returns that the workload may stop.
    pub fn interrupt_requests(&self, cx: &Context, tx: &mut Tx) -> Result<bool> {
        match cx.optional_service::<dyn Routing>() {
            Some(routing) if self.row.is_up() => {
                routing.interrupt(cx, tx, &self.row.spec, self.row.version)
            }
            _ => Ok(true),
        }
    }

    /// Undoes [`Current::interrupt_requests`]. If it is starting, its requests wait for that.
    pub fn resume_requests(&self, cx: &Context, tx: &mut Tx) -> Result<()> {
        let Some(routing) = cx.optional_service::<dyn Routing>() else { return Ok(()) };
        routing.end_interruption(tx, &self.row.spec)
    }

    /// The name of an instance that may still run on a node which is not lost.
    pub fn running_instance(&self, view: &View) -> Result<Option<String>> {
        let running = instances_of(view, &self.id)?.into_iter().find(|row| {
            row.place.is_some()
                && !row.has_finished()
                && row.can_be_controlled()
                && row.seen.phase != InstancePhase::Stopped
        });
        Ok(running.map(|row| row.name))
    }

    /// The names of an instance that may still run on one of these nodes although that is lost, and of its node.
    pub fn cut_off_on(&self, view: &View, nodes: &[NodeId]) -> Result<Option<(String, String)>> {
        let found = instances_of(view, &self.id)?.into_iter().find(|row| {
            row.may_run_unobserved() && row.node().is_some_and(|node| nodes.contains(node))
        });
        Ok(found.and_then(|row| Some((row.name.clone(), row.place.as_ref()?.node_name.clone()))))
    }

    /// The name of an instance that would start with an earlier spec, or with a volume that was replaced.
    pub fn outdated_instance(&self, view: &View) -> Result<Option<String>> {
        for row in instances_of(view, &self.id)? {
            let would_start = row.is_counted()
                && !row.ops.stopped
                && !row.has_finished()
                && row.can_be_controlled();
            if would_start
                && (!self.row.is_current(&row)
                    || volumes::of(view, &row)?.iter().any(VolumeRow::is_aside))
            {
                return Ok(Some(row.name));
            }
        }
        Ok(None)
    }

    /// Keeps its update from going back to an earlier spec, which belongs to other data.
    pub fn forget_fallback(&self, tx: &mut Tx) -> Result<()> {
        versions::forget_fallback(tx, &self.row)
    }
}
