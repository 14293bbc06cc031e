//! Previews: apps that run beside production from the same files, and are removed after a time.
//!
//! `isolation` rewrites a document by the rules of `copies`, so that it shares nothing, and `expiry` removes the app. A
//! `staging` copy has no expiry, and gives up only what its original has. `shared_data` is about databases outside both,
//! and `credentials` confines a copy that has the keys of production.

pub mod credentials;
mod expiry;
pub mod hosts;
mod isolation;
pub mod shared_data;
mod shared_values;
mod staging;

pub(crate) use expiry::{SYSTEM, due_in_ms, remove_if_due, remove_secrets, system_caller};
pub use expiry::{remove, renew};
pub use isolation::isolate;
pub use staging::{Claim, separate};
pub(crate) use staging::{claims_of_clone, fixed_ports, hosts_to_replace, with_own_hosts};
