//! Commands, reboots and agent upgrades on an in-memory cluster.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a failure in a helper is the test's failure"
)]

mod reboots;
mod runs;
mod upgrades;
mod world;
