//! Service discovery and bundles: who provides what, and the plan that tells each node about it.
//!
//! Reconcilers keep a row for each service, and for each node what it depends on and what it resolved to. The node's
//! spec is built from those rows.
//!
//! # Invariants
//! - `SVC-1` A consumer never changes its provider because a second one appeared, or because its pin stopped matching.
//! - `SVC-2` A node whose bundles stop resolving keeps their last good files and instances.
//! - `SVC-3` A requirement resolves only within its tenant.
//! - `SVC-6` Only a caller who can read the cluster's secrets can apply or assign a bundle that uses one.

pub mod api;
mod bundle;
mod choose;
mod cli;
mod consumers;
mod credentials;
mod doctor;
mod documents;
mod hooks;
mod methods;
mod node;
mod part;
mod publish;
mod reader;
mod records;
mod report;
#[cfg(test)]
mod tests;
mod wake;

use std::sync::Arc;

use futures::future::{BoxFuture, ready};
use palisade_contract::{
    Catalog, Context, Finding, Method, Module, Reconciler, Result, SecretRef, StatusHandler,
    cli::CliGroup, node::Node, node_spec::NodeSpecPart, secrets::SecretUsers,
};
use palisade_state::{Declared, Tx, View};
use palisade_workloads::directory::Discovery;

/// The reconciler that resolves a node's requirements and bundles; its keys are node ids.
pub const NODES_KIND: &str = "services.nodes";

/// The module.
#[derive(Debug, Default)]
pub struct ServicesModule;

impl Module for ServicesModule {
    fn name(&self) -> &'static str {
        "services"
    }

    fn requires(&self) -> &[&'static str] {
        &["workloads"]
    }

    fn tables(&self) -> Vec<Declared> {
        records::all()
    }

    fn methods(&self) -> Vec<Method> {
        methods::all()
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::service(), cli::bundle()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![
            Arc::new(publish::Publish),
            Arc::new(node::Resolve),
            Arc::new(wake::FanOut),
            Arc::new(credentials::Seal),
            Arc::new(credentials::workloads::Converge),
        ]
    }

    fn node_spec(&self, cx: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        Ok(part::of(cx, view, node)?.0)
    }

    fn status_handlers(&self) -> Vec<StatusHandler> {
        vec![StatusHandler { name: "services", handle: Arc::new(report::take_in) }]
    }

    fn secret_users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        let mut users = credentials::users(tx, tenant, secret)?;
        if tenant.is_empty() {
            bundle::secrets::add_users(tx, &secret.secret, &mut users)?;
        }
        Ok(users)
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        doctor::findings(cx, view)
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(cx.provide::<dyn Discovery>(Arc::new(hooks::Hooks))))
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec!["compute:services:read", "compute:bundles:read", "compute:bundles:write"],
            resource_types: vec!["service", "bundle", "pin", "plan"],
        }
    }
}

/// 64 hex digits that identify a value.
fn digest(value: &impl serde::Serialize) -> Result<String> {
    use sha2::Digest;
    let bytes = serde_json::to_vec(value).map_err(palisade_contract::Error::internal)?;
    Ok(hex::encode(sha2::Sha256::digest(bytes)))
}

/// The length of a value in JSON.
fn size(value: &impl serde::Serialize) -> Result<usize> {
    Ok(serde_json::to_vec(value).map_err(palisade_contract::Error::internal)?.len())
}

/// The first few items, joined for a message.
fn some_of<T: AsRef<str>>(items: &[T], separator: &str) -> String {
    const SHOWN: usize = 8;
    let shown: Vec<&str> = items.iter().take(SHOWN).map(AsRef::as_ref).collect();
    match items.len().saturating_sub(SHOWN) {
        0 => shown.join(separator),
        more => format!("{} and {more} more", shown.join(separator)),
    }
}
