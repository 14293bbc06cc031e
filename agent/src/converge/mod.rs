//! Convergence decisions: compares desired and observed state, and returns actions. No clock, I/O or tasks.
//!
//! # Invariants
//! - `I4` Within an epoch, nothing is planned for an instance whose fence is below the one that it runs under.
//! - `CONV-1` A run is started only when the run before it has ended.
//! - `CONV-2` Without a NodeSpec nothing is planned, and running instances continue.
//! - `CONV-3` An instance that may run is neither reported as stopped nor left out of the status.

use std::{collections::BTreeMap, fmt, time::Duration};

use palisade_proto::agent::{InstanceSpec, NodeSpec, Wanted};
use palisade_state::planted::{self, Defect};

use crate::{
    driver::{Instance, Problem, Process, SignalName, settings::runs_once},
    fence::Fence,
    health::UNCONFIRMED_GRACE,
};

mod group;
mod restart;
mod status;

pub(crate) use group::{Group, Member};
pub use restart::{Policy, Track};
pub use status::phase;
pub(crate) use status::{instance_status, task_facts};

/// How long after a kill another one is sent.
pub(crate) const KILL_AGAIN: Duration = Duration::from_secs(1);

/// An instance as the agent knows it.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// The driver's last observation; `None` if the driver has no record of it.
    pub instance: Option<Instance>,
    /// The agent's in-memory state for it.
    pub track: Track,
}

impl Seen {
    /// `CONV-3` Whether it may be running: an action in progress can be a start, and an unknown state does not mean
    /// gone.
    pub(crate) fn may_run(&self) -> bool {
        let process = self.instance.as_ref().map(|one| &one.process);
        self.track.busy
            || self.track.unknown.is_some()
            || matches!(process, Some(Process::Running { .. }))
    }

    /// Notes that its state is unknown. A run that this agent has not seen yet gets no grace.
    pub(crate) fn set_unknown(&mut self, problem: Problem, now: Duration) {
        let grace = if self.instance.is_some() { UNCONFIRMED_GRACE } else { Duration::ZERO };
        let healthy_until = self.track.unknown.take().map_or(now + grace, |(_, until)| until);
        self.track.unknown = Some((problem, healthy_until));
    }

    /// Whether the current run is to be replaced, or was, because it stayed unhealthy.
    pub(crate) fn is_unhealthy_run(&self) -> bool {
        let marked = self.instance.as_ref().zip(self.track.unhealthy.as_ref());
        marked.is_some_and(|(instance, (run, _))| instance.run == *run)
    }
}

/// All that the agent knows, by instance id.
pub type Observed = BTreeMap<String, Seen>;

/// Why an instance is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The NodeSpec does not have it any more.
    Removed,
    /// It is wanted offline.
    Offline,
    /// It is to be started from another revision.
    Replaced,
    /// It runs under a fence that was superseded.
    Fenced,
    /// A stop was begun before the agent was restarted.
    Resumed,
    /// It has failed its health check for `restartAfter`.
    Unhealthy,
}

/// One step. Steps of different instances do not depend on each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Ask it to stop.
    Stop {
        /// The instance.
        id: String,
        /// With which signal.
        signal: SignalName,
        /// How long it may take.
        grace: Duration,
        /// Why.
        reason: StopReason,
    },
    /// Kill it, because its grace period is over.
    Kill {
        /// The instance.
        id: String,
    },
    /// Forget it and its files.
    Remove {
        /// The instance.
        id: String,
    },
    /// Start it.
    Start {
        /// The instance.
        id: String,
        /// The number of the run.
        run: u32,
    },
    /// Do nothing before `until`.
    Wait {
        /// The instance.
        id: String,
        /// Monotonic time.
        until: Duration,
    },
    /// This node cannot run the spec.
    Refuse {
        /// The instance.
        id: String,
        /// Why.
        problem: Problem,
    },
}

impl Action {
    /// The instance that it is about.
    #[must_use]
    pub fn id(&self) -> &str {
        match self {
            Self::Stop { id, .. }
            | Self::Kill { id }
            | Self::Remove { id }
            | Self::Start { id, .. }
            | Self::Wait { id, .. }
            | Self::Refuse { id, .. } => id,
        }
    }

    /// The execution order: actions that release resources come before those that acquire them.
    pub(crate) fn rank(&self) -> u8 {
        match self {
            Self::Kill { .. } => 0,
            Self::Stop { .. } => 1,
            Self::Remove { .. } => 2,
            Self::Start { .. } => 3,
            Self::Wait { .. } => 4,
            Self::Refuse { .. } => 5,
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stop { id, signal, grace, reason } => write!(
                f,
                "stop    {id}  ({}; {signal:?}, then kill after {} ms)",
                match reason {
                    StopReason::Removed => "no longer assigned to this node",
                    StopReason::Offline => "desired state is offline",
                    StopReason::Replaced => "replaced by another revision",
                    StopReason::Fenced => "its fence was superseded",
                    StopReason::Resumed => "already stopping",
                    StopReason::Unhealthy => "it stayed unhealthy",
                },
                grace.as_millis()
            ),
            Self::Kill { id } => write!(f, "kill    {id}  (grace period expired)"),
            Self::Remove { id } => write!(f, "remove  {id}  (exited and no longer assigned)"),
            Self::Start { id, run } => write!(f, "start   {id}  (run {run})"),
            Self::Wait { id, .. } => write!(f, "wait    {id}  (back-off or grace period)"),
            Self::Refuse { id, problem } => write!(f, "refuse  {id}  ({problem})"),
        }
    }
}

/// What to do now, in order. Instances with an action under way are left alone.
#[must_use]
pub fn plan(spec: Option<&NodeSpec>, observed: &Observed, now: Duration) -> Vec<Action> {
    let Some(spec) = spec else { return Vec::new() };
    let wanted: BTreeMap<&str, &InstanceSpec> =
        spec.instances.iter().map(|instance| (instance.id.as_str(), instance)).collect();
    let mut actions = Vec::new();
    for (id, seen) in observed.iter().filter(|(id, _)| !wanted.contains_key(id.as_str())) {
        actions.extend(plan_one(id, None, seen, now));
    }
    let nothing = Seen::default();
    for (id, instance) in wanted {
        let seen = observed.get(id).unwrap_or(&nothing);
        let instance = Some(instance).filter(|instance| !is_forgotten(spec, instance, seen));
        actions.extend(plan_one(id, instance, seen, now));
    }
    actions.sort_by_key(Action::rank);
    actions
}

/// Whether the run belongs to a placement that the cluster forgot when it was restored from an older backup. Such a run
/// is removed, so that the instance can start under the fence that the backup has.
pub(crate) fn is_forgotten(node: &NodeSpec, spec: &InstanceSpec, seen: &Seen) -> bool {
    seen.instance.as_ref().is_some_and(|run| {
        Fence::of(spec.fence.as_ref()) < run.fence
            && run.fence.epoch < Fence::of(node.fence.as_ref()).epoch
    })
}

/// What to do now for one instance. `spec` is `None` when the NodeSpec does not name it.
pub(crate) fn plan_one(
    id: &str,
    spec: Option<&InstanceSpec>,
    seen: &Seen,
    now: Duration,
) -> Option<Action> {
    match spec {
        _ if seen.track.busy => None,
        Some(spec) => wanted_one(spec, seen, now),
        None => unwanted(id, seen, now),
    }
}

fn unwanted(id: &str, seen: &Seen, now: Duration) -> Option<Action> {
    let instance = seen.instance.as_ref()?;
    match instance.process {
        Process::Running { .. } if planted::is(Defect::ReplacedKept) => None,
        Process::Running { .. } => Some(stop(instance, seen, StopReason::Removed, now)),
        Process::Prepared | Process::Ended(_) => match seen.track.next_try {
            // The last try to remove it failed.
            Some(until) if until > now => Some(Action::Wait { id: id.to_owned(), until }),
            _ => Some(Action::Remove { id: id.to_owned() }),
        },
    }
}

fn wanted_one(spec: &InstanceSpec, seen: &Seen, now: Duration) -> Option<Action> {
    let up = spec.wanted() != Wanted::Offline;
    let Some(instance) = &seen.instance else {
        return up.then(|| start(spec, seen, 1, now));
    };
    let (have, want) = (instance.fence, Fence::of(spec.fence.as_ref()));
    if want < have {
        let message =
            format!("its fence {want} is below {have}, the fence that it was started with");
        return Some(Action::Refuse {
            id: spec.id.clone(),
            problem: Problem::new("FENCED", message),
        });
    }
    let same = instance.spec_version == spec.spec_version;
    match &instance.process {
        Process::Running { .. } if !up => Some(stop(instance, seen, StopReason::Offline, now)),
        Process::Running { .. } if want > have => {
            Some(stop(instance, seen, StopReason::Fenced, now))
        }
        Process::Running { .. } if !same => Some(stop(instance, seen, StopReason::Replaced, now)),
        Process::Running { .. } if seen.is_unhealthy_run() => {
            Some(stop(instance, seen, StopReason::Unhealthy, now))
        }
        Process::Running { .. } => {
            // A stop cannot be cancelled. A new run starts once it completes.
            instance.stop_asked.map(|_| stop(instance, seen, StopReason::Resumed, now))
        }
        Process::Prepared | Process::Ended(_) if !up => None,
        Process::Prepared => Some(start(spec, seen, instance.run + 1, now)),
        Process::Ended(end) => {
            let again = !same
                || want > have
                || (instance.stop_asked.is_some() && !runs_once(spec))
                || Policy::after(spec, instance.restarts).restarts(end);
            again.then(|| start(spec, seen, instance.run + 1, now))
        }
    }
}

fn start(spec: &InstanceSpec, seen: &Seen, run: u32, now: Duration) -> Action {
    let id = spec.id.clone();
    match seen.track.next_try {
        Some(until) if until > now => Action::Wait { id, until },
        _ => Action::Start { id, run },
    }
}

fn stop(instance: &Instance, seen: &Seen, reason: StopReason, now: Duration) -> Action {
    let id = instance.id.clone();
    match (instance.stop_asked, seen.track.kill_at) {
        (Some(_), Some(at)) if now >= at => Action::Kill { id },
        (Some(_), Some(until)) => Action::Wait { id, until },
        // The stop is new, or was requested before the agent restarted. The grace period starts again.
        _ => match seen.track.next_try {
            Some(until) if until > now => Action::Wait { id, until },
            _ => Action::Stop {
                id,
                signal: instance.stop_signal,
                grace: instance.stop_grace,
                reason,
            },
        },
    }
}

#[cfg(test)]
mod tests;
