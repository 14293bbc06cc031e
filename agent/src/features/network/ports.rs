//! Finds the bridge port of each running container.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::Ipv4Addr,
};

use palisade_node_config::{
    instance::{NETWORK, companion_id},
    network::Plan,
};

use super::rules::Ports;
use crate::driver::{Process, SharedDriver};
use crate::system::links;

/// The process that has each address of the plan.
pub(super) type Holders = BTreeMap<Ipv4Addr, u32>;

/// It asks the drivers' records, and not the engine.
pub(super) async fn holders(plan: &Plan, drivers: &[SharedDriver]) -> Holders {
    let mut holders = Holders::new();
    for driver in drivers {
        for (id, attachment) in &plan.instances {
            if let Some(pid) = holder(driver, id, attachment.address).await {
                holders.insert(attachment.address, pid);
            }
        }
    }
    holders
}

/// The process of an instance that has its address, if this driver runs it.
async fn holder(driver: &SharedDriver, instance: &str, address: Ipv4Addr) -> Option<u32> {
    for id in [companion_id(instance, NETWORK), instance.to_owned()] {
        if driver.address_of(&id) == Some(address.into())
            && let Ok(Some(task)) = driver.inspect(&id).await
            && let Process::Running { pid: pid @ 1.., .. } = task.process
        {
            return Some(pid);
        }
    }
    None
}

/// The ports that have been found, each with the process and the network namespace that it was found for.
#[derive(Clone, Default)]
pub(super) struct Known(BTreeMap<Ipv4Addr, (u32, i32, String)>);

impl Known {
    pub(super) fn ports(&self) -> Ports {
        self.0.iter().map(|(address, (.., port))| (*address, port.clone())).collect()
    }

    /// Forgets the containers that have ended, and finds the ports that are new. It blocks.
    pub(super) fn updated(
        mut self,
        holders: &Holders,
        bridges: &[links::Bridge],
    ) -> io::Result<Self> {
        self.0.retain(|address, (pid, ..)| holders.get(address) == Some(pid));
        if holders.is_empty() {
            return Ok(self);
        }
        let mut free = BTreeMap::new();
        for bridge in bridges {
            free.append(&mut links::ports(bridge)?);
        }
        // `podman network reload` gives a running container another port.
        self.0.retain(|_, (_, id, port)| free.get(id).is_none_or(|now| now == port));
        let taken: BTreeSet<_> = self.0.values().map(|(.., port)| port.clone()).collect();
        free.retain(|_, port| !taken.contains(port));
        for (address, pid) in holders {
            if !self.0.contains_key(address)
                && let Some(id) = links::namespace_of(*pid)?
                && let Some(port) = free.remove(&id)
            {
                links::allow_hairpin(&port)?;
                self.0.insert(*address, (*pid, id, port));
            }
        }
        Ok(self)
    }
}
