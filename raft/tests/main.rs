//! Tests of whole replicas in one process.
//!
//! Tests of the protocol belong in `simulated`. The other modules test what the simulator replaces: TLS, gRPC,
//! addresses, real files and processes. They run on loopback and the real clock.
#![allow(
    clippy::disallowed_methods,
    reason = "these tests run on the real clock; the simulator has its own"
)]
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod copies;
mod crash;
mod damage;
mod failover;
mod history;
mod load;
mod lost;
mod membership;
mod offline;
mod revoked;
mod simulated;
mod snapshots;
mod store;
mod support;
