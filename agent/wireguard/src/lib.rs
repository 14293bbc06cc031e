//! The WireGuard device between nodes. A [`Tunnel`] follows a [`Config`]: it uses the kernel's WireGuard where there is
//! one and gotatun otherwise, probes each peer with full-size packets, and publishes a [`Status`].
//!
//! The cluster's whole range is routed to the device, which outlives the process. So a packet for another node is
//! encrypted or dropped, and never takes the default route.
//!
//! This crate is a part of the agent. Its Rust interface can change in any release.
#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it runs in the router, which is never simulated; it has real time and sockets"
)]

mod config;
mod device;
mod kernel;
mod key;
mod link;
#[doc(hidden)]
pub mod netlink;
mod peers;
mod probe;
mod status;
mod stored;
mod tun;
mod tunnel;
mod udp;
mod userspace;

use std::{fmt::Display, io};

pub use config::{Config, Peer};
pub use key::{key_file, public_key};
pub use status::{Implementation, PeerStatus, State, Status};
pub use tunnel::Tunnel;

/// The name of the network device.
pub const DEVICE: &str = "palisade-wg";

/// Puts what was tried before an error's text.
fn context(what: impl Display) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{what}: {error}"))
}
