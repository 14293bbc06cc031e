//! What connects workloads with the ingress, if another module provides one.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::Ipv4Addr,
};

use palisade_contract::{Code, Context, Error, InstanceId, NodeId, Result, node::Node};
use palisade_instances::{State, Stop};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    cache::Cache,
    known::Known,
    network::{self, Attached},
    records::{BY_NAME, InstanceRow, RECONCILE_KIND, WORKLOADS, WorkloadRow},
    spec::{RouteEntry, WorkloadSpec},
    versions,
};
pub use crate::{outlook::Outlook, plan::reach::Reachability};

/// The ingress. Each method fails if a record cannot be read or written.
pub trait Routing: Send + Sync {
    /// Reserves the routes of a spec that is being applied, or refuses them.
    fn admit(&self, cx: &Context, tx: &mut Tx, spec: &WorkloadSpec) -> Result<()>;

    /// See [`admit_removal`].
    fn admit_removal(
        &self,
        _: &Context,
        _: &mut Tx,
        _before: &[&WorkloadSpec],
        _after: &[&WorkloadSpec],
    ) -> Result<()> {
        Ok(())
    }

    /// Records the protections that a user asks for by creating, changing or removing a workload. Nothing else can
    /// lower those of an address.
    fn request_protections(
        &self,
        _: &mut Tx,
        _before: Option<&WorkloadSpec>,
        _after: Option<&WorkloadSpec>,
    ) -> Result<()> {
        Ok(())
    }

    /// See [`keep_protections`].
    fn keep_protections(
        &self,
        _: &mut Tx,
        _newest: &[WorkloadSpec],
        _earlier: &mut [WorkloadSpec],
    ) -> Result<()> {
        Ok(())
    }

    /// See [`warnings`].
    fn warnings(&self, _: &View, _: &[&WorkloadSpec]) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// A workload or its instances may have changed. `has_routes` is false if that is not known.
    fn workload_changed(
        &self,
        tx: &mut Tx,
        tenant: &str,
        name: &str,
        has_routes: bool,
    ) -> Result<()>;

    /// A node may have changed.
    fn node_changed(&self, cx: &Context, tx: &mut Tx, node: &NodeId) -> Result<()>;

    /// Whether a node is an ingress node.
    fn is_ingress(&self, view: &View, node: &Node) -> Result<bool>;

    /// The address on which an ingress node listens, and its ports for HTTP and HTTPS. An empty address means all.
    fn listener(&self, _view: &View, _node: &Node) -> Result<Option<(String, [u16; 2])>> {
        Ok(None)
    }

    /// The ingress nodes that may be sending requests.
    fn active_nodes(&self, cx: &Context, view: &View) -> Result<Vec<Node>>;

    /// Whether no ingress node uses an instance that is about to stop.
    fn is_drained(
        &self,
        cx: &Context,
        view: &View,
        spec: &WorkloadSpec,
        id: &InstanceId,
    ) -> Result<bool>;

    /// The state of each route of a spec.
    fn status(&self, cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<Vec<RouteStatus>>;

    /// Which instances of a workload the ingress nodes can connect to. Nothing if none of them serves.
    fn reachability(
        &self,
        _: &Context,
        _: &View,
        _: &WorkloadSpec,
    ) -> Result<Option<Reachability>> {
        Ok(None)
    }

    /// Whether a workload has the route with this [address](RouteEntry::address).
    fn holds(&self, _: &mut Tx, _: &WorkloadSpec, _address: &str) -> Result<bool> {
        Ok(false)
    }

    /// Lets the workload named `_to` take over a route, if this workload has it.
    fn offer(&self, _: &mut Tx, _: &WorkloadSpec, _address: &str, _to: &str) -> Result<()> {
        Ok(())
    }

    /// Drains a workload that a job is about to stop, and holds its requests until it serves again. Call it until it
    /// returns that the workload may stop. `version` is its newest.
    fn interrupt(
        &self,
        cx: &Context,
        tx: &mut Tx,
        spec: &WorkloadSpec,
        version: u64,
    ) -> Result<bool>;

    /// The job that has [interrupted](Routing::interrupt) a workload has started it again, or will not.
    fn end_interruption(&self, tx: &mut Tx, spec: &WorkloadSpec) -> Result<()>;

    /// Whether an instance of a workload that gets no new requests still has some.
    fn is_draining(&self, _: &Context, _: &View, _: &WorkloadSpec) -> Result<bool> {
        Ok(false)
    }
}

/// The state of a route.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RouteStatus {
    /// Where clients reach it.
    pub url: String,
    /// The number of healthy instances that get its requests.
    pub targets: usize,
    /// Who issued its certificate: `uploaded`, `local`, or the host of an ACME directory. Empty if it has none.
    pub certificate: String,
    /// When its certificate expires.
    pub expires_at: Option<String>,
    /// What is wrong with it, or what it waits for. Empty if nothing is.
    pub problem: String,
    /// The secret of its `basicAuth`, while an ingress node may still accept that secret's earlier passwords.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed_secret: Option<String>,
    /// Present if its only problem is that its first certificate is being ordered.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_certificate: bool,
}

/// A workload, and the instances that matter to the ingress.
#[derive(Clone, Debug)]
pub struct RoutedWorkload {
    /// Its newest spec.
    pub spec: WorkloadSpec,
    /// The number of that spec.
    pub version: u64,
    /// Whether to expect an instance if none is ready.
    pub outlook: Outlook,
    /// The instances that should get requests.
    pub targets: Vec<RoutedInstance>,
    /// The instances that wait for their requests to end before they stop.
    pub draining: Vec<InstanceId>,
    /// The routes of the newest version, and of the earlier ones that run or may run again. Each names its port.
    pub routes: BTreeMap<u64, Vec<RouteEntry>>,
    /// Whether all instances that should run are healthy.
    pub is_healthy: bool,
    /// Whether an instance is to be replaced, or is about to take the place of another.
    pub is_changing: bool,
}

/// An instance that should get requests.
#[derive(Clone, Debug)]
pub struct RoutedInstance {
    /// Its id.
    pub id: InstanceId,
    /// Its node.
    pub node: NodeId,
    /// Its address on the cluster network. Absent if it is reached at its node's address.
    pub address: Option<Ipv4Addr>,
    /// Its ports at that address, by name.
    pub ports: BTreeMap<String, u16>,
    /// It is a canary that has not been promoted.
    pub is_canary: bool,
    /// Its key in [`RoutedWorkload::routes`].
    pub version: u64,
    /// Its key in a [`Reachability`], which changes when it is started again. It begins with its id and a slash.
    pub run: String,
    /// It is about to take the place of another instance.
    pub is_successor: bool,
    /// It is off for a backup, and no other instance is ready.
    pub is_paused: bool,
}

fn find(view: &View, tenant: &str, name: &str) -> Result<Option<WorkloadRow>> {
    let mut named = WORKLOADS.by_index(view, BY_NAME, name)?.into_iter().map(|(_, row)| row.value);
    Ok(named.find(|row| row.spec.tenant == tenant && !row.removing))
}

/// A workload by name, unless it is being removed.
///
/// # Errors
/// A record cannot be read.
pub fn routed(
    cx: &Context,
    view: &View,
    tenant: &str,
    name: &str,
) -> Result<Option<RoutedWorkload>> {
    let Some(workload) = find(view, tenant, name)? else { return Ok(None) };
    let rows = Cache::of(cx).of_workload(view, &workload.id)?;
    let rollout = versions::rollout(view, &workload)?;
    let open = rollout.filter(|rollout| !rollout.complete);
    let has_canaries = open.as_ref().is_some_and(|rollout| !rollout.promoted);

    let running = rows.values().filter(|row| row.state.is_assigned()).map(|row| row.version);
    let mut specs = BTreeMap::new();
    for version in running.chain(open.and_then(|open| open.fallback)).chain([workload.version]) {
        if let Entry::Vacant(new) = specs.entry(version) {
            new.insert(versions::routes_source(view, &workload, version)?);
        }
    }

    // An instance usually outlives its agent's connection, so it is better than none.
    let has_reachable = rows.values().any(|row| row.is_serving() && !row.is_successor());
    let has_ready = rows.values().any(|row| row.is_ready());
    let is_target = |row: &&InstanceRow| {
        let is_usable = if has_ready { row.is_ready() } else { row.is_paused() };
        workload.is_up() && is_usable && !(row.unreachable && has_reachable)
    };

    let (mut targets, mut attached) = (Vec::new(), Attached::default());
    for row in rows.values().filter(is_target) {
        let Some((place, (version, spec))) = row.place.as_ref().zip(specs.get(&row.version)) else {
            continue;
        };

        let on_node = spec.advertised_ports(&place.ports);
        let inside = attached.ports(view, &workload, row)?;
        // A port with `fromImage` is known only by its number on the node.
        let needs_node = |inside: &BTreeMap<String, u16>| {
            let mut routed = spec.routes.iter().map(|route| spec.port_of(route));
            routed.any(|name| on_node.contains_key(name) && !inside.contains_key(name))
        };
        let (address, ports) = match inside.filter(|inside| !needs_node(inside)) {
            Some(ports) => match network::address(cx, view, &place.node, &row.id)? {
                Some(address) => (Some(address), ports),
                None => continue,
            },
            None => (None, on_node),
        };

        targets.push(RoutedInstance {
            id: row.id.clone(),
            node: place.node.clone(),
            address,
            ports,
            is_canary: has_canaries && workload.is_current(row),
            version: *version,
            run: row.run(),
            is_successor: row.is_successor(),
            is_paused: !has_ready,
        });
    }

    let is_draining = |row: &&InstanceRow| {
        row.state.delay_ends_ms().is_some() || row.state == State::Stopping(Stop::Unlisted)
    };
    let draining = rows.values().filter(is_draining).map(|row| row.id.clone()).collect();
    let routes = specs.values().map(|(version, spec)| (*version, with_ports(spec))).collect();
    let wanted = rows.values().filter(|row| row.is_counted() && !row.ops.stopped).count();
    let is_healthy = has_ready && targets.len() >= wanted.max(1);
    let is_changing = rows
        .values()
        .filter(|row| row.is_live())
        .any(|row| row.is_successor() || row.moving.is_some() || !workload.is_current(row));
    Ok(Some(RoutedWorkload {
        outlook: Outlook::of(&workload, &rows),
        version: workload.version,
        spec: workload.spec,
        targets,
        draining,
        routes,
        is_healthy,
        is_changing,
    }))
}

/// The workloads of these instances that have routes, as `<tenant>/<workload>`. One that is gone or has left its app
/// is left out, because its name may now belong to someone else.
///
/// # Errors
/// A record cannot be read.
pub fn backends_of(view: &View, instances: &[Known]) -> Result<BTreeSet<String>> {
    let owners = BTreeSet::from_iter(instances.iter().map(|one| (&one.workload_id, &one.app)));
    let mut backends = BTreeSet::new();
    for (id, app) in owners {
        let Some(workload) = WORKLOADS.get(view, &id.key())? else { continue };
        let spec = workload.value.spec;
        let own_app = spec.app.as_ref().map_or("", |own| &own.name);
        if own_app == app && !spec.routes.is_empty() && !workload.value.removing {
            backends.insert(format!("{}/{}", spec.tenant, spec.name));
        }
    }
    Ok(backends)
}

/// The routes of a spec, each with the name of its port.
#[must_use]
pub fn with_ports(spec: &WorkloadSpec) -> Vec<RouteEntry> {
    let named = |route| RouteEntry { port: spec.port_of(route).to_owned(), ..route.clone() };
    spec.routes.iter().map(named).collect()
}

/// Wakes a workload, because the ingress has drained or reached some of its instances, or cannot reach them.
///
/// # Errors
/// A record cannot be read or written.
pub fn wake(tx: &mut Tx, tenant: &str, name: &str) -> Result<()> {
    match find(tx.view(), tenant, name)? {
        Some(workload) => Ok(tx.enqueue(RECONCILE_KIND, workload.id.as_str())?),
        None => Ok(()),
    }
}

pub(crate) fn admit(cx: &Context, tx: &mut Tx, spec: &WorkloadSpec) -> Result<()> {
    match cx.optional_service::<dyn Routing>() {
        _ if spec.routes.is_empty() => Ok(()),
        Some(routing) => routing.admit(cx, tx, spec),
        None => Err(Error::new(Code::Unsupported, "this binary has no ingress module")
            .hint("remove `routes` from the spec")),
    }
}

/// See [`Routing::request_protections`].
pub(crate) fn request_protections(
    cx: &Context,
    tx: &mut Tx,
    before: Option<&WorkloadSpec>,
    after: Option<&WorkloadSpec>,
) -> Result<()> {
    let Some(routing) = cx.optional_service::<dyn Routing>() else { return Ok(()) };
    routing.request_protections(tx, before, after)
}

/// Writes the protections that are in force into `earlier` specs, which are to take the place of `newest`. All are of one
/// tenant. Returns a warning for each route that has changed. `version` is the number to which a rollback goes.
///
/// # Errors
/// A record cannot be read.
pub fn keep_protections(
    cx: &Context,
    tx: &mut Tx,
    newest: &[WorkloadSpec],
    earlier: &mut [WorkloadSpec],
    version: Option<u64>,
) -> Result<Vec<String>> {
    let Some(routing) = cx.optional_service::<dyn Routing>() else { return Ok(Vec::new()) };
    if palisade_state::planted::named("protection-not-inherited") {
        return Ok(Vec::new());
    }
    let written = Vec::from_iter(earlier.iter().flat_map(|spec| spec.routes.clone()));
    routing.keep_protections(tx, newest, earlier)?;

    let routes = earlier.iter().flat_map(|spec| &spec.routes);
    // A second rollback without a number would go elsewhere.
    let target = version.map(|version| format!("--to {version} ")).unwrap_or_default();
    let warning = |route: &RouteEntry| {
        format!(
            "{} keeps its newest protections; to take those back too, add {target}--allow open-route",
            route.address()
        )
    };
    Ok(routes.filter(|route| !written.contains(route)).map(warning).collect())
}

/// Checks the routes that go when the workloads `before`, all of one tenant, give way to those `after`. Code that makes
/// such a change need not call this, because the [harm check](palisade_contract::harms) sees it.
///
/// # Errors
/// `INVALID_STATE` if a route that stays needs one of them, or a record cannot be read.
pub fn admit_removal(
    cx: &Context,
    tx: &mut Tx,
    before: &[&WorkloadSpec],
    after: &[&WorkloadSpec],
) -> Result<()> {
    let Some(routing) = cx.optional_service::<dyn Routing>() else { return Ok(()) };
    routing.admit_removal(cx, tx, before, after)
}

/// What stops being served when these specs, all of one tenant, are applied together.
///
/// # Errors
/// A record cannot be read.
pub fn warnings(cx: &Context, view: &View, specs: &[&WorkloadSpec]) -> Result<Vec<String>> {
    let Some(routing) = cx.optional_service::<dyn Routing>() else { return Ok(Vec::new()) };
    routing.warnings(view, specs)
}

pub(crate) fn is_drained(
    cx: &Context,
    view: &View,
    spec: &WorkloadSpec,
    id: &InstanceId,
) -> Result<bool> {
    let Some(routing) = cx.optional_service::<dyn Routing>() else { return Ok(true) };
    routing.is_drained(cx, view, spec, id)
}

pub(crate) fn status(cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<Vec<RouteStatus>> {
    match cx.optional_service::<dyn Routing>() {
        Some(routing) if !spec.routes.is_empty() => routing.status(cx, view, spec),
        _ => Ok(Vec::new()),
    }
}
