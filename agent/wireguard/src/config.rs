//! What a tunnel is to be. The router stores it, so fields are only ever added.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use palisade_node_config::network::Cidr;
use serde::{Deserialize, Serialize};

use crate::stored;

/// Fits a link of 1,500 bytes, over IPv4 or IPv6.
const DEFAULT_MTU: u16 = 1420;

/// A node's side of the tunnel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Config {
    /// Has the private key, and the addresses at which peers were last reached.
    pub dir: PathBuf,
    /// The cluster's range.
    #[serde(with = "stored::range")]
    pub range: Cidr,
    /// This node's own address in it.
    pub address: Ipv4Addr,
    /// The UDP port to listen on.
    pub port: u16,
    /// The size of the largest packet inside the tunnel.
    pub mtu: u16,
    /// Do not use the kernel's WireGuard.
    #[serde(default)]
    pub userspace: bool,
    /// When it changes, all peers are probed at once. See [`crate::Status::checked`].
    #[serde(default)]
    pub check: u64,
    /// The peers, by the names of their nodes.
    #[serde(default)]
    pub peers: BTreeMap<String, Peer>,
}

impl Config {
    /// A tunnel without peers.
    #[must_use]
    pub fn new(dir: PathBuf, range: Cidr, address: Ipv4Addr, port: u16) -> Self {
        let peers = BTreeMap::new();
        Self { dir, range, address, port, mtu: DEFAULT_MTU, userspace: false, check: 0, peers }
    }

    /// Describes the settings whose change needs a new device. It is the device's alias, for the next process to compare.
    pub(crate) fn label(&self) -> String {
        let Self { range, address, port, mtu, .. } = self;
        let forced = if self.userspace { ", user space" } else { "" };
        format!("Palisade: {address} in {range}, port {port}, MTU {mtu}{forced}")
    }
}

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Peer {
    /// In base64.
    pub public_key: String,
    /// Its own address in the range, which is probed.
    pub address: Ipv4Addr,
    /// The only other addresses that it may send from.
    #[serde(with = "stored::ranges")]
    pub subnets: Vec<Cidr>,
    /// Where it may be reached, the most likely first. With none, this node waits for the peer to send first.
    pub endpoints: Vec<SocketAddr>,
}

impl Peer {
    /// A peer.
    #[must_use]
    pub fn new(
        public_key: String,
        address: Ipv4Addr,
        subnets: Vec<Cidr>,
        endpoints: Vec<SocketAddr>,
    ) -> Self {
        Self { public_key, address, subnets, endpoints }
    }

    pub(crate) fn allowed(&self) -> Vec<Cidr> {
        self.subnets.iter().copied().chain([Cidr::new(self.address, 32)]).collect()
    }
}
