//! The metal module: physical machines, and their power and boot order through Redfish.
//!
//! A BMC cannot check a fence. So every request is recorded in a fenced transaction before it is sent, and a replica
//! that takes over reads the machine's state instead of sending it again.
//!
//! # Invariants
//! - `METAL-1` A power request is repeated only if the BMC refused it, or still shows no effect a minute later.
//! - `METAL-2` A password that a BMC rejected is not sent again until it changes or the machine is applied again.
//! - `METAL-3` At most one job holds a machine.
//! - `METAL-4` A request goes only to a BMC that has just reported the machine's UUID, which no other machine has.
//! - `METAL-5` is in `disks.rs`.

mod cli;
mod disks;
mod methods;
mod records;
mod redfish;
mod restored;
mod spec;
#[cfg(test)]
mod tests;
mod worker;

use std::{collections::BTreeSet, sync::Arc};

use palisade_contract::{
    Catalog, Context, Finding, Method, Module, Reconciler, Result, SecretRef, Severity, Sweep,
    cli::CliGroup, removal::Loss, secrets::SecretUsers, tenants::SWEEP_MAX,
};
use palisade_provider::http::{Http, SystemHttp};
use palisade_state::{Declared, Tx, View};
use records::MACHINES;
pub use records::{Action, Machine, State};
pub use restored::abandon_operations;
pub use spec::{Bmc, MachineSpec};

/// The reconciler. Its keys are the names of machines.
pub const KIND: &str = "metal";

/// The module.
pub struct MetalModule {
    http: Arc<dyn Http>,
}

impl MetalModule {
    /// The module with another transport than the system's.
    #[must_use]
    pub fn new(http: Arc<dyn Http>) -> Self {
        Self { http }
    }
}

impl Default for MetalModule {
    fn default() -> Self {
        Self::new(Arc::new(SystemHttp::direct()))
    }
}

impl Module for MetalModule {
    fn name(&self) -> &'static str {
        "metal"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory", "secrets"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![MACHINES.declared(), disks::DISKS.declared()]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![methods::READ, methods::WRITE, methods::MANAGE],
            resource_types: vec!["metal"],
        }
    }

    fn methods(&self) -> Vec<Method> {
        methods::all()
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::group()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(worker::Worker::new(self.http.clone()))]
    }

    fn self_check(&self, _: &Context, view: &View) -> Result<Vec<Finding>> {
        let mut failed = MACHINES.all(view)?;
        failed.retain(|(_, row)| !row.value.reason.is_empty());
        let finding = failed.first().map(|(name, row)| Finding {
            check: "metal.bmc-failed".to_owned(),
            severity: Severity::Warning,
            message: format!("the last request to the BMC of {name} failed: {}", row.value.message),
            fix: "fix the cause and run `palisade metal status`, or `metal rm` if it is retired"
                .to_owned(),
            count: Some(failed.len() as u64),
        });
        Ok(finding.into_iter().collect())
    }

    fn credential_of(
        &self,
        view: &View,
        tenant: &str,
        secret: &SecretRef,
    ) -> Result<Option<String>> {
        Ok(self.secret_users(&mut Tx::new(view.clone()), tenant, secret)?.by.pop_first())
    }

    fn secret_users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        let mut users = SecretUsers::default();
        if tenant.is_empty() {
            let machines = tx.by_index(&MACHINES, "secret", &secret.secret)?;
            users.by.extend(machines.iter().map(|(name, _)| format!("metal/{name}")));
        }
        Ok(users)
    }

    fn tenants_in_use(&self, view: &View) -> Result<BTreeSet<String>> {
        let owners = MACHINES.all(view)?.into_iter().map(|(_, row)| row.value.spec.owner);
        Ok(owners.filter(|owner| !owner.is_empty()).collect())
    }

    fn tenant_losses(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        let mut machines = tx.by_index(&MACHINES, "owner", tenant)?;
        machines.retain(|(_, row)| !matches!(row.state, State::Retiring | State::Retired));
        let loss = Loss::of("physical machine", machines.into_iter().map(|(name, _)| name));
        Ok(Vec::from_iter(loss.map(|loss| loss.noting("to power off"))))
    }

    /// The hardware outlives the tenant, so its records return to the cluster.
    fn tenant_deleted(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        let machines = tx.by_index(&MACHINES, "owner", tenant)?;
        let left = if machines.len() > SWEEP_MAX { Sweep::Again } else { Sweep::Done };
        for (_, mut row) in machines.into_iter().take(SWEEP_MAX) {
            row.note_data(tx)?;
            row.spec.owner.clear();
            match row.state {
                State::Retiring | State::Retired => row.save(tx)?,
                _ => row.retire(tx)?,
            }
        }
        Ok(left)
    }
}
