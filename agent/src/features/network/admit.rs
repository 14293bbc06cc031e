//! `RULE-3` Holds an instance's start until its rules are in force, and hands its address to the driver.

use std::time::Duration;

use palisade_node_config::instance::{Settings, instance_of};
use palisade_proto::agent::{InstanceSpec, NodeSpec};
use tokio::time::timeout;

use super::{Network, Outcome, lock, private};
use crate::{
    driver::{Problem, network::Attachment, settings},
    engine::{Feature, Hook, Launch, PENDING_PAUSE},
};

/// The code of an instance that waits for its address or its rules. Its start is repeated without backoff.
const PENDING: &str = "NETWORK_PENDING";
/// How long a start waits before it reports what it is waiting for.
const PATIENCE: Duration = Duration::from_secs(2);
/// It fits into WireGuard on a link of 1,500 bytes.
const MTU_DEFAULT: u16 = 1420;

impl Outcome {
    /// The instance's place on the network, if it has one, or why it must wait.
    fn admits(
        &self,
        spec: &InstanceSpec,
        settings: &Settings,
    ) -> Result<Option<Attachment>, String> {
        let ports = private::ports_of(spec, settings);
        if !ports.is_empty() {
            if let Some(why) = &self.private {
                return Err(format!(
                    "its private ports cannot be protected: {why}; to leave a route's port open, set `publish: true` on it"
                ));
            }
            if self.wanted.private.get(&spec.id) != Some(&ports) {
                return Err("waiting for the rules of its private ports".to_owned());
            }
        }
        if !settings.cluster_network || settings.host.no_network {
            return Ok(None);
        }
        if let Some(why) = &self.network {
            return Err(format!("it cannot join the cluster network: {why}"));
        }
        let (plan, id) = (&self.wanted.plan, instance_of(&spec.id));
        let trial = &self.wanted.trial;
        if let Some(given) = self.wanted.given.instances.get(id)
            && !trial.is_settled()
            && (plan.range.is_none()
                || !trial.proven.is_some_and(|range| range.contains(given.address)))
        {
            let waiting = || {
                "checking that the node reaches the control plane with its new network".to_owned()
            };
            return Err(trial.problem().unwrap_or_else(waiting));
        }
        let planned = plan.instances.get(id).filter(|_| plan.range.is_some());
        let attachment =
            planned.filter(|one| plan.profiles.contains_key(&one.profile)).and_then(|one| {
                let subnet = *plan.subnets.iter().find(|subnet| subnet.contains(one.address))?;
                Some(Attachment {
                    address: one.address,
                    subnet,
                    mtu: plan.mtu.unwrap_or(MTU_DEFAULT),
                })
            });
        let waiting = || "waiting for its address on the cluster network".to_owned();
        attachment.map(Some).ok_or_else(|| plan.refused.get(id).cloned().unwrap_or_else(waiting))
    }
}

impl Feature for Network {
    fn start(&self, mut launch: Launch) -> Hook<'_> {
        Box::pin(async move {
            self.admit(&mut launch.start.spec).await?;
            let is_attached = settings::is_attached(&launch.start.spec);
            launch.proceed().await?;
            if is_attached {
                // The container has a bridge port now.
                self.ask();
            }
            Ok(())
        })
    }

    fn retry_after(&self, code: &str) -> Option<Duration> {
        (code == PENDING).then_some(PENDING_PAUSE)
    }

    fn forget(&self, id: &str, _: Option<&NodeSpec>) {
        if lock(&self.wanted).private.remove(id).is_some() {
            self.ask();
        }
    }
}

impl Network {
    /// Returns once a pass that began after this call has found the instance's rules in force. That pass also frees
    /// the address from the port of the instance's previous run.
    ///
    /// # Errors
    /// [`PENDING`], if that takes longer than a moment.
    async fn admit(&self, spec: &mut InstanceSpec) -> Result<(), Problem> {
        if !settings::needs_rules(spec) {
            return Ok(());
        }
        let settings = settings::of(spec);
        let (mut outcomes, serial) = (self.changes(), self.ask());
        drop(outcomes.wait_for(|outcome| outcome.serial >= serial).await);
        drop(timeout(PATIENCE, outcomes.wait_for(|now| now.admits(spec, &settings).is_ok())).await);
        let admitted = outcomes.borrow().admits(spec, &settings);
        if let Some(attachment) = admitted.map_err(|why| Problem::new(PENDING, why))? {
            attachment.add_to(spec)?;
        }
        Ok(())
    }
}
