//! Runs a container's `postStart` and `preStop` hooks, and copies their output to its log.
//!
//! A hook leaves the record when it has succeeded. So an agent that restarts repeats only the one that was running.

use std::{sync::Arc, time::Duration};

use bollard::models::ExecConfig;
use palisade_node_config::container::{HOOK_FAILED, LifecycleHook};
use tokio::time::{sleep, timeout};

use super::{
    ENGINE_UNAVAILABLE, Inner,
    logs::Copier,
    record::{Entry, Record},
};
use crate::driver::{Problem, SignalName};

const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Stage {
    PostStart,
    PreStop,
}

impl Stage {
    fn name(self) -> &'static str {
        match self {
            Self::PostStart => "postStart",
            Self::PreStop => "preStop",
        }
    }

    fn remaining(self, record: &mut Record) -> &mut Vec<LifecycleHook> {
        match self {
            Self::PostStart => &mut record.post_start,
            Self::PreStop => &mut record.pre_stop,
        }
    }
}

async fn stop_asked(entry: &Entry) {
    entry.until(|| entry.read(|record| record.stop_asked_ms.is_some())).await;
}

/// Runs as a task of its own, because a write that is cancelled could overtake a later one.
async fn save(entry: Arc<Entry>) {
    if let Err(problem) = entry.store(|_| {}).await {
        tracing::warn!(%problem, "cannot record that a hook has run");
    }
}

impl Inner {
    /// Runs the hooks of the current run, each at its time. A stop cancels those of the start.
    pub(super) async fn run_hooks(self: &Arc<Self>, entry: &Arc<Entry>, log: &Copier) {
        let starting = Box::pin(self.after_start(entry, log));
        futures::future::select(Box::pin(stop_asked(entry)), starting).await;

        if entry.read(|record| !record.pre_stop.is_empty()) {
            stop_asked(entry).await;
            self.before_stop(entry, log).await;
        }
    }

    async fn after_start(self: &Arc<Self>, entry: &Arc<Entry>, log: &Copier) {
        entry.until(|| entry.read(|record| record.pid != 0)).await;
        let Err(problem) = self.run_stage(Stage::PostStart, entry, log).await else { return };

        entry.update(|record| {
            record.hook_failure = Some(problem);
            record.killed = true;
        });
        self.deliver(entry, SignalName::Kill).await;
    }

    /// The hooks get half of the grace period, so that one which hangs leaves the program time to stop cleanly.
    async fn before_stop(self: &Arc<Self>, entry: &Arc<Entry>, log: &Copier) {
        let limit_ms = entry.read(|record| record.stop_asked_ms).unwrap_or(0) / 2;
        let hooks = self.run_stage(Stage::PreStop, entry, log);
        let failure = match timeout(Duration::from_millis(limit_ms), hooks).await {
            Ok(result) => result.err().map(|problem| problem.message),
            Err(_) => Some("the preStop hooks took more than half of the grace period".to_owned()),
        };
        if let Some(failure) = failure {
            let instance = entry.read(|record| record.id.clone());
            tracing::warn!(%instance, %failure, "stopping a container although its hooks failed");
            log.append(true, format!("[{failure}]\n").into_bytes()).await;
        }

        entry.update(|record| record.pre_stop.clear());
        let signal = entry.read(|record| record.stop_signal);
        self.deliver(entry, signal).await;
    }

    /// Runs hooks in order until one fails. `DOCKER-2`: an engine that cannot be reached fails none.
    async fn run_stage(
        self: &Arc<Self>,
        stage: Stage,
        entry: &Arc<Entry>,
        log: &Copier,
    ) -> Result<(), Problem> {
        loop {
            let mut record = entry.get();
            let hooks = std::mem::take(stage.remaining(&mut record));
            let Some((hook, rest)) = hooks.split_first() else { return Ok(()) };

            match self.clone().exec_with(record.id, exec_config(hook), Some(log.clone())).await {
                Ok((0, _)) => {
                    entry.update(|record| *stage.remaining(record) = rest.to_vec());
                    self.spawn(save(entry.clone()));
                }
                Ok((code, _)) => return Err(failed(stage, hook, &format!("status {code}"))),
                Err(problem) if problem.code == ENGINE_UNAVAILABLE => sleep(RETRY_PAUSE).await,
                Err(problem) => return Err(failed(stage, hook, &problem.message)),
            }
        }
    }

    /// Repeats a signal until the engine takes it.
    async fn deliver(&self, entry: &Entry, signal: SignalName) {
        while let Err(problem) = self.signal(entry, signal).await {
            tracing::warn!(%problem, "cannot signal a container after its hooks");
            sleep(RETRY_PAUSE).await;
            self.connected().await;
        }
    }
}

/// `SEC-12` It ends up in the record, so it has none of the hook's output.
fn failed(stage: Stage, hook: &LifecycleHook, why: &str) -> Problem {
    let program = hook.command.first().map_or("", String::as_str);
    Problem::new(HOOK_FAILED, format!("the {} hook `{program:.100}` failed: {why}", stage.name()))
}

fn exec_config(hook: &LifecycleHook) -> ExecConfig {
    ExecConfig {
        cmd: Some(hook.command.clone()),
        user: hook.user.clone(),
        working_dir: hook.working_dir.clone(),
        env: Some(hook.env.iter().map(|(name, value)| format!("{name}={value}")).collect()),
        privileged: Some(hook.privileged),
        ..ExecConfig::default()
    }
}
