//! Where the engine calls its features.

use std::sync::Arc;

use palisade_node_config::instance::instance_of;
use palisade_proto::agent::{InstanceSpec, Wanted};

use super::{Assignment, Engine, Feature, Hook, Launch, Leaving, driver_name};
use crate::driver::{Problem, Process, SharedDriver, Start, content::has_options, settings};

impl Engine {
    pub(crate) fn add_feature(&mut self, key: (usize, &'static str), feature: Arc<dyn Feature>) {
        self.secrets.own.extend(feature.secret(&self.handle.sections.current()));
        self.assignment().inspect(|node| feature.follow(node));
        self.features.insert(key, feature);
    }

    pub(super) fn assignment(&self) -> Option<Assignment<'_>> {
        Some(Assignment {
            spec: self.spec.as_ref()?,
            is_suspended: self.suspended.is_some(),
            present: self.observed.keys().map(String::as_str).collect(),
            is_complete: self.adopt_at.is_none(),
        })
    }

    /// Starts a run through the hooks, unless a part of its spec would be ignored.
    pub(super) fn start(
        &self,
        driver: SharedDriver,
        start: Start,
    ) -> Result<Hook<'static>, Problem> {
        let (spec, unsupported) = (&start.spec, |why: &str| Err(Problem::new("UNSUPPORTED", why)));
        settings::read(spec)?;
        self.arm(spec)?;
        let has = |name| self.features.keys().any(|key| key.1 == name);
        let takes_content = driver.takes_content() && has("content");
        if settings::needs_rules(spec) && !(takes_content && has("network")) {
            return unsupported("this agent installs no network rules");
        } else if settings::is_attached(spec) && !driver.joins_network() {
            // `RULE-3` Placement checks this too, but a stored instance may not have passed that check.
            return unsupported("its driver does not support the cluster network");
        } else if has_options(spec) && !takes_content {
            return unsupported("its driver takes no mounts, file options or health options");
        }
        let previous = self.observed.get(&spec.id).and_then(|seen| seen.instance.clone());
        let leaving = if spec.mounts.is_empty() { Vec::new() } else { self.leaving(spec) };
        let (hooks, additions) = (self.features.values().cloned().collect(), Vec::new());
        Ok(Launch { start, driver, previous, leaving, takes_content, additions, hooks }.proceed())
    }

    fn leaving(&self, new: &InstanceSpec) -> Vec<Leaving> {
        let is_up = |id| self.instance_spec(id).is_some_and(|one| one.wanted() != Wanted::Offline);
        let leaving = self.observed.iter().filter(|(id, seen)| seen.may_run() && !is_up(id));
        Vec::from_iter(leaving.map(|(id, seen)| Leaving {
            id: id.clone(),
            // The workload is unknown if the instance left the spec before the agent started.
            is_predecessor: self.instance_spec(id).is_none()
                && instance_of(id) != instance_of(&new.id)
                && self.workload_of.get(id).is_none_or(|workload| *workload == new.workload),
            has_same_driver: self.driver_of.get(id) == Some(&driver_name(new)),
            // The details are those of the last run that was seen, not of one that is being started.
            host_paths: seen.track.details.writable_host_paths.clone().filter(|_| {
                seen.instance.iter().any(|one| matches!(one.process, Process::Running { .. }))
            }),
        }))
    }
}
