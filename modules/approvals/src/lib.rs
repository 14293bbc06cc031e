//! The approvals module: holds batches of destructive operations until enough operators approve
//! them.
//!
//! # Invariants
//! - `QUO-1` A held batch runs only after the required number of distinct operators have approved
//!   its exact digest, and each of them still has permission to approve. The batch's creator never
//!   counts. The identity behind a requester or approver is fixed at the time of the request or
//!   approval.
//! - `QUO-2` A release is one transaction. Either the whole batch runs, with its creator's current
//!   permissions, or nothing runs and the batch ends as `failed`. Each target is the resource that
//!   was approved, not a later one with the same name.
//! - `QUO-3` Ending a batch is also one transaction, which cancels everything that the batch holds.
//! - `QUO-4` A batch requires what the policy required when the batch was created. No later policy
//!   lowers that.
//! - `QUO-5` A command added to a batch becomes part of its scope. Earlier approvals do not cover
//!   it.
//! - `QUO-6` If the policy requires it, the request pipeline
//!   (`api/server/src/envelope/approval.rs`) holds a destructive call that is made outside a batch.
//!   Weakening a policy is held too, as long as somebody could approve it: for a tenant's policy
//!   when the tenant's own admin does it, and for the cluster's policy always.
//! - `QUO-7` A batch is released only if its plan, computed again, is the one that its approvers saw.

pub mod api;
mod approvers;
mod batch;
mod check;
mod cli;
mod digest;
mod expiry;
pub mod gates;
mod lifecycle;
mod methods;
mod operations;
mod plan;
mod policy;
mod port;
mod records;
mod release;
mod responses;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::{BoxFuture, ready};
use palisade_contract::{
    Catalog, Context, Finding, Method, Module, Reconciler, Registry, Result, Sweep,
    approvals::Approvals, cli::CliGroup, scope::owner_in, tenants::sweep,
};
use palisade_state::{Declared, Tx, View};

pub use batch::CALLS_MAX;
pub use methods::Approve;
pub use records::State;

use operations::Known;
use records::{BATCHES, POLICIES};

/// The action that is required to approve.
pub(crate) const APPROVE: &str = "compute:quorum:approve";

/// The `quorum` module. It calls other modules' methods, so it must be bound to the finished registry.
pub struct QuorumModule {
    known: Arc<Known>,
    port: Arc<dyn Approvals>,
}

impl Default for QuorumModule {
    fn default() -> Self {
        let known = Arc::new(Known::default());
        Self { port: Arc::new(port::Port { known: known.clone() }), known }
    }
}

impl QuorumModule {
    /// Registers the available methods and command kinds. A second call has no effect.
    pub fn bind(&self, registry: &Registry) {
        self.known.bind(registry);
    }
}

impl Module for QuorumModule {
    fn name(&self) -> &'static str {
        "quorum"
    }

    fn on_registered(&self, registry: &Registry) {
        self.bind(registry);
    }

    fn requires(&self) -> &[&'static str] {
        &["iam", "commands"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![BATCHES.declared(), POLICIES.declared()]
    }

    fn owner(&self, _: &Context, view: &View, kind: &str, id: &str) -> Result<Option<String>> {
        match kind {
            "approval" => owner_in(view, &records::BATCHES, id, |row| row.tenant),
            _ => Ok(None),
        }
    }

    fn methods(&self) -> Vec<Method> {
        let mut methods = methods::methods(&self.known);
        methods.extend(policy::methods(&self.known));
        methods
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::approval()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(expiry::Expiry)]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![
                "compute:quorum:read",
                "compute:quorum:request",
                APPROVE,
                "compute:quorum-policy:read",
                "compute:quorum-policy:write",
            ],
            resource_types: vec!["approval", "approval-policy"],
        }
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        check::findings(cx, view)
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(match cx.ports.approvals.filled() {
            // Already started. If another module filled the port, the process was assembled wrongly.
            Some(filled) if Arc::ptr_eq(filled, &self.port) => Ok(()),
            _ => cx
                .ports
                .approvals
                .fill(self.port.clone())
                .and_then(|()| cx.provide(Arc::new(gates::Gates))),
        }))
    }

    fn tenants_in_use(&self, view: &View) -> Result<BTreeSet<String>> {
        let batches = BATCHES.all(view)?.into_iter().map(|(_, row)| row.value.tenant);
        let policies = POLICIES.all(view)?.into_iter().map(|(_, row)| row.value.tenant);
        Ok(batches.chain(policies).filter(|tenant| !tenant.is_empty()).collect())
    }

    fn tenant_deleted(&self, _cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        let batches = sweep(tx, &BATCHES, |row| row.tenant == tenant)?;
        Ok(batches.and(sweep(tx, &POLICIES, |row| row.tenant == tenant)?))
    }
}
