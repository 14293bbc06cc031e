//! Performs each action in its own task, and feeds the result back as an input.

use std::time::Duration;

use palisade_node_config::disks;

use super::{Engine, Hook, Input, devices, driver_name, observe::INSPECT_AGAIN};
use crate::{
    converge::{Action, KILL_AGAIN},
    driver::{Problem, SecretValue, SignalName, Start},
    mask::hide_parts,
};

/// The pause before a pending start is repeated.
pub(crate) const PENDING_PAUSE: Duration = Duration::from_millis(20);
/// The same for a start that waits for a volume, a host path or a device.
pub(crate) const VOLUME_PAUSE: Duration = Duration::from_millis(250);

impl Engine {
    /// Begins an action; its result arrives as [`Input::Done`].
    pub(super) fn perform(&mut self, action: Action, now: Duration) {
        match &action {
            Action::Wait { id, until } => return self.agenda.at(id, *until),
            Action::Refuse { id, problem } => return self.refuse(id, problem),
            _ => {}
        }
        let id = action.id().to_owned();
        let work = match self.work(&action, now) {
            Ok(work) => work,
            Err(problem) => {
                self.failed(&id, problem, now);
                return;
            }
        };
        if self.observed.get(&id).is_none_or(|seen| seen.track.pending.is_none()) {
            tracing::info!(%action, "acting");
        }
        self.observed.entry(id.clone()).or_default().track.busy = true;
        let inputs = self.handle.inputs.clone();
        let task = async move {
            let problem = work.await.err();
            let _ = inputs.send(Input::Done(id, problem)).await;
        };
        self.parts.rt.spawn("act on an instance", Box::pin(task));
    }

    fn work(&mut self, action: &Action, now: Duration) -> Result<Hook<'static>, Problem> {
        let id = action.id();
        if let (Action::Start { .. }, Some(spec)) = (action, self.instance_spec(id)) {
            // A new run uses the spec's driver, even if another driver ran the previous one.
            let name = driver_name(spec);
            self.driver_of.insert(id.to_owned(), name);
        }
        let driver = self.driver(id).ok_or_else(|| {
            let name = self.driver_of.get(id).map_or("", String::as_str);
            Problem::new("DRIVER_UNKNOWN", format!("this node has no driver `{name}`"))
        })?;
        match action {
            Action::Start { run, .. } => {
                let spec = self.instance_spec(id).cloned();
                let spec = spec.ok_or_else(|| {
                    Problem::new("NOT_WANTED", "the instance is not assigned to this node")
                })?;
                if let Some(problem) =
                    self.volume_wait(id, now).or_else(|| self.claim_devices(&spec))
                {
                    return Ok(Box::pin(async { Err(problem) }));
                }
                let before = self.observed.get(id).and_then(|seen| seen.instance.as_ref());
                let unhealthy = self.observed.get(id).is_some_and(|seen| seen.is_unhealthy_run());
                let restarts = match before {
                    Some(before) if before.spec_version == spec.spec_version => {
                        // A requested stop does not count as a restart, unless the health check caused it.
                        let by_itself = u32::from(before.stop_asked.is_none() || unhealthy);
                        before.restarts.saturating_add(by_itself)
                    }
                    _ => 0,
                };
                self.sizes.starts(&spec);
                let node = self.parts.node.clone();
                let secrets = self.secrets.of(&spec);
                self.handle.mask.starts(id, self.secrets.to_mask(&spec));
                self.start(driver, Start { spec, run: *run, restarts, node, secrets })
            }
            Action::Stop { signal, grace, .. } => {
                let (signal, grace) = match self.chosen_grace(id, now) {
                    Some(period) if period.is_zero() => (SignalName::Kill, period),
                    chosen => (*signal, chosen.unwrap_or(*grace)),
                };
                self.observed.entry(id.to_owned()).or_default().track.kill_at = Some(now + grace);
                Ok(driver.stop(id, signal, grace))
            }
            Action::Kill { .. } => {
                let again = now + KILL_AGAIN;
                self.observed.entry(id.to_owned()).or_default().track.kill_at = Some(again);
                Ok(driver.kill(id))
            }
            Action::Remove { .. } => {
                let last = self.observed.get(id).and_then(|seen| seen.instance.as_ref());
                let hooks = self.features.values().rev().filter_map(|one| Some((one, last?)));
                let (own, id) = (driver.clone(), id.to_owned());
                let removal: Hook<'static> = Box::pin(async move { own.remove(&id).await });
                Ok(hooks.fold(removal, |work, (one, last)| one.remove(&driver, last, work)))
            }
            Action::Wait { .. } | Action::Refuse { .. } => Ok(Box::pin(async { Ok(()) })),
        }
    }

    /// Handles a finished action: inspects the instance and records any failure.
    pub(super) async fn done(&mut self, id: &str, problem: Option<Problem>, now: Duration) {
        let mut is_outdated = false;
        if let Some(seen) = self.observed.get_mut(id) {
            is_outdated = std::mem::take(&mut seen.track.is_outdated);
            seen.track.busy = false;
            seen.track.pending = None;
        }
        self.agenda.now(id);
        self.inspect(id).await;
        if let Some(problem) = problem {
            let pause = match self.driver(id) {
                _ if [disks::AWAITED, devices::AWAITED].contains(&&*problem.code) => {
                    Some(VOLUME_PAUSE)
                }
                Some(driver) if driver.is_pending(&problem) => Some(PENDING_PAUSE),
                _ => self.features.values().find_map(|one| one.retry_after(&problem.code)),
            };
            if let Some((pause, seen)) = pause.zip(self.observed.get_mut(id)) {
                seen.track.pending = Some(problem);
                seen.track.next_try = Some(now + pause);
                return;
            }
            if is_outdated {
                tracing::warn!(instance = id, code = %problem.code, "action for an earlier revision failed");
            } else {
                self.failed(id, problem, now);
            }
            // A start that timed out, for example, may still take effect.
            self.uncertain.at(id, now + INSPECT_AGAIN);
        }
    }

    fn failed(&mut self, id: &str, mut problem: Problem, now: Duration) {
        // `SEC-12`
        let values = self.handle.mask.values_of(id);
        problem.message = hide_parts(&problem.message, values.iter().map(SecretValue::reveal));
        tracing::warn!(instance = id, code = %problem.code, reason = %problem.message, "action failed");
        let policy = self.policy(id);
        let seen = self.observed.entry(id.to_owned()).or_default();
        // Retry a failed stop from the beginning.
        seen.track.kill_at = None;
        seen.track.failed(&policy, now);
        seen.track.problem = Some(problem);
        self.agenda.now(id);
    }

    pub(super) fn refuse(&mut self, id: &str, problem: &Problem) {
        let seen = self.observed.entry(id.to_owned()).or_default();
        if seen.track.problem.as_ref() != Some(problem) {
            tracing::warn!(instance = id, code = %problem.code, reason = %problem.message, "refused");
            seen.track.problem = Some(problem.clone());
        }
    }
}
