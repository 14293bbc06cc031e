//! Instances with `stop_after_ms` run only while the agent is in contact with the control plane.
//!
//! The engine stops them gracefully. Their [watchdogs](crate::watchdog) kill them when the grace period is over, whatever
//! has become of the agent.

use std::{sync::Arc, time::Duration};

use palisade_proto::agent::{InstanceSpec, Wanted};

use super::{Engine, Handle, Input, driver_name};
use crate::{
    driver::{Problem, Process, Target},
    watchdog::Watchdogs,
};

pub(super) struct Contact {
    /// When the engine started. Until its first contact it starts no such instance, and counts from here for those that
    /// run. Their watchdogs still have the deadlines of the agent before it.
    opened: Duration,
    /// When the last confirmed heartbeat was sent, and how long before that the control plane had a quorum.
    last: Option<(Duration, Duration)>,
    pub(super) watchdogs: Option<Arc<dyn Watchdogs>>,
}

impl Contact {
    pub(super) fn new(now: Duration) -> Self {
        Self { opened: now, last: None, watchdogs: None }
    }

    /// When an instance is to stop, if it has such a time.
    pub(super) fn ends_at(&self, spec: &InstanceSpec) -> Option<Duration> {
        let (sent, age) = self.last.unwrap_or((self.opened, Duration::ZERO));
        let after = Duration::from_millis(spec.stop_after_ms);
        (!after.is_zero()).then(|| sent.saturating_add(after).saturating_sub(age))
    }

    /// Whether this agent has been in contact.
    pub(super) fn is_confirmed(&self) -> bool {
        self.last.is_some()
    }

    pub(super) fn forget(&self, id: &str) {
        self.watchdogs.iter().for_each(|watchdogs| watchdogs.disarm(id));
    }
}

impl Handle {
    /// The control plane has confirmed a heartbeat that was sent at `sent`, and had a quorum `age` before it answered.
    pub async fn contact(&self, sent: Duration, age: Duration) {
        let _ = self.inputs.send(Input::Contact(sent, age)).await;
    }
}

impl Engine {
    /// Lets it start instances with `stop_after_ms`, or whose volume has a standby. Without this it refuses them.
    #[must_use]
    pub fn with_watchdogs(mut self, watchdogs: Arc<dyn Watchdogs>) -> Self {
        self.contact.watchdogs = Some(watchdogs);
        self.release_watchdogs();
        self
    }

    pub(super) fn in_contact(&mut self, sent: Duration, age: Duration) {
        if self.contact.last.is_some_and(|(before, older)| before + age > sent + older) {
            return;
        }
        self.contact.last = Some((sent, age));
        let instances = self.spec.iter().flat_map(|spec| &spec.instances);
        for spec in instances.filter(|spec| spec.stop_after_ms > 0) {
            if self.leases.are_granted(&spec.id)
                && let Err(problem) = self.arm(spec)
            {
                tracing::error!(instance = spec.id, %problem, "cannot move the watchdog's deadline");
            }
            self.agenda.now(&spec.id);
        }
    }

    /// `AGENT-4`, `STANDBY-1`: sets a task's watchdog to the earlier of its deadlines, if it has any.
    pub(super) fn arm(&self, spec: &InstanceSpec) -> Result<(), Problem> {
        let ends_at = self.contact.ends_at(spec);
        let grace = Duration::from_millis(spec.stop_grace_ms);
        let deadlines =
            [ends_at.map(|at| at.saturating_add(grace)), self.leases.kills_at(&spec.id)];
        let Some(deadline) = deadlines.into_iter().flatten().min() else { return Ok(()) };
        let driver = self.parts.drivers.get(&driver_name(spec));
        self.arm_until(&spec.id, driver.and_then(|driver| driver.kill_target(spec)), deadline)
    }

    pub(super) fn arm_until(
        &self,
        id: &str,
        target: Option<Target>,
        deadline: Duration,
    ) -> Result<(), Problem> {
        let Some((watchdogs, target)) = self.contact.watchdogs.as_ref().zip(target) else {
            let why = "its driver does not support disconnect.stopAfter or failover";
            return Err(Problem::new("UNSUPPORTED", why));
        };
        watchdogs.arm(id, target, &|| deadline.saturating_sub(self.parts.rt.now()))
    }

    /// The spec to follow in place of an instance's own, while it may not run for lack of contact or of a lease.
    pub(super) fn cut_off(&self, id: &str, now: Duration) -> Option<InstanceSpec> {
        let spec = self.instance_spec(id)?;
        let offline = || InstanceSpec { wanted: Wanted::Offline.into(), ..spec.clone() };
        if self.outlives_lease(id, now) {
            return Some(offline());
        }

        let ends_at = self.contact.ends_at(spec)?;
        let instance = self.observed.get(id)?.instance.as_ref();
        let runs = instance.is_some_and(|one| matches!(one.process, Process::Running { .. }));
        (now >= ends_at || (self.contact.last.is_none() && !runs)).then(offline)
    }
}
