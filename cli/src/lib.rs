//! The `palisade` commands that talk to a cluster, and their output.
//!
//! The root package parses the command line with clap, and passes the [`Global`] flags to one of two kinds of command:
//!
//! - [`declared`] builds commands from the declarations of modules, and maps their arguments to REST calls. Prefer
//!   this for a command that calls one method.
//! - [`commands`] has the hand-written ones, which combine calls, read local files or stream data.
//!
//! Both run in a [`Session`], which resolves the flags and the context file to a `palisade_client::Client`. They read
//! input files through `document`, and implement `--watch` through `watch`.
//!
//! A command decides by a response's type, and prints its JSON. [`output`] renders that on stdout, using an [`output::View`] or declared columns for
//! tables, and escapes untrusted text. Every command returns an [`Outcome`], whose [`output::Failure`] carries the
//! message, the hint and the exit code.
//!
//! Three modules support parsing: [`args`] parses flag values, [`kinds`] lets arguments accept `kind/name`, and
//! [`usage`] reports an invalid command line. [`tenant`] gives `--tenant` its default, and [`qualified`] reads
//! `NAME@TENANT`. [`hints`] adds the tenant to suggested commands.
//!
//! **Architecture invariant:** this crate links no Raft, storage or server. Commands that work on a replica's or an
//! agent's files are in the root package, which also puts the whole command line together.

mod abbreviated;
pub mod args;
pub mod commands;
mod committed;
mod context_replicas;
pub mod context_setting;
pub mod declared;
mod document;
mod global;
pub mod harms;
pub mod hints;
pub mod kinds;
pub mod output;
pub mod qualified;
#[cfg(test)]
mod samples;
pub mod server_login;
mod session;
pub mod tenant;
pub mod usage;
mod watch;

pub use global::Global;
use output::Outcome;
pub use session::Session;

/// A single-threaded runtime, which is enough for client commands.
///
/// # Errors
/// The runtime cannot start.
pub fn small_runtime() -> Outcome<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| output::Failure::caused("cannot start the runtime", &error))
}
