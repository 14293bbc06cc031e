//! Previews: apps that run beside production from the same files, and are removed after a time.
//!
//! `isolation` rewrites a document so that it shares nothing, `checks` refuses what no rewrite can separate, and `expiry`
//! removes the app.

mod checks;
mod expiry;
mod hosts;
mod isolation;

pub use checks::{check_deploy, check_spec};
pub use expiry::{due_in_ms, remove_if_due, remove_secrets, renew, system_caller};
pub use isolation::isolate;
