//! End-to-end tests: the real binary, real processes, real sockets, real signals.
//!
//! # Invariants
//! - `E2E-1` A test owns its directory, its ports and its processes, and at most eight clusters run
//!   at once.
//! - `E2E-2` Nothing is waited for by sleeping: a condition is polled until a generous deadline.
//! - `E2E-3` When a test ends, however it ends, no process that names its directory is left.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "these tests drive real processes from outside; nothing here runs in the simulator"
)]

mod agent;
mod app_clones;
mod app_power;
mod approvals;
mod audit;
mod autoscaling;
mod backups;
mod bare_metal;
mod batch_tasks;
mod builders;
mod checkouts;
mod client;
mod clones;
mod cloud;
mod codes;
mod commands;
mod compose;
mod compose_images;
mod containers;
mod credentials;
mod cut_off;
mod damage;
mod discovery;
mod disks;
mod drains;
mod extensions;
mod failover;
mod fleet;
mod footprint;
mod full_disk;
mod golden;
mod golden_directories;
mod golden_servers;
mod hosts;
mod identity;
mod ingress;
mod install;
mod isolation;
mod jobs;
mod kills;
mod leaks;
mod least_roles;
mod like_compose;
mod limits;
mod log_shipping;
mod logs;
mod manual;
mod mcp;
mod membership;
mod monitoring;
mod mounted_files;
mod names;
mod network_boot;
mod new_address;
mod node_disk;
mod node_failures;
mod one_offs;
mod pki;
mod preemption;
mod principals;
mod printed_names;
mod privileges;
mod proxies;
mod rebuilt;
mod recovery;
mod repair;
mod resources;
mod resume;
mod returning;
mod rollouts;
mod runners;
mod scripts;
mod secrets;
#[cfg(feature = "otel")]
mod snapshots;
mod spans;
mod specs;
mod ssh;
mod ssh_context;
mod strangers;
mod support;
mod support_bundle;
mod take_over;
mod teammates;
mod tenants;
mod terminal;
mod tokens;
mod transcript;
mod tunnels;
mod upgrade;
mod uploads;
mod variables;
mod volume_data;
mod volumes;
mod webhooks;
mod why;
