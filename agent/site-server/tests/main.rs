//! A site on loopback, with the real installer script writing to files that stand in for disks.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "these are tests with real sockets and processes"
)]

mod booting;
mod images;
mod installing;
mod memory;
mod support;
