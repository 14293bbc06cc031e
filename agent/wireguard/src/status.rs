//! What a tunnel reports. It has no counters or times, so it changes only when something does.

use std::{collections::BTreeMap, net::SocketAddr};

use serde::{Deserialize, Serialize};

/// The state of a tunnel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// `None` while the device does not work.
    pub implementation: Option<Implementation>,
    /// The device's MTU.
    pub mtu: u16,
    /// Each peer has been probed since [`crate::Config::check`] got this value.
    pub checked: u64,
    /// Why the device does not work, and which peers were ignored.
    pub problems: Vec<String>,
    /// The last probe of each peer, by the name of its node.
    pub peers: BTreeMap<String, PeerStatus>,
}

/// What encrypts the packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Implementation {
    /// The kernel's module.
    Kernel,
    /// gotatun, in this process.
    Userspace,
}

/// The result of a probe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PeerStatus {
    /// The verdict.
    pub state: State,
    /// Where the peer was reached.
    pub endpoint: Option<SocketAddr>,
    /// That is not the address that the peer advertises, its first endpoint: it is behind NAT, or has moved.
    pub is_translated: bool,
    /// The size of the largest packet that passed.
    pub mtu: u16,
    /// What is at fault, and what to do. Empty if nothing is.
    pub message: String,
}

/// Whether a peer can be reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    /// Full-size packets pass.
    Ok,
    /// The path silently drops full-size packets, so the route to the peer has a lower MTU.
    SmallMtu,
    /// Nothing arrives from the peer.
    NoHandshake,
    /// WireGuard's packets arrive from the peer, but no reply to a probe does.
    NoReply,
    /// The first probe has not ended.
    #[default]
    #[serde(other)]
    Pending,
}

impl State {
    pub(crate) fn is_reached(self) -> bool {
        matches!(self, Self::Ok | Self::SmallMtu)
    }
}
