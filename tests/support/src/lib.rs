//! What Palisade's own tests share.
//!
//! | a test that needs | uses |
//! |---|---|
//! | a port for another program, or one that stays closed | [`port`], [`address`], [`ports`] |
//! | several hosts | [`Network`], [`Bridge`] |
//! | to wait for a real process | [`until`] |
//! | an HTTP server to stand in for another service | [`serve_http`] |
//! | to compare a response type with the server's schema | [`OpenApi`] |
//! | the files of the checkout | [`root`], [`sources`] |
//! | something that a machine may lack | [`has_programs`], [`has_root`], [`has`], [`skip`] |
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "fixtures over real time and real sockets, which fail by panicking"
)]

mod checkout;
mod claim;
mod http;
mod network;
mod ports;
mod schema;
mod wait;

pub use checkout::{root, sources};
pub use claim::Claim;
pub use http::{Request, serve_http};
pub use network::{Bridge, Network};
pub use palisade_test_engine::{Need, Weight, admit, has, has_programs, has_root, skip, which};
pub use ports::{address, port, ports};
pub use schema::OpenApi;
pub use wait::{DEADLINE, until};
