//! Takes back what a deploy has done to one workload.
//!
//! Like an automatic revert, this is no call of a user: it needs no permission or approval, and consents to nothing.

use palisade_contract::{
    Code, Context, Error, InstanceId, Problems, Result, WorkloadId, node::InstancePhase,
};
use palisade_jobs::Jobs;
use palisade_state::{Tx, planted};
use serde::{Deserialize, Serialize};

use super::apply::new_row;
use crate::{
    harms::unasked,
    lookup::by_name,
    lookup::instances_of,
    records::{
        ANNOUNCED, BY_WORKLOAD, INSTANCES, InstanceRow, VERSIONS, WORKLOADS, WorkloadRow,
        version_key,
    },
    secrets,
    spec::WorkloadSpec,
    store::{invalidate_all, start_or_stop},
    tenancy,
    versions::{self, Cause, Change},
};

const HAS_WRITTEN: &str = "the new version may already have written to its volume";

/// The versions of a workload that one deploy has written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployed {
    workload: WorkloadId,
    /// The version before them; 0 if the deploy has created the workload.
    before: u64,
    /// The last of them.
    after: u64,
}

/// How far the instances of a workload have followed a deploy.
#[derive(Clone, Debug, Default)]
pub struct Standing {
    /// A healthy instance runs the deploy's version.
    pub runs_new: bool,
    /// A healthy instance runs another version.
    pub runs_old: bool,
    /// The program of some instance has started.
    pub has_started: bool,
    /// Going back would start an older version on data that the deploy's version may have written.
    pub would_downgrade: bool,
    /// It has left the deploy's version by an automatic revert.
    pub is_reverted: bool,
    /// The deploy's rollout has not completed, a good version is there to return to, and `update.autoRevert` is not off.
    pub can_go_back: bool,
    /// An instance that has failed, or is not healthy.
    pub culprit: Option<InstanceId>,
}

fn refusal(why: impl Into<String>) -> Error {
    Error::new(Code::InvalidState, why.into())
}

impl Deployed {
    /// The version of a workload that this transaction has just written, if it has written one.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn written(tx: &mut Tx, tenant: &str, name: &str) -> Result<Option<Self>> {
        let Some(now) = by_name(tx, tenant, name)?.map(|row| row.value) else { return Ok(None) };
        let stored = WORKLOADS.get(tx.view(), &now.id.key())?;
        if stored.is_some_and(|row| row.value.version == now.version) {
            return Ok(None);
        }
        Ok(Some(Self { workload: now.id, before: now.version - 1, after: now.version }))
    }

    /// Adds a later version of the same deploy.
    pub fn extend_to(&mut self, later: Self) {
        if later.workload == self.workload {
            self.after = later.after;
        } else {
            *self = later;
        }
    }

    /// Whether the deploy has created the workload.
    #[must_use]
    pub fn is_creation(&self) -> bool {
        self.before == 0
    }

    /// What its instances run now.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn standing(&self, tx: &mut Tx) -> Result<Standing> {
        let Some(now) = self.current(tx)? else { return Ok(Standing::default()) };
        let rows = instances_of(tx.view(), &now.id)?;
        let is_wanted =
            self.spec(tx, self.after)?.is_some_and(|spec| spec.same_template(&now.spec));

        let mut standing =
            Standing { is_reverted: self.is_reverted(tx, &now)?, ..Standing::default() };
        for row in rows.iter().filter(|row| row.is_counted()) {
            let is_new = is_wanted && now.is_current(row);
            standing.has_started |=
                row.is_ready() || !row.seen.image_digest.is_empty() || row.seen.pid != 0;
            standing.runs_new |= row.is_ready() && is_new;
            standing.runs_old |= row.is_ready() && !is_new;
            if is_new && !row.is_ready() {
                standing.culprit = Some(row.id.clone());
            }
        }
        if let Some(rollout) = versions::rollout_in(tx, &now)? {
            standing.can_go_back = is_wanted
                && !rollout.complete
                && rollout.goes_back
                && now.spec.update.auto_revert != Some(false);
            if let Some(halt) = rollout.halt.or(rollout.revert.map(|revert| revert.halt)) {
                standing.culprit = Some(halt.instance);
            }
        }
        if !self.is_creation() {
            let good = self.last_good(tx, &now)?;
            standing.would_downgrade = self.may_have_written(tx, &now, &rows, good)?;
        }
        Ok(standing)
    }

    /// Makes the last good spec from before the deploy the newest, or removes a workload that the deploy has created.
    /// `has_predecessor` says that another workload would then return to its shared volumes.
    ///
    /// # Errors
    /// The workload must stay as it is, and the detail says why. Or a record cannot be read or written.
    pub fn take_back(
        &self,
        cx: &Context,
        tx: &mut Tx,
        by: &str,
        has_predecessor: bool,
    ) -> Result<()> {
        let Some(now) = self.current(tx)? else { return Ok(()) };
        if self.is_reverted(tx, &now)? || planted::named("deploy-not-taken-back") {
            return Ok(());
        }

        // `SAFE-5`: a later change stays. A scale, a stop or a start can be carried over.
        let applied = self.kept_spec(tx, self.after)?;
        let (count, wanted) = (now.spec.count, now.spec.wanted);
        if !now.spec.same_meaning(&WorkloadSpec { count, wanted, ..applied.clone() }) {
            return Err(refusal("it was changed during the deploy"));
        }

        let rows = instances_of(tx.view(), &now.id)?;
        if !self.is_creation() {
            return self.restore(cx, tx, (&now, &rows), &applied, by);
        }
        if rows.iter().any(|row| row.keeps_image_data(&now.spec)) {
            return Err(refusal("it has data in its image's VOLUME"));
        }
        let shares_data = has_predecessor && !now.spec.shared_volumes().is_empty();
        if shares_data && self.may_have_written(tx, &now, &rows, 0)? {
            return Err(refusal(HAS_WRITTEN));
        }

        let removed = WorkloadRow { removing: true, ..now };
        versions::store(tx, &removed, Change::Updated, ("remove", by), &[])?;
        unasked::check(cx, tx)?;
        invalidate_all(tx, &rows)
    }

    fn restore(
        &self,
        cx: &Context,
        tx: &mut Tx,
        (now, rows): (&WorkloadRow, &[InstanceRow]),
        applied: &WorkloadSpec,
        by: &str,
    ) -> Result<()> {
        let good = self.last_good(tx, now)?;
        if self.may_have_written(tx, now, rows, good)? && !planted::named("take-back-downgrades") {
            return Err(refusal(HAS_WRITTEN));
        }

        let before = self.kept_spec(tx, self.before)?;
        let mut spec = self.kept_spec(tx, good)?;
        let sized = if now.spec.count == applied.count { &before } else { &now.spec };
        if sized.mode == spec.mode {
            spec.count = sized.count;
        }
        spec.wanted =
            if now.spec.wanted == applied.wanted { before.wanted } else { now.spec.wanted };
        spec.keep_autoscaled_count(Some(&now.spec));
        unasked::avoid_harm(cx, tx, (&now.spec, rows), &mut spec)?;
        require_secrets(cx, tx, &spec)?;
        if spec.same_meaning(&now.spec) {
            return Ok(());
        }

        let (after, _) = versions::advance(tx, now, rows, spec, (Cause::Rollback(good), by))?;
        unasked::check(cx, tx)?;
        start_or_stop(cx, tx, (now, &after), rows)?;
        // An update in place that is under way would still start the deploy's version.
        for row in rows {
            if let Some(job) = &row.ops.job
                && good < job.version
                && job.version < after.template_version
            {
                cx.service::<Jobs>()?.cancel(tx, &job.id, by)?;
            }
        }
        Ok(())
    }

    fn is_reverted(&self, tx: &mut Tx, now: &WorkloadRow) -> Result<bool> {
        let revert = versions::rollout_in(tx, now)?.and_then(|rollout| rollout.revert);
        Ok(revert.is_some_and(|revert| revert.to <= self.before && revert.from > self.before))
    }

    /// The workload, unless it has been removed.
    fn current(&self, tx: &mut Tx) -> Result<Option<WorkloadRow>> {
        Ok(tx.get(&WORKLOADS, &self.workload.key())?.filter(|row| !row.removing))
    }

    fn spec(&self, tx: &mut Tx, version: u64) -> Result<Option<WorkloadSpec>> {
        Ok(tx.get(&VERSIONS, &version_key(&self.workload, version))?.map(|row| row.spec))
    }

    fn kept_spec(&self, tx: &mut Tx, version: u64) -> Result<WorkloadSpec> {
        self.spec(tx, version)?
            .ok_or_else(|| refusal(format!("version {version} of its spec is no longer kept")))
    }

    /// The version before the deploy, or an earlier one if the deploy has replaced a rollout that never completed.
    fn last_good(&self, tx: &mut Tx, now: &WorkloadRow) -> Result<u64> {
        if now.template_version <= self.before {
            return Ok(self.before);
        }
        let fallback = versions::rollout_in(tx, now)?.and_then(|rollout| rollout.fallback);
        Ok(fallback.unwrap_or(self.before).min(self.before))
    }

    /// `APP-5`: whether another program than that of the version `good` may be the last that had the workload's data.
    fn may_have_written(
        &self,
        tx: &mut Tx,
        now: &WorkloadRow,
        rows: &[InstanceRow],
        good: u64,
    ) -> Result<bool> {
        let has_data = now.spec.writes() || rows.iter().any(|row| row.keeps_image_data(&now.spec));
        if !has_data || self.spec(tx, good)?.is_some_and(|old| old.same_but_for_size(&now.spec)) {
            return Ok(false);
        }
        if versions::rollout_in(tx, now)?.is_some_and(|rollout| rollout.complete) {
            return Ok(true);
        }

        // An instance may have run and left. That none has is shown by the reconciler's record, or by an instance that is
        // still old or could not start. All are read through the transaction, which then conflicts with a start.
        let announced = tx.get(&ANNOUNCED, &now.id.key())?;
        let placed_version = announced.map_or(Some(0), |row| row.placed_version);
        let mut is_untouched = placed_version.is_some_and(|version| version <= good);
        for (_, row) in tx.by_index(&INSTANCES, BY_WORKLOAD, now.id.as_str())? {
            let has_failed =
                matches!(row.seen.phase, InstancePhase::Failed | InstancePhase::CrashLoop);
            if row.version <= good || (has_failed && !row.seen.has_run()) {
                is_untouched = true;
            } else if row.place.is_some() || row.seen.has_run() {
                return Ok(true);
            }
        }
        Ok(!is_untouched)
    }
}

/// Creates a workload again that a deploy has removed. Its name must be free.
///
/// # Errors
/// A secret is missing, the tenant's quota is used up, or a record cannot be read or written.
pub fn recreate(cx: &Context, tx: &mut Tx, spec: WorkloadSpec, by: &str) -> Result<()> {
    if by_name(tx, &spec.tenant, &spec.name)?.is_some() {
        return Err(refusal("its instances have not confirmed that they stopped"));
    }
    require_secrets(cx, tx, &spec)?;
    let row = new_row(cx, tx.view(), spec);
    tenancy::ask(cx, tx, &row, &[])?;
    versions::first(tx, &row, by)?;
    // It gets the rules for backups that it had a moment ago.
    palisade_contract::harms::already_allowed(tx);
    Ok(())
}

fn require_secrets(cx: &Context, tx: &mut Tx, spec: &WorkloadSpec) -> Result<()> {
    let mut problems = Problems::default();
    secrets::require(cx, tx, spec, &[spec], &mut problems)?;
    problems.into_result()
}
