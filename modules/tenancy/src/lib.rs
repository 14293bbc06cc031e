//! The tenancy module: tenants, their quotas, suspension and teardown.
//!
//! # Invariants
//! - `TEN-9` and `TEN-3` are in `port.rs`, `TEN-4` and `TEN-5` in `quota.rs`, `TEN-6` and `TEN-7`
//!   in `sweep.rs`, and `TEN-10` in `isolation.rs`.
//! - `TEN-8` A tenant name is never reused: the row of a removed tenant is kept.

pub mod api;
mod check;
mod cli;
mod guard;
mod isolation;
mod limits;
mod methods;
mod port;
mod quota;
mod records;
mod responses;
mod sweep;
mod weight;

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::{BoxFuture, ready};
use palisade_contract::{
    Catalog, Context, Finding, Method, Migration, Module, Reconciler, Registry, Result,
    cli::CliGroup, tenants::Tenants,
};
use palisade_state::{Declared, Tx, View};

pub use isolation::{TenantUsers, names_other_tenant};
pub use limits::{LimitRule, Limits, has_resource_quotas};
pub use quota::Headroom;
pub use records::State;
pub(crate) use sweep::SWEEP_KIND;
pub use weight::weight;

use records::{CHARGES, TEARDOWNS, TENANTS, TenantRow, USAGE};

/// Maximum number of tenants that the migration creates. They must fit in one transaction.
const ADOPTED_MAX: usize = 3000;

/// The module `tenancy`. It calls every registered module, so it must be bound to the finished registry.
pub struct Tenancy {
    port: Arc<dyn Tenants>,
    modules: Arc<sweep::Modules>,
}

impl Default for Tenancy {
    fn default() -> Self {
        Self { port: Arc::new(port::Port), modules: Arc::default() }
    }
}

impl Tenancy {
    /// Binds the module to the registry. A second call has no effect.
    pub fn bind(&self, registry: &Registry) {
        self.modules.bind(registry);
    }
}

impl Module for Tenancy {
    fn name(&self) -> &'static str {
        "tenancy"
    }

    fn on_registered(&self, registry: &Registry) {
        self.bind(registry);
    }

    fn tables(&self) -> Vec<Declared> {
        vec![
            TENANTS.declared(),
            USAGE.declared(),
            CHARGES.declared(),
            TEARDOWNS.declared(),
            isolation::ISOLATION.declared(),
            isolation::SETTINGS.declared(),
            limits::LIMITS.declared(),
        ]
    }

    fn migrations(&self) -> Vec<Migration> {
        let modules = self.modules.clone();
        vec![Migration {
            name: "tenancy/0001_tenants-in-use",
            run: Arc::new(move |tx: &mut Tx| adopt(tx, &modules)),
        }]
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::tenant()]
    }

    fn methods(&self) -> Vec<Method> {
        methods::methods(&self.modules)
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![
            Arc::new(sweep::Teardown { modules: self.modules.clone() }),
            Arc::new(isolation::Refresh),
        ]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec!["compute:tenants:read", "compute:tenants:write"],
            resource_types: vec!["tenant"],
        }
    }

    fn self_check(&self, _cx: &Context, view: &View) -> Result<Vec<Finding>> {
        check::findings(view, &self.modules)
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(match cx.ports.tenants.filled() {
            // Starting twice is fine. If another module has filled the port, `fill` reports the error.
            Some(filled) if Arc::ptr_eq(filled, &self.port) => Ok(()),
            _ => cx
                .ports
                .tenants
                .fill(self.port.clone())
                .and_then(|()| cx.provide::<dyn TenantUsers>(Arc::new(isolation::Users))),
        }))
    }
}

/// Creates a tenant for each tenant name in any module's existing records.
///
/// A cluster runs this once, at its first start, so this is also where a new cluster turns isolation on. A cluster that was
/// restored, or whose records name tenants, is not new.
fn adopt(tx: &mut Tx, modules: &sweep::Modules) -> Result<()> {
    let (view, mut used) = (tx.view().clone(), BTreeSet::new());
    for module in modules.all()? {
        used.extend(module.tenants_in_use(&view)?);
    }
    let is_original = view.formation().is_none_or(|formation| formation.epoch == 0);
    if is_original && used.iter().all(String::is_empty) {
        isolation::store_default(tx, true)?;
    }
    for name in used.iter().filter(|name| !name.is_empty()).take(ADOPTED_MAX) {
        if tx.get(&TENANTS, name)?.is_none() {
            tx.put(&TENANTS, name, &TenantRow::new(name, "migration", view.clock().wall_ms))?;
        }
    }
    Ok(())
}
