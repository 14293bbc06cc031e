//! Tests of all built-in modules together, in one process and without a network.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a failure here is the test's failure"
)]

mod assembly;
mod boundaries;
mod engines;
mod failover;
mod finished_jobs;
mod interrupted;
mod leaks;
mod matrix;
mod order;
mod rebuilt;
mod restored;
mod surface;
mod tables;
mod tenants;
mod tidy;
mod tooling;
mod volumes;
mod workspace;
mod world;
