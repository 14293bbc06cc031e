//! The reconciler's part in jobs: it releases leases, repairs drift (`OPS-3`), has new instances built, and paces updates
//! in place.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Result, node::NodePhase};
use palisade_jobs::Jobs;
use palisade_state::Tx;

use super::{Converge, copies, target};
use crate::{
    ops::{
        self, OwnJob,
        templates::{Chain, has_work},
    },
    records::{Halt, InstanceRow, RolloutRow},
    rollout::{self, Step},
};

/// How soon to check again whether the node of an instance that is to be updated is back.
const NODE_POLL_MS: u64 = 5000;
/// The most jobs that one transaction submits.
const JOBS_MAX: usize = 50;

impl Converge<'_> {
    pub(super) fn tend_jobs(&mut self, tx: &mut Tx) -> Result<()> {
        let Some(jobs) = self.cx.optional_service::<Jobs>() else { return Ok(()) };
        let (view, mut known) = (self.view.clone(), BTreeMap::new());
        let mut is_open = |id: &String| match known.get(id) {
            Some(open) => Ok(*open),
            None => jobs.is_open(&view, id).inspect(|open| _ = known.insert(id.clone(), *open)),
        };
        let mut submitted = 0;
        for before in self.rows.clone().values().filter(|row| row.is_live()) {
            let own = before.ops.job.iter().map(|own| &own.id);
            let mut ended = Vec::new();
            for id in
                before.lease.iter().chain(own).chain(before.ops.prepared.iter().map(|one| &one.job))
            {
                if !is_open(id)? {
                    ended.push(id);
                }
            }
            if !ended.is_empty() {
                self.release(tx, &jobs, before, &ended)?;
            }
            let Some(row) = self.rows.get(&before.id).filter(|row| row.ops.has_drifted()).cloned()
            else {
                continue;
            };
            if row.lease.is_some() || row.ops.job.is_some() || row.finished {
                continue;
            }
            let chain = Chain::new(&row, &self.workload, None);
            let (chain, template) = match ops::needs_build(&self.view, &row, &self.workload)? {
                false => (chain.reconcile(), "reconcile"),
                true if row.place.is_some() && row.ops.build_error.is_empty() => {
                    (chain.spawn(), "spawn")
                }
                true => continue,
            };
            self.submit(tx, &mut submitted, (&row, row.version), (chain, template))?;
        }
        Ok(())
    }

    /// Takes back what jobs that have ended held of an instance, and halts the rollout if its own job failed.
    fn release(
        &mut self,
        tx: &mut Tx,
        jobs: &Jobs,
        before: &InstanceRow,
        ended: &[&String],
    ) -> Result<()> {
        let own = before.ops.job.clone().filter(|own| ended.contains(&&own.id));
        let record = own.as_ref().map(|own| jobs.get(&self.view, &own.id)).transpose()?.flatten();
        let failure = record.as_ref().and_then(|job| match &job.cancelled_by {
            _ if !job.error.is_empty() => Some(format!("{} (job {})", job.error, job.id)),
            Some(by) => Some(format!("job {} was cancelled by {by}", job.id)),
            None => None,
        });
        let is_unbuilt = ops::needs_build(&self.view, before, &self.workload)?;
        let template_version = self.workload.template_version;
        let Some(row) = self.edit(&before.id) else { return Ok(()) };
        if row.lease.take_if(|id| ended.contains(&&*id)).is_some() {
            row.ops.waiter = None;
        }
        row.ops.prepared.retain(|one| !ended.contains(&&one.job));
        if row.ops.prepared.is_empty() {
            row.ops.preparing.clear();
        }
        if row.ops.prepared != before.ops.prepared {
            crate::invalidate_all(tx, std::slice::from_ref(row))?;
        }
        let Some(own) = own else { return Ok(()) };
        row.ops.job = None;
        let Some(reason) = failure else {
            if record.is_some_and(|job| job.template == "pull") {
                row.ops.pulled = Some(own.version);
            }
            return Ok(());
        };
        if is_unbuilt {
            row.ops.build_error.clone_from(&reason);
        }
        let is_rollout = row.version < own.version || (is_unbuilt && row.trial.is_some());
        if is_rollout && own.version >= template_version {
            self.halt(tx, Halt { instance: before.id.clone(), reason })?;
        }
        Ok(())
    }

    /// An instance that was stopped during its rollout can fail later. That halts the rollout again, but reverts nothing.
    fn halt(&mut self, tx: &mut Tx, halt: Halt) -> Result<()> {
        let closed = RolloutRow { promoted: true, ..RolloutRow::default() };
        let rollout = self.rollout.clone().filter(|rollout| !rollout.complete).unwrap_or(closed);
        if rollout.halt.is_some() {
            return Ok(());
        }
        let rollout = RolloutRow { halt: Some(halt.clone()), ..rollout };
        self.save(tx, rollout.clone(), Some("workload.rollout.halted"))?;
        self.revert(tx, &rollout, halt)
    }

    fn submit(
        &mut self,
        tx: &mut Tx,
        submitted: &mut usize,
        (row, version): (&InstanceRow, u64),
        (chain, template): (Chain<'_>, &'static str),
    ) -> Result<()> {
        *submitted += 1;
        if *submitted > JOBS_MAX || !self.has_room() {
            self.again = true;
            return Ok(());
        }
        let mut request = chain.job(template)?;
        request.parent = self
            .rollout
            .as_ref()
            .filter(|open| !open.complete)
            .and_then(|open| open.deploy.clone());
        let id = self.cx.service::<Jobs>()?.submit(self.cx, tx, request)?.id;
        if let Some(row) = self.edit(&row.id) {
            row.ops.job = Some(OwnJob { id, version });
        }
        Ok(())
    }

    /// Decides once whether a rollout is in place, so that it does not change its way as nodes fill up.
    pub(super) fn choose_strategy(&mut self, tx: &mut Tx) -> Result<()> {
        let is_new = |open: &RolloutRow| !open.complete && open.in_place.is_none();
        let Some(rollout) = self.rollout.clone().filter(is_new) else { return Ok(()) };
        if self.cx.optional_service::<Jobs>().is_none()
            || self.workload.spec.updates_in_place() == Some(false)
        {
            return Ok(());
        }
        let in_place = ops::is_in_place(self.cx, &self.view, &self.workload, None)?;
        let surges = rollout.surges && !in_place;
        self.save(tx, RolloutRow { in_place: Some(in_place), surges, ..rollout }, None)
    }

    /// Submits the updates in place that may run now, and returns the step for all other instances.
    pub(super) fn next_step(&mut self, tx: &mut Tx) -> Result<Step> {
        let (goal, mut copies) =
            (target(&self.workload), copies(&self.workload, self.rows.values()));
        let (in_place, to_pull) = self.stale()?;
        let kept: BTreeSet<&str> =
            in_place.iter().chain(&to_pull).map(|row| row.id.as_str()).collect();
        for copy in copies.iter_mut().filter(|copy| kept.contains(copy.id.as_str())) {
            copy.version = goal.template_version;
        }
        let mut step = rollout::next(&goal, &copies);
        if in_place.iter().chain(&to_pull).any(|row| !row.ops.stopped) {
            step.restart.clear();
        }
        let is_available = |copy: &&rollout::Copy| copy.ready && !step.remove.contains(&copy.id);
        let missing = goal.count.saturating_sub(copies.iter().filter(is_available).count());
        let mut spare = goal.max_unavailable.max(1).saturating_sub(missing);
        let (version, mut submitted) = (self.workload.version, 0);
        let is_free = |row: &&InstanceRow| {
            !row.ops.stopped
                && row.ops.job.is_none()
                && row.lease.is_none()
                && !step.remove.contains(&row.id.key())
        };
        for row in in_place.iter().filter(is_free) {
            let costs = usize::from(goal.up && row.is_ready());
            if costs <= spare && self.is_reachable(row)? {
                spare -= costs;
                let chain = Chain::new(row, &self.workload, None).update(version);
                self.submit(tx, &mut submitted, (row, version), (chain, "update"))?;
            }
        }
        for row in to_pull.iter().filter(is_free) {
            let chain = Chain::new(row, &self.workload, None).prepare("prepare", version);
            self.submit(tx, &mut submitted, (row, version), (chain, "pull"))?;
        }
        Ok(step)
    }

    fn is_reachable(&mut self, row: &InstanceRow) -> Result<bool> {
        let Some(node) = row.node() else { return Ok(false) };
        let is_ready = self.node(node)?.is_some_and(|node| node.phase == NodePhase::Ready);
        if !is_ready {
            self.timer_within(NODE_POLL_MS);
        }
        Ok(is_ready)
    }

    /// The instances of older versions that are not to be replaced now: those that are updated in place, and those with
    /// a volume whose node has yet to pull the image of their replacement.
    fn stale(&mut self) -> Result<(Vec<InstanceRow>, Vec<InstanceRow>)> {
        let (mut in_place, mut to_pull) = (Vec::new(), Vec::new());
        if self.cx.optional_service::<Jobs>().is_none() {
            return Ok((in_place, to_pull));
        }
        let (spec, template) = (self.workload.spec.clone(), self.workload.template_version);
        let decided = self.rollout.as_ref().and_then(|rollout| rollout.in_place);
        let is_in_place = decided.or(spec.updates_in_place()) == Some(true);
        let mut fitting = BTreeMap::new();
        for row in
            self.rows.clone().values().filter(|row| row.is_counted() && row.version < template)
        {
            let Some(node) = row.node().filter(|_| !row.finished) else { continue };
            let may_stay = is_in_place || row.ops.stopped;
            if may_stay && !fitting.contains_key(&(row.version, node.clone())) {
                fitting.insert(
                    (row.version, node.clone()),
                    ops::fits(self.cx, &self.view, row, &spec)?,
                );
            }
            if may_stay && fitting[&(row.version, node.clone())] {
                in_place.push(row.clone());
            } else if !row.volumes.is_empty()
                && row.is_ready()
                && row.ops.pulled < Some(template)
                && spec.task.build.is_none()
                && self
                    .node(node)?
                    .is_some_and(|node| node.phase == NodePhase::Ready && has_work(node, &spec))
            {
                to_pull.push(row.clone());
            }
        }
        in_place.sort_by_key(|row| row.number);
        Ok((in_place, to_pull))
    }
}
