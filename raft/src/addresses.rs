//! Peer addresses: those in the membership, those that the operator configured, and hints from peers.
//!
//! A wrong address only costs time, because a connection is used only after the other end presents the expected
//! replica's certificate. So every known address is tried: the last one that worked, then the membership's, then the
//! hints. Each failed attempt advances to the next one.
//!
//! # Invariants
//! - `ADDR-1` Replicas that have all moved find each other through hints, even if every recorded address is stale. A
//!   replica whose recorded address changed is found even if the hints are stale.
//! - `ADDR-2` If an address rejects this replica's identity, or has the wrong peer behind it, retries use a growing
//!   backoff with jitter. A successful authentication resets it. The peer's other addresses are not delayed.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use palisade_backoff::backoff;
use palisade_state::{Rt, port::jittered};

use crate::options::Member;

/// The initial and maximum backoff.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// Backoff state for an address that rejected this replica.
#[derive(Debug)]
struct Closed {
    times: u32,
    until: Duration,
    /// Whether an attempt is in flight. Only one runs at a time.
    is_tried: bool,
    why: String,
}

fn pause(rt: &Rt, times: u32) -> Duration {
    let base = backoff(PAUSE_MIN, times.saturating_sub(1), PAUSE_MAX);
    jittered(rt.as_ref(), base).min(PAUSE_MAX)
}

#[derive(Debug, Default)]
struct Entry {
    recorded: String,
    hints: Vec<String>,
    /// The last address that worked, until an attempt consumes it.
    good: Option<String>,
    last_good: Option<String>,
    attempts: usize,
    closed: BTreeMap<String, Closed>,
}

/// The addresses of all peers. Lookups are cheap.
#[derive(Debug, Default)]
pub struct Addresses(Mutex<BTreeMap<u64, Entry>>);

impl Addresses {
    fn held(&self) -> MutexGuard<'_, BTreeMap<u64, Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates the table with a hint for each member.
    pub(crate) fn of(members: &[Member]) -> Self {
        let addresses = Self::default();
        for member in members {
            addresses.hint(member.id.0, &member.peer_addr);
        }
        addresses
    }

    /// Stores the peer's address from the current membership.
    pub(crate) fn record(&self, peer: u64, addr: &str) {
        let mut held = self.held();
        let entry = held.entry(peer).or_default();
        if entry.recorded != addr {
            addr.clone_into(&mut entry.recorded);
        }
    }

    /// Adds another address to try.
    pub(crate) fn hint(&self, peer: u64, addr: &str) {
        if addr.is_empty() {
            return;
        }
        let mut held = self.held();
        let hints = &mut held.entry(peer).or_default().hints;
        if !hints.iter().any(|hint| hint == addr) {
            // Bound the list, in case a replica moves often.
            if hints.len() >= 4 {
                hints.remove(0);
            }
            hints.push(addr.to_owned());
        }
    }

    /// The peers that have an entry.
    pub(crate) fn peers(&self) -> Vec<u64> {
        self.held().keys().copied().collect()
    }

    /// The address in the membership, or else the first hint. Empty if neither is known.
    #[must_use]
    pub fn recorded(&self, peer: u64) -> String {
        let held = self.held();
        let Some(entry) = held.get(&peer) else { return String::new() };
        if entry.recorded.is_empty() {
            entry.hints.first().cloned().unwrap_or_default()
        } else {
            entry.recorded.clone()
        }
    }

    /// The address at which the peer was last reached.
    pub(crate) fn last_good(&self, peer: u64) -> String {
        let good = self.held().get(&peer).and_then(|entry| entry.last_good.clone());
        good.unwrap_or_else(|| self.recorded(peer))
    }

    /// The addresses for one connection attempt, in order. A cancelled attempt also advances the rotation.
    pub(crate) fn attempt(&self, peer: u64) -> Vec<String> {
        let mut held = self.held();
        let Some(entry) = held.get_mut(&peer) else { return vec![] };
        let mut order: Vec<String> = vec![];
        let mut add = |addr: &String| {
            if !addr.is_empty() && !order.contains(addr) {
                order.push(addr.clone());
            }
        };
        add(&entry.recorded);
        entry.hints.iter().for_each(&mut add);
        if let Some(good) = entry.good.take() {
            order.retain(|addr| *addr != good);
            order.insert(0, good);
            entry.attempts = 0;
        } else if !order.is_empty() {
            let by = entry.attempts % order.len();
            order.rotate_left(by);
            entry.attempts = entry.attempts.wrapping_add(1);
        }
        order
    }

    /// Checks whether this address may be tried now, and counts the call as an attempt. During backoff, returns the
    /// reason for the last rejection. `ADDR-2`
    pub(crate) fn may_try(&self, rt: &Rt, peer: u64, addr: &str) -> Result<(), String> {
        let now = rt.now();
        let mut held = self.held();
        let Some(closed) = held.get_mut(&peer).and_then(|entry| entry.closed.get_mut(addr)) else {
            return Ok(());
        };
        if now < closed.until {
            return Err(closed.why.clone());
        }
        (closed.until, closed.is_tried) = (now + pause(rt, closed.times), true);
        Ok(())
    }

    /// Records that the other end rejected this replica's identity, or is not the expected peer. `ADDR-2`
    pub(crate) fn turned_away(&self, rt: &Rt, peer: u64, addr: &str, why: &str) {
        let now = rt.now();
        let mut held = self.held();
        let entry = held.entry(peer).or_default();
        // Drop the backoff state of addresses that are no longer known.
        entry
            .closed
            .retain(|at, _| *at == addr || *at == entry.recorded || entry.hints.contains(at));
        let first = Closed { times: 0, until: now, is_tried: true, why: String::new() };
        let closed = entry.closed.entry(addr.to_owned()).or_insert(first);
        // Concurrent attempts count as one failure.
        if now < closed.until && !closed.is_tried {
            return;
        }
        closed.times = closed.times.saturating_add(1);
        closed.until = now + pause(rt, closed.times);
        closed.is_tried = false;
        why.clone_into(&mut closed.why);
    }

    /// Resets the backoff after the peer accepted this replica at this address.
    pub(crate) fn let_in(&self, peer: u64, addr: &str) {
        if let Some(entry) = self.held().get_mut(&peer) {
            entry.closed.remove(addr);
        }
    }

    /// Resets every backoff, because this replica's identity or trusted CAs changed.
    pub(crate) fn forget_refusals(&self) {
        self.held().values_mut().for_each(|entry| entry.closed.clear());
    }

    /// Records that the expected peer responded at this address.
    pub(crate) fn worked(&self, peer: u64, addr: &str) {
        let mut held = self.held();
        let entry = held.entry(peer).or_default();
        entry.good = Some(addr.to_owned());
        entry.last_good.clone_from(&entry.good);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use palisade_state::Runtime as _;

    #[test]
    fn every_address_has_its_turn_and_the_good_one_is_first() {
        let addresses = Addresses::default();
        assert!(addresses.attempt(1).is_empty());
        addresses.record(1, "old:1");
        addresses.hint(1, "new:1");
        addresses.hint(1, "old:1");
        assert_eq!(addresses.attempt(1), ["old:1", "new:1"]);
        assert_eq!(addresses.attempt(1), ["new:1", "old:1"], "the first had its turn");
        addresses.worked(1, "new:1");
        assert_eq!(addresses.last_good(1), "new:1");
        assert_eq!(addresses.attempt(1), ["new:1", "old:1"]);
        assert_eq!(addresses.attempt(1), ["old:1", "new:1"], "it is good until it is tried");
        addresses.record(1, "newer:1");
        assert_eq!(addresses.recorded(1), "newer:1");
    }

    /// A runtime with a manual clock and a constant random number.
    struct Still(std::sync::atomic::AtomicU64);

    impl palisade_state::Runtime for Still {
        fn now(&self) -> Duration {
            Duration::from_millis(self.0.load(std::sync::atomic::Ordering::Relaxed))
        }

        fn wall_ms(&self) -> u64 {
            0
        }

        fn sleep(&self, _: Duration) -> futures::future::BoxFuture<'static, ()> {
            Box::pin(std::future::pending())
        }

        fn random(&self) -> u64 {
            500
        }

        fn spawn(&self, _: &'static str, _: futures::future::BoxFuture<'static, ()>) {}
    }

    #[test]
    fn where_a_replica_is_turned_away_it_comes_again_later_and_later() {
        let clock = std::sync::Arc::new(Still(0.into()));
        let rt: Rt = clock.clone();
        let addresses = Addresses::default();
        addresses.record(1, "taken:1");
        addresses.hint(1, "right:1");
        let may = |addr: &str| addresses.may_try(&rt, 1, addr).is_ok();
        let mut waited = vec![];
        for _ in 0..8 {
            assert!(may("taken:1"), "ADDR-2");
            addresses.turned_away(&rt, 1, "taken:1", "another one is there");
            // Concurrent attempts count only once.
            addresses.turned_away(&rt, 1, "taken:1", "another one is there");
            assert!(!may("taken:1") && may("right:1"), "ADDR-2");
            let from = clock.now();
            while addresses.held()[&1].closed["taken:1"].until > clock.now() {
                clock.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            }
            waited.push((clock.now() - from).as_millis());
        }
        assert_eq!(waited, [100, 200, 400, 800, 1600, 3000, 3000, 3000]);
        // Only one attempt runs at a time, and a cancelled attempt still counts.
        assert!(may("taken:1") && !may("taken:1"), "ADDR-2");
        addresses.let_in(1, "taken:1");
        assert!(may("taken:1") && may("taken:1"));
        addresses.turned_away(&rt, 1, "taken:1", "it refused");
        assert_eq!(addresses.may_try(&rt, 1, "taken:1"), Err("it refused".to_owned()));
        addresses.forget_refusals();
        assert!(may("taken:1"));
    }
}
