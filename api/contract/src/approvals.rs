//! The approvals interface for modules and the request pipeline: batches of destructive work that wait for enough
//! approvers.

mod stored;

use std::time::Duration;

use palisade_state::Tx;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::stored::audited;
pub(crate) use self::stored::audited_subjects;
use crate::{
    command::Command,
    context::{Context, MethodContext, Principal},
    error::Result,
    method::{Method, Resource},
};

/// One operation in an approval batch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ApprovalScopeItem")]
pub struct Scoped {
    /// The target, such as `workload/web`, or `node/<id>` for a command.
    pub subject: String,
    /// The operation: a method name such as `workloads.remove`, or a command kind.
    pub kind: String,
}

/// A request for a batch, to which its creator then adds commands.
#[derive(Clone, Debug)]
pub struct BatchRequest {
    /// The tenant of its resources. Empty for the cluster.
    pub tenant: String,
    /// All that it may do.
    pub scope: Vec<Scoped>,
    /// The reason, for the approvers.
    pub reason: String,
    /// How long it may stay pending. `None` uses the tenant's policy.
    pub not_after: Option<Duration>,
    /// The requester.
    pub created_by: Principal,
}

/// A newly created batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// Its id, for [`crate::CommandRequest::batch`].
    pub batch_id: String,
    /// Whether it waits for approvals. If not, its commands are sent immediately.
    pub held: bool,
    /// How many distinct operators must approve.
    pub required: u32,
    /// The number of items in its scope.
    pub size: u32,
}

/// A call that the request pipeline is about to run.
#[derive(Clone, Copy)]
pub struct Asked<'a> {
    /// The method.
    pub method: &'a Method,
    /// Its validated input.
    pub input: &'a Value,
    /// The tenant of its target, if known. Empty for the cluster.
    pub tenant: &'a str,
}

/// The tenant whose resources a transaction changed, or empty for the cluster. A caller with no tenant can change a
/// tenant's resource by id without naming the tenant, so the transaction's events take precedence over `about`.
#[must_use]
pub fn whose(tx: &Tx, about: &Resource) -> String {
    let told = tx.tenant_told();
    if told.is_empty() { about.tenant.clone() } else { told.to_owned() }
}

/// Batches of destructive work that wait for approvals. Each call is part of the caller's transaction.
pub trait Approvals: Send + Sync {
    /// Creates a batch. It is not held if its tenant's policy requires no approval for it.
    ///
    /// # Errors
    /// `INVALID_INPUT` if the scope is empty, too large or has duplicates. `INVALID_STATE` if too many batches are
    /// pending.
    fn create_batch(&self, cx: &Context, tx: &mut Tx, request: &BatchRequest) -> Result<Batch>;

    /// Adds a command to the batch that it names. Returns whether the command is held.
    ///
    /// # Errors
    /// `NOT_FOUND`. `INVALID_STATE` if the batch has ended, or was released before the command was added.
    /// `ACCESS_DENIED` if the command is outside the batch's scope.
    fn admit(&self, tx: &mut Tx, command: &Command) -> Result<bool>;

    /// Whether a call needs approval before it runs.
    ///
    /// # Errors
    /// A record cannot be read.
    fn asks(&self, cx: &MethodContext, tx: &mut Tx, call: Asked<'_>) -> Result<bool>;

    /// Holds a call until it is approved, and returns the batch's record. The same call by the same caller is held only
    /// once.
    ///
    /// # Errors
    /// `UNSUPPORTED` if the call cannot be held. `INVALID_STATE` if too many batches are pending.
    fn hold(&self, cx: &MethodContext, tx: &mut Tx, call: Asked<'_>) -> Result<Value>;
}
