//! The module contract: the traits that a module implements, its context, and the shared types.
//!
//! Start reading at [`Module`], which declares a feature's tables and code. [`Registry`] assembles and checks the
//! modules, and [`lifecycle`] starts them with a [`Context`]. Work then reaches a module in four main ways:
//!
//! - **Calls.** The server parses a request with [`input`] and runs a [`Method`] with a [`MethodContext`]. A mutation
//!   writes to a transaction, in which it can also enqueue a key for a reconciler.
//! - **Reconciliation.** A worker runs the [`Reconciler`] for that key. Its [`ReconcileContext`] commits under a fence.
//! - **Desired state.** [`node_spec`] merges the modules' parts into the spec that a node's agent follows. One-time
//!   requests to an agent use [`command`], and large or fast-changing data uses a [`feed`].
//! - **Reports.** The gateway passes an agent's status, whose types are in [`node`], to each module's status handlers.
//!
//! Modules call each other through [`ports`] and [`Context::service`], and add code for others with an [`Extension`].
//! [`secrets`], [`tenants`], [`approvals`] and the like are interfaces to features that other crates implement.
//! [`cli`] declares commands as data, and [`Error`] is the only error type. See `docs/internals/modules.md`.
//!
//! **Architecture invariant:** this crate contains no transport or consensus code. A module reaches the rest of the
//! system only through the ports on its context.

pub mod access;
pub mod api;
pub mod app_access;
pub mod app_data;
pub mod approvals;
pub mod audit;
pub mod cause;
pub mod changes;
pub mod cli;
pub mod command;
pub mod context;
pub mod doctor;
pub mod effects;
pub mod endpoint;
pub mod error;
pub mod events;
pub mod extension;
pub mod feed;
pub mod fields;
pub mod harms;
pub mod host;
pub mod id;
pub mod identity;
pub mod input;
pub mod instance_options;
pub mod lifecycle;
pub mod method;
pub mod module;
pub mod node;
pub mod node_spec;
mod open;
pub mod past;
pub mod pki;
pub mod ports;
pub mod rebuild;
pub mod registry;
pub mod release;
pub mod released_text;
pub mod removal;
pub mod replica_settings;
pub mod restored;
pub mod risks;
pub mod roles;
pub mod scope;
pub mod secrets;
mod services;
pub mod standby;
pub mod suspension;
pub mod tenants;
pub mod time;
pub mod uploads;
pub mod verdict;
pub mod volumes;
pub mod waking;
pub mod warning;

pub use command::{Command, CommandKind, CommandRequest, CommandResult, CommandState};
pub use context::{Cancelled, Context, IfMatch, MethodContext, Principal, ReconcileContext};
pub use endpoint::{Endpoint, Page};
pub use error::{Code, Error, Problem, Result, abridged};
pub use events::{CloudEvent, EventSink};
pub use extension::{Extension, Registered};
pub use id::{CommandId, InstanceId, NodeId, SessionId, WorkloadId};
pub use input::{Check, Nothing, Problems};
pub use lifecycle::Running;
pub use method::{Binding, Handler, Method, MethodKind, Resource, Verb, Watched};
pub use module::{
    Catalog, CliVerb, Finding, Migration, Module, Periodic, Reconciler, Run, Severity, ShardBy,
    StatusHandler, Sweep,
};
pub use open::Open;
pub use past::When;
pub use registry::Registry;
pub use secrets::{SecretBytes, SecretRef};
pub use warning::{Warning, Warnings};
