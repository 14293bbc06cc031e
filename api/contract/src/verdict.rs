//! Whether a workload has reached a goal: the response of `workloads.verdict`.
//!
//! The workloads module judges. Commands and jobs decide only how long they wait for each [`Reason`].

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Open, node::InstancePhase};

/// How long to wait for [`Reason::NetworkBroken`] to pass. Nodes probe each other every 10 seconds.
pub const NETWORK_PATIENCE_MS: u64 = 20_000;

/// What a workload is expected to reach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "WorkloadGoal")]
#[non_exhaustive]
pub enum Goal {
    /// Its instances have been started, or it is ready.
    Started,
    /// It runs at its size, its routes and their protections are in force, and its network is not known to be broken.
    /// A workload that should be stopped is ready when it has stopped.
    #[default]
    Ready,
    /// It runs and is ready, and the instances that it no longer needs are gone.
    Settled,
    /// It is settled, and each instance has followed the latest restart.
    Restarted,
    /// No instance runs.
    Stopped,
    /// It no longer exists, so that the call fails with `NOT_FOUND`.
    Gone,
}

/// Whether the goal is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "VerdictState")]
#[non_exhaustive]
pub enum State {
    /// It is reached.
    Done,
    /// It may still be reached.
    Waiting,
    /// It will not be reached without another change.
    Failed,
}

/// Why a verdict has its state. Later releases may add reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "VerdictReason")]
#[non_exhaustive]
pub enum Reason {
    /// Done.
    Reached,
    /// Done, but a user has stopped some instances.
    InstancesStopped,
    /// Done, but a route leads to no instance, and no router is expected to confirm it.
    RouteEmpty,
    /// Failed: the workload is being removed.
    Removed,
    /// Failed: another version has taken its place.
    Superseded,
    /// Failed: its rollout has halted.
    Halted,
    /// Failed: its rollout has halted, because no node has the capacity for a new instance.
    HaltedForCapacity,
    /// Failed: the version was reverted.
    Reverted,
    /// Failed: an instance has failed and is not restarted.
    Ended,
    /// Failed: the ingress has given up on an instance.
    Unreachable,
    /// Failed: its data is not kept as its `failover` says.
    FailoverUnmet,
    /// A volume is being converted to or from failover.
    Converting,
    /// Instances that were down, or that were asked to restart, are starting again.
    Restarting,
    /// An instance has a problem that does not decide the result, as during a rollout.
    Stalled,
    /// An instance is unhealthy or out of reach.
    Degraded,
    /// An instance has crashed, and will be restarted.
    Crashed,
    /// An instance keeps crashing.
    CrashLoop,
    /// An instance cannot start.
    CannotStart,
    /// An instance fits on no node.
    NoRoom,
    /// No node can take the next instance of the rollout.
    Blocked,
    /// Instances are being preempted, or the pool is adding nodes.
    AwaitingCapacity,
    /// With `mode: perNode`, no node matches.
    NoNode,
    /// The rollout is paused.
    Paused,
    /// The canaries are healthy and wait for promotion.
    AwaitingPromotion,
    /// Instances are missing because of a halted rollout, which the caller did not ask about.
    HeldBack,
    /// The rollout has halted, and the last good version is starting again.
    GoingBack,
    /// The version is being reverted.
    Reverting,
    /// The version is being reverted, and the earlier one has a problem too.
    RevertStalled,
    /// An instance does not have its new CPU or memory yet.
    Resizing,
    /// An instance cannot get its new CPU or memory.
    ResizeFailed,
    /// A router has not confirmed an instance, a route or a protection.
    RoutesPending,
    /// A router cannot connect to an instance, or cannot listen for a route.
    RoutesBroken,
    /// A node is still joining the cluster network.
    NetworkPending,
    /// The cluster network does not work between its nodes, or those of its app.
    NetworkBroken,
    /// Instances are starting or stopping.
    #[serde(other)]
    Progressing,
}

/// Whether a workload has reached a goal, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "WorkloadVerdict")]
#[non_exhaustive]
pub struct Verdict {
    /// Whether the goal is reached.
    pub state: Open<State>,
    /// Why. Programs decide by this and the state; the texts are for people, and may change.
    pub reason: Reason,
    /// What is wrong, or what the workload waits for. Empty if nothing is.
    pub message: String,
    /// A line of progress, which starts with the workload's name.
    pub summary: String,
    /// A number that rises as instances start and become healthy.
    pub progress: u64,
    /// What to tell a user who gives up now. Absent if the summary says it all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub explanation: Option<Explanation>,
    /// The instance whose log may explain a failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspect: Option<Suspect>,
    /// Warnings, and the URLs of its routes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remarks: Vec<String>,
    /// Once it is done, a line for each instance that was updated in place to the version.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub downtimes: Vec<String>,
}

impl Verdict {
    /// A verdict with the state that follows from its reason.
    #[must_use]
    pub fn new(reason: Reason, summary: String) -> Self {
        let state = match reason {
            Reason::Reached | Reason::InstancesStopped | Reason::RouteEmpty => State::Done,
            Reason::Removed
            | Reason::Superseded
            | Reason::Halted
            | Reason::HaltedForCapacity
            | Reason::Reverted
            | Reason::Ended
            | Reason::FailoverUnmet
            | Reason::Unreachable => State::Failed,
            _ => State::Waiting,
        };
        Self {
            state: state.into(),
            reason,
            message: String::new(),
            summary,
            progress: 0,
            explanation: None,
            suspect: None,
            remarks: Vec::new(),
            downtimes: Vec::new(),
        }
    }

    /// Adds an explanation.
    #[must_use]
    pub fn explained(self, detail: String, notes: Vec<String>, hint: String) -> Self {
        Self { explanation: Some(Explanation { detail, notes, hint }), ..self }
    }
}

/// A problem, as a command reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "VerdictExplanation")]
#[non_exhaustive]
pub struct Explanation {
    /// What happened, in one sentence.
    pub detail: String,
    /// The reasons, by instance or by node.
    pub notes: Vec<String>,
    /// What to do.
    pub hint: String,
}

/// An instance whose log may explain a failure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "VerdictSuspect")]
#[non_exhaustive]
pub struct Suspect {
    /// Its ID.
    pub id: String,
    /// Its phase. Null if it has been removed.
    pub phase: Option<Open<InstancePhase>>,
    /// How often it was restarted.
    pub restarts: u32,
}
