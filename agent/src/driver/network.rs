//! Attaches instances to the cluster network, for any driver.
//!
//! The agent installs the rules, and then hands the driver an [`Attachment`]. A driver that returns true from
//! [`joins_network`](super::Driver::joins_network) must:
//!
//! - Call [`Attachment::prepare_bridge`], and connect the task's own network namespace to that bridge with a veth pair.
//! - Give the task the attachment's address, MAC address and MTU, and a default route through the subnet's gateway.
//! - Report a process in that namespace as the task's `pid`, and the address from
//!   [`address_of`](super::Driver::address_of). The agent ties the address to the bridge port by these two.
//! - Implement [`instance_at`](super::Driver::instance_at), by which the node's DNS server knows who asks.

use std::net::Ipv4Addr;

use palisade_node_config::network::Cidr;
use palisade_proto::agent::InstanceSpec;
use serde::{Deserialize, Serialize};

use super::{Problem, prepare::io_problem, settings};
use crate::system::links;

/// The label in which the driver gets its [`Attachment`].
const LABEL: &str = "palisade.attachment";

/// A task's place on the cluster network.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Attachment {
    /// The only address from which it may send.
    pub address: Ipv4Addr,
    /// The node's subnet that contains the address.
    pub subnet: Cidr,
    /// The MTU of its interface.
    pub mtu: u16,
}

impl Attachment {
    /// The attachment of a task that starts. `None` if it is not on the cluster network, or joins the network of another
    /// task.
    ///
    /// # Errors
    /// It needs one, and has not been through the network's start hook.
    pub fn of(spec: &InstanceSpec) -> Result<Option<Self>, Problem> {
        if !settings::is_attached(spec) || settings::of(spec).network_of.is_some() {
            return Ok(None);
        }
        let attachment = spec.labels.get(LABEL).and_then(|json| serde_json::from_str(json).ok());
        let why = "this agent does not follow the plan of the cluster network";
        attachment.map(Some).ok_or_else(|| Problem::new("UNSUPPORTED", why))
    }

    pub(crate) fn add_to(self, spec: &mut InstanceSpec) -> Result<(), Problem> {
        let json = serde_json::to_string(&self)
            .map_err(|error| Problem::new("INVALID_SPEC", error.to_string()))?;
        spec.labels.insert(LABEL.to_owned(), json);
        Ok(())
    }

    /// The name of the subnet's bridge, which all drivers share.
    #[must_use]
    pub fn bridge(self) -> String {
        links::bridge_name(self.subnet)
    }

    /// The MAC address of its interface.
    #[must_use]
    pub fn mac_address(self) -> String {
        links::mac_address(self.address)
    }

    /// Creates the bridge if it is missing, and makes the network's rules apply to it. The agent deletes it.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn prepare_bridge(self) -> Result<(), Problem> {
        links::prepare_bridge(self.subnet, self.mtu).map_err(|error| {
            io_problem(&format!("cannot set up the bridge {}", self.bridge()), &error)
        })
    }
}
