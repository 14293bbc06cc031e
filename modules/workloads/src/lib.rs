//! The workloads module: workload specs, their instances, and rollouts.
//!
//! # Invariants
//! - `WL-1` An instance's record and allocation are kept until the instance is gone from its node.
//! - `WL-2` An instance on a lost node is replaced once. It leaves its node's spec when the replacement is placed, so an
//!   agent that returns later stops it, and one that returns earlier keeps it.

mod adopt;
mod blocked;
mod cache;
mod contribution;
mod digest;
pub mod directory;
mod hold;
mod limits;
mod lookup;
mod lost;
mod methods;
mod metrics;
mod moves;
mod node_specs;
mod nodes;
mod ops;
mod outage;
mod per_node;
pub mod placed;
mod placement;
mod port_conflict;
mod progress;
mod reconcile;
mod records;
mod removal;
mod report;
mod responses;
pub mod rollout;
mod secrets;
pub mod spec;
mod status;
pub mod tasks;
mod tenancy;
mod tenant_limits;
#[cfg(test)]
mod tests;
mod trial;
mod unreachable;
mod versions;
mod volumes;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::{BoxFuture, ready};
use palisade_capacity::moves::Mover;
use palisade_contract::{
    Catalog, CommandKind, Context, Finding, Method, Module, Reconciler, Result, SecretRef,
    Severity, StatusHandler, Sweep,
    cli::CliGroup,
    node::Node,
    node_spec::{NodeSpecPart, invalidate},
    removal::{Loss, Removable},
    secrets::SecretUsers,
};
use palisade_state::{Declared, Tx, View, past::Kept};

pub use methods::{Applied, Change, Plan, Start};
pub use progress::{RolloutState, RolloutStatus};
pub use records::{Halt, Revert};
pub use removal::volumes_lost_with;
pub use responses::{ExitRecord, InstanceCondition, InstanceRecord, WorkloadRecord};
pub use status::{Phase, WorkloadStatus};
pub use volumes::{
    methods::{VolumeRecord, VolumeState},
    nodes_with_volumes,
};

/// The reconciler that converges workloads; its keys are their ids.
pub const RECONCILE_KIND: &str = "workloads.reconcile";

/// The reconciler that looks at nodes that changed; its keys are node ids. Inventory wakes it.
pub const NODES_KIND: &str = "workloads.nodes";

/// The reconciler that wakes another when a time has come; its keys are the ids of workloads and nodes.
pub const TIMER_KIND: &str = "workloads.timer";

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
        use records::{ANNOUNCED, INSTANCES, VERSIONS, WORKLOADS};
        vec![
            WORKLOADS.declared(),
            VERSIONS.declared(),
            INSTANCES.declared(),
            ANNOUNCED.declared(),
            volumes::VOLUMES.declared(),
        ]
    }

    fn kept(&self) -> Vec<Kept> {
        use records::{INSTANCES, VERSIONS, WORKLOADS};
        vec![WORKLOADS.kept(), VERSIONS.kept(), INSTANCES.kept()]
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
            Arc::new(nodes::NodeWatch),
            Arc::new(outage::Watch),
            Arc::new(volumes::delete::Delete),
        ]
    }

    fn command_kinds(&self) -> Vec<CommandKind> {
        vec![methods::signal_kind(), volumes::delete::command_kind()]
    }

    fn node_spec(&self, cx: &Context, view: &View, node: &Node) -> Result<NodeSpecPart> {
        contribution::of(cx, view, &node.id)
    }

    fn secret_users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        secrets::users(tx, tenant, secret)
    }

    fn status_handlers(&self) -> Vec<StatusHandler> {
        vec![StatusHandler { name: "workloads", handle: Arc::new(report::take_in) }]
    }

    fn self_check(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        let nodes = cx.ports.nodes.get()?.list(view)?;
        let left_out = contribution::left_out(cx, view, &nodes)?;
        let mut findings = Vec::from_iter(limits::finding(view)?);
        findings.extend(tenant_limits::finding(view)?);
        findings.extend(outage::findings(cx, view)?);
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
        tenancy::in_use(view)
    }

    fn dependents(&self, _: &Context, tx: &mut Tx, of: Removable<'_>) -> Result<BTreeSet<String>> {
        removal::dependents(tx, of)
    }

    fn tenant_losses(&self, _: &Context, tx: &mut Tx, tenant: &str) -> Result<Vec<Loss>> {
        removal::tenant_losses(tx.view(), tenant)
    }

    fn tenant_deleted(&self, cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        tenancy::removed(cx, tx, tenant)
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
            ],
            resource_types: vec!["workload", "instance", "volume"],
        }
    }
}

fn provide(cx: &Context) -> Result<()> {
    let cache = Arc::new(cache::Cache::default());
    cx.provide::<dyn directory::Directory>(Arc::new(directory::Tables(cache.clone())))?;
    cx.provide::<dyn Mover>(Arc::new(moves::Service(cache.clone())))?;
    cx.optional_service().inspect(|jobs| ops::register(jobs));
    cx.provide::<dyn palisade_capacity::service::Groups>(Arc::new(placement::Named))?;
    metrics::register(cx);
    cx.provide(cache)
}

/// Has the specs of all nodes that hold instances of a workload merged anew.
fn invalidate_all(tx: &mut Tx, rows: &[records::InstanceRow]) -> Result<()> {
    rows.iter().filter_map(records::InstanceRow::node).try_for_each(|node| invalidate(tx, node))
}
