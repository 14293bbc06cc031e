//! How an app is, as every client shows it. Its record's `state` only says how its newest deploy has ended.

use palisade_contract::{Open, node::Wanted};
use palisade_workloads::{WorkloadCondition, apps::Observed};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    records::State,
    responses::{AppRecord, AppState},
};

/// How an app is, in a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppOverallState")]
pub enum OverallState {
    /// A deploy is running.
    Deploying,
    /// Its workloads are as they should be.
    Running,
    /// A workload is missing or has a problem.
    Degraded,
    /// A service keeps crashing, even if it runs at this moment.
    CrashLoop,
    /// A user has stopped some of its services.
    PartlyStopped,
    /// All its services are stopped, are scaled to 0, or have exited.
    Stopped,
    /// Its last deploy or its removal has failed. What ran before may still serve.
    Failed,
    /// Its last deploy or its removal was cancelled, and has left changes.
    Cancelled,
    /// It is being removed.
    Removing,
    /// It was removed, and only its volumes are left.
    Down,
}

impl From<AppState> for OverallState {
    fn from(state: AppState) -> Self {
        match state {
            AppState::Deploying => Self::Deploying,
            AppState::Running => Self::Running,
            AppState::Degraded => Self::Degraded,
            AppState::Failed => Self::Failed,
            AppState::Removing => Self::Removing,
            AppState::Down => Self::Down,
        }
    }
}

/// How an app is.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppOverallCondition")]
pub struct Condition {
    /// The word for it.
    pub state: Open<OverallState>,
    /// The number of its newest deploy, or of the one to which a cancel has returned it.
    pub version: u64,
    /// What it is doing, or what is wrong. Empty if there is nothing to say.
    pub message: String,
}

impl AppRecord {
    /// Its condition, or its own state if the record has none.
    #[must_use]
    pub fn condition(&self) -> Condition {
        self.condition.clone().unwrap_or_else(|| Condition {
            state: self.state.map(OverallState::from),
            version: self.version,
            message: self.message.clone(),
        })
    }
}

fn service(workload: &Observed) -> &str {
    workload.spec.app.as_ref().map_or(&workload.spec.name, |app| &app.service)
}

fn is_stopped(workload: &Observed) -> bool {
    workload.status.condition() == WorkloadCondition::Stopped
}

fn was_stopped_by_user(workload: &Observed) -> bool {
    is_stopped(workload) && (workload.spec.wanted == Wanted::Offline || workload.stopped > 0)
}

/// The condition of an app that has these workloads.
pub(crate) fn of(app: &AppRecord, workloads: &[Observed]) -> Condition {
    let mut condition = app.condition();
    let has_failed = app.state == AppState::Failed;
    let is_parked = workloads.iter().all(is_stopped) && workloads.iter().any(was_stopped_by_user);

    if let Some(restored) = &app.restored {
        condition.state = restored.state.map(OverallState::from);
        condition.version = restored.version;
        condition.message = format!("deploy {}: {}", app.version, app.message);
    } else if has_failed && is_parked {
        condition.state = OverallState::Stopped.into();
        condition.message = format!("deploy {}: {}", app.version, app.message);
    } else if app.deploy.state == State::Cancelled {
        condition.state = OverallState::Cancelled.into();
    }

    if matches!(condition.state.known(), Some(OverallState::Running | OverallState::Degraded)) {
        condition.judge(workloads);
    }
    condition
}

impl Condition {
    /// Corrects what the last deploy says by how the workloads are.
    fn judge(&mut self, workloads: &[Observed]) {
        let loops =
            |workload: &Observed| workload.status.condition() == WorkloadCondition::CrashLoop;
        let stopped = workloads.iter().filter(|workload| was_stopped_by_user(workload));
        let stopped = Vec::from_iter(stopped.map(service));

        if workloads.iter().any(loops) {
            self.state = OverallState::CrashLoop.into();
        } else if self.state == OverallState::Running {
            if !workloads.is_empty() && workloads.iter().all(is_stopped) {
                self.state = OverallState::Stopped.into();
            } else if !stopped.is_empty() {
                self.state = OverallState::PartlyStopped.into();
                self.remark(&format!("stopped: {}", stopped.join(", ")));
            }
        }

        for workload in workloads {
            if loops(workload) || !workload.status.replaced_secrets.is_empty() {
                self.remark(&format!("{}: {}", service(workload), workload.status.message));
            }
        }
    }

    /// Adds a clause to the message, unless that has it.
    fn remark(&mut self, clause: &str) {
        if !self.message.contains(clause) {
            let separator = if self.message.is_empty() { "" } else { "; " };
            self.message.extend([separator, clause]);
        }
    }
}
