//! The events module: delivers events to signed webhooks and sinks, in order and at least once, and
//! keeps undeliverable events as dead letters. It also notifies people of problems.
//!
//! # Invariants
//! - `EVT-1` is in `signature.rs`, `EVT-2` and `EVT-5` in `plan.rs`, `EVT-3` in `settle.rs` and `backlog.rs`, `EVT-4` in `http/policy.rs`,
//!   `EVT-6` and `EVT-7` in `filter.rs`, `EVT-8` in `deliver.rs`, `EVT-9` in `methods/mod.rs`.

mod backlog;
mod check;
mod cli;
mod deliver;
mod dispatch;
mod filter;
pub mod http;
mod methods;
mod metrics;
mod notify;
mod outcome;
mod plan;
mod records;
mod schedule;
mod secrets;
mod settle;
pub mod signature;

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use futures::future::BoxFuture;
use palisade_contract::{
    Catalog, Code, Context, Error, EventSink, Finding, Method, Module, Reconciler, Registry,
    Result, SecretRef, Sweep, cli::CliGroup, removal::Loss, secrets::SecretUsers, tenants::sweep,
    waking::Watching,
};
use palisade_state::{Declared, Tx, View};

use notify::{findings::ANNOUNCED, monitor::Monitor};
use records::{LETTERS, PROGRESS, QUEUE, SUBSCRIPTIONS};

/// The event sinks of all modules, by `<id>@<version>`. Set once the process is assembled.
#[derive(Default)]
pub(crate) struct Sinks(OnceLock<BTreeMap<String, Arc<dyn EventSink>>>);

impl Sinks {
    /// Looks up a sink by name.
    ///
    /// # Errors
    /// `UNSUPPORTED` if no module in this process provides it.
    pub fn find(&self, name: &str) -> Result<Arc<dyn EventSink>> {
        let known = self.0.get();
        known.and_then(|known| known.get(name)).cloned().ok_or_else(|| {
            let all: Vec<&str> =
                known.into_iter().flatten().map(|(name, _)| name.as_str()).collect();
            let all = if all.is_empty() { "none".to_owned() } else { all.join(", ") };
            Error::new(Code::Unsupported, format!("no module provides the event sink {name:?}"))
                .hint(format!("this replica has {all}; all replicas must run the same binary"))
        })
    }
}

/// The `events` module. It delivers to the sinks of all modules, so it must be bound to the finished registry.
#[derive(Default)]
pub struct EventsModule {
    sinks: Arc<Sinks>,
    watching: Watching,
    monitor: Arc<Monitor>,
}

impl EventsModule {
    /// Registers the available sinks, and the modules to check. A second call has no effect.
    pub fn bind(&self, registry: &Registry) {
        let all = registry.extensions().into_iter().filter_map(|one| one.registered());
        let _ = self.sinks.0.set(all.map(|sink| (sink.name(), sink.code)).collect());
        self.monitor.bind(registry.modules());
    }
}

impl Module for EventsModule {
    fn name(&self) -> &'static str {
        "events"
    }

    fn on_registered(&self, registry: &Registry) {
        self.bind(registry);
    }

    fn tables(&self) -> Vec<Declared> {
        vec![
            SUBSCRIPTIONS.declared(),
            PROGRESS.declared(),
            QUEUE.declared(),
            LETTERS.declared(),
            ANNOUNCED.declared(),
        ]
    }

    fn methods(&self) -> Vec<Method> {
        methods::methods(&self.sinks)
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::subscription()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(dispatch::Dispatch), Arc::new(deliver::Subscribers::new(self.sinks.clone()))]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec!["compute:subscriptions:read", "compute:subscriptions:write"],
            resource_types: vec!["subscription"],
        }
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        let mut findings = check::findings(cx, view, &self.sinks)?;
        findings.extend(self.monitor.failed_heartbeats());
        Ok(findings)
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            metrics::register(cx);
            // Without a webhook port, only the periodic check wakes subscriptions.
            if cx.ports.webhooks.filled().is_none() {
                return Ok(());
            }
            self.watching.begin(cx, "events for subscriptions", dispatch::ScanCursors::default());
            self.monitor.start(cx);
            Ok(())
        })
    }

    fn stop(&self) -> BoxFuture<'_, Result<()>> {
        self.watching.end();
        self.monitor.stop();
        Box::pin(std::future::ready(Ok(())))
    }

    fn tenants_in_use(&self, view: &View) -> Result<BTreeSet<String>> {
        let all = SUBSCRIPTIONS.all(view)?.into_iter();
        Ok(all.map(|(_, row)| row.value.tenant).filter(|tenant| !tenant.is_empty()).collect())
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
        for (_, row) in tx.scan(&SUBSCRIPTIONS, format!("{tenant}/").as_bytes())? {
            if row.signing.iter().any(|signing| signing.secret == secret.secret) {
                users.by.insert(format!("subscription/{}", row.name));
            }
        }
        Ok(users)
    }

    fn tenant_losses(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        let rows = tx.scan(&SUBSCRIPTIONS, format!("{tenant}/").as_bytes())?.into_iter();
        Ok(Vec::from_iter(Loss::of("subscription", rows.map(|(_, row)| row.name))))
    }

    fn tenant_deleted(&self, _cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        let own = format!("{tenant}/");
        let subscriptions = sweep(tx, &SUBSCRIPTIONS, |row| row.tenant == tenant)?;
        let progress = sweep(tx, &PROGRESS, |row| row.subscription.starts_with(&own))?;
        let waiting = sweep(tx, &QUEUE, |row| row.subscription.starts_with(&own))?;
        let letters = sweep(tx, &LETTERS, |row| row.subscription.starts_with(&own))?;
        Ok(subscriptions.and(progress).and(waiting).and(letters))
    }
}
