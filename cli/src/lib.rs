//! The `palisade` commands that talk to a cluster, and their output.
//!
//! **Architecture invariant:** this crate links no Raft, storage or server. Commands that work on a replica's or an
//! agent's files are in the root package, which also puts the whole command line together.

pub mod args;
pub mod commands;
pub mod declared;
mod document;
mod global;
pub mod kinds;
pub mod output;
mod session;
pub mod usage;
mod watch;

pub use global::Global;
use output::Outcome;
pub use session::Session;

/// A runtime for verbs that ask and print: one thread is enough.
///
/// # Errors
/// The runtime cannot start.
pub fn small_runtime() -> Outcome<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| output::Failure::caused("cannot start the runtime", &error))
}
