//! Injects faults into real clusters under client load, and checks the recorded history.
//!
//! The rig uses the product only through its CLI and REST API. It must not depend on the product's crates, so that
//! one bug cannot hide in both. The history format and the checks of `run` are in `palisade-chaos-common`.
//!
//! [`rig`] is the base: it runs replicas and agents as child processes, calls them through [`http`], and inspects
//! them through [`proc`]. The benchmarks use these three modules too. `enclosure` re-executes the program in private
//! namespaces, and `net` puts a TCP proxy in front of each replica for network faults.
//!
//! [`Run`] in `cli` is the entry point for random faults. It calls `run`, which connects these parts:
//!
//! 1. `schedule` turns a `seed` into a timeline of the faults that `fault` defines.
//! 2. `inject` applies them, while `load` and `operators` send requests and `watch` records leaders and exits.
//! 3. After the cluster converges, `report` runs the checks on the history. `bands` computes throughput and latency
//!    per second, and `page` renders the HTML report.
//!
//! The scenarios [`App`], [`Database`], [`Ingress`], [`Life`] and [`Network`] each have a module with their own steps
//! and checks. They share [`rig`] and `report`, and those with containers use the Docker engines in `database::engine`.
//! [`Failover`] cuts the power of whole [`machines`], which `bench swarm` uses too.
//! [`Snapshots`] takes an app back to its snapshots under faults.
//! [`Sweeps`] cuts the power under a sweep.
//! [`Vm`] takes a virtual machine through updates, restores and power cuts.
//! [`Soak`] runs `load` for a long time and checks for resource leaks.

mod app;
mod bands;
mod cli;
mod database;
mod enclosure;
mod failover;
mod fault;
pub mod http;
mod ingress;
mod inject;
mod life;
mod load;
pub mod machines;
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
mod snapshots;
mod soak;
mod store;
mod sweeps;
mod vm;
mod watch;

pub use app::{App, app_fault_list};
pub use cli::{Run, block_on, block_on_isolated, fault_list};
pub use database::{Database, database_fault_list};
pub use failover::Failover;
pub use ingress::{Ingress, ingress_fault_list};
pub use life::{Life, life_operation_list};
pub use network::{Network, network_fault_list};
pub use report::Latencies;
pub use snapshots::Snapshots;
pub use soak::Soak;
pub use sweeps::Sweeps;
pub use vm::Vm;
