//! An instance whose volume has a standby runs only while this node holds the lease of their pair.
//!
//! The feature `failover` obtains leases and promises. The engine treats both as a lease, and enforces its end as it does
//! a loss of [contact](super::contact).
//!
//! # Invariants
//! - `STANDBY-1` While a pair has a standby, its volumes' users start only under a lease, and their watchdogs kill them
//!   [`GRACE`] after its end.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use palisade_node_config::{
    disks::AWAITED,
    failover::{GRACE, LEASE, Pair, Phase, Role},
    instance::instance_of,
    section::{self, Section},
};
use tokio::sync::oneshot;

use super::{Engine, Handle, Input, driver_name};
use crate::{
    converge::Seen,
    driver::{Problem, Process, Target},
};

/// A renewal that gains less is ignored, because each one writes to the disk.
const GAIN_MIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Leases {
    by_pair: BTreeMap<String, Lease>,
    /// The tasks of instances with volumes. One that leaves the spec stays here while it is on the node.
    users: BTreeMap<String, User>,
    /// The tasks that this agent has seen in a spec. Any other is from an earlier agent, and its volumes are unknown.
    known: BTreeSet<String>,
    /// The machine is shutting down, so nothing may run with the volumes of a pair.
    is_closed: bool,
}

struct Lease {
    pair: Pair,
    /// Before the first grant, this only lets running tasks continue. Their watchdogs keep their earlier deadlines, so
    /// a restart of the agent gains no time.
    ends_at: Duration,
    /// This agent was granted it in this term.
    is_granted: bool,
    /// The last grant reached the watchdogs of all users.
    is_enforced: bool,
    /// The disk is ready for this term.
    is_live: bool,
}

struct User {
    /// The ids of the volumes that any task of its instance mounts.
    volumes: BTreeSet<String>,
    target: Option<Target>,
    has_stop_after: bool,
    /// A lease may have set its watchdog, perhaps under an earlier agent.
    may_be_armed: bool,
}

impl Lease {
    fn is_needed(&self) -> bool {
        self.pair.peer.is_some() || self.pair.role != Role::Primary
    }

    fn covers(&self, user: &User) -> bool {
        self.pair.members.iter().any(|member| user.volumes.contains(&member.volume))
    }

    /// The lease of a pair in a new spec.
    fn following(before: Option<Self>, pair: Pair, now: Duration) -> Self {
        let ends_at = match before {
            Some(before) if (before.pair.term, before.pair.role) == (pair.term, pair.role) => {
                let ends_at = if before.is_needed() { before.ends_at } else { now + LEASE };
                return Self { pair, ends_at, ..before };
            }
            _ if pair.role != Role::Primary => now,
            Some(before) if before.is_needed() => before.ends_at,
            _ => now + LEASE,
        };
        Self { pair, ends_at, is_granted: false, is_enforced: false, is_live: false }
    }

    fn reason_to_wait(&self, now: Duration) -> Option<&'static str> {
        if self.pair.role != Role::Primary {
            Some("its volume has failed over to another node")
        } else if matches!(self.pair.phase, Phase::Switch(_)) {
            Some("its volume is being switched to its standby")
        } else if !self.is_live {
            Some("its volume is being prepared")
        } else if self.is_needed() && (!self.is_granted || now >= self.ends_at) {
            Some("waiting for the control plane or its volume's standby to confirm this node")
        } else {
            None
        }
    }
}

impl Leases {
    fn of_task(&self, id: &str) -> Vec<&Lease> {
        let Some(user) = self.users.get(id) else { return Vec::new() };
        self.by_pair.values().filter(|lease| lease.covers(user)).collect()
    }

    fn users_of(&self, lease: &Lease) -> Vec<String> {
        let users = self.users.iter().filter(|(_, user)| lease.covers(user));
        users.map(|(id, _)| id.clone()).collect()
    }

    /// Whether a task uses the volumes of a pair.
    pub(super) fn cover(&self, id: &str) -> bool {
        !self.of_task(id).is_empty()
    }

    /// When a task is to stop, if it needs a lease.
    pub(super) fn ends_at(&self, id: &str) -> Option<Duration> {
        let needed = self.of_task(id).into_iter().filter(|lease| lease.is_needed());
        needed.map(|lease| lease.ends_at).min()
    }

    /// When its watchdog is to kill it.
    pub(super) fn kills_at(&self, id: &str) -> Option<Duration> {
        self.ends_at(id).map(|ends_at| ends_at + GRACE)
    }

    /// Whether those times come from grants, so that its watchdog may be set by them.
    pub(super) fn are_granted(&self, id: &str) -> bool {
        self.of_task(id).iter().all(|lease| lease.is_granted || !lease.is_needed())
    }

    fn is_closed_for(&self, id: &str) -> bool {
        self.is_closed && self.cover(id)
    }

    /// Why a task must not start now, if it must not.
    pub(super) fn wait(&self, id: &str, now: Duration) -> Option<Problem> {
        if self.is_closed_for(id) {
            return Some(Problem::new(AWAITED, "its machine is shutting down"));
        }
        let reason = self.of_task(id).into_iter().find_map(|lease| lease.reason_to_wait(now))?;
        Some(Problem::new(AWAITED, reason))
    }
}

/// What the engine knows about the users of a primary's volumes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Writers {
    /// Their watchdogs follow the leases of this term.
    pub are_fenced: bool,
    /// None runs, and none starts during this attempt of a planned switch.
    pub stopped_for: Option<u64>,
    /// None runs, and this agent starts none again.
    pub are_closed: bool,
}

/// A message about one term of a pair.
pub(super) struct Notice {
    pair: String,
    term: u64,
    kind: NoticeKind,
}

enum NoticeKind {
    Live,
    Granted { asked_at: Duration },
    GivenUp { at: Duration },
    Query(oneshot::Sender<Writers>),
}

impl Handle {
    async fn notify(&self, pair: &str, term: u64, kind: NoticeKind) {
        // This fails only while the agent stops.
        let _ = self.inputs.send(Input::Lease(Notice { pair: pair.to_owned(), term, kind })).await;
    }

    /// Stops the users of all pairs' volumes, each with its grace period, for as long as this agent runs.
    pub(crate) async fn close_pairs(&self) {
        // This fails only while the agent stops.
        let _ = self.inputs.send(Input::ClosePairs).await;
    }

    /// A primary's disk is ready for a term.
    pub(crate) async fn pair_is_live(&self, pair: &str, term: u64) {
        self.notify(pair, term, NoticeKind::Live).await;
    }

    /// A primary has got the lease or the promise that it asked for at `asked_at`.
    pub(crate) async fn renew_lease(&self, pair: &str, term: u64, asked_at: Duration) {
        self.notify(pair, term, NoticeKind::Granted { asked_at }).await;
    }

    /// Ends a primary's lease early. A later renewal counts as usual.
    pub(crate) async fn give_up_lease(&self, pair: &str, term: u64, at: Duration) {
        self.notify(pair, term, NoticeKind::GivenUp { at }).await;
    }

    /// The default if the node is not the primary in that term.
    pub(crate) async fn writers(&self, pair: &str, term: u64) -> Writers {
        let (answer, wait) = oneshot::channel();
        self.notify(pair, term, NoticeKind::Query(answer)).await;
        wait.await.unwrap_or_default()
    }
}

impl Engine {
    /// Applies the current spec.
    pub(super) fn follow_pairs(&mut self) {
        let now = self.parts.rt.now();
        match section::Failover::read(&self.handle.sections.current().host_config) {
            Ok(section) => {
                let mut before = std::mem::take(&mut self.leases.by_pair);
                for (id, pair) in section.unwrap_or_default().pairs {
                    let lease = Lease::following(before.remove(&id), pair, now);
                    self.leases.by_pair.insert(id, lease);
                }
            }
            Err(error) => tracing::error!(%error, "cannot read the node's pairs"),
        }

        self.note_users();
        self.release_watchdogs();
    }

    pub(super) fn close_pairs(&mut self) {
        self.leases.is_closed = true;
        for id in self.leases.users.keys() {
            self.agenda.now(id);
        }
    }

    fn note_users(&mut self) {
        let Some(node) = &self.spec else { return };
        let mut by_instance = BTreeMap::<&str, BTreeSet<String>>::new();
        for task in &node.instances {
            for mount in task.mounts.iter().filter(|mount| !mount.volume.is_empty()) {
                by_instance.entry(instance_of(&task.id)).or_default().insert(mount.volume.clone());
            }
        }

        self.leases.known.retain(|id| self.observed.contains_key(id));
        self.leases.known.extend(node.instances.iter().map(|task| task.id.clone()));
        self.leases.users.retain(|id, _| self.observed.contains_key(id));
        for task in &node.instances {
            let Some(volumes) = by_instance.get(instance_of(&task.id)) else { continue };
            let driver = self.parts.drivers.get(&driver_name(task));
            let user = User {
                volumes: volumes.clone(),
                target: driver.and_then(|driver| driver.kill_target(task)),
                has_stop_after: task.stop_after_ms > 0,
                may_be_armed: self.leases.users.get(&task.id).is_none_or(|user| user.may_be_armed),
            };
            self.leases.users.insert(task.id.clone(), user);
        }
    }

    /// Removes the watchdogs of tasks that no longer need a lease.
    pub(super) fn release_watchdogs(&mut self) {
        let Some(watchdogs) = &self.contact.watchdogs else { return };
        for (id, user) in &mut self.leases.users {
            let leases: Vec<&Lease> =
                self.leases.by_pair.values().filter(|lease| lease.covers(user)).collect();
            // If a task has left the spec together with its pair, the standby may be taking over.
            let is_abandoned = leases.is_empty() && !self.positions.contains_key(id);

            if leases.iter().any(|lease| lease.is_needed()) {
                user.may_be_armed = true;
            } else if user.may_be_armed && !user.has_stop_after && !is_abandoned {
                watchdogs.disarm(id);
                user.may_be_armed = false;
            }
        }
    }

    pub(super) fn take_notice(&mut self, Notice { pair, term, kind }: Notice) {
        let Some(lease) = self.leases.by_pair.get_mut(&pair) else { return };
        if lease.pair.term != term || lease.pair.role != Role::Primary {
            return;
        }

        match kind {
            NoticeKind::Live => lease.is_live = true,
            NoticeKind::Granted { asked_at } => {
                let is_gain = !lease.is_granted || asked_at + LEASE >= lease.ends_at + GAIN_MIN;
                if lease.is_needed() && is_gain {
                    lease.ends_at = asked_at + LEASE;
                    lease.is_granted = true;
                    self.enforce(&pair);
                }
            }
            NoticeKind::GivenUp { at } => {
                if lease.is_needed() && at < lease.ends_at {
                    lease.ends_at = at;
                    self.enforce(&pair);
                }
            }
            NoticeKind::Query(answer) => _ = answer.send(self.writers(&pair)),
        }
    }

    fn may_run(&self, id: &str) -> bool {
        self.observed.get(id).is_some_and(Seen::may_run)
    }

    /// `STANDBY-1`: moves the deadlines of a pair's running tasks. The others get theirs when they start.
    fn enforce(&mut self, pair: &str) {
        let Some(lease) = self.leases.by_pair.get(pair) else { return };
        let mut is_enforced = true;
        for id in self.leases.users_of(lease) {
            if !self.may_run(&id) {
                continue;
            }
            self.agenda.now(&id);
            match self.arm_user(&id) {
                Ok(is_armed) => is_enforced &= is_armed,
                Err(problem) => {
                    tracing::error!(instance = id, %problem, "cannot move the watchdog's deadline");
                    is_enforced = false;
                }
            }
        }

        if let Some(lease) = self.leases.by_pair.get_mut(pair) {
            lease.is_enforced = is_enforced;
        }
    }

    /// Returns `false` if the task has another deadline that is unknown, and must therefore not be replaced.
    fn arm_user(&self, id: &str) -> Result<bool, Problem> {
        let Some(user) = self.leases.users.get(id) else { return Ok(false) };
        let spec = self.instance_spec(id);
        let knows_stop_after = spec.is_some() && self.contact.is_confirmed();
        if !self.leases.are_granted(id) || (user.has_stop_after && !knows_stop_after) {
            return Ok(false);
        }

        if let Some(spec) = spec {
            self.arm(spec)?;
        } else if let Some(deadline) = self.leases.kills_at(id) {
            self.arm_until(id, user.target.clone(), deadline)?;
        }
        Ok(true)
    }

    fn writers(&self, pair: &str) -> Writers {
        let Some(lease) = self.leases.by_pair.get(pair) else { return Writers::default() };
        let users = self.leases.users_of(lease);
        let unknown = self.observed.keys().filter(|id| !self.leases.known.contains(*id));
        let is_used = users.iter().chain(unknown).any(|id| self.may_run(id));
        let stopped_for = match lease.pair.phase {
            Phase::Switch(attempt) if !is_used => Some(attempt),
            _ => None,
        };
        Writers {
            are_fenced: lease.is_enforced,
            stopped_for,
            are_closed: self.leases.is_closed && !is_used,
        }
    }

    /// Whether a task of this instance runs after the end of its lease. Once all have stopped, their starts wait, so
    /// that the instance's status gives the reason.
    pub(super) fn outlives_lease(&self, id: &str, now: Duration) -> bool {
        if self.leases.ends_at(id).is_none_or(|ends_at| now < ends_at)
            && !self.leases.is_closed_for(id)
        {
            return false;
        }
        let runs = |task: &str| {
            let run = self.observed.get(task).and_then(|seen| seen.instance.as_ref());
            run.is_some_and(|run| matches!(run.process, Process::Running { .. }))
        };
        runs(id) || self.companions(id).any(|task| runs(task))
    }
}
