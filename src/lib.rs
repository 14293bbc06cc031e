//! The `palisade` binary as a library. This crate wires together consensus (`palisade-raft`), the API server, the
//! built-in modules (`palisade-builtin`) and the node agent (`palisade-agent`).
//!
//! Start at [`Builder`]. It collects a third party's modules, plugins and drivers, and [`Builder::run`] passes them to
//! [`cli`]. That builds one command tree from the client commands of `palisade-cli`, the commands that modules declare,
//! and this crate's own, which run a server or work on its files:
//!
//! - [`serve`] runs a replica. It starts consensus on its own thread, fills the ports that modules use, and starts the
//!   modules and the API. Once there is a quorum, it migrates the tables and starts the workers.
//! - [`dev`] supervises a local cluster, whose replicas and agents are child processes of this same binary.
//! - [`recovery`] restores a cluster from a backup, recovers one from its last replica, and repairs a corrupt replica.
//!
//! All three build on the private `replica` module, which defines a replica's directory: its identity, configuration,
//! keys and journals. Its `init` creates such directories and its `dir` reads them. A lock and the journals keep
//! [`serve`] from starting in a directory that [`recovery`] is changing.
//!
//! The client build has no `serve`, no `dev` and no agent. `build.rs` says when it is chosen.
#![cfg_attr(not(server), allow(dead_code, reason = "the replica's code uses the rest"))]

pub mod builder;
pub mod cli;
#[cfg(server)]
pub mod dev;
pub mod recovery;
mod replica;
#[cfg(server)]
pub mod serve;

pub use builder::Builder;
