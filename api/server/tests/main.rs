//! The API from outside: real TLS connections to a server with an in-memory store.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests and their support end at what they did not expect"
)]

mod approval;
mod codes;
mod commands;
mod deadline;
mod gateway;
mod hostile;
mod limits;
mod lists;
mod marks;
mod rates;
mod rest;
mod secrets;
mod sessions;
mod support;
mod tunnels;
mod watch;
