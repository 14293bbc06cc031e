//! What this module and service discovery offer each other.

use std::{collections::BTreeMap, sync::Arc};

use palisade_contract::{Context, InstanceId, NodeId, Result, WorkloadId, node::InstancePhase};
use palisade_state::{Tx, View};

pub use crate::contribution::PART_BYTES_MAX as SPEC_BYTES_MAX;
use crate::{
    cache::Cache,
    contribution,
    records::{BY_NAME, InstanceRow, WORKLOADS, WorkloadRow},
    spec::Spec,
    versions,
};

/// A workload and its instances.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Published {
    /// Its newest spec.
    pub spec: Spec,
    /// The instances that are in their nodes' specs.
    pub members: Vec<Member>,
}

/// An instance on its node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Member {
    /// Its name.
    pub name: String,
    /// Its node.
    pub node: NodeId,
    /// Its ports on the node.
    pub ports: BTreeMap<String, u16>,
    /// Whether others should connect to it.
    pub is_listed: bool,
}

/// The instances of one version of a workload on one node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Resident {
    /// The spec of that version, with the newest `provides`, `contributes` and `discovery`.
    pub spec: Spec,
    /// The instances.
    pub instances: Vec<InstanceId>,
}

/// Workloads and where they run. This module provides it. Each method fails if a record cannot be read.
pub trait Directory: Send + Sync {
    /// A workload by name, unless it is being removed.
    fn workload(&self, view: &View, tenant: &str, name: &str) -> Result<Option<Published>>;

    /// The instances in a node's spec, older versions first.
    fn on_node(&self, view: &View, node: &NodeId) -> Result<Vec<Resident>>;

    /// The bytes that they take there.
    fn spec_bytes(&self, cx: &Context, view: &View, node: &NodeId) -> Result<usize>;
}

/// Service discovery, which this module keeps informed if another one provides it. `related` is [`Spec::is_related`].
pub trait Discovery: Send + Sync {
    /// A workload or its instances may have changed.
    fn workload_changed(&self, tx: &mut Tx, tenant: &str, name: &str, related: bool) -> Result<()>;

    /// A node or the set of its instances may have changed.
    fn node_changed(&self, tx: &mut Tx, node: &NodeId, related: bool) -> Result<()>;

    /// Why requirements of a workload are not resolved.
    fn unresolved(&self, view: &View, tenant: &str, name: &str) -> Result<Vec<String>>;

    /// The bytes of a node's spec that instances of workloads may not take.
    fn reserved_bytes(&self, view: &View, node: &NodeId) -> usize;
}

pub(crate) struct Tables(pub Arc<Cache>);

fn is_listed(workload: &WorkloadRow, row: &InstanceRow) -> bool {
    let is_peer = || {
        let is_leaving = !row.is_live()
            || row.stop_at_ms.is_some()
            || row.finished
            || row.ops.down
            || row.ops.draining;
        !is_leaving && !row.unreachable && row.seen.phase != InstancePhase::Lost
    };
    workload.is_up()
        && (row.is_serving() || (workload.spec.discovery.include_unhealthy && is_peer()))
}

impl Directory for Tables {
    fn workload(&self, view: &View, tenant: &str, name: &str) -> Result<Option<Published>> {
        let mut named = WORKLOADS.by_index(view, BY_NAME, name)?.into_iter().map(|row| row.1.value);
        let Some(workload) = named.find(|row| row.spec.tenant == tenant && !row.removing) else {
            return Ok(None);
        };
        let member = |row: &InstanceRow| {
            let place = row.place.as_ref().filter(|_| row.is_assigned())?;
            let (node, ports) = (place.node.clone(), place.ports.clone());
            Some(Member {
                name: row.name.clone(),
                node,
                ports,
                is_listed: is_listed(&workload, row),
            })
        };
        let members = self.0.of_workload(view, &workload.id)?.values().filter_map(member).collect();
        Ok(Some(Published { spec: workload.spec, members }))
    }

    fn on_node(&self, view: &View, node: &NodeId) -> Result<Vec<Resident>> {
        let mut groups: BTreeMap<(WorkloadId, u64), Vec<InstanceId>> = BTreeMap::new();
        for row in self.0.on_node(view, node)?.values().filter(|row| row.is_assigned()) {
            groups.entry((row.workload.clone(), row.version)).or_default().push(row.id.clone());
        }
        let mut residents = Vec::new();
        for ((id, version), instances) in groups {
            let Some(workload) = WORKLOADS.get(view, &id.key())?.map(|row| row.value) else {
                continue;
            };
            let mut spec = workload.spec;
            if version < workload.template_version
                && let Some(old) = versions::get(view, &id, version)?
            {
                let Spec { provides, contributes, discovery, .. } = spec;
                spec = Spec { provides, contributes, discovery, ..old.spec };
            }
            residents.push(Resident { spec, instances });
        }
        Ok(residents)
    }

    fn spec_bytes(&self, cx: &Context, view: &View, node: &NodeId) -> Result<usize> {
        let part = serde_json::to_vec(&contribution::of(cx, view, node)?);
        Ok(part.map_err(palisade_contract::Error::internal)?.len())
    }
}

/// Tells service discovery of a run of a workload's reconciler, and of the instances that it changed.
pub(crate) fn converged<'a>(
    cx: &Context,
    tx: &mut Tx,
    workload: &WorkloadRow,
    changed: impl Iterator<Item = &'a InstanceRow>,
) -> Result<()> {
    let Some(discovery) = cx.optional_service::<dyn Discovery>() else { return Ok(()) };
    let (spec, related) = (&workload.spec, workload.spec.is_related());
    discovery.workload_changed(tx, &spec.tenant, &spec.name, related)?;
    for row in changed {
        // An older version may have had relations.
        if let Some(node) = row.node().filter(|_| related || !workload.is_current(row)) {
            discovery.node_changed(tx, node, related)?;
        }
    }
    Ok(())
}

/// Tells service discovery of a report at once, which saves the wait for the workload's reconciler.
pub(crate) fn reported(cx: &Context, tx: &mut Tx, row: &InstanceRow) -> Result<()> {
    match cx.optional_service::<dyn Discovery>() {
        Some(discovery) => discovery.workload_changed(tx, &row.tenant, &row.workload_name, false),
        None => Ok(()),
    }
}

/// Tells service discovery that a node has changed.
pub(crate) fn node_changed(cx: &Context, tx: &mut Tx, node: &str) -> Result<()> {
    match cx.optional_service::<dyn Discovery>().zip(NodeId::parse(node)) {
        Some((discovery, node)) => discovery.node_changed(tx, &node, false),
        None => Ok(()),
    }
}

/// Why requirements of a workload are not resolved.
pub(crate) fn unresolved(cx: &Context, view: &View, spec: &Spec) -> Result<Vec<String>> {
    match cx.optional_service::<dyn Discovery>().filter(|_| spec.has_relations()) {
        Some(discovery) => discovery.unresolved(view, &spec.tenant, &spec.name),
        None => Ok(Vec::new()),
    }
}
