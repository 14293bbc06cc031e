//! Episodes in which a machine's disk or container engine fails, while its agent stays connected.

use std::time::Duration;

use futures::future::BoxFuture;
use palisade_agent::failover::Checks;
use palisade_node_config::failover::{Fault, FaultKind};

use super::{
    partition::Partition,
    scenario::{PATIENCE, Roles, Scenario},
};
use crate::{
    agents::{driver::Rig, machine::Machine},
    nodes::now,
    points::End,
    runtime::world_sleep,
};

/// A round, and the time that the agent takes to be sure.
const LOSS_MAX: Duration = Duration::from_secs(10);

impl Machine {
    pub(crate) fn has(&self, fault: FaultKind) -> bool {
        self.state().fault == Some(fault)
    }

    pub(crate) fn disk_works(&self) -> bool {
        !self.has(FaultKind::DiskFails) && !self.has(FaultKind::DiskHangs)
    }

    pub(crate) async fn wait_out(&self, fault: FaultKind) {
        while self.has(fault) {
            world_sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Checks for Rig {
    fn fault(&self, _: Vec<String>) -> BoxFuture<'static, Option<Fault>> {
        let machine = self.machine.clone();
        Box::pin(async move {
            machine.wait_out(FaultKind::DiskHangs).await;
            machine.state().fault.map(|kind| Fault::new(kind, format!("{kind:?}")))
        })
    }
}

impl Scenario {
    pub(super) fn set_fault(&self, machine: &Machine, fault: Option<FaultKind>) {
        self.trace(|| format!("the fault of {} is {fault:?}", machine.name));
        machine.state().fault = fault;
        machine.state().contact.has_had_fault = true;
    }

    /// In half of the seeds, the leader is on that disk.
    pub(super) async fn disk_dies(&mut self, roles: &Roles, fault: FaultKind) -> Option<()> {
        self.fleet.journal().loss_max = Some(LOSS_MAX);
        self.set_fault(&roles.primary, Some(fault));
        if self.random.coin() {
            self.world.end(self.world.leader().unwrap_or(1), End::Power, PATIENCE);
        }

        let seconds = if fault == FaultKind::DiskHangs { 65 } else { 45 };
        self.expect_service(&roles.standby, Duration::from_secs(seconds)).await?;
        self.pause(40).await;
        Some(())
    }

    /// The database outlives its engine. With `cuts_rounds`, the standby cannot fetch its last writes for a while.
    pub(super) async fn engine_dies(&mut self, roles: &Roles, cuts_rounds: bool) -> Option<()> {
        self.fleet.journal().must_keep_all = true;
        self.set_fault(&roles.primary, Some(FaultKind::Engine));
        if cuts_rounds {
            world_sleep(Duration::from_secs(27)).await;
            self.cut_links(roles, Partition::PRIMARY_FROM_STANDBY);
            world_sleep(Duration::from_secs(40)).await;
            self.world.net.mend_all();
        }
        self.expect_service(&roles.standby, PATIENCE).await?;
        self.pause(40).await;
        Some(())
    }

    /// `HA-5`: an engine that restarts, a slow disk and a full one.
    pub(super) async fn short_faults(&mut self, roles: &Roles) -> Option<()> {
        let begun = now();
        for (fault, seconds) in [(FaultKind::Engine, 25), (FaultKind::DiskHangs, 10)] {
            self.set_fault(&roles.primary, Some(fault));
            world_sleep(Duration::from_secs(seconds)).await;
            self.set_fault(&roles.primary, None);
            world_sleep(Duration::from_secs(10)).await;
        }
        roles.primary.state().is_full = true;
        world_sleep(Duration::from_secs(60)).await;
        self.verify_no_stop(begun)
    }
}
