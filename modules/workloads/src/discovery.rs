//! Keeps service discovery and the ingress informed, if other modules provide them.

use palisade_contract::{Context, NodeId, Result, SecretRef};
use palisade_instances::Placements;
use palisade_state::{Tx, View};

use crate::{
    records::{InstanceRow, WorkloadRow},
    routing::Routing,
    spec::{RequiresEntry, WorkloadSpec},
};

/// Service discovery, which this module keeps informed if another one provides it. `related` is
/// [`WorkloadSpec::is_related`].
pub trait Discovery: Send + Sync {
    /// A workload or its instances may have changed.
    fn workload_changed(&self, tx: &mut Tx, tenant: &str, name: &str, related: bool) -> Result<()>;

    /// A node or the set of its instances may have changed.
    fn node_changed(&self, tx: &mut Tx, node: &NodeId, related: bool) -> Result<()>;

    /// Why requirements of a workload are not resolved.
    fn unresolved(&self, view: &View, tenant: &str, name: &str) -> Result<Vec<String>>;

    /// The bytes of a node's spec that instances of workloads may not take.
    fn reserved_bytes(&self, view: &View, node: &NodeId) -> usize;

    /// The workload that provides a requirement of a spec on a node, if one does.
    fn provider(
        &self,
        _view: &View,
        _node: &NodeId,
        _spec: &WorkloadSpec,
        _requirement: &str,
    ) -> Result<Option<String>> {
        Ok(None)
    }

    /// The user name and the secret of the credential for a requirement of a spec, once it is issued.
    fn credential(
        &self,
        _view: &View,
        _spec: &WorkloadSpec,
        _requirement: &RequiresEntry,
    ) -> Result<Option<(String, SecretRef)>> {
        Ok(None)
    }
}

/// Passes on that a task with requirements has entered or left a node.
pub(crate) struct Tasks;

impl Placements for Tasks {
    fn changed(&self, cx: &Context, tx: &mut Tx, node: &NodeId) -> Result<()> {
        crate::network::node_changed(cx, tx, node)?;
        let Some(discovery) = cx.optional_service::<dyn Discovery>() else { return Ok(()) };
        discovery.node_changed(tx, node, true)
    }
}

/// Tells service discovery of a run of a workload's reconciler, and of the instances that it changed.
pub(crate) fn converged<'a>(
    cx: &Context,
    tx: &mut Tx,
    workload: &WorkloadRow,
    changed: impl Iterator<Item = &'a InstanceRow>,
) -> Result<()> {
    let (spec, related) = (&workload.spec, workload.spec.is_related());
    crate::membership::converged(cx, tx, spec)?;
    let changed: Vec<&InstanceRow> = changed.collect();
    crate::network::converged(cx, tx, workload, &changed)?;
    if let Some(routing) = cx.optional_service::<dyn Routing>() {
        routing.workload_changed(tx, &spec.tenant, &spec.name, !spec.routes.is_empty())?;
    }

    let Some(discovery) = cx.optional_service::<dyn Discovery>() else { return Ok(()) };
    discovery.workload_changed(tx, &spec.tenant, &spec.name, related)?;
    for row in changed {
        // An older version may have had relations.
        if let Some(node) = row.node()
            && (related || !workload.is_current(row))
        {
            discovery.node_changed(tx, node, related)?;
        }
    }
    Ok(())
}

/// Tells service discovery that a workload and all its instances are gone.
pub(crate) fn forgotten(cx: &Context, tx: &mut Tx, spec: &WorkloadSpec) -> Result<()> {
    let Some(discovery) = cx.optional_service::<dyn Discovery>() else { return Ok(()) };
    discovery.workload_changed(tx, &spec.tenant, &spec.name, false)
}

/// Tells service discovery of a report at once, which saves the wait for the workload's reconciler.
pub(crate) fn reported(cx: &Context, tx: &mut Tx, row: &InstanceRow) -> Result<()> {
    endpoints_changed(cx, tx, &row.tenant, &row.workload_name)
}

/// Tells service discovery and the ingress that a workload's instances may be reached differently now.
///
/// # Errors
/// A record cannot be read or written.
pub fn endpoints_changed(cx: &Context, tx: &mut Tx, tenant: &str, name: &str) -> Result<()> {
    if let Some(routing) = cx.optional_service::<dyn Routing>() {
        routing.workload_changed(tx, tenant, name, false)?;
    }
    match cx.optional_service::<dyn Discovery>() {
        Some(discovery) => discovery.workload_changed(tx, tenant, name, false),
        None => Ok(()),
    }
}

/// Tells service discovery that a node has changed.
pub(crate) fn node_changed(cx: &Context, tx: &mut Tx, node: &str) -> Result<()> {
    let Some(node) = NodeId::parse(node) else { return Ok(()) };
    crate::network::node_changed(cx, tx, &node)?;
    if let Some(routing) = cx.optional_service::<dyn Routing>() {
        routing.node_changed(cx, tx, &node)?;
    }
    match cx.optional_service::<dyn Discovery>() {
        Some(discovery) => discovery.node_changed(tx, &node, false),
        None => Ok(()),
    }
}

/// Why requirements of a workload are not resolved.
pub(crate) fn unresolved(cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<Vec<String>> {
    match cx.optional_service::<dyn Discovery>() {
        Some(discovery) if spec.has_relations() => {
            discovery.unresolved(view, &spec.tenant, &spec.name)
        }
        _ => Ok(Vec::new()),
    }
}
