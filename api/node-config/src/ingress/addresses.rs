//! The public IP addresses that move between ingress nodes.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// What one ingress node does about a public address. Without a claim or a route it only checks that it could take it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PublicAddress {
    /// The address.
    pub ip: IpAddr,
    /// A provider routes it to one node. So every node has it, and none announces it.
    pub is_routed: bool,
    /// The node takes and announces it, unless it hears a higher claim.
    pub claim: Option<Claim>,
}

impl PublicAddress {
    /// One that a provider routes.
    #[must_use]
    pub fn routed(ip: IpAddr) -> Self {
        Self { ip, is_routed: true, claim: None }
    }

    /// One that its holder announces on the local network.
    #[must_use]
    pub fn announced(ip: IpAddr, claim: Option<Claim>) -> Self {
        Self { ip, is_routed: false, claim }
    }
}

/// Orders the holders of an address. A later holder has a higher one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    /// The cluster's epoch, which a restore raises.
    pub epoch: u64,
    /// The revision at which the holder was chosen.
    pub revision: u64,
}

impl Claim {
    /// The claim of a holder that was chosen then.
    #[must_use]
    pub fn new(epoch: u64, revision: u64) -> Self {
        Self { epoch, revision }
    }
}

/// What a node has done about a public address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AddressReport {
    /// What it was asked.
    pub address: PublicAddress,
    /// Whether it has the address.
    pub is_held: bool,
    /// Why it cannot take the address.
    pub problem: Option<String>,
}

impl AddressReport {
    /// The outcome says whether the node has the address, or why it cannot take it.
    #[must_use]
    pub fn new(address: PublicAddress, outcome: Result<bool, String>) -> Self {
        Self { address, is_held: outcome == Ok(true), problem: outcome.err() }
    }
}
