//! The apps module: named sets of workloads, one-off steps and schedules that are deployed together.
//!
//! A `document` is what users send, and `resolve` turns its short names into ordinary specs. `admit` compares those with
//! the cluster, `order` makes a job of them, and `steps` runs that job.
//!
//! # Invariants
//! - `APP-1` A name belongs to one app or to none, and only that app's deploys move it.
//! - `APP-2` A one-off step runs once in a deploy. Until it has succeeded, nothing that depends on it changes.
//! - `APP-3` A deploy never deletes a volume. Only the refresh of a clone discards the data that it has replaced.
//! - `APP-4` A deploy that is cancelled, or is atomic and fails, takes each change back or says why it stays.
//! - `APP-5` Taking a deploy back starts no older version on a volume that the new version had last.
//! - `APP-6` A deploy of a part of an app changes no other member.
//! - `APP-7` No deploy, rollback, restore or removal of a locked app, or of one of its members, starts.
//! - `APP-8` A preview has no volume, host, fixed port or service in common with what existed outside it.
//! - `APP-9` An app that was deployed without an expiry never gets one.
//! - `APP-10` A failed deploy takes back each update that has not completed and has a good version to return to.
//! - `APP-11` The files and variables of a deploy that fails reach no later deploy of a running app.
//! - `APP-12` No environment in a spec, and no event, has the value of an app's variable, unless it was
//!   deployed there as plain text before.
//! - `APP-13` Apps that have run apart share a network only with consent. A clone shares none, and other apps
//!   never resolve a copy's names on one that it joins.
//! - `APP-14` A deploy from a checkout changes only the settings that its owner has changed, named or committed, and
//!   undoes no commit that it has not pulled.

mod access;
mod admit;
pub mod api;
mod clones;
mod commit;
mod condition;
mod contents;
mod copies;
mod data;
mod deploy;
mod differences;
mod document;
mod effects;
mod exemptions;
mod gate;
mod harms;
mod hooks;
mod journal;
mod left_data;
mod lock;
mod methods;
mod networks;
mod order;
mod origin;
mod part;
mod preview;
mod project;
mod pulled;
mod records;
mod resolve;
mod responses;
mod snapshots;
mod stalled;
mod steps;
mod stored;
mod summary;
mod take_over;
#[cfg(test)]
mod tests;
mod verify;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::{BoxFuture, ready};
use palisade_contract::{
    Catalog, Context, Finding, Method, Module, Reconciler, Result, Sweep,
    app_access::AppAccess,
    removal::{Loss, Removable},
};
use palisade_jobs::Jobs;
use palisade_state::{Declared, Tx, View};
use palisade_workloads::apps::Apps;
use records::{APPS, DEPLOYS, DOCUMENTS};

/// The module.
#[derive(Debug, Default)]
pub struct AppsModule;

impl Module for AppsModule {
    fn name(&self) -> &'static str {
        "apps"
    }

    fn requires(&self) -> &[&'static str] {
        &["jobs", "workloads", "batch", "quorum"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![
            APPS.declared(),
            DEPLOYS.declared(),
            DOCUMENTS.declared(),
            pulled::PULLED.declared(),
            project::record::RECORDS.declared(),
            snapshots::SNAPSHOTS.declared(),
            snapshots::trash::TRASH.declared(),
        ]
    }

    fn spec_tables(&self) -> Vec<Declared> {
        vec![DOCUMENTS.declared(), snapshots::SNAPSHOTS.declared()]
    }

    /// What runs of an app is in the rows of its workloads, schedules and jobs.
    fn is_past_spec(&self, _: &View, _: &str, _: &str) -> Result<bool> {
        Ok(true)
    }

    fn harms(&self) -> Vec<palisade_contract::harms::HarmCheck> {
        lock::checks()
            .into_iter()
            .chain(harms::checks())
            .chain([preview::shared_data::check(), snapshots::harms::check()])
            .collect()
    }

    fn methods(&self) -> Vec<Method> {
        methods::all()
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![
            Arc::new(deploy::Settle),
            Arc::new(take_over::lookout::AskNodes),
            Arc::new(verify::weekly::Watch),
            Arc::new(snapshots::sources::Close),
        ]
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        Ok([stalled::findings(cx, view)?, left_data::findings(view)?, verify::findings(view)?]
            .concat())
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![
                methods::READ,
                methods::DEPLOY,
                methods::REMOVE,
                methods::IMPORT,
                take_over::ACTION,
            ],
            resource_types: vec!["app"],
        }
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(cx.service::<Jobs>().and_then(|jobs| {
            steps::register(&jobs);
            verify::job::register(&jobs);
            jobs.register(snapshots::manifest::SAVE, snapshots::manifest::save);
            jobs.register_planner("app", effects::plan);
            cx.provide::<dyn AppAccess>(Arc::new(access::Calls))?;
            cx.provide::<dyn palisade_volumes::snapshots::AppSnapshots>(Arc::new(
                snapshots::jobs::ForVolumes,
            ))?;
            cx.provide::<dyn Apps>(Arc::new(hooks::Hooks))
        })))
    }

    fn tenants_in_use(&self, view: &View) -> Result<BTreeSet<String>> {
        let tenants = APPS.all(view)?.into_iter().map(|(_, row)| row.value.tenant);
        Ok(tenants.filter(|tenant| !tenant.is_empty()).collect())
    }

    fn dependents(&self, cx: &Context, tx: &mut Tx, of: Removable<'_>) -> Result<BTreeSet<String>> {
        hooks::dependents(cx, tx, of)
    }

    fn tenant_losses(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        let rows = tx.scan(&APPS, format!("{tenant}/").as_bytes())?.into_iter();
        Ok(Vec::from_iter(Loss::of("app", rows.map(|(_, row)| row.name))))
    }

    fn tenant_deleted(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        hooks::tenant_deleted(tx, tenant)
    }
}
