//! Tests the state machine's invariants through its public API.
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod clocks;
mod commits;
mod cursors;
mod determinism;
mod golden;
mod leases;
mod limits;
mod logs;
mod model;
mod packed;
mod ranges;
mod replicas;
mod transactions;
mod watching;
