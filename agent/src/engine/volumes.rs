//! Keeps an instance from starting on a volume that the control plane doubts, or has not checked yet (`VOL-15`).
//!
//! The stored spec goes back in time with its disk, so it cannot tell that the volumes beside it are old. Each report of
//! volumes therefore names this start of the agent, and a spec that was computed after the report repeats that name.

use std::time::Duration;

use palisade_node_config::{
    disks::{AWAITED, CHECK_WAIT, CHECKED_LABEL, WAIT_LABEL},
    instance::instance_of,
};
use palisade_state::planted;

use super::{Engine, Handle};
use crate::driver::Problem;

/// Limits the wait for the check, so that a node without a control plane still starts its instances (`ENG-2`).
pub(super) struct VolumeCheck {
    wait_until: Duration,
    has_connected: bool,
}

impl VolumeCheck {
    pub(super) fn new(now: Duration) -> Self {
        Self { wait_until: now + CHECK_WAIT, has_connected: false }
    }

    /// The first session can bring a new spec before the volumes are reported, so the wait begins again.
    pub(super) fn connected(&mut self, now: Duration) {
        if !self.has_connected {
            self.has_connected = true;
            self.wait_until = now + CHECK_WAIT;
        }
    }
}

impl Handle {
    /// What names this start of the agent in its reports of volumes.
    #[must_use]
    pub fn incarnation(&self) -> &str {
        &self.incarnation
    }
}

impl Engine {
    /// Why a task must not start with its instance's volumes now, if it must not.
    pub(super) fn volume_wait(&self, id: &str, now: Duration) -> Option<Problem> {
        if let Some(problem) = self.leases.wait(id, now) {
            return Some(problem);
        }

        let spec = self.instance_spec(instance_of(id))?;
        // `VOL-12`: the control plane counts it as gone, so it may have moved the volumes.
        if let Some((newer, _)) = &self.unstored
            && spec.mounts.iter().any(|mount| !mount.volume.is_empty())
            && newer.instances.iter().all(|other| other.id != spec.id)
        {
            return Some(Problem::new(AWAITED, "it was removed, but the agent cannot save that"));
        }

        let labels = &spec.labels;
        if let Some(why) = labels.get(WAIT_LABEL) {
            return Some(Problem::new(AWAITED, why.clone()));
        }

        let is_checked = labels.get(CHECKED_LABEL)?.as_str() == self.handle.incarnation();
        if is_checked
            || now >= self.volume_check.wait_until
            || planted::named("stored-spec-trusted")
        {
            return None;
        }
        Some(Problem::new(AWAITED, "the agent has restarted, and its volumes are being checked"))
    }
}
