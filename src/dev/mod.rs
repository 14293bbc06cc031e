//! `palisade dev`: a whole cluster on this machine: three replicas and two agents as child
//! processes on loopback, with real TLS.
//!
//! # Invariants
//! - `DEV-1` One supervisor in one directory: it holds the lock as long as it lives.
//! - `DEV-2` A signal goes only to a process whose id, start time and boot are those recorded.
//! - `DEV-3` Nothing is removed from a directory that is not recognisably one of `dev`.
//! - `DEV-4` A supervisor that is gone, however it went, leaves no replica and no agent behind:
//!   each child ends when the pipe to its standard input does.

mod child;
mod cloud;
mod ingress;
mod kill_leader;
mod layout;
mod live;
mod lock;
mod machine;
mod network;
mod nodes;
mod orphans;
mod ports;
mod process;
mod run_state;
mod start;
mod stop;
mod supervisor;
mod takeover;
mod up;

pub(crate) use kill_leader::{Killed, kill_leader};
pub(crate) use layout::DEFAULT_DIR;
pub use layout::Layout;
pub(crate) use ports::{FIRST as FIRST_PORT, LAST as LAST_FIRST_PORT};
pub(crate) use stop::check_ours;
pub use stop::{StopOptions, Stopped, stop};
pub use supervisor::{Part, Status, status};
pub(crate) use up::{Setup, detach_with, supervise};
pub use up::{UpOptions, detach};

/// How many replicas there are.
pub(crate) const REPLICAS: u64 = 3;
/// How many agents there are.
pub(crate) const AGENTS: u64 = 2;
/// How many machines the emulated cloud can run. Their agents are numbered after the others.
const CLOUD_AGENTS: u64 = 6;
/// The name of the cluster's context.
pub(crate) const CONTEXT: &str = "dev";
