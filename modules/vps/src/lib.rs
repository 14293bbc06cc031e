//! The vps module: provider accounts, pools of rented machines, their bootstrap into nodes, and autoscaling.
//!
//! One reconciler does all the work, under one lease, so that an account has one request budget. For a machine it
//! plans in a fenced transaction, calls the provider outside it, and applies the result in another.
//!
//! # Invariants
//! - `VPS-1` A record has at most one machine at its provider, and is removed only once a machine that it rented is
//!   known to be gone.
//! - `VPS-2` Credentials that a provider rejected are not sent again until they change or an operator asks.
//! - `VPS-3` No machine is rented that would take a pool past its maximum or its monthly ceiling.
//! - `VPS-4` An adopted server is only read at its provider: it is never marked, powered off, reinstalled or deleted.

mod account;
pub mod api;
mod autoscale;
mod cli;
mod clients;
mod cluster;
mod cost;
mod doctor;
mod fleet;
mod floating;
mod harms;
mod machine;
mod methods;
mod metrics;
mod records;
mod spec;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::{BoxFuture, ready};
use palisade_contract::{
    Catalog, Context, Extension, Finding, Method, Module, ReconcileContext, Reconciler, Result,
    Run, SecretRef, ShardBy, Sweep,
    cli::CliGroup,
    removal::{Loss, Removable},
    secrets::SecretUsers,
    tenants,
};
use palisade_provider::{FloatingIps, Provider, Transport};
use palisade_state::{Declared, Tx, View};

pub use crate::cost::{Rental, rentals};
use crate::{
    clients::Clients,
    records::{ACCOUNTS, MACHINES, POOLS, Removal, USAGE},
};

/// The reconciler. Its keys are `account/NAME`, `machine/TENANT/NAME`, and the names of pools.
pub const KIND: &str = "vps";

/// The module.
pub struct VpsModule {
    clients: Arc<Clients>,
}

impl VpsModule {
    /// The module with these adapters. It also uses those that other modules register.
    #[must_use]
    pub fn new(providers: Vec<Arc<dyn Provider>>, transport: Transport) -> Self {
        Self { clients: Arc::new(Clients::new(providers, transport)) }
    }
}

struct Worker(Arc<Clients>);

impl Reconciler for Worker {
    fn name(&self) -> &'static str {
        KIND
    }

    fn acts_outside(&self) -> bool {
        true
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::None
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        match key.split_once('/') {
            Some(("account", name)) => Box::pin(account::run(&self.0, cx, name)),
            Some(("machine", id)) => Box::pin(machine::run(&self.0, cx, id)),
            _ => Box::pin(autoscale::run(cx, key)),
        }
    }
}

impl Module for VpsModule {
    fn name(&self) -> &'static str {
        "vps"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory", "capacity", "secrets", "pki", "drain"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![ACCOUNTS.declared(), POOLS.declared(), MACHINES.declared(), USAGE.declared()]
    }

    fn extensions(&self) -> Vec<Extension> {
        self.clients.built_in.iter().cloned().map(palisade_provider::extension).collect()
    }

    fn harms(&self) -> Vec<palisade_contract::harms::HarmCheck> {
        harms::checks()
    }

    fn methods(&self) -> Vec<Method> {
        methods::all(&self.clients)
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        cli::groups()
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(Worker(self.clients.clone()))]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![
                "compute:providers:read",
                "compute:providers:manage",
                "compute:machines:read",
                "compute:machines:write",
            ],
            resource_types: vec!["provider", "provider-pool", "machine"],
        }
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        let started = self.clients.check(cx).and_then(|()| cluster::start(cx)).and_then(|()| {
            cx.provide::<dyn FloatingIps>(Arc::new(floating::Service(self.clients.clone())))?;
            cx.provide::<dyn palisade_inventory::Departures>(Arc::new(harms::Departures))
        });
        Box::pin(ready(started.and_then(|()| metrics::register(cx, &self.clients))))
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        let mut findings = doctor::findings(view)?;
        findings.extend(doctor::without_node(cx, view)?);
        Ok(findings)
    }

    fn credential_of(
        &self,
        view: &View,
        tenant: &str,
        secret: &SecretRef,
    ) -> Result<Option<String>> {
        let accounts = ACCOUNTS.by_index(view, "secret", &secret.secret)?;
        Ok(accounts
            .first()
            .filter(|_| tenant.is_empty())
            .map(|(name, _)| format!("provider/{name}")))
    }

    fn secret_users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        let mut users = SecretUsers::default();
        if tenant.is_empty() {
            let accounts = tx.by_index(&ACCOUNTS, "secret", &secret.secret)?;
            users.by.extend(accounts.iter().map(|(name, _)| format!("provider/{name}")));
        }
        let machines = tx.by_index(&MACHINES, "secret", &format!("{tenant}/{}", secret.secret))?;
        users.by.extend(machines.iter().map(|(_, row)| format!("machine/{}", row.name)));
        Ok(users)
    }

    fn tenants_in_use(&self, view: &View) -> Result<BTreeSet<String>> {
        let tenants = POOLS.all(view)?.into_iter().map(|(_, row)| row.value.spec.tenant);
        Ok(tenants.filter(|tenant| !tenant.is_empty()).collect())
    }

    fn dependents(&self, _: &Context, tx: &mut Tx, of: Removable<'_>) -> Result<BTreeSet<String>> {
        let Removable::Pool(name) = of else { return Ok(BTreeSet::new()) };
        let feeder = tx.get(&POOLS, &name.to_owned())?.filter(|row| row.spec.bootstrap.is_some());
        Ok(feeder.map(|_| format!("provider-pool/{name}")).into_iter().collect())
    }

    fn tenant_losses(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        let rows = tx.scan(&MACHINES, format!("{tenant}/").as_bytes())?.into_iter();
        let (adopted, rented): (Vec<_>, Vec<_>) = rows.partition(|(_, row)| row.adoption.is_some());
        let rented = Loss::of("rented machine", rented.into_iter().map(|(_, row)| row.name));
        let adopted = Loss::of("adopted machine", adopted.into_iter().map(|(_, row)| row.name));
        let pools = Loss::of_rows("provider pool", tx.view(), &POOLS, |row| {
            (row.spec.tenant == tenant).then_some(row.spec.name)
        })?;
        let rented = rented.map(|loss| loss.noting("with disks"));
        Ok([rented, adopted, pools].into_iter().flatten().collect())
    }

    fn tenant_deleted(&self, _cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        let machines = tx.scan(&MACHINES, format!("{tenant}/").as_bytes())?;
        if machines.is_empty() {
            let pools = tenants::sweep(tx, &POOLS, |pool| pool.spec.tenant == tenant)?;
            return Ok(pools.and(tenants::sweep(tx, &USAGE, |window| window.tenant == tenant)?));
        }
        let kept = machines.into_iter().filter(|(_, row)| row.removal != Some(Removal::Delete));
        for (_, mut row) in kept.take(tenants::SWEEP_MAX) {
            row.removal = Some(Removal::Delete);
            row.save_and_wake(tx)?;
        }
        Ok(Sweep::Again)
    }
}
