//! Workloads and where they run, for service discovery.

use std::{collections::BTreeMap, sync::Arc};

use palisade_contract::{Context, InstanceId, NodeId, Result, WorkloadId};
use palisade_instances::State;
use palisade_jobs::process;
use palisade_state::{View, json::from_value};

use crate::{
    cache::Cache,
    contribution,
    records::{BY_NAME, InstanceRow, WORKLOADS, WorkloadRow},
    spec::WorkloadSpec,
    versions,
};
pub use crate::{
    contribution::PART_BYTES_MAX as SPEC_BYTES_MAX,
    discovery::{Discovery, endpoints_changed},
};

/// A workload and its instances.
#[derive(Clone, Debug)]
pub struct PublishedWorkload {
    /// Its newest spec.
    pub spec: WorkloadSpec,
    /// The instances that are in their nodes' specs.
    pub members: Vec<Member>,
}

/// An instance on its node.
#[derive(Clone, Debug)]
pub struct Member {
    /// Its id.
    pub id: InstanceId,
    /// Its name.
    pub name: String,
    /// Its node.
    pub node: NodeId,
    /// Its ports on the node.
    pub ports: BTreeMap<String, u16>,
    /// Its ports at its own address, if it is on the cluster network.
    pub network_ports: Option<BTreeMap<String, u16>>,
    /// Whether others should connect to it.
    pub is_listed: bool,
}

/// The instances of one version of a workload on one node, or a task that requires services.
#[derive(Clone, Debug)]
pub struct ResidentGroup {
    /// The spec of that version, with the newest `provides`, `contributes` and `discovery`.
    pub spec: WorkloadSpec,
    /// The instances.
    pub instances: Vec<InstanceId>,
}

/// Workloads and where they run. This module provides it. Each method fails if a record cannot be read.
pub trait WorkloadDirectory: Send + Sync {
    /// A workload by name, unless it is being removed.
    fn workload(&self, view: &View, tenant: &str, name: &str) -> Result<Option<PublishedWorkload>>;

    /// The instances in a node's spec, older versions first.
    fn on_node(&self, view: &View, node: &NodeId) -> Result<Vec<ResidentGroup>>;

    /// The bytes that they take there.
    fn spec_bytes(&self, cx: &Context, view: &View, node: &NodeId) -> Result<usize>;
}

pub(crate) struct Tables(pub Arc<Cache>);

fn is_listed(workload: &WorkloadRow, row: &InstanceRow) -> bool {
    let is_peer = || matches!(row.state, State::Assigned | State::Running) && !row.unreachable;
    workload.is_up()
        && (row.is_serving() || (workload.spec.discovery.include_unhealthy && is_peer()))
}

impl WorkloadDirectory for Tables {
    fn workload(&self, view: &View, tenant: &str, name: &str) -> Result<Option<PublishedWorkload>> {
        let mut named =
            WORKLOADS.by_index(view, BY_NAME, name)?.into_iter().map(|(_, row)| row.value);
        let Some(workload) = named.find(|row| row.spec.tenant == tenant && !row.removing) else {
            return Ok(None);
        };

        let mut members = Vec::new();
        let mut attached = crate::network::Attached::default();
        let rows = self.0.of_workload(view, &workload.id)?;
        let has_none = workload.is_up() && !rows.values().any(|row| is_listed(&workload, row));
        for row in rows.values().filter(|row| row.state.is_assigned()) {
            let Some(place) = &row.place else { continue };
            members.push(Member {
                id: row.id.clone(),
                name: row.name.clone(),
                node: place.node.clone(),
                ports: workload.spec.advertised_ports(&place.ports),
                network_ports: attached.ports(view, &workload, row)?,
                is_listed: is_listed(&workload, row) || (has_none && row.is_paused()),
            });
        }
        Ok(Some(PublishedWorkload { spec: workload.spec, members }))
    }

    fn on_node(&self, view: &View, node: &NodeId) -> Result<Vec<ResidentGroup>> {
        let mut groups: BTreeMap<(WorkloadId, u64), Vec<InstanceId>> = BTreeMap::new();
        for row in self.0.on_node(view, node)?.values().filter(|row| row.state.is_assigned()) {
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
                let WorkloadSpec { provides, contributes, discovery, .. } = spec;
                spec = WorkloadSpec { provides, contributes, discovery, ..old.spec };
            }
            residents.push(ResidentGroup { spec, instances });
        }

        for (id, needs) in process::needs_on(view, node)? {
            let spec = from_value(&needs).map_err(palisade_contract::Error::internal)?;
            residents.push(ResidentGroup { spec, instances: vec![id] });
        }
        Ok(residents)
    }

    fn spec_bytes(&self, cx: &Context, view: &View, node: &NodeId) -> Result<usize> {
        let part = serde_json::to_vec(&contribution::of(cx, view, node)?);
        Ok(part.map_err(palisade_contract::Error::internal)?.len())
    }
}
