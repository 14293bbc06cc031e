//! The reconciler of one volume: it tidies up after its job, deletes it when it expires, and follows its schedule.

use std::{collections::BTreeSet, time::Duration};

use futures::future::BoxFuture;
use palisade_contract::{
    Code, Context, ReconcileContext, Reconciler, Result, Run, ShardBy,
    cause::{Cause, Source},
    rebuild::Rebuild,
};
use palisade_instances::{
    disks::DISKS,
    pairs,
    upkeep::UPKEEP_KIND,
    volumes::{Directory, Start, VOLUMES, VolumeRow, find_in},
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::volume_names::{self, Role};
use palisade_state::{Tx, View};
use palisade_workloads::{
    backup_setting,
    spec::{BackupConsistency, BackupSpec},
    volume_users::{Policy, announce_file, discard_volume, has_user_with_backup, policy},
};

use crate::{
    backup, claims,
    disks::{conflict, offers},
    failover, history, sizes,
};

/// The longest wait of a volume that cannot count on being woken.
const CHECK_MS: u64 = 600_000;
/// How soon a backup that is due checks again whether another job has ended.
const BUSY_MS: u64 = 10_000;
/// A backup waits another [`BUSY_MS`] for each so many volumes that come before it. That is more than can start in that
/// time, so the wait leaves no node idle.
const VOLUMES_PER_TURN: usize = 2 * NODE_JOBS_MAX;
/// How late a timer may be before a resync replaces it.
const TIMER_LATE_MS_MAX: u64 = 60_000;
/// The cluster's setting makes all volumes due at once. It starts no backup on a node that has so many jobs.
const NODE_JOBS_MAX: usize = 4;
/// How long a volume counts as new.
const NEW_MS: u64 = 24 * 3_600_000;
/// The shortest and the longest wait before a failed backup is tried again.
const RETRY_MS_MIN: u64 = 5 * 60_000;
pub(crate) const RETRY_MS_MAX: u64 = 4 * 3_600_000;

/// Takes one step. Returns in how many milliseconds the next is due, if any is.
fn step(cx: &Context, tx: &mut Tx, id: &String) -> Result<Option<u64>> {
    let mut found = claims::tidy(cx, tx, id)?;
    if let Some(volume) = found.take_if(|volume| volume.is_in_conflict()) {
        conflict::settle(cx, tx, &volume)?;
        return Ok(Some(BUSY_MS));
    }

    if let Some(volume) = &found {
        failover::members::enrol(cx, tx, volume)?;
    }
    let Some(volume) = found.filter(|volume| volume.deletion.is_none() && volume.job().is_none())
    else {
        return Ok(None);
    };

    announce_file(tx, &volume)?;
    if volume.role() == Role::Offered {
        offers::settle(cx, tx, volume)?;
        return Ok(Some(BUSY_MS));
    }

    if volume.is_aside() && crate::rebuild::is_lost(cx, tx.view(), &volume)? {
        return discard_volume(tx, id).map(|()| None);
    }
    // The copy was deleted after the backup from which the cluster was restored.
    if volume.is_aside()
        && matches!(volume.directory(), Directory::Missing(_))
        && tx.get(&DISKS, &volume.disk_key())?.is_some_and(|row| row.is_deleted())
    {
        discard_volume(tx, id)?;
        return Ok(None);
    }
    if let Some(expiry) = volume.expiry() {
        let left_ms = expiry.logical_ms.saturating_sub(tx.view().clock().now_ms);
        return match left_ms {
            0 if may_be_last_copy(cx, tx, &volume)? => Ok(Some(BUSY_MS)),
            0 => discard_volume(tx, id).map(|()| None),
            _ => Ok(Some(left_ms)),
        };
    }

    if volume.used && volume.upkeep.bytes.is_none() {
        sizes::request(cx, tx, &volume)?;
    }
    if Rebuild::is_passive(tx.view())? {
        return Ok(Some(BUSY_MS));
    }
    follow_schedule(cx, tx, volume)
}

/// Whether the volume that replaced a copy is missing, has gone back in time, or is on a node that is not connected.
fn may_be_last_copy(cx: &Context, tx: &mut Tx, copy: &VolumeRow) -> Result<bool> {
    let Some(current) = find_in(tx, &copy.tenant, copy.plain_name())? else { return Ok(false) };
    let Some(node) = &current.node else { return Ok(false) };
    let node = cx.ports.nodes.get()?.find(tx.view(), node.as_str())?;
    Ok(*current.directory() != Directory::Sound
        || node.is_none_or(|node| !node.has_current_reports()))
}

/// A schedule with its time zone, as a volume records it.
pub(crate) fn schedule_of(spec: &BackupSpec) -> String {
    Vec::from_iter(spec.schedule.iter().chain(&spec.time_zone).cloned()).join(" ")
}

fn follow_schedule(cx: &Context, tx: &mut Tx, mut volume: VolumeRow) -> Result<Option<u64>> {
    let view = tx.view().clone();
    let wall_ms = tx.view().clock().wall_ms;
    let may_have_one = !volume.is_shared()
        || !volume.upkeep.schedule.is_empty()
        || backup_setting::read(&view)?.is_some()
        || has_user_with_backup(&view, &volume)?;
    let policy = if may_have_one && !volume.is_aside() { policy(&view, &volume)? } else { None };
    let spec = policy.as_ref().map(|policy| policy.spec.clone()).unwrap_or_default();
    let next_ms = spec.cron().map(|cron| cron.next_after(wall_ms)).transpose()?.flatten();
    let schedule = schedule_of(&spec);

    let starts_early = next_ms.is_some() && starts_early(&view, &volume, spec.consistency())?;
    let upkeep = &mut volume.upkeep;
    // The second happens when the cluster's clock is set back.
    if upkeep.schedule != schedule || upkeep.next_backup_ms > next_ms || !volume.used {
        upkeep.schedule = schedule;
        upkeep.next_backup_ms = if starts_early { Some(volume.created_at_ms) } else { next_ms };
        upkeep.backup_due_ms = next_ms;
    }
    upkeep.store = spec.store.clone().filter(|_| next_ms.is_some());
    claims::save(tx, std::slice::from_ref(&volume))?;

    let Some(due_ms) = volume.upkeep.next_backup_ms else { return Ok(None) };
    if due_ms > wall_ms {
        return Ok(Some(due_ms - wall_ms));
    }
    // Its first use wakes it.
    if !volume.used {
        return Ok(None);
    }
    if let Some(policy) = &policy
        && must_wait(tx, &volume, policy)?
    {
        return next_turn_ms(&view, &volume).map(Some);
    }

    let start = |tx: &mut Tx| {
        let cx = &cx.caused_by(Cause::new(Source::Schedule, "a scheduled backup was due"));
        if let Some(app) = backup::app_of(cx, &view, &volume, spec.consistency())? {
            let apps = cx.service::<dyn crate::snapshots::AppSnapshots>()?;
            let is_early = volume.upkeep.backup_due_ms > Some(wall_ms);
            return apps.start_backup(
                cx,
                tx,
                (&volume.tenant, &app),
                &volume.upkeep.schedule,
                is_early,
            );
        }
        backup::prepare(cx, tx, std::slice::from_ref(&volume), (None, None))?
            .submit(cx, tx, "")
            .map(drop)
    };
    match tx.attempt(start) {
        // An app's job may end without having claimed the volume, and then does not wake it.
        Ok(()) => Ok(next_ms.map(|next_ms| CHECK_MS.min(next_ms.saturating_sub(wall_ms)))),
        Err(error) if error.code == Code::Conflict => next_turn_ms(&view, &volume).map(Some),
        Err(error) => {
            volume.upkeep.failure = format!("a scheduled backup could not start: {}", error.detail);
            volume.upkeep.next_backup_ms = next_ms;
            retry_if_overdue(&view, &mut volume);
            let next_ms = volume.upkeep.next_backup_ms;
            claims::save(tx, &[volume])?;
            Ok(next_ms.map(|next_ms| CHECK_MS.min(next_ms.saturating_sub(wall_ms))))
        }
    }
}

/// Follows a failed backup with another, if the schedule still lacks one. It waits as long as that is overdue, so the
/// delay doubles with each failure. The caller saves the volume.
pub(crate) fn retry_if_overdue(view: &View, volume: &mut VolumeRow) {
    let wall_ms = view.clock().wall_ms;
    let overdue_ms = volume.upkeep.backup_due_ms.and_then(|due_ms| wall_ms.checked_sub(due_ms));
    if let Some(overdue_ms) = overdue_ms {
        back_up_within(view, volume, overdue_ms.clamp(RETRY_MS_MIN, RETRY_MS_MAX));
    }
}

/// Brings a volume's next scheduled backup forward. The caller saves the volume.
pub(crate) fn back_up_within(view: &View, volume: &mut VolumeRow, delay_ms: u64) {
    if let Some(next_ms) = &mut volume.upkeep.next_backup_ms {
        *next_ms = (*next_ms).min(view.clock().wall_ms + delay_ms);
    }
}

/// Whether a volume's first backup is due at once. One that stops instances or runs commands keeps to its schedule.
/// So does one that would become the default of a restore, in place of earlier data of that name.
fn starts_early(view: &View, volume: &VolumeRow, consistency: BackupConsistency) -> Result<bool> {
    let is_new = !volume.used || view.clock().wall_ms < volume.created_at_ms + NEW_MS;
    Ok(is_new
        && consistency == BackupConsistency::Pause
        && volume.start() == Start::Ordinary
        && history::of(view, (&volume.tenant, &volume.name))?.is_none())
}

/// Whether a volume's node has so many jobs that a backup should wait.
pub(crate) fn is_node_busy(view: &View, volume: &VolumeRow) -> Result<bool> {
    let volumes = VOLUMES.all(view)?.into_iter().map(|(_, row)| row.value);
    let jobs = volumes
        .filter(|other| other.node == volume.node)
        .filter_map(|other| other.job().map(str::to_owned));
    Ok(BTreeSet::from_iter(jobs).len() >= NODE_JOBS_MAX)
}

/// When a backup that has to wait tries again. Only those at the front of the line try often, so that a long line costs
/// little more than a short one.
fn next_turn_ms(view: &View, volume: &VolumeRow) -> Result<u64> {
    let workload_of =
        |volume: &VolumeRow| volume_names::owner(&volume.name).map(|(name, _)| name.to_owned());
    let workload = workload_of(volume);
    let place = (volume.upkeep.next_backup_ms, &volume.id);

    let mut ahead = 0;
    for row in VOLUMES.behind(view, "") {
        let other = row?.1.value;
        let waits = other.used
            && other.job().is_none()
            && other.deletion.is_none()
            && other.upkeep.next_backup_ms.is_some();
        let is_of_workload =
            workload.is_some() && other.tenant == volume.tenant && workload_of(&other) == workload;
        let is_in_line = waits && (other.node == volume.node || is_of_workload);
        if is_in_line && (other.upkeep.next_backup_ms, &other.id) < place {
            ahead += 1;
        }
    }

    let turns = 1 + (ahead / VOLUMES_PER_TURN) as u64;
    Ok(CHECK_MS.min(turns * BUSY_MS))
}

fn must_wait(tx: &mut Tx, volume: &VolumeRow, policy: &Policy) -> Result<bool> {
    if policy.is_of_setting && is_node_busy(tx.view(), volume)? {
        return Ok(true);
    }
    Ok(policy.spec.consistency() != BackupConsistency::Live
        && !policy.workload.is_empty()
        && has_turn_taken(tx, volume, &policy.workload)?)
}

/// Whether a job works on another volume of the workload, or one has been due for longer. Its instances are stopped or
/// paused one at a time.
fn has_turn_taken(tx: &mut Tx, volume: &VolumeRow, workload: &str) -> Result<bool> {
    let view = tx.view().clone();
    let own = &volume.upkeep;
    for (id, row) in VOLUMES.all(&view)? {
        let other = &row.value;
        let upkeep = &row.value.upkeep;
        let is_peer = id != volume.id
            && other.tenant == volume.tenant
            && other.deletion.is_none()
            && (other.job().is_some() || upkeep.schedule == own.schedule)
            && (other.is_shared() || other.name.starts_with(workload))
            && policy(&view, other)?.is_some_and(|policy| policy.workload == workload);
        if !is_peer {
            continue;
        }

        // Of two transactions that start backups at once, this read makes the second conflict.
        tx.get(&VOLUMES, &id)?;
        let is_first =
            upkeep.next_backup_ms.is_some() && upkeep.next_backup_ms < own.next_backup_ms;
        if other.job().is_some() || (is_first && other.used) {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(crate) struct Upkeep;

impl Reconciler for Upkeep {
    fn name(&self) -> &'static str {
        UPKEEP_KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        Ok(VOLUMES.all(view)?.into_iter().map(|(id, _)| id).collect())
    }

    fn is_settled(&self, cx: &Context, view: &View, key: &str) -> Result<bool> {
        let mut trial = Tx::new(view.clone());
        let wait_ms = step(cx, &mut trial, &key.to_owned())?;
        let Some(wait_ms) = wait_ms else { return Ok(trial.is_empty()) };

        // Schedules follow the wall clock, and timers the cluster's, which stands still without a leader.
        let latest_ms = view.clock().now_ms + wait_ms + TIMER_LATE_MS_MAX;
        let has_timer = view.work(UPKEEP_KIND, key).is_some_and(|work| work.due_ms <= latest_ms);
        Ok(trial.is_empty() && has_timer)
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let mut wait_ms = None;
            cx.commit(|tx| {
                wait_ms = step(&cx.context, tx, &key.to_owned())?;
                pairs::volume_changed(tx, key)
            })
            .await?;
            Ok(wait_ms.map_or(Run::Done, |ms| Run::After(Duration::from_millis(ms))))
        })
    }
}
