//! Disk monitoring. A replica reports a slow disk, and a leader with a hung or slow disk transfers leadership.
//!
//! # Invariants
//! - `DISK-1` A slow disk transfers leadership only to a voter that has persisted entries which the leader has not.
//!   If all disks stall, a transfer gains nothing, so the leader and term stay the same.

use std::{path::PathBuf, sync::Arc, time::Duration};

use openraft::AsyncRuntime;
use palisade_state::{Published, ReplicaId, Rt, roster};

use crate::{
    Tuning,
    blocked::{Blocked, Timers},
    fault::chain,
    handover::leading,
    membership::health::Members,
    metrics::Metrics,
    offload::Disk,
    peer_disks::Rivals,
    sync_times::SyncTimes,
    types::Raft,
};

/// The delay before the disk is measured at startup, so that serving starts first.
const PROBE_AFTER: Duration = Duration::from_secs(2);
/// The minimum time between two leadership transfers caused by slow syncs.
const SLOW_PAUSE: Duration = Duration::from_secs(300);
/// How long a replica must lead before slow syncs cause a transfer. Also the maximum age of a sync that counts.
const SLOW_WINDOW: Duration = Duration::from_secs(60);
/// Slow syncs that count as a slow disk; fewer are a hiccup.
const SLOW_ENOUGH: usize = 5;
/// The shortest time between two attempts while a sync hangs.
const HUNG_PAUSE: Duration = Duration::from_secs(1);
/// A sync counts as hung after this multiple of the maximum election timeout. A merely slow sync takes a second on a
/// busy disk, and writes continue meanwhile because the other voters form a majority.
const HUNG_ELECTIONS: u32 = 4;
/// Heartbeat intervals between two checks while no sync and no hand-over is in progress.
const IDLE_HEARTBEATS: u32 = 5;

/// The warning to show operators if the disk is slow.
pub(crate) fn warning(times: &SyncTimes, tuning: &Tuning) -> Option<String> {
    if let Some(took) = times.pending().filter(|took| *took > tuning.election_max * HUNG_ELECTIONS)
    {
        return Some(format!(
            "a write to the log has been hanging for {} s: check the disk of the data directory",
            took.as_secs()
        ));
    }
    let p99 = times.quantiles()?.p99;
    let limit = tuning.heartbeat / 3;
    (p99 > limit).then(|| {
        format!(
            "the p99 log sync time is {} ms or more, and a third of the heartbeat interval is {} ms: move the \
             data directory to a faster or dedicated disk",
            p99.as_millis(),
            limit.as_millis()
        )
    })
}

/// The task that monitors the disk.
pub(crate) struct DiskWatch<R: AsyncRuntime> {
    pub(crate) raft: Raft<R>,
    pub(crate) rt: Rt,
    pub(crate) disk: Disk,
    pub(crate) dir: PathBuf,
    pub(crate) times: Arc<SyncTimes>,
    pub(crate) published: Arc<Published>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) tuning: Tuning,
    pub(crate) blocked: Blocked<R>,
}

/// State kept between checks during one term as leader.
struct Watching {
    term: u64,
    since: Duration,
    rivals: Rivals,
    /// The time of the last leadership transfer. The term ends whether or not it succeeds.
    handed: Option<Duration>,
}

impl<R: AsyncRuntime> DiskWatch<R> {
    /// Runs until stopped. The probe runs concurrently with the monitor, because it blocks on a hung disk.
    pub(crate) async fn run(self) {
        futures::join!(self.probe(), self.watch());
    }

    async fn watch(&self) {
        let mut watching: Option<Watching> = None;
        let mut slow_not_before = Duration::ZERO;
        let mut timers = Timers::default();
        loop {
            let is_busy = watching
                .as_ref()
                .is_some_and(|held| held.handed.is_some() || self.times.pending().is_some());
            self.rt.sleep(self.tuning.heartbeat * if is_busy { 1 } else { IDLE_HEARTBEATS }).await;
            self.blocked.check(&mut timers).await;
            let now = self.rt.now();
            if let Some(quantiles) = self.times.quantiles() {
                self.metrics.wal_sync_p99.set(quantiles.p99.as_secs_f64());
            }
            let Some((term, members)) = leading(&self.raft) else {
                watching = None;
                continue;
            };
            let mut held = watching.take().filter(|held| held.term == term).unwrap_or(Watching {
                term,
                since: now,
                rivals: Rivals::default(),
                handed: None,
            });
            self.look(&mut held, &members, now, &mut slow_not_before).await;
            watching = Some(held);
        }
    }

    /// Runs one check as leader.
    async fn look(
        &self,
        held: &mut Watching,
        members: &Members,
        now: Duration,
        slow_not_before: &mut Duration,
    ) {
        let pending = self.times.pending();
        if pending.is_some_and(|took| took > self.tuning.heartbeat) {
            held.rivals.look(members);
        }
        let hangs = pending.filter(|took| *took > self.tuning.election_max * HUNG_ELECTIONS);
        if let Some(took) = hangs {
            let is_due = held.handed.is_none_or(|at| now >= at + HUNG_PAUSE);
            let to = held.rivals.ahead(members, |id| self.fits(members, id));
            if let Some(to) = to.filter(|_| is_due) {
                self.hand_over(held, now, to, "a log sync is hanging", took).await;
            }
            return;
        }
        let slow = self.times.slow(self.tuning.election_min, SLOW_WINDOW);
        let is_due = now >= held.since + SLOW_WINDOW && now >= *slow_not_before;
        if slow.is_some_and(|slow| slow >= SLOW_ENOUGH) && is_due && held.handed.is_none() {
            let to = held.rivals.faster(members, |id| self.fits(members, id));
            if let Some(to) = to {
                *slow_not_before = now + SLOW_PAUSE;
                let took = self.tuning.election_min;
                self.hand_over(held, now, to, "log syncs are slow", took).await;
            }
        }
    }

    /// Whether a voter can take over: it responds and is not drained.
    fn fits(&self, members: &Members, id: u64) -> bool {
        let view = self.published.view();
        members.answers(id, self.tuning.election_max) && !roster::is_drained(&view, ReplicaId(id))
    }

    async fn probe(&self) {
        // A simulated disk counts its syncs.
        if !self.disk.real {
            return;
        }
        self.rt.sleep(PROBE_AFTER).await;
        let (times, files, dir) = (self.times.clone(), self.disk.files.clone(), self.dir.clone());
        let work = move || times.probe(files.as_ref(), &dir);
        match self.disk.run("sync-probe", work).await {
            Ok(Ok(())) => {
                let shown = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
                if let Some(quantiles) = self.times.quantiles() {
                    let (p50_us, p99_us) = (shown(quantiles.p50), shown(quantiles.p99));
                    tracing::info!(p50_us, p99_us, "measured disk sync latency");
                }
            }
            Ok(Err(error)) | Err(error) => {
                tracing::warn!(error = chain(&error), "cannot measure disk sync latency");
            }
        }
    }

    async fn hand_over(
        &self,
        held: &mut Watching,
        now: Duration,
        to: u64,
        why: &'static str,
        took: Duration,
    ) {
        let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        tracing::warn!(successor = to, why, took_ms, "transferring leadership");
        self.metrics.disk_handovers.inc();
        held.handed = Some(now);
        if self.raft.trigger().transfer_leader(to).await.is_err() {
            tracing::debug!("consensus has stopped");
        }
    }
}
