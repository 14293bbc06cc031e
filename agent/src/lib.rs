//! The node agent. It turns the last spec that it accepted into running tasks, with or without a control plane.
//!
//! ```text
//! replica ⇄ session ─ spec → engine ─ start hooks → features → driver → shim or container engine
//!              └ commands, tunnels → features
//! ```
//!
//! * [`daemon`] assembles the parts, after [`join`] has given the node its identity. Start reading there.
//! * `features` has all that is not a task's lifecycle: names, the network, volumes, logs and so on. One list orders them.
//! * [`session`] keeps one stream to a replica. It hands specs to the engine, and commands to [`commands`].
//! * [`engine`] observes, decides with the pure [`converge`] and [`health`], acts, and reports. It knows features only
//!   through [`engine::Feature`].
//! * `router` starts the process that carries the node's traffic, and talks to it.
//! * [`driver`] runs processes and containers. A process has a [`shim`], which outlives the agent.
//! * [`uploads`] stores images and files, and `system` wraps files, cgroups and netlink.
//!
//! Each of these imports only those below it, and a test forbids circles.
//!
//! # Invariants
//! - `I4` The agent never acts on a fence below one that it has acted on; the highest one is on
//!   disk before the first effect (kept by [`spec`] and [`engine`]).
//! - `AGENT-1` Instances keep running when the agent exits, for whatever reason.
//! - `AGENT-2` A signal goes only to a process whose id, start time and boot id are those that
//!   were recorded when it was started.
//! - `AGENT-3` The join token leaves the node only after the server has proven a pinned key.

pub mod commands;
pub mod config;
pub mod converge;
pub mod daemon;
pub mod driver;
pub mod engine;
mod environment;
mod error;
mod features;
pub mod fence;
pub mod health;
mod identity;
pub mod inventory;
pub mod join;
mod mask;
pub mod plan;
pub mod port;
mod readmission;
mod router;
pub mod sections;
pub mod session;
pub mod shim;
pub mod spec;
mod storage;
mod system;
mod tls;
mod token;
pub mod uploads;
pub mod watchdog;

pub use features::{discovery, failover, logs, telemetry, volumes};
pub use identity::{Grant, Identity, IdentityError, IdentityStore};
pub use inventory::BASELINE;
pub use system::{
    TokioRuntime,
    dir_lock::{DirLock, LockError},
};
pub use tls::{ConnectError, Pin, PinError};
pub use token::{Token, TokenError};
