//! What connects workloads and tasks with the cluster network, if another module provides one.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::Ipv4Addr,
    sync::Arc,
};

use palisade_contract::{Code, Context, Error, InstanceId, NodeId, Result};
use palisade_instances::State;
use palisade_jobs::process;
use palisade_state::{Tx, View, json::from_value};

use crate::{
    cache::Cache,
    records::{BY_NAME, InstanceRow, WORKLOADS, WorkloadRow},
    spec::WorkloadSpec,
    versions,
};

/// The cluster network. Each method fails if a record cannot be read or written.
pub trait Network: Send + Sync {
    /// Whether the cluster has a network.
    fn is_enabled(&self, view: &View) -> bool;

    /// The address of an instance, once it has one.
    fn address(&self, view: &View, node: &NodeId, id: &InstanceId) -> Result<Option<Ipv4Addr>>;

    /// Whether a workload has a virtual address.
    fn has_service(&self, view: &View, tenant: &str, name: &str) -> Result<bool>;

    /// A workload's spec may have changed, or it is being removed.
    fn workload_changed(&self, tx: &mut Tx, spec: &WorkloadSpec, is_removed: bool) -> Result<()>;

    /// An instance has changed. Nothing happens unless the network knows the instance.
    fn instance_changed(&self, tx: &mut Tx, node: &NodeId, id: &InstanceId) -> Result<()>;

    /// A node, or what runs on it, may have changed. `needs_rules` is false if that is not known.
    fn node_changed(&self, tx: &mut Tx, node: &NodeId, needs_rules: bool) -> Result<()>;

    /// Why the nodes of a workload, or those of its app, may not reach each other.
    fn fault(&self, _: &Context, _: &View, _: &WorkloadSpec) -> Result<Option<NetworkFault>> {
        Ok(None)
    }
}

/// Why nodes may not reach each other, with a sentence for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NetworkFault {
    /// A node is about to report whether its tunnel works.
    Pending(String),
    /// A node has no tunnel, or a probe has failed.
    Broken(String),
}

/// An instance or a task that is on the network, has a private port, or requires services.
#[derive(Clone, Debug)]
pub struct Occupant {
    /// Its id.
    pub id: InstanceId,
    /// The spec of its version, with the newest `networks`, `routes` and `contributes`.
    pub spec: Arc<WorkloadSpec>,
    /// The number at the end of its name. A task has none.
    pub number: Option<u64>,
    /// Its ports on the node.
    pub ports: BTreeMap<String, u16>,
    /// Whether others should find it.
    pub standing: Standing,
}

/// Whether others should find an instance.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "camelCase")]
pub enum Standing {
    /// It is stopping, stopped or lost.
    #[default]
    Unlisted,
    /// It runs or is about to, and is not healthy.
    Listed,
    /// It was healthy when its agent disconnected, or is off only for a backup.
    Unreachable,
    /// It is healthy.
    Ready,
}

pub(crate) fn of(cx: &Context) -> Option<Arc<dyn Network>> {
    cx.optional_service::<dyn Network>()
}

/// Whether the cluster has a network.
///
/// # Errors
/// None today.
pub fn is_enabled(cx: &Context, view: &View) -> Result<bool> {
    Ok(of(cx).is_some_and(|network| network.is_enabled(view)))
}

/// The address of an instance on the network, once it has one.
///
/// # Errors
/// A record cannot be read.
pub fn address(
    cx: &Context,
    view: &View,
    node: &NodeId,
    id: &InstanceId,
) -> Result<Option<Ipv4Addr>> {
    let Some(network) = of(cx) else { return Ok(None) };
    network.address(view, node, id)
}

/// Whether a workload has a virtual address on the network.
///
/// # Errors
/// A record cannot be read.
pub fn has_service(cx: &Context, view: &View, tenant: &str, name: &str) -> Result<bool> {
    let Some(network) = of(cx) else { return Ok(false) };
    network.has_service(view, tenant, name)
}

/// Whether a tenant is isolated, so that its instances on the network may not connect to nodes.
///
/// # Errors
/// A record cannot be read.
pub fn is_isolated(cx: &Context, view: &View, tenant: &str) -> Result<bool> {
    let Some(users) = cx.optional_service::<dyn palisade_tenancy::TenantUsers>() else {
        return Ok(false);
    };
    Ok(users.user(view, tenant)?.is_some())
}

/// Tells the network that a node, its ingress or the providers of its instances may have changed.
///
/// # Errors
/// A record cannot be read or written.
pub fn node_changed(cx: &Context, tx: &mut Tx, node: &NodeId) -> Result<()> {
    let Some(network) = of(cx) else { return Ok(()) };
    network.node_changed(tx, node, false)
}

/// The newest spec of a workload, unless it is being removed.
///
/// # Errors
/// A record cannot be read.
pub fn newest_spec(view: &View, tenant: &str, name: &str) -> Result<Option<WorkloadSpec>> {
    let mut named = WORKLOADS.by_index(view, BY_NAME, name)?.into_iter().map(|(_, row)| row.value);
    Ok(named.find(|row| row.spec.tenant == tenant && !row.removing).map(|row| row.spec))
}

/// Refuses a spec that asks for what the cluster cannot enforce.
pub(crate) fn admit(cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<()> {
    if !spec.has_network_rules() {
        return Ok(());
    }
    let Some(network) = of(cx) else {
        return Err(Error::new(Code::Unsupported, "this binary has no network module")
            .hint("remove `network` and `private` from the spec"));
    };

    if spec.is_on_network() && !network.is_enabled(view) {
        return Err(Error::new(Code::InvalidState, "the cluster has no network")
            .hint("run `palisade network enable`, or remove `network: cluster` from the spec"));
    }
    Ok(())
}

fn standing(workload: &WorkloadRow, row: &InstanceRow) -> Standing {
    match row.state {
        _ if !workload.is_up() => Standing::Unlisted,
        _ if row.is_serving() => Standing::Ready,
        _ if row.is_ready() || row.is_paused() => Standing::Unreachable,
        State::Assigned | State::Running => Standing::Listed,
        _ => Standing::Unlisted,
    }
}

/// Tells the network of a change of an instance, if that can change what [`occupants`] says about it.
pub(crate) fn saved(
    cx: &Context,
    tx: &mut Tx,
    before: &InstanceRow,
    after: Option<&InstanceRow>,
) -> Result<()> {
    let seen = |row: &InstanceRow| {
        let state = if row.state == State::Running { State::Assigned } else { row.state };
        let ports = row.place.as_ref().map(|place| place.ports.clone());
        (state, row.is_ready(), row.is_paused(), row.unreachable, row.version, ports)
    };
    match of(cx).zip(before.node()) {
        Some((network, node)) if after.is_none_or(|after| seen(before) != seen(after)) => {
            network.instance_changed(tx, node, &before.id)
        }
        _ => Ok(()),
    }
}

/// The spec that the instances of a version run, with what applies to them from the newest.
fn spec_of(view: &View, workload: &WorkloadRow, version: u64) -> Result<WorkloadSpec> {
    let newest = workload.spec.clone();
    if version >= workload.template_version {
        return Ok(newest);
    }

    let Some(old) = versions::get(view, &workload.id, version)? else { return Ok(newest) };
    let WorkloadSpec { networks, contributes, .. } = newest;
    let routes = versions::routes_source(view, workload, version)?.1.routes;
    Ok(WorkloadSpec { networks, routes, contributes, ..old.spec })
}

/// The ports of a version's instances that a node keeps private because only routes need them.
pub(crate) fn closed_ports(
    cx: &Context,
    view: &View,
    workload: &WorkloadRow,
    row: &InstanceRow,
) -> Result<BTreeSet<String>> {
    let Some(place) = row.place.as_ref().filter(|place| !place.ports.is_empty()) else {
        return Ok(BTreeSet::new());
    };
    let spec = spec_of(view, workload, row.version)?;
    if spec.ports_to_close().is_empty() {
        return Ok(BTreeSet::new());
    }
    let node = cx.ports.nodes.get()?.find(view, place.node.as_str())?;
    Ok(node.map(|node| spec.ports_closed_on(&node)).unwrap_or_default())
}

fn may_need_rules(spec: &WorkloadSpec) -> bool {
    spec.has_network_rules() || !spec.ports_to_close().is_empty()
}

/// The specs of a workload's versions that are on the network, each read once.
#[derive(Default)]
pub(crate) struct Attached(BTreeMap<u64, Option<WorkloadSpec>>);

impl Attached {
    /// An instance's ports at its address, if it is on the network.
    pub(crate) fn ports(
        &mut self,
        view: &View,
        workload: &WorkloadRow,
        row: &InstanceRow,
    ) -> Result<Option<BTreeMap<String, u16>>> {
        let spec = match self.0.entry(row.version) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(
                Some(spec_of(view, workload, row.version)?).filter(WorkloadSpec::is_on_network),
            ),
        };
        let (Some(spec), Some(place)) = (spec.as_ref(), &row.place) else { return Ok(None) };
        Ok(Some(spec.network_ports(&spec.ports_on_node(&place.ports))))
    }
}

/// The address and the ports of an instance that can be reached only on the network.
pub(crate) fn unpublished(
    cx: &Context,
    view: &View,
    row: &InstanceRow,
) -> Result<Option<(String, BTreeMap<String, u16>)>> {
    let Some(place) = row.place.as_ref().filter(|place| place.ports.is_empty()) else {
        return Ok(None);
    };
    let Some(address) = address(cx, view, &place.node, &row.id)? else { return Ok(None) };
    let Some(workload) = WORKLOADS.get(view, &row.workload.key())? else { return Ok(None) };
    let ports = Attached::default().ports(view, &workload.value, row)?;
    Ok(ports.map(|ports| (address.to_string(), ports)))
}

/// The instances and tasks that may run on a node and that concern the network.
///
/// # Errors
/// A record cannot be read.
pub fn occupants(cx: &Context, view: &View, node: &NodeId) -> Result<Vec<Occupant>> {
    let (mut all, mut known) = (Vec::new(), BTreeMap::new());
    let rows = Cache::of(cx).on_node(view, node)?;
    for row in rows.values().filter(|row| row.state.may_run()) {
        let found = match known.entry((&row.workload, row.version)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let Some(workload) = WORKLOADS.get(view, &row.workload.key())? else { continue };
                let spec = Arc::new(spec_of(view, &workload.value, row.version)?);
                new.insert((workload.value, spec))
            }
        };
        let (workload, spec) = &*found;
        if may_need_rules(spec) || !spec.requirements().is_empty() {
            all.push(Occupant {
                id: row.id.clone(),
                spec: spec.clone(),
                number: Some(row.number),
                ports: row
                    .place
                    .iter()
                    .flat_map(|place| spec.ports_on_node(&place.ports))
                    .collect(),
                standing: standing(workload, row),
            });
        }
    }

    for (id, needs) in process::needs_on(view, node)? {
        let spec = Arc::new(from_value(&needs).map_err(Error::internal)?);
        let (ports, standing) = Default::default();
        all.push(Occupant { id, spec, number: None, ports, standing });
    }
    Ok(all)
}

/// Tells the network of a run of a workload's reconciler, and of the instances that it changed.
pub(crate) fn converged(
    cx: &Context,
    tx: &mut Tx,
    workload: &WorkloadRow,
    changed: &[&InstanceRow],
) -> Result<()> {
    let Some(network) = of(cx) else { return Ok(()) };
    network.workload_changed(tx, &workload.spec, workload.removing)?;

    let (mut concerns, mut nodes) = (BTreeMap::new(), BTreeSet::new());
    for row in changed {
        let Some(node) = row.node() else { continue };
        if let Entry::Vacant(new) = concerns.entry(row.version) {
            let spec = spec_of(tx.view(), workload, row.version)?;
            let needs_rules = may_need_rules(&spec);
            new.insert((needs_rules || !spec.requirements().is_empty()).then_some(needs_rules));
        }
        if let Some(needs_rules) = concerns.get(&row.version).copied().flatten() {
            nodes.insert((node, needs_rules));
        }
    }

    for (node, needs_rules) in nodes {
        network.node_changed(tx, node, needs_rules)?;
    }
    Ok(())
}
