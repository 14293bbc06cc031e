//! Applies the host configuration of the node's pool.
//!
//! # Invariants
//! - `HOST-1` An agent applies only the kinds of settings that its own configuration allows.
//! - `HOST-2` The earlier state of a setting is on disk before the setting is changed, and is put back when the setting
//!   is removed.
//! - `HOST-3` No instance starts before the node has tried its current configuration, also after a reboot.
//! - `HOST-4` A change after which the node cannot open a new connection to a replica, or is not heard, is undone.
//! - `HOST-7` A change of the agent's own unit counts as applied only after the agent has restarted with it and connected.
//!   Otherwise it is undone before the node counts as lost.

mod files;
mod guard;
mod journal;
mod keeper;
mod machine;
mod pass;
#[cfg(test)]
mod tests;

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::select;
use palisade_node_config::{
    Capability,
    host::{self, Assigned},
    section,
};
use tokio::sync::Notify;

use self::{keeper::Host, machine::Machine};
use super::{Agent, Hooks};
use crate::{
    config::Config,
    driver::{Problem, boot_id_or_empty},
    engine::{Assignment, Feature, Handle, Hook, Launch},
    port::Rt,
    sections,
    system::lock,
};

/// The error of a start that must wait.
const AWAITED: &str = "HOST_CONFIG_AWAITED";
const START_PAUSE: Duration = Duration::from_millis(250);
/// How often it checks whether a change of its own unit has worked.
const UNDECIDED_PAUSE: Duration = Duration::from_secs(1);
/// How often it looks for drift, and tries again what has failed.
const CHECK_EVERY: Duration = Duration::from_secs(15);

#[derive(Default)]
struct Status {
    /// Absent until the node has a spec.
    wanted: Option<Assigned>,
    /// The revision of the last pass that has ended.
    tried: Option<u64>,
    conditions: Vec<Problem>,
}

#[derive(Default)]
struct Follower {
    status: Mutex<Status>,
    changed: Notify,
}

pub(super) fn capabilities(config: &Config) -> Vec<Capability> {
    let all = host::KINDS.into_iter().zip(host::ALLOWED);
    all.filter(|one| config.allows_host_config(one.0)).map(|one| one.1).collect()
}

pub(super) fn open(agent: &mut Agent) -> Hooks {
    let allowed = host::KINDS.into_iter().filter(|kind| agent.config.allows_host_config(kind));
    let dir = agent.config.data_dir.join("host-config");
    let host = Host::new(Machine::real(agent), dir, allowed.collect(), boot_id_or_empty());
    let follower = Arc::new(Follower::default());
    agent.tasks.push(Box::pin(follower.clone().run(agent.rt.clone(), host, agent.engine.clone())));
    Some(follower)
}

impl Follower {
    async fn run(self: Arc<Self>, rt: Rt, mut host: Host, engine: Handle) {
        loop {
            let wanted = lock(&self.status).wanted.clone();
            let mut is_idle = true;
            if let Some(wanted) = wanted {
                let Some(conditions) = host.tend(&wanted, rt.now()).await else {
                    rt.sleep(UNDECIDED_PAUSE).await;
                    continue;
                };
                is_idle = conditions.is_empty();
                let before = {
                    let mut status = lock(&self.status);
                    status.tried = Some(wanted.revision);
                    std::mem::replace(&mut status.conditions, conditions.clone())
                };
                if before != conditions {
                    engine.conditions_changed().await;
                }
            }
            match is_idle {
                true => self.changed.notified().await,
                false => _ = select(pin!(self.changed.notified()), rt.sleep(CHECK_EVERY)).await,
            }
        }
    }
}

impl Feature for Follower {
    fn follow(&self, node: &Assignment<'_>) {
        if node.is_suspended {
            return;
        }
        match sections::read::<section::Host>(node.spec) {
            Ok(wanted) => {
                let wanted = Some(wanted.unwrap_or_default());
                if std::mem::replace(&mut lock(&self.status).wanted, wanted.clone()) != wanted {
                    self.changed.notify_one();
                }
            }
            Err(error) => tracing::error!(%error, "cannot read the host configuration"),
        }
    }

    fn start(&self, launch: Launch) -> Hook<'_> {
        let status = lock(&self.status);
        let wanted = status.wanted.as_ref().filter(|wanted| !wanted.settings.is_empty());
        if wanted.is_none_or(|wanted| status.tried == Some(wanted.revision)) {
            return launch.proceed();
        }
        Box::pin(async { Err(Problem::new(AWAITED, "waiting for the node's host configuration")) })
    }

    fn retry_after(&self, code: &str) -> Option<Duration> {
        (code == AWAITED).then_some(START_PAUSE)
    }

    fn conditions(&self) -> Vec<Problem> {
        lock(&self.status).conditions.clone()
    }
}
