//! What features can ask of the engine, and report through it.

use std::{sync::MutexGuard, time::Duration};

use palisade_proto::agent::{Condition, InstanceSpec, InstanceStatus, SecretUse};
use tokio::sync::oneshot;

use super::{Engine, Handle, Input, Run, driver_name};
use crate::{
    driver::{Process, SecretValue},
    system::lock,
};

/// An instance of the spec.
pub(crate) struct Listed {
    pub name: String,
    pub workload: String,
    pub driver: String,
    pub memory_limit_bytes: u64,
    pub is_running: bool,
    pub status: InstanceStatus,
}

impl Listed {
    pub(crate) fn run(&self) -> Run {
        (self.status.pid, self.status.started_at_ms)
    }
}

/// What the metrics show of the session with the control plane.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SessionStats {
    pub is_open: bool,
    pub opened: u64,
    /// When the node's certificate expires, in Unix seconds.
    pub certificate_ends_s: Option<i64>,
}

impl Handle {
    /// The instances of the spec; none when the engine has ended.
    pub(crate) async fn instances(&self) -> Vec<Listed> {
        let (answer, wait) = oneshot::channel();
        let _ = self.inputs.send(Input::List(answer)).await;
        wait.await.unwrap_or_default()
    }

    /// Reports a condition of the node, or clears it.
    pub(crate) async fn set_condition(&self, code: &'static str, message: Option<String>) {
        let _ = self.inputs.send(Input::Condition(code, message)).await;
    }

    /// The value of a secret that the spec names, or why it is not here.
    pub(crate) async fn secret_value(&self, secret: SecretUse) -> Result<SecretValue, String> {
        let (answer, wait) = oneshot::channel();
        let _ = self.inputs.send(Input::SecretValue(secret, answer)).await;
        wait.await.unwrap_or_else(|_| Err("the agent is stopping".to_owned()))
    }

    pub(crate) fn session_stats(&self) -> MutexGuard<'_, SessionStats> {
        lock(&self.session_stats)
    }

    /// Makes the engine report its features' conditions again.
    pub(crate) async fn conditions_changed(&self) {
        let _ = self.inputs.send(Input::ConditionsChanged).await;
    }
}

impl Engine {
    pub(super) fn list(&self, now: Duration) -> Vec<Listed> {
        let listed = |spec: &InstanceSpec| {
            let process = self.observed.get(&spec.id)?.instance.as_ref().map(|one| &one.process);
            Some(Listed {
                name: spec.name.clone(),
                workload: spec.workload.clone(),
                driver: driver_name(spec),
                memory_limit_bytes: spec.resources.as_ref().map_or(0, |all| all.memory_limit_bytes),
                is_running: matches!(process, Some(Process::Running { .. })),
                status: self.status_of(&spec.id, now)?,
            })
        };
        let is_task =
            |spec: &&InstanceSpec| !spec.id.ends_with(palisade_node_config::instance::NETWORK);
        self.spec
            .iter()
            .flat_map(|spec| &spec.instances)
            .filter(is_task)
            .filter_map(listed)
            .collect()
    }

    pub(super) fn set_condition(&mut self, code: &str, message: Option<String>) {
        let condition =
            message.map(|message| Condition { code: code.to_owned(), message, next_try_in_ms: 0 });
        if self.conditions.remove(code) != condition {
            self.reporter.changed();
        }
        self.conditions.extend(condition.map(|condition| (code.to_owned(), condition)));
    }
}
