//! The WebSocket protocol of exec and port forwarding, shared by clients, replicas and agents.
//! `docs/guides/exec.md` describes it.
//!
//! A tunnel is a connection of its own on every hop, and no hop queues messages. TCP's flow control is therefore the
//! back-pressure, and a blocked tunnel delays nothing else.
#![allow(clippy::disallowed_methods, reason = "tunnels are real sockets, and never simulated")]

pub mod blobs;
pub mod delta;
mod layer;
mod message;
mod read_ahead;
pub mod saved;
mod socket;
mod tcp;
#[cfg(test)]
mod tests;

pub use message::{Channel, Chunks, Command, Control, Data, Failure, Message, Size};
pub use read_ahead::ReadAhead;
pub use socket::{Error, Receiver, Sender, Tunnel};
pub use tcp::carry;
pub use tokio_tungstenite::tungstenite::{handshake::derive_accept_key, protocol::Role};

/// The WebSocket subprotocol.
pub const PROTOCOL: &str = "palisade.tunnel.v1";
