//! Tasks that wait for their tenant's quota.
//!
//! Such a task is stored with its request, which the placer does not have yet. The runner of the tenant's jobs, which the
//! end of each task wakes anyway, lets them in. So a task costs nothing while it waits.
//!
//! # Invariants
//! - `JOB-7` Quota goes to the highest priority, then to the job that has least of it, then to the one that has
//!   finished fewest steps. A later task passes the first only with quota that the first does not need.

use std::{
    cmp::{Ordering, Reverse},
    collections::BTreeMap,
};

use palisade_capacity::service::Pools;
use palisade_contract::{Code, Context, Error, Result, ports::Demand, tenants::Amounts};
use palisade_scheduler::placement::rules::PRIORITY_MAX;
use palisade_state::{Tx, View};
use palisade_tenancy::Headroom;
use serde::{Deserialize, Serialize};

use super::{AT_QUOTA, CHARGED, PLACING, PROCESSES, Phase, Process, entries, give_way, stop};
use crate::{
    records::{JOBS, lane},
    runner::{RUN_KIND, TIMER_KIND},
    sweep::SweepRow,
};

/// How soon waiting tasks notice that a quota was raised, or that a workload has shrunk.
const CHECK_MS: u64 = 5000;
/// For how long the last task of a job that waits for a node keeps its quota from work for another pool.
const KEEP_MS: u64 = 5000;

/// What a task takes of its tenant's quotas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Claim {
    amounts: Amounts,
    pool: String,
    stage: Stage,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Stage {
    /// It waits for the quota, with this request.
    Waiting(Box<Demand>),
    /// It fits no node, so the placer has its request and it is not charged.
    Unfit,
    /// It has been charged since these logical milliseconds.
    Charged(u64),
}

impl Process {
    /// Asks for a node, or joins the tasks that wait for its tenant's quota.
    pub(super) fn enqueue(
        &mut self,
        cx: &Context,
        tx: &mut Tx,
        demand: Box<Demand>,
        amounts: Amounts,
    ) -> Result<()> {
        self.require_volumes(tx)?;
        let view = tx.view().clone();
        if self.tenant.is_empty() || amounts == Amounts::default() {
            self.charge(cx, tx, amounts)?;
            return self.request(cx, tx, *demand);
        }

        let has_quota = Headroom::now(&view, &self.tenant)?.share(&amounts) > 0;
        self.claim = Some(Claim { amounts, pool: demand.pool.clone(), stage: Stage::Unfit });
        let is_unfit = has_quota && !cx.service::<dyn Pools>()?.can_ever_fit(cx, &view, &demand)?;
        if is_unfit || (!is_awaited(&view, &self.tenant)? && self.try_charge(cx, tx)?) {
            return self.request(cx, tx, *demand);
        }
        self.set_stage(Stage::Waiting(demand));
        Ok(tx.enqueue(RUN_KIND, &lane(&self.tenant))?)
    }

    /// Charges a task that has got a node although it fitted none. Returns whether it may run.
    pub(super) fn charge_late(&mut self, cx: &Context, tx: &mut Tx) -> Result<bool> {
        Ok(self.stage() != Some(&Stage::Unfit) || self.try_charge(cx, tx)?)
    }

    /// Charges it, and returns whether the quota allowed that.
    fn try_charge(&mut self, cx: &Context, tx: &mut Tx) -> Result<bool> {
        match self.charge(cx, tx, self.amounts()) {
            Err(error) if error.code == Code::QuotaExceeded => return Ok(false),
            charged => charged?,
        }
        self.set_stage(Stage::Charged(tx.view().clock().now_ms));
        Ok(true)
    }

    fn stage(&self) -> Option<&Stage> {
        self.claim.as_ref().map(|claim| &claim.stage)
    }

    fn set_stage(&mut self, stage: Stage) {
        if let Some(claim) = &mut self.claim {
            claim.stage = stage;
        }
    }

    /// The request that the placer gets once the quota allows that.
    pub(super) fn demand_at_quota(&mut self) -> Option<&mut Demand> {
        match &mut self.claim.as_mut()?.stage {
            Stage::Waiting(demand) => Some(demand),
            Stage::Unfit | Stage::Charged(_) => None,
        }
    }

    pub(super) fn is_at_quota(&self) -> bool {
        matches!(self.stage(), Some(Stage::Waiting(_)))
    }

    pub(super) fn is_charged(&self) -> bool {
        matches!(self.stage(), Some(Stage::Charged(_)))
    }

    /// Whether it has had its turn in its own pool's queue, and `other` is for another pool.
    fn lends_to(&self, other: &Self, now_ms: u64) -> bool {
        let (Some(own), Some(other)) = (&self.claim, &other.claim) else { return false };
        own.pool != other.pool
            && matches!(own.stage, Stage::Charged(at_ms) if at_ms + KEEP_MS <= now_ms)
    }

    /// Whether a task of another job waits for the quota that this one holds, and would get it first.
    pub(super) fn holds_quota_of_others(&self, view: &View) -> Result<bool> {
        let held = |task: &Self| entries(view, CHARGED, &task.quota_key()).len();
        for other in first_of_each_job(view, &lane(&self.tenant))? {
            let is_first = match other.needs.priority.cmp(&self.needs.priority) {
                Ordering::Equal => held(&other) < held(self),
                order => order.is_gt() && self.is_charged(),
            };
            if is_first && can_fit(view, &other)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Its key in [`AT_QUOTA`] or [`CHARGED`]. A tenant's highest priority comes first.
    pub(super) fn quota_key(&self) -> String {
        format!("{}/{:07}/{}", self.tenant, PRIORITY_MAX - self.needs.priority, self.step.job)
    }

    pub(super) fn amounts(&self) -> Amounts {
        self.claim.as_ref().map(|claim| claim.amounts.clone()).unwrap_or_default()
    }
}

/// Whether any task of a tenant waits for its quota.
fn is_awaited(view: &View, tenant: &str) -> Result<bool> {
    let first = PROCESSES.in_order_of(view, AT_QUOTA, &lane(tenant)).next().transpose()?;
    Ok(first.is_some_and(|(_, row)| row.value.tenant == tenant))
}

/// The oldest waiting task of each job whose key has this prefix.
pub(super) fn first_of_each_job(view: &View, prefix: &str) -> Result<Vec<Process>> {
    let (mut firsts, mut after) = (Vec::new(), prefix.to_owned());
    while let Some(found) = PROCESSES.in_order_of(view, AT_QUOTA, &after).next() {
        let task = found?.1.value;
        after = task.quota_key();
        if !after.starts_with(prefix) {
            break;
        }
        firsts.push(task);
    }
    Ok(firsts)
}

/// The tasks of the same job that wait after this one.
fn behind<'a>(view: &'a View, task: &Process) -> impl Iterator<Item = Result<Process>> + use<'a> {
    let rows = PROCESSES.by_index_behind(view, AT_QUOTA, &task.quota_key(), task.spec.id.as_str());
    rows.map(|found| Ok(found?.1.value))
}

/// Lets up to `most` waiting tasks ask for a node. It decides on the view, so it comes first in its transaction.
pub(crate) fn admit(cx: &Context, tx: &mut Tx, tenant: &str, most: usize) -> Result<()> {
    let view = tx.view().clone();
    if !is_awaited(&view, tenant)? {
        return Ok(());
    }
    let mut round =
        Round { view: &view, room: Headroom::now(&view, tenant)?, held: BTreeMap::new() };
    for (key, _) in entries(&view, CHARGED, &lane(tenant)) {
        *round.held.entry(key.to_owned()).or_default() += 1;
    }
    let mut line = BTreeMap::new();
    for task in first_of_each_job(&view, &lane(tenant))? {
        line.insert(round.rank(&task)?, task);
    }

    let (mut handled, mut is_reserved) = (0, false);
    while let Some((_, task)) = line.pop_first() {
        if handled == most {
            return Ok(tx.enqueue(RUN_KIND, &lane(tenant))?);
        }
        let (amounts, next) = (task.amounts(), behind(&view, &task).next().transpose()?);
        if round.room.check(&amounts).is_ok() {
            round.room.take(&amounts);
            *round.held.entry(task.quota_key()).or_default() += 1;
            start(cx, tx, task)?;
        } else if let Err(refusal) = round.room.check_alone(&amounts) {
            stop(cx, tx, &task.spec.id, &refusal.detail)?;
        } else {
            // A task keeps nothing from others while its job waits for a node anyway, or if only a change of the
            // workloads can help it.
            let mut unplaced = PROCESSES.by_index_behind(&view, PLACING, &task.step.job, "");
            if !is_reserved && unplaced.next().is_none() && can_fit(&view, &task)? {
                if round.make_room(cx, tx, &task, most)? {
                    return Ok(tx.enqueue(RUN_KIND, &lane(tenant))?);
                }
                round.room.take(&amounts);
                is_reserved = true;
            }
            continue;
        }
        handled += 1;
        if let Some(next) = next {
            line.insert(round.rank(&next)?, next);
        }
    }
    Ok(tx.enqueue_after(TIMER_KIND, &lane(tenant), CHECK_MS)?)
}

/// Whether a task would be within the quota if the tenant's other tasks had ended.
pub(super) fn can_fit(view: &View, task: &Process) -> Result<bool> {
    let room = Headroom::beside_workloads(&mut Tx::new(view.clone()), &task.tenant)?;
    Ok(room.check(&task.amounts()).is_ok())
}

/// Charges a waiting task, and hands its request to the placer.
fn start(cx: &Context, tx: &mut Tx, mut task: Process) -> Result<()> {
    let id = task.spec.id.clone();
    if task.require_volumes(tx).is_err() {
        // Another task has taken a volume meanwhile. The step waits for that, and asks again.
        return give_way(cx, tx, &id, "its volume is in use");
    }
    let Some(Stage::Waiting(demand)) = task.stage().cloned() else { return Ok(()) };
    task.set_stage(Stage::Charged(tx.view().clock().now_ms));
    let started = tx.attempt(|tx| {
        task.charge(cx, tx, task.amounts())?;
        task.request(cx, tx, *demand)?;
        Ok(tx.put(&PROCESSES, &id.key(), &task)?)
    });
    started.or_else(|error: Error| stop(cx, tx, &id, &error.detail))
}

/// The state of one call of [`admit`].
struct Round<'a> {
    view: &'a View,
    room: Headroom,
    /// How many tasks of each job are charged, by [`Process::quota_key`].
    held: BTreeMap<String, u64>,
}

impl Round<'_> {
    fn held_by(&self, task: &Process) -> u64 {
        self.held.get(&task.quota_key()).copied().unwrap_or(0)
    }

    /// `JOB-7`: the lowest goes first. A job's charged tasks count as if they were as large as this one.
    fn rank(&self, task: &Process) -> Result<(Reverse<i64>, u128, u32, String)> {
        let share = self.room.share(&task.amounts()).saturating_mul(self.held_by(task).into());
        // Under a quota of one task, every job has nothing whenever it is free. Age alone would always choose the same.
        let job =
            JOBS.get(self.view, &task.step.job)?.map(|row| row.value.state).unwrap_or_default();
        let sweeps = SweepRow::of_job(self.view, &task.step.job)?;
        let copies: u32 = sweeps.iter().map(|sweep| sweep.done + sweep.failed).sum();
        Ok((
            Reverse(task.needs.priority),
            share,
            job.done + job.failed + copies,
            task.step.job.clone(),
        ))
    }

    /// Takes quota back for the first task and those behind it in its job. Nothing is stopped unless that is enough.
    /// Returns whether the first has started.
    fn make_room(&self, cx: &Context, tx: &mut Tx, first: &Process, most: usize) -> Result<bool> {
        let (mut room, mut candidates) = (self.room.clone(), self.yielding(first)?.into_iter());
        for task in [Ok(first.clone())].into_iter().chain(behind(self.view, first)).take(most) {
            let (task, mut victims) = (task?, Vec::new());
            let wanted = task.amounts();
            while room.check(&wanted).is_err() {
                let Some(victim) = candidates.next() else { return Ok(false) };
                if room.release_for(&victim.amounts(), &wanted) {
                    victims.push(victim);
                }
            }
            room.take(&wanted);
            let why = format!("job {} comes first at the tenant's quota", first.step.job);
            for victim in &victims {
                give_way(cx, tx, &victim.spec.id, &why)?;
            }
            // Their quota is free at once. If it stayed so until the next round, their own job could take it back.
            if task == *first && victims.iter().all(|victim| victim.phase == Phase::Placing) {
                return start(cx, tx, task).map(|()| true);
            }
        }
        Ok(false)
    }

    /// The charged tasks that give way to `first`, the least important first.
    fn yielding(&self, first: &Process) -> Result<Vec<Process>> {
        let own = first.quota_key();
        let priority = own.trim_end_matches(first.step.job.as_str());
        let mut found = Vec::new();
        for (key, _) in self.held.range(priority.to_owned()..).rev() {
            let Some(job) = key.strip_prefix(priority) else {
                let lower = PROCESSES.by_index(self.view, CHARGED, key)?.into_iter().rev();
                let lower = lower.map(|(_, row)| row.value);
                found.extend(
                    lower.filter(|one| one.phase == Phase::Placing || one.needs.interruptible),
                );
                continue;
            };
            // A job of the same priority keeps one task in its pool's queue, so it does not take the quota back.
            let unplaced = PROCESSES.by_index(self.view, PLACING, job)?.into_iter();
            let unplaced = unplaced.map(|(_, row)| row.value).filter(Process::is_charged);
            let mut unplaced = Vec::from_iter(unplaced.rev());
            unplaced.pop_if(|oldest| !oldest.lends_to(first, self.view.clock().now_ms));
            found.extend(unplaced);
        }
        // A task that has not started loses nothing.
        found.sort_by_key(|task| task.phase != Phase::Placing);
        Ok(found)
    }
}
