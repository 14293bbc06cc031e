//! The fleet module: runs commands and reboots on many nodes, in waves.
//!
//! An *operation* is a job with one step for each wave. A module adds a kind of operation by implementing [`Action`],
//! registering [`Wave`] as a kind of step, and calling [`submit`].
//!
//! # Invariants
//! - `FLEET-1` No node starts before the approval, before the previous wave has ended, above the concurrency limit, or
//!   after more nodes have failed than the operation allows.
//! - `FLEET-2` A node gets each command of an operation once, whichever replica leads.
//! - `FLEET-3` A node is rebooted only after its drain has succeeded, and is uncordoned only once it has a new boot id.

mod action;
pub mod api;
mod history;
mod in_place;
mod methods;
mod plan;
mod reboot;
mod records;
mod responses;
mod run;
mod select;
mod wave;

use std::sync::Arc;

pub use action::{Action, NodeResult, NodeResultStatus, Turn};
use futures::future::{BoxFuture, ready};
use palisade_contract::{
    Catalog, Context, Method, Module, Reconciler, Result, command::CommandKind,
};
use palisade_jobs::Jobs;
use palisade_state::Declared;
pub use plan::{Pace, Request, submit};
pub use responses::OperationRecord;
pub use select::Target;
pub use wave::Wave;

/// The roles that may send this module's commands directly. They amount to root on the node.
pub const COMMAND_ROLES: &[&str] = &["cluster-admin"];

/// The module.
#[derive(Debug, Default)]
pub struct FleetModule;

impl Module for FleetModule {
    fn name(&self) -> &'static str {
        "fleet"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory", "commands", "quorum", "jobs", "drain"]
    }

    fn tables(&self) -> Vec<Declared> {
        records::declared()
    }

    fn methods(&self) -> Vec<Method> {
        methods::all()
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec!["compute:fleet:read", "compute:fleet:run", "compute:fleet:reboot"],
            resource_types: vec!["fleet"],
        }
    }

    fn command_kinds(&self) -> Vec<CommandKind> {
        vec![run::command_kind(), reboot::command_kind()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(history::History)]
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(cx.service::<Jobs>().map(|jobs| {
            jobs.register(run::Run::KIND, Wave(run::Run));
            jobs.register(reboot::Reboot::KIND, Wave(reboot::Reboot));
            jobs.register_planner("fleet", plan::effects);
        })))
    }
}
