//! The batch module: pipelines of tasks that run to completion, once or on a schedule.
//!
//! # Invariants
//! - `CRON-1` A schedule submits at most one job for each due time, in the transaction that moves it to the next.
//!   After the cluster's clock is set back, it runs again at the times that repeat. It skips only a next due time
//!   that equals the last one that it handled.
//! - `CRON-2` `overlap` applies to all runs of a schedule, whether a due time or a user started them.

pub mod api;
pub mod apps;
mod attach;
mod inputs;
mod pipeline;
mod removal;
mod rerun;
mod schedule;
mod shared_volumes;
mod submit;
mod sweep;
mod task;
#[cfg(test)]
mod tests;
mod workspace;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::{BoxFuture, ready};
use palisade_contract::{
    Catalog, Context, Finding, Method, Module, Reconciler, Resource, Result, SecretRef, Sweep,
    Verb,
    cli::CliGroup,
    harms::HarmCheck,
    removal::{Loss, Removable},
    secrets::SecretUsers,
    tenants,
};
use palisade_jobs::Jobs;
use palisade_metrics::Collectors;
use palisade_state::{Declared, Tx, View};
use palisade_workloads::{spec::WorkloadSpec, task::OneOff, task_volumes::RemainingTasks};
pub use pipeline::Pipeline;
use schedule::SCHEDULES;
pub use schedule::{schedule_keys, skip_runs_before_restore};
use workspace::WORKSPACES;

/// The module.
#[derive(Debug, Default)]
pub struct BatchModule;

/// The tasks of all schedules, each after the name under which `doctor` lists it.
///
/// # Errors
/// A record cannot be read.
pub fn scheduled_tasks(view: &View) -> Result<Vec<(String, WorkloadSpec)>> {
    let mut all = Vec::new();
    for (_, row) in SCHEDULES.all(view)? {
        let pipeline = row.value.pipeline;
        let name = palisade_contract::risks::full_name(&pipeline.tenant, &pipeline.name);
        all.extend(pipeline.tasks().into_iter().map(|task| (format!("schedule {name}"), task)));
    }
    Ok(all)
}

impl Module for BatchModule {
    fn name(&self) -> &'static str {
        "batch"
    }

    fn requires(&self) -> &[&'static str] {
        &["jobs", "workloads"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![SCHEDULES.declared(), WORKSPACES.declared()]
    }

    fn spec_tables(&self) -> Vec<Declared> {
        vec![SCHEDULES.declared()]
    }

    fn methods(&self) -> Vec<Method> {
        let run = Method::mutation("jobs", "run", "compute:jobs:run", submit::run)
            .summary("Run a pipeline of batch tasks as a job.")
            .rest(Verb::Post, "/jobs")
            .on(|input| {
                Resource::of_tenant("job", "", input["tenant"].as_str().unwrap_or_default())
            });
        let rerun = Method::mutation("jobs", "rerun", "compute:jobs:run", rerun::rerun)
            .summary("Continue a failed or cancelled pipeline in a new job, without the steps that succeeded.")
            .rest(Verb::Post, "/jobs/{job}/rerun")
            .on(|input| {
                let text = |field: &str| input[field].as_str().unwrap_or_default();
                Resource::of_tenant("job", text("job"), text("tenant"))
            });
        [run, rerun].into_iter().chain(schedule::methods::all()).collect()
    }

    fn harms(&self) -> Vec<HarmCheck> {
        vec![apps::check_schedules(apps::record_deploys)]
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![schedule::cli::commands()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(schedule::Clock), Arc::new(workspace::Cleaner)]
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec!["compute:jobs:run", "compute:schedules:read", "compute:schedules:write"],
            resource_types: vec!["schedule"],
        }
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        schedule::runs::findings(&*cx.service::<Jobs>()?, view)
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(cx.service::<Jobs>().and_then(|jobs| {
            jobs.register(task::KIND, task::run);
            jobs.guard_logs(task::KIND, attach::guard_log);
            jobs.register(task::JOIN, task::join);
            jobs.register(rerun::REUSE, rerun::reuse);
            if let Some(collectors) = cx.optional_service::<Collectors>() {
                collectors.cluster("schedules", move |scrape, samples| {
                    schedule::runs::collect(&jobs, &scrape.view, samples)
                });
            }
            cx.provide::<dyn RemainingTasks>(Arc::new(removal::UnfinishedPipelines))
        })))
    }

    fn secret_users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        let mut users = SecretUsers::default();
        for (_, row) in tx.scan(&SCHEDULES, format!("{tenant}/").as_bytes())? {
            for step in &row.pipeline.steps {
                if step
                    .spec(tenant)
                    .is_some_and(|spec| OneOff::new(&spec).uses_secret(&secret.secret))
                {
                    users.by.insert(format!("schedule/{}", row.pipeline.name));
                }
            }
        }
        Ok(users)
    }

    fn tenants_in_use(&self, view: &View) -> Result<BTreeSet<String>> {
        let tenants = SCHEDULES.all(view)?.into_iter().map(|(_, row)| row.value.pipeline.tenant);
        Ok(tenants.filter(|tenant| !tenant.is_empty()).collect())
    }

    fn dependents(&self, _: &Context, tx: &mut Tx, of: Removable<'_>) -> Result<BTreeSet<String>> {
        removal::dependents(tx, of)
    }

    fn tenant_losses(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        let rows = tx.scan(&SCHEDULES, format!("{tenant}/").as_bytes())?.into_iter();
        Ok(Vec::from_iter(Loss::of("schedule", rows.map(|(_, row)| row.pipeline.name))))
    }

    fn tenant_deleted(&self, _cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        match tenants::sweep(tx, &SCHEDULES, |row| row.pipeline.tenant == tenant)? {
            Sweep::Done => tenants::sweep(tx, &WORKSPACES, |row| row.tenant == tenant),
            unfinished => Ok(unfinished),
        }
    }
}
