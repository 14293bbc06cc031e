//! The fault rig, the database and ingress scenarios, and the soak test.
//!
//! The rig starts real clusters, kills and pauses their processes while clients work, and checks
//! the recorded history. It uses the product only through its command line and its REST interface.
//! It must not depend on the product's crates, so that one error cannot hide in both.
//!
//! The benchmarks use [`rig`], [`http`] and [`proc`] to start and measure clusters.

mod app;
mod bands;
mod cli;
mod database;
mod enclosure;
mod fault;
pub mod http;
mod ingress;
mod inject;
mod life;
mod load;
mod net;
pub mod network;
mod operators;
mod page;
pub mod proc;
mod report;
pub mod rig;
mod run;
mod schedule;
mod seed;
mod soak;
mod watch;

pub use app::{App, app_fault_list};
pub use cli::{Run, block_on, block_on_isolated, fault_list};
pub use database::{Database, database_fault_list};
pub use ingress::{Ingress, ingress_fault_list};
pub use life::{Life, life_operation_list};
pub use network::{Network, network_fault_list};
pub use report::Latencies;
pub use soak::Soak;
