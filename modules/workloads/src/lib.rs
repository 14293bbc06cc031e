//! The workloads module: workload specs, their instances, and rollouts.
//!
//! A change goes around one loop, over the tables in `records`:
//!
//! 1. `methods` validates the user's [`spec`]. `versions` stores it as a new version and wakes the reconciler.
//! 2. `reconcile` reads the workload and calls `plan`, which decides the next step and writes nothing. The planner
//!    queries the cluster through `snapshot`, and [`rollout`] computes which instances it may replace now.
//! 3. `reconcile` writes the plan in one transaction: it requests allocations from the placer, submits the jobs in
//!    `ops`, and saves changed instances through `store`.
//! 4. `contribution` turns the placed instances into this module's part of each node's spec, which the agent runs.
//! 5. `reconcile::report` handles agents' reports, and `reconcile::nodes` handles lost nodes. Both wake step 2.
//!
//! `status` computes what users see from the same records on each read. Other modules call in through [`apps`],
//! [`autoscale`], [`directory`], [`task`] and `moves`. [`routing`], [`network`] and `discovery` connect the optional
//! ingress, cluster network and service discovery. The states of one instance are defined in `palisade_instances`.
//!
//! Start reading at `converge` in `reconcile`, then `decide` in `plan`. Each module imports only those that come before
//! it in `src/tests/layers.rs`.

mod adoption;
pub mod api;
pub mod apps;
pub mod autoscale;
pub mod backup_setting;
mod cache;
mod contribution;
mod conversion;
pub mod credentials;
pub mod directory;
mod discovery;
pub mod effects;
pub mod exemptions;
mod failover;
pub mod harms;
mod image_volumes;
pub mod known;
mod lookup;
mod membership;
mod methods;
mod moves;
pub mod network;
mod ops;
mod outage;
mod outlook;
pub mod placed;
mod placement;
mod places;
mod plan;
pub mod present;
mod reconcile;
mod records;
mod relocation;
mod remaining_tasks;
mod removal;
mod revive;
pub mod risks;
pub mod rollout;
pub mod routing;
mod scopes;
mod secrets;
pub mod shared;
mod snapshot;
pub mod spec;
mod status;
mod storage;
mod store;
pub mod task;
pub mod task_volumes;
mod teardown;
mod tenancy;
mod tenant_limits;
#[cfg(test)]
mod tests;
pub mod verdict;
mod versions;
mod volumes;
mod written_files;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::{BoxFuture, ready};
use palisade_capacity::moves::Mover;
use palisade_contract::{
    Catalog, CommandKind, Context, Finding, Method, Module, Reconciler, Result, SecretRef,
    Severity, StatusHandler, Sweep,
    cli::CliGroup,
    node::Node,
    node_spec::NodeSpecPart,
    removal::{Loss, Removable},
    scope::Lookup,
    secrets::SecretUsers,
};
use palisade_state::{Declared, Tx, View, past::Kept};

pub use failover::{residents::Residents, standby_status};
pub use methods::{Start, WarningCode, WorkloadPlan};
pub use moves::has_only_image_data;
pub use records::{Halt, NODES_KIND, Origin, Phase, RECONCILE_KIND, Revert};
pub use removal::{refuse_protected_volumes, volumes_lost_with};
pub use status::{
    WorkloadStatus,
    condition::WorkloadCondition,
    progress::{RolloutState, RolloutStatus},
    responses::{ExitRecord, InstanceCondition, InstanceRecord, InstanceResponse},
};
pub use versions::Change;
pub use volumes::{
    nodes_with_host_data, nodes_with_trash, nodes_with_volumes,
    status::{VolumePhase, VolumeStatus},
    users as volume_users,
};

/// The module.
#[derive(Debug, Default)]
pub struct WorkloadsModule;

impl Module for WorkloadsModule {
    fn name(&self) -> &'static str {
        "workloads"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory", "capacity", "commands"]
    }

    fn tables(&self) -> Vec<Declared> {
        use records::{ANNOUNCED, INSTANCES, VACANCIES, VERSIONS, WORKLOADS};
        vec![
            WORKLOADS.declared(),
            VERSIONS.declared(),
            INSTANCES.declared(),
            ANNOUNCED.declared(),
            records::AUTOSCALING.declared(),
            VACANCIES.declared(),
            records::PLACES.declared(),
            known::REMOVED.declared(),
            failover::images::PULLS.declared(),
            palisade_instances::volumes::VOLUMES.declared(),
            palisade_instances::disks::DISKS.declared(),
            palisade_instances::disks::UNREPORTED.declared(),
        ]
    }

    fn spec_tables(&self) -> Vec<Declared> {
        vec![records::WORKLOADS.declared(), records::VERSIONS.declared()]
    }

    fn is_past_spec(&self, view: &View, _: &str, key: &str) -> Result<bool> {
        let Some((workload, version)) = key.split_once('/') else { return Ok(false) };
        let instances = records::INSTANCES.by_index(view, records::BY_WORKLOAD, workload)?;
        Ok(instances.iter().all(|(_, row)| version.parse() != Ok(row.value.version)))
    }

    fn kept(&self) -> Vec<Kept> {
        use records::{INSTANCES, VERSIONS, WORKLOADS};
        vec![WORKLOADS.kept(), VERSIONS.kept(), INSTANCES.kept()]
    }

    fn owner(&self, cx: &Context, view: &View, kind: &str, id: &str) -> Result<Option<String>> {
        scopes::owner(cx, view, kind, id)
    }

    fn scopes_with(
        &self,
        cx: &Context,
        view: &View,
        lookup: Lookup<'_>,
    ) -> Result<Option<BTreeSet<String>>> {
        scopes::with(cx, view, lookup)
    }

    fn harms(&self) -> Vec<palisade_contract::harms::HarmCheck> {
        harms::checks()
    }

    fn methods(&self) -> Vec<Method> {
        methods::all()
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![volumes::cli::group()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![
            Arc::new(reconcile::Reconcile),
            Arc::new(reconcile::Timer),
            Arc::new(reconcile::nodes::NodeWatch),
            Arc::new(outage::Watch),
            Arc::new(known::Forget),
            Arc::new(volumes::delete::Delete),
        ]
    }

    fn command_kinds(&self) -> Vec<CommandKind> {
        vec![methods::signal_kind(), methods::grace_kind(), volumes::delete::command_kind()]
    }

    fn node_spec(&self, cx: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        contribution::of(cx, view, &node.id)
    }

    fn secret_users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        secrets::users(tx, tenant, secret)
    }

    fn status_handlers(&self) -> Vec<StatusHandler> {
        vec![StatusHandler { name: "workloads", handle: Arc::new(reconcile::report::take_in) }]
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        let nodes = cx.ports.nodes.get()?.list(view)?;
        let left_out = contribution::left_out(cx, view, &nodes)?;
        let mut findings = Vec::from_iter(status::limits::finding(view)?);
        findings.extend(tenant_limits::finding(view)?);
        findings.extend(harms::stranded::finding(view)?);
        findings.extend(written_files::finding(view)?);
        findings.extend(outage::findings(cx, view)?);
        findings.extend(status::failing::finding(cx, view)?);
        findings.extend(failover::findings(view)?);
        if left_out.is_empty() {
            return Ok(findings);
        }

        findings.push(Finding {
            check: "workloads.node-spec".to_owned(),
            severity: Severity::Error,
            message: format!(
                "instances cannot run, because their nodes' specs have reached the size limit: {}",
                left_out.iter().take(10).cloned().collect::<Vec<_>>().join(", ")
            ),
            fix: "make task.files and task.env smaller, or spread the workload over more nodes"
                .to_owned(),
            count: u64::try_from(left_out.len()).ok(),
        });
        Ok(findings)
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(provide(cx)))
    }

    fn tenants_in_use(&self, view: &View) -> Result<BTreeSet<String>> {
        teardown::in_use(view)
    }

    fn dependents(&self, _: &Context, tx: &mut Tx, of: Removable<'_>) -> Result<BTreeSet<String>> {
        removal::dependents(tx, of)
    }

    fn tenant_losses(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        removal::tenant_losses(tx.view(), tenant)
    }

    fn tenant_deleted(&self, cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        teardown::removed(cx, tx, tenant)
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![
                "compute:workloads:read",
                "compute:workloads:write",
                "compute:workloads:scale",
                "compute:workloads:remove",
                "compute:instances:read",
                "compute:instances:logs",
                "compute:instances:signal",
                ops::methods::ACTION,
                methods::deploy::ACTION,
                "compute:volumes:read",
                "compute:volumes:remove",
                volumes::trash::PURGE,
            ],
            resource_types: vec!["workload", "instance", "volume"],
        }
    }
}

fn provide(cx: &Context) -> Result<()> {
    let cache = Arc::new(cache::Cache::default());
    let directory = Arc::new(directory::Tables(cache.clone()));
    cx.provide::<dyn directory::WorkloadDirectory>(directory)?;
    cx.provide::<dyn palisade_instances::Placements>(Arc::new(discovery::Tasks))?;
    cx.provide::<dyn Mover>(Arc::new(moves::Service(cache.clone())))?;
    if let Some(jobs) = cx.optional_service::<palisade_jobs::Jobs>() {
        jobs.register(failover::images::PULL, volumes::users::pull_ahead);
        ops::register(&jobs);
        methods::deploy::register(&jobs);
    }
    cx.provide::<dyn palisade_capacity::service::Groups>(Arc::new(placement::Named))?;
    status::metrics::register(cx);
    cx.provide(cache)
}
