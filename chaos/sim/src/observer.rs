//! Observes every running replica: each applied entry, each leader, and the hash of its state.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use palisade_raft::trace;
use palisade_state::{Fence, View, WatchEvent};

use super::{
    leases::Leases,
    nodes::{Nodes, lock, now},
    pace::Pace,
    past::Past,
    runtime::Observe,
};

/// States are compared at multiples of this index. Divergence persists, so sampling is enough.
pub(crate) const EVERY: u64 = 64;
/// How many recent events the state hash covers. More than are published between two comparisons.
const EVENTS: u64 = 256;
/// How many breaches of one check are kept.
const BREACHES_MAX: usize = 5;

/// A violation of a check.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Breach {
    /// The ID of the check.
    pub(crate) check: &'static str,
    /// What is wrong.
    pub(crate) message: String,
}

#[derive(Default)]
struct Observed {
    /// The leader of each term, and the node that reported it.
    leaders: BTreeMap<u64, (u64, u64)>,
    /// The term of each applied entry, and who applied it first.
    terms: BTreeMap<u64, (u64, u64)>,
    /// The state at each index at which one was compared.
    states: BTreeMap<u64, (u64, u64)>,
    compared: u64,
    pace: Pace,
    breaches: Vec<Breach>,
    /// How many cases each check has examined, of those that count them.
    examined: BTreeMap<&'static str, u64>,
}

/// Collects observations from all replicas and records violations.
pub(crate) struct Observer {
    nodes: Arc<Nodes>,
    seen: Mutex<Observed>,
    pub(crate) leases: Leases,
    pub(crate) past: Past,
}

/// Hashes everything in a view. It avoids the product's own encoding, which could be the bug.
fn digest(view: &View) -> u64 {
    let mut hash = Digest::default();
    hash.say(&(view.revision(), view.applied(), view.clock(), view.format(), view.formation()));
    for (table, _) in view.tables() {
        hash.add(table.as_bytes());
        for (key, record) in view.rows(table, b"", None) {
            hash.add(key.as_slice());
            let stamp = record.stamp();
            hash.words([stamp.created_rev, stamp.modified_rev, stamp.version]);
            hash.add(record.value());
        }
    }
    for (name, lease) in view.leases() {
        hash.add(name.as_bytes());
        hash.add(lease.owner.as_bytes());
        let Fence { epoch, term, index } = lease.fence;
        hash.words([lease.incarnation, epoch, term, index]);
        hash.say(&(lease.role, &lease.handoff));
    }
    view.sessions().for_each(|session| hash.say(&session));
    view.all_work().for_each(|work| hash.say(&work));
    view.replicas().for_each(|replica| hash.say(&replica));
    // Older events were covered by earlier comparisons.
    let newest = view.last_event().saturating_sub(EVENTS);
    for (sequence, event) in view.events(newest) {
        hash.words([sequence, event.revision, u64::from(event.n), event.at_ms]);
        for part in [&event.kind, &event.tenant, &event.subject] {
            hash.add(part.as_bytes());
        }
        hash.add(&event.data);
    }
    hash.say(&(view.first_event(), view.last_event(), view.first_audit(), view.last_audit()));
    hash.say(&(view.audit_head(), view.idempotency_keys()));
    hash.0
}

/// A fast hasher. Its input is not adversarial, so it only has to detect accidental differences.
struct Digest(u64);

impl Default for Digest {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Digest {
    fn word(&mut self, word: u64) {
        self.0 = (self.0 ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }

    fn words<const N: usize>(&mut self, words: [u64; N]) {
        words.into_iter().for_each(|word| self.word(word));
    }

    fn add(&mut self, bytes: &[u8]) {
        self.word(bytes.len() as u64);
        let (whole, rest) = bytes.as_chunks::<8>();
        whole.iter().for_each(|chunk| self.word(u64::from_le_bytes(*chunk)));
        if !rest.is_empty() {
            let mut last = [0; 8];
            last.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);
            self.word(u64::from_le_bytes(last));
        }
    }

    fn say(&mut self, value: &impl std::fmt::Debug) {
        // Writing to the hasher cannot fail.
        let _ = std::fmt::write(self, format_args!("{value:?};"));
    }
}

impl std::fmt::Write for Digest {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        self.add(text.as_bytes());
        Ok(())
    }
}

impl Observe for Observer {
    fn traced(&self, node: u64, event: &[u64]) {
        self.saw(node, event);
    }

    fn spins(&self, node: u64) {
        self.breach("spin", format!("node {node} is in a busy loop"));
    }
}

impl Observer {
    pub(crate) fn new(nodes: Arc<Nodes>) -> Arc<Self> {
        Arc::new(Self {
            nodes,
            seen: Mutex::default(),
            leases: Leases::default(),
            past: Past::default(),
        })
    }

    fn seen(&self) -> MutexGuard<'_, Observed> {
        lock(&self.seen)
    }

    /// Forgets the log of the old cluster, whose positions a restored one uses again.
    pub(crate) fn begin_epoch(&self) {
        let mut seen = self.seen();
        let Observed { breaches, examined, .. } = std::mem::take(&mut *seen);
        (seen.breaches, seen.examined) = (breaches, examined);
        self.leases.clear();
        self.past.clear();
    }

    pub(crate) fn breach(&self, check: &'static str, message: String) {
        let breach = Breach { check, message };
        let mut seen = self.seen();
        if !seen.breaches.contains(&breach) {
            self.nodes.tell(|| format!("{check}: {}", breach.message));
            if seen.breaches.iter().filter(|known| known.check == check).count() < BREACHES_MAX {
                seen.breaches.push(breach);
            }
        }
    }

    /// Counts one case that a check has examined, and reports it unless it holds.
    pub(crate) fn verify(
        &self,
        check: &'static str,
        holds: bool,
        message: impl FnOnce() -> String,
    ) {
        *self.seen().examined.entry(check).or_default() += 1;
        if !holds {
            self.breach(check, message());
        }
    }

    pub(crate) fn examined(&self) -> BTreeMap<&'static str, u64> {
        self.seen().examined.clone()
    }

    pub(crate) fn breaches(&self) -> Vec<Breach> {
        self.seen().breaches.clone()
    }

    /// How many terms had a leader, how many entries were applied, how many states compared.
    pub(crate) fn counts(&self) -> (u64, u64, u64) {
        let seen = self.seen();
        let applied = seen.terms.last_key_value().map_or(0, |(index, _)| *index);
        (seen.leaders.len() as u64, applied, seen.compared)
    }

    /// Records an event that a replica reports about itself.
    pub(crate) fn saw(&self, node: u64, event: &[u64]) {
        let mut words = vec![4, node];
        words.extend_from_slice(event);
        self.nodes.note(&words);
        match *event {
            [trace::APPLIED, index, term, now_ms] => {
                self.applied(node, (index, term, now_ms));
                let first = *self.seen().terms.entry(index).or_insert((term, node));
                if first.0 != term {
                    let other = first.1;
                    let first = first.0;
                    self.breach(
                        "S1",
                        format!(
                            "entry {index} has term {term} on replica {node} but term {first} on replica {other}"
                        ),
                    );
                }
            }
            [trace::LEADER, term, leader] if leader != 0 => {
                self.nodes.tell(|| format!("replica {node} follows {leader} in term {term}"));
                self.seen().pace.leads(term, now());
                let (known, by) = *self.seen().leaders.entry(term).or_insert((leader, node));
                if known != leader {
                    self.breach(
                        "M1",
                        format!(
                            "term {term} has two leaders: {known} according to replica {by}, and {leader} according to replica {node}"
                        ),
                    );
                }
            }
            _ => {}
        }
    }

    fn applied(&self, node: u64, entry: (u64, u64, u64)) {
        let breach = self.seen().pace.applied(node, entry, now());
        if let Some(breach) = breach {
            self.breach(breach.check, breach.message);
        }
    }

    /// The term of the entry at an index, if it was seen.
    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        self.seen().terms.get(&index).map(|(term, _)| *term)
    }

    /// Checks a change on a replica.
    pub(crate) fn changed(&self, node: u64, view: &View, event: &WatchEvent) {
        self.past.saw(view);
        let breaches = match event {
            WatchEvent::Changed(changes) if !changes.everything => {
                let names = changes.leases.iter().map(AsRef::as_ref);
                self.leases.look_at(node, view, names)
            }
            _ => self.leases.look_at_all(node, view),
        };
        breaches.into_iter().for_each(|breach| self.breach(breach.check, breach.message));
    }

    /// Compares a replica's state with what others had at its index.
    pub(crate) fn compare(&self, node: u64, view: &View) {
        let index = view.applied().index;
        let hash = digest(view);
        for breach in
            self.leases.look_at_all(node, view).into_iter().chain(super::chores::owners(view))
        {
            self.breach(breach.check, breach.message);
        }
        let (known, by) = {
            let mut seen = self.seen();
            seen.compared += 1;
            *seen.states.entry(index).or_insert((hash, node))
        };
        if known != hash {
            self.breach(
                "S1",
                format!("replicas {by} and {node} differ at index {index} of their states"),
            );
        }
    }
}
