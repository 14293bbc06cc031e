//! Keeps each public address on a healthy ingress node.
//!
//! The reconciler stores its choice first, and then makes it true: the node announces the address, a provider routes
//! it, or DNS names the node. The previous holder keeps the address until that is confirmed.

mod choice;
mod reconcile;
pub mod status;

use std::net::IpAddr;

use palisade_contract::{NodeId, Result};
use palisade_node_config::ingress::{Claim, PublicAddress};
use palisade_state::{Tx, View};
use serde::{Deserialize, Serialize};

pub use self::{choice::addresses_of, reconcile::Addresses};
use crate::records::ADDRESSES;

pub(crate) const KIND: &str = "ingress.addresses";
pub(crate) const ADDRESSES_MAX: usize = 16;

/// Times are logical milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddressRow {
    /// An IP address or a DNS name.
    pub address: String,
    /// The account at which it is a floating IP, if it is one.
    pub provider: String,
    /// Where it should be.
    pub chosen: Option<Holder>,
    /// Where it was last confirmed to be.
    pub active: Option<Holder>,
    /// The nodes that resolvers may still have cached, until `cached_until_ms`.
    pub cached: Vec<NodeId>,
    pub cached_until_ms: u64,
    /// When the provider or the DNS server is called next.
    pub due_ms: u64,
    /// The calls since the last one that succeeded.
    pub attempts: u32,
    /// The nodes for which they failed, the latest last.
    pub failed: Vec<NodeId>,
    /// Why the last one failed.
    pub problem: Option<String>,
    /// Since when DNS has accepted the change, without its name servers showing it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unconfirmed_since_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub node: NodeId,
    pub claim: Claim,
    /// The values of a DNS name's records.
    pub records: Vec<IpAddr>,
}

/// How an address reaches its node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    Network(IpAddr),
    Provider(IpAddr),
    Dns,
}

impl AddressRow {
    pub(crate) fn delivery(&self) -> Delivery {
        match self.address.parse() {
            Ok(ip) if self.provider.is_empty() => Delivery::Network(ip),
            Ok(ip) => Delivery::Provider(ip),
            Err(_) => Delivery::Dns,
        }
    }

    /// The chosen holder first.
    fn holders(&self) -> impl Iterator<Item = &Holder> {
        self.chosen.iter().chain(&self.active)
    }

    /// A DNS name that was set again, or that its name servers contradict, first needs a new confirmation.
    fn has_arrived(&self) -> bool {
        let is_unchecked = self.delivery() == Delivery::Dns && self.due_ms == 0;
        self.active == self.chosen && !is_unchecked && self.unconfirmed_since_ms.is_none()
    }

    fn is_chosen(&self, node: &NodeId) -> bool {
        self.chosen.as_ref().is_some_and(|holder| holder.node == *node)
    }

    /// What a node's router does about it.
    pub(crate) fn on_node(&self, node: &NodeId) -> Option<PublicAddress> {
        let claim = self.holders().find(|holder| holder.node == *node).map(|holder| holder.claim);
        match self.delivery() {
            Delivery::Network(ip) => Some(PublicAddress::announced(ip, claim)),
            Delivery::Provider(ip) => Some(PublicAddress::routed(ip)),
            Delivery::Dns => None,
        }
    }
}

pub(crate) fn all(view: &View) -> Result<Vec<AddressRow>> {
    Ok(ADDRESSES.all(view)?.into_iter().map(|(_, row)| row.value).collect())
}

/// Call it when the settings, an ingress node or its report have changed.
pub(crate) fn wake(tx: &mut Tx) -> Result<()> {
    for row in all(tx.view())? {
        tx.enqueue(KIND, &row.address)?;
    }
    Ok(())
}
