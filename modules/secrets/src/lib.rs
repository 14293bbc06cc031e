//! The secrets module: write-only values, encrypted with keys that never appear in the Raft log or
//! in snapshots.
//!
//! # Invariants
//! - `SEC-1` is in `palisade_contract::secrets`, `SEC-2` and `SEC-3` in `keyring.rs`, `SEC-4` in `records.rs`, `SEC-5` and `SEC-6` in
//!   `methods.rs`, `SEC-7` to `SEC-9` in `rotation.rs`.
//! - `SEC-11` is in the gateway, `SEC-12` and `SEC-13` in the agent.

pub mod api;
mod apps;
mod check;
mod cli;
mod key_sync;
pub mod keyring;
mod methods;
mod port;
mod records;
mod rotation;
mod spread;

#[cfg(test)]
mod tests;
mod unused;

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};

use futures::future::BoxFuture;
use palisade_contract::{
    Catalog, Context, Error, Finding, Method, Module, Reconciler, Registry, Result, SecretRef,
    Sweep,
    cli::CliGroup,
    removal::Loss,
    secrets::{AppSecrets, SecretUsers, UnusedSecrets, is_kept},
    tenants::sweep,
};
use palisade_state::{Declared, Tx, View};

pub use records::KeyState;
pub use rotation::{forget_holders, lose_keys, needed_keys};

use records::{HOLDERS, RING, SECRETS};

/// Runs one pass of a replica's key sync: deletes dropped keys, reports which keys the replica has,
/// and requests the cluster's first key if needed.
///
/// # Errors
/// Fails if the report cannot be committed or a dropped key cannot be deleted.
pub async fn look(cx: &Context) -> Result<()> {
    let (view, keys) = (cx.store.view(), port::keys(cx)?);
    let removed = key_sync::remove_dropped(&view, keys);
    key_sync::report(cx, &view, keys).await.and(removed)
}

/// Installs the `secrets` port.
///
/// # Errors
/// Fails if the process has no key ring or the port is already installed.
pub fn fill(cx: &Context) -> Result<()> {
    cx.ports.secrets.fill(Arc::new(port::Port(port::keys(cx)?.clone())))
}

/// All registered modules. Set once registration is complete.
#[derive(Default)]
pub(crate) struct Modules(OnceLock<Vec<Arc<dyn Module>>>);

impl Modules {
    fn users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        let modules = self.0.get().ok_or_else(|| {
            Error::internal("the secrets module was not given the module registry")
        })?;
        let mut users = SecretUsers::default();
        for module in modules {
            let mut own = module.secret_users(tx, tenant, secret)?;
            users.by.append(&mut own.by);
            users.nodes.append(&mut own.nodes);
        }
        Ok(users)
    }
}

/// The `secrets` module. It needs the module registry, because it asks every module which resources
/// use a secret.
#[derive(Default)]
pub struct SecretsModule {
    modules: Arc<Modules>,
    keeper: Arc<key_sync::Keeper>,
}

impl SecretsModule {
    /// Installs the `secrets` port and the module's services.
    ///
    /// # Errors
    /// As [`fill`].
    pub fn provide(&self, cx: &Context) -> Result<()> {
        fill(cx)?;
        cx.provide::<dyn UnusedSecrets>(self.modules.clone())?;
        cx.provide::<dyn AppSecrets>(self.modules.clone())
    }

    /// Sets the modules to ask. Later calls have no effect.
    pub fn bind(&self, registry: &Registry) {
        let _ = self.modules.0.set(registry.modules().to_vec());
    }
}

impl Module for SecretsModule {
    fn name(&self) -> &'static str {
        "secrets"
    }

    fn on_registered(&self, registry: &Registry) {
        self.bind(registry);
    }

    fn tables(&self) -> Vec<Declared> {
        vec![SECRETS.declared(), RING.declared(), HOLDERS.declared()]
    }

    fn methods(&self) -> Vec<Method> {
        methods::methods(&self.modules)
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::group()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(rotation::Rotation), Arc::new(spread::Spread(self.modules.clone()))]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![
                "compute:secrets:read",
                "compute:secrets:write",
                methods::WRITE_RESTRICTED,
                "compute:secret-keys:read",
                "compute:secret-keys:rotate",
            ],
            resource_types: vec!["secret", "secret-key"],
        }
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        check::findings(cx, view)
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Some(keys) = cx.ports.secret_keys.filled() else { return Ok(()) };
            if cx.ports.secrets.filled().is_some() {
                return Ok(());
            }
            self.provide(cx)?;
            let (cx, keys, keeper) = (cx.clone(), keys.clone(), self.keeper.clone());
            let rt = cx.rt.clone();
            let keep = async move { keeper.keep(&cx, &keys).await };
            rt.spawn("keys of secrets", Box::pin(keep));
            Ok(())
        })
    }

    fn stop(&self) -> BoxFuture<'_, Result<()>> {
        self.keeper.end();
        Box::pin(std::future::ready(Ok(())))
    }

    fn tenants_in_use(&self, view: &View) -> Result<BTreeSet<String>> {
        let all = SECRETS.all(view)?.into_iter();
        Ok(all.map(|(_, row)| row.value.tenant).filter(|tenant| !tenant.is_empty()).collect())
    }

    fn tenant_losses(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        let rows = tx.scan(&SECRETS, format!("{tenant}/").as_bytes())?.into_iter();
        // A secret that a module keeps is lost with the resource that it belongs to.
        let names = rows.map(|(_, row)| row.name).filter(|name| !is_kept(name));
        Ok(Vec::from_iter(Loss::of("secret", names)))
    }

    fn tenant_deleted(&self, _cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        sweep(tx, &SECRETS, |row| row.tenant == tenant)
    }
}
