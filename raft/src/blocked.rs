//! A leader whose heartbeats arrive but which cannot commit: its disk is full, or its large packets are dropped.
//!
//! It probes the followers with an append of term 0. A follower rejects that without writing anything, but only once
//! the whole request has arrived and its disk has space for entries. So a slow disk does not look like a broken link.
//!
//! # Invariants
//! - `DISK-2` A blocked leader gives up leadership only if the other voters that can accept entries are a majority.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, future::join_all, stream};
use openraft::AsyncRuntime;
use palisade_state::{Published, ReplicaId, Rt, port::timeout, roster};

use crate::{
    handover::leading,
    membership::health::{Members, majority},
    peer::{Purpose, wire},
    peers::Peers,
    types::{BLANK, Raft},
    wal::Handle,
};

/// The warning of a stalled leader. The API's self-check recognises its first three words.
pub(crate) const WARNING: &str = "writes are blocked: a majority responds to this leader's heartbeats, but does not accept its log entries";

/// Election timeouts on a full disk before each round of probes.
const FULL_ELECTIONS: u32 = 3;
/// Election timeouts without progress that count as a stall.
const STALL_ELECTIONS: u32 = 10;
/// Election timeouts for which a leader that steps down does not campaign. With the longest log, it would win.
const ABSTAIN_ELECTIONS: u32 = 6;
/// The minimum time between two transfers caused by a full disk.
const FULL_PAUSE: Duration = Duration::from_secs(60);
/// A replica never steps down for a stall that begins this soon after it last did. If all have the same trouble, each
/// therefore steps down at most once.
const STALL_PAUSE: Duration = Duration::from_secs(600);
/// The entries of a probe that exceeds a jumbo frame.
const LARGE: u64 = 1000;
/// No log has this index in term 0.
const PROBE_INDEX: u64 = 1 << 40;

/// State kept between checks.
#[derive(Default)]
pub(crate) struct Timers {
    full_due: Option<Duration>,
    full_not_before: Duration,
    /// The term and index at which replication waits, and since when.
    waiting: Option<((u64, u64), Duration)>,
    stall_not_before: Duration,
    probe_not_before: Duration,
}

impl Timers {
    /// Returns since when replication has waited at this term and index.
    fn observe(&mut self, at: Option<(u64, u64)>, now: Duration) -> Option<Duration> {
        self.waiting = at.map(|at| self.waiting.filter(|(was, _)| *was == at).unwrap_or((at, now)));
        self.waiting.map(|(_, since)| since)
    }

    fn may_step_down(&self, now: Duration) -> bool {
        now >= self.probe_not_before
            && self.waiting.is_some_and(|(_, since)| since >= self.stall_not_before)
    }
}

/// The checks of one replica.
pub(crate) struct Blocked<R: AsyncRuntime> {
    pub(crate) raft: Raft<R>,
    pub(crate) rt: Rt,
    pub(crate) wal: Handle,
    pub(crate) peers: Arc<Peers>,
    pub(crate) published: Arc<Published>,
    /// The longest election timeout.
    pub(crate) election: Duration,
    pub(crate) is_stalled: Arc<AtomicBool>,
}

impl<R: AsyncRuntime> Blocked<R> {
    /// Runs one check. It waits only if writes are already blocked.
    pub(crate) async fn check(&self, timers: &mut Timers) {
        let now = self.rt.now();
        let at = self.waits_at();
        let is_stalled = timers
            .observe(at, now)
            .is_some_and(|since| now >= since + self.election * STALL_ELECTIONS);
        self.is_stalled.store(is_stalled, Ordering::Relaxed);
        if is_stalled && timers.may_step_down(now) {
            timers.probe_not_before = now + self.election * STALL_ELECTIONS;
            if let Some(to) = self.behind_broken_link().await.filter(|_| self.waits_at() == at) {
                timers.stall_not_before = now + STALL_PAUSE;
                self.step_down(to).await;
            }
        }
        if !self.raft.is_leader() || now < timers.full_not_before || !self.wal.is_low() {
            timers.full_due = None;
        } else if now >= *timers.full_due.get_or_insert(now + self.election * FULL_ELECTIONS) {
            timers.full_due = None;
            if let Some(to) = self.with_space().await.filter(|_| self.wal.is_low()) {
                timers.full_not_before = now + FULL_PAUSE;
                self.transfer(to, "the disk is full").await;
            }
        }
    }

    /// The term, and the last index that a majority has, if a majority responds but lacks entries.
    fn waits_at(&self) -> Option<(u64, u64)> {
        let (term, members) = leading(&self.raft)?;
        let responding =
            members.voters.iter().filter(|id| members.answers(**id, self.election * 3));
        let mut lags: Vec<u64> = responding.map(|id| members.lag(*id)).collect();
        lags.sort_unstable();
        let lag = *lags.get(majority(members.voters.len()) - 1)?;
        (lag > 0).then_some((term, members.last - lag))
    }

    /// Whether a follower rejects a probe within `elections` election timeouts.
    async fn probe(
        &self,
        me: u64,
        to: u64,
        purpose: Purpose,
        entries: u64,
        elections: u32,
    ) -> bool {
        let payload = Bytes::from_static(&[BLANK]);
        let entry =
            |nth| wire::LogEntry { term: 0, index: PROBE_INDEX + nth, payload: payload.clone() };
        let request = wire::AppendRequest {
            vote: Some(wire::Vote { term: 0, node: me, committed: true }),
            prev: Some(wire::LogId { term: 0, index: PROBE_INDEX }),
            entries: (1..=entries).map(entry).collect(),
            ..wire::AppendRequest::default()
        };
        let call = self.peers.client(to, purpose).append(stream::iter([request]).boxed());
        let reply = async move { call.await.ok()?.next().await?.ok()?.result };
        let reply = timeout(self.rt.as_ref(), self.election * elections, reply).await;
        matches!(reply, Some(Some(wire::append_reply::Result::Higher(_))))
    }

    /// `DISK-2`: the other voters that can accept entries, if they are a majority.
    async fn able(&self, members: &Members) -> Option<Vec<u64>> {
        let mut probes = Vec::new();
        for &id in &members.voters {
            if id != members.me && members.answers(id, self.election) {
                // A lost packet blocks all that follows it on the append connection.
                let probe = self.probe(members.me, id, Purpose::Heartbeat, 1, 1);
                probes.push(async move { probe.await.then_some(id) });
            }
        }
        let able: Vec<u64> = join_all(probes).await.into_iter().flatten().collect();
        (!members.joint && able.len() >= majority(members.voters.len())).then_some(able)
    }

    /// The successor of a leader whose disk is full.
    async fn with_space(&self) -> Option<u64> {
        let (_, members) = leading(&self.raft)?;
        let able = self.able(&members).await?;
        let view = self.published.view();
        members.successor(self.election, |id| {
            able.contains(&id) && members.lag(id) == 0 && !roster::is_drained(&view, ReplicaId(id))
        })
    }

    /// A lagging voter that misses a large probe, although small ones pass before and after it.
    async fn behind_broken_link(&self) -> Option<u64> {
        let (_, members) = leading(&self.raft)?;
        let able = self.able(&members).await?;
        let to =
            members.successor(self.election, |id| able.contains(&id) && members.lag(id) > 0)?;
        if self.probe(members.me, to, Purpose::Append, LARGE, 3).await {
            return None;
        }
        self.able(&members).await?.contains(&to).then_some(to)
    }

    /// The target lacks entries and declines. But a transfer stops the heartbeats, so the others hold an election.
    async fn step_down(&self, to: u64) {
        self.raft.runtime_config().elect(false);
        self.transfer(to, "large messages do not reach the followers; check the MTU").await;
        for _ in 0..ABSTAIN_ELECTIONS * 10 {
            self.rt.sleep(self.election / 10).await;
            if leading(&self.raft).is_none() {
                break;
            }
        }
        self.raft.runtime_config().elect(true);
    }

    async fn transfer(&self, to: u64, why: &'static str) {
        tracing::warn!(successor = to, why, "transferring leadership");
        if self.raft.trigger().transfer_leader(to).await.is_err() {
            tracing::debug!("consensus has stopped");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_that_returns_after_a_step_down_never_causes_another() {
        let at = Duration::from_secs;
        let mut timers = Timers { stall_not_before: STALL_PAUSE, ..Timers::default() };
        timers.observe(Some((3, 7)), at(30));
        assert_eq!(timers.observe(Some((3, 7)), at(9000)), Some(at(30)));
        assert!(!timers.may_step_down(at(9000)));
        assert_eq!(timers.observe(Some((3, 8)), at(9001)), Some(at(9001)), "progress");
        assert!(timers.may_step_down(at(9020)));
    }
}
