//! The ingress module: routes, who may have them, and their certificates.
//!
//! Reconcilers keep a row for each workload with routes and for each certificate. Replicas stream those rows to the
//! ingress nodes, whose routers serve them.

mod addresses;
pub mod api;
mod backends;
mod certificates;
mod cli;
mod confirm;
mod feed;
mod harms;
mod health;
mod holding;
mod hooks;
mod last_node;
mod members;
mod methods;
mod moving;
mod owners;
mod plain;
mod ports;
mod protections;
mod reach;
mod rebuilt;
mod records;
mod reports;
mod restored;
mod rules;
mod shares;
mod spread;
mod status;
#[cfg(test)]
mod tests;
mod versions;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::{BoxFuture, ready};
use palisade_contract::{
    Catalog, Context, Error, Finding, Method, Module, Reconciler, Result, SecretRef, Sweep,
    cli::CliGroup,
    feed::IngressFeed,
    node::Node,
    node_spec::NodeSpecPart,
    removal::{Loss, Removable},
    secrets::SecretUsers,
    tenants,
};
use palisade_inventory::LabelGuard;
use palisade_node_config::section::{self, Section};
use palisade_state::{Declared, Tx, View};
use palisade_workloads::routing::Routing;

use crate::records::{ADDRESSES, CERTIFICATES, GRANTS, SettingsRow};
pub use crate::{
    certificates::dns::hook::DnsHooks, rebuilt::fit_to_successors, restored::await_protections,
};

/// The ingress nodes that are not lost, if there are routes to serve.
///
/// # Errors
/// A record cannot be read.
pub fn serving_nodes(cx: &Context, view: &View) -> Result<Vec<Arc<Node>>> {
    if view.count(records::ROUTES.name()) == 0 {
        return Ok(Vec::new());
    }
    Ok(members::active(cx, view)?.into_iter().map(|(node, _)| node).collect())
}

/// The module.
#[derive(Debug, Default)]
pub struct IngressModule;

impl Module for IngressModule {
    fn name(&self) -> &'static str {
        "ingress"
    }

    fn requires(&self) -> &[&'static str] {
        &["workloads"]
    }

    fn tables(&self) -> Vec<Declared> {
        records::all()
    }

    fn harms(&self) -> Vec<palisade_contract::harms::HarmCheck> {
        harms::checks()
    }

    fn methods(&self) -> Vec<Method> {
        methods::all()
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::ingress(), cli::route()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![
            Arc::new(backends::Backends),
            Arc::new(certificates::Certificates::default()),
            Arc::new(spread::Spread),
            Arc::new(moving::Move),
            Arc::new(addresses::Addresses),
        ]
    }

    fn node_spec(&self, _: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        let mut part = NodeSpecPart::default();
        if let Some(settings) = members::settings_of(view, &SettingsRow::read(view)?, node)? {
            section::Ingress::write(&mut part.host_config, &settings).map_err(Error::internal)?;
        }
        Ok(part)
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        health::findings(cx, view)
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        health::register_metrics(cx);
        let provided = palisade_capacity::reserved::provide(cx, Box::new(ports::Ports))
            .and_then(|()| cx.provide(Arc::new(reports::Cache::default())))
            .and_then(|()| cx.provide::<dyn LabelGuard>(Arc::new(last_node::LastNode)))
            .and_then(|()| cx.provide::<dyn Routing>(Arc::new(hooks::Hooks)));
        Box::pin(ready(provided.and_then(|()| cx.provide::<dyn IngressFeed>(Arc::new(feed::Feed)))))
    }

    fn catalog(&self) -> Catalog {
        use methods::{INGRESS_READ, INGRESS_WRITE, ROUTES_READ, ROUTES_WRITE};
        Catalog {
            actions: vec![INGRESS_READ, INGRESS_WRITE, ROUTES_READ, ROUTES_WRITE],
            resource_types: vec!["ingress", "domain", "route", "route-certificate"],
        }
    }

    fn secret_users(&self, _: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        let is_ours = tenant.is_empty() && secret.secret.starts_with(certificates::keys::PREFIX);
        let by = is_ours.then(|| "ingress".to_owned()).into_iter().collect();
        Ok(SecretUsers { by, ..SecretUsers::default() })
    }

    fn secret_work(
        &self,
        view: &View,
        tenant: &str,
        secret: &SecretRef,
    ) -> Result<Vec<(&'static str, String)>> {
        let keys = rules::with_secret(view, tenant, &secret.secret)?;
        Ok(keys.into_iter().map(|key| (backends::KIND, key)).collect())
    }

    fn dependents(&self, _: &Context, tx: &mut Tx, of: Removable<'_>) -> Result<BTreeSet<String>> {
        let Removable::ProviderAccount(name) = of else { return Ok(BTreeSet::new()) };
        let mut rows = tx.scan(&ADDRESSES, b"")?;
        rows.retain(|(_, row)| row.provider == name);
        Ok(rows.iter().map(|(address, _)| of.dependent("address", "", address)).collect())
    }

    fn tenant_losses(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        let mut rows = tx.scan(&CERTIFICATES, b"")?;
        rows.retain(|(_, row)| row.tenant == tenant && row.is_uploaded());
        Ok(Vec::from_iter(Loss::of("uploaded certificate", rows.into_iter().map(|(name, _)| name))))
    }

    /// Its routes go with its workloads.
    fn tenant_deleted(&self, cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        let (names, left) = tenants::rows_of(tx.view(), &CERTIFICATES, |row| row.tenant == tenant)?;
        for name in &names {
            certificates::remove(cx, tx, name)?;
        }

        if GRANTS.all(tx.view())?.iter().any(|(_, row)| row.value.tenant == tenant) {
            palisade_capacity::reserved::changed(tx)?;
        }
        Ok(left.and(tenants::sweep(tx, &GRANTS, |row| row.tenant == tenant)?))
    }
}
