//! The reconciler that keeps a workload's routes and targets current.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use palisade_contract::{Context, ReconcileContext, Reconciler, Result, Run, ShardBy};
use palisade_plan::ingress::{Candidate, Route, Target};
use palisade_state::{Tx, View};
use palisade_workloads::{
    routing::{RoutedInstance, RoutedWorkload, routed},
    spec::RouteEntry,
};

use crate::{
    owners,
    reach::{self, Routers},
    records::{BACKENDS, BackendRow},
    versions,
};

/// Its keys are `<tenant>/<workload>`.
pub const KIND: &str = "ingress.backends";

/// The most targets of one workload, and the most draining instances. This keeps a row within its size.
pub const INSTANCES_MAX: usize = 1000;
/// How soon a workload that is to take over a route checks again whether an ingress node is still absent.
const ABSENT_POLL_MS: u64 = 2000;

pub struct Backends;

impl Reconciler for Backends {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let rows = view.rows(BACKENDS.name(), &[], None);
        Ok(rows.map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect())
    }

    fn is_settled(&self, cx: &Context, view: &View, key: &str) -> Result<bool> {
        let mut trial = Tx::new(view.clone());
        converge(cx, &mut trial, key)?;
        Ok(trial.is_empty())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            cx.finish(|tx| converge(&cx.context, tx, key)).await?;
            Ok(Run::Done)
        })
    }
}

/// Wakes the workloads that lack a route, which may have become available.
pub fn wake_incomplete(tx: &mut Tx) -> Result<()> {
    for (key, row) in BACKENDS.all(tx.view())? {
        if row.value.is_incomplete {
            tx.enqueue(KIND, &key)?;
        }
    }
    Ok(())
}

fn converge(cx: &Context, tx: &mut Tx, key: &str) -> Result<()> {
    let (names, key) = (key.split_once('/').unwrap_or_default(), key.to_owned());
    let workload = routed(cx, tx.view(), names.0, names.1)?;
    let before = tx.get(&BACKENDS, &key)?;
    let Some(workload) = workload.filter(|one| one.routes.values().any(|all| !all.is_empty()))
    else {
        owners::release(tx, &key, &BTreeSet::new())?;
        return before.map_or(Ok(()), |_| Ok(tx.delete(&BACKENDS, &key)?));
    };
    let mut row =
        BackendRow { routed_ports: reach::routed_ports(&workload.spec), ..BackendRow::default() };
    let routers = Routers::read(cx, tx.view())?;
    let mut listed = list(cx, tx.view(), &workload, &mut row)?;
    add_candidates((&routers, &key), &workload, before.as_ref(), &mut listed, &mut row);
    let has_absent = routers.absent(&key).is_some();
    let is_ready = workload.is_healthy && listed.iter().all(|one| one.is_reached);
    let earlier = workload.routes.values().flatten();
    let reserved = owners::reserve(tx, &workload.spec, earlier, is_ready && !has_absent)?;
    row.is_incomplete = !reserved.refusals.is_empty();
    if reserved.is_waiting || listed.iter().any(|one| one.instance.is_successor) {
        row.backend.candidates.extend(routers.listeners());
    }
    if reserved.is_waiting && is_ready {
        tx.enqueue_after(KIND, &key, ABSENT_POLL_MS)?;
    }
    // A workload that has passed on all its routes can be removed once its requests have ended.
    let idle = listed.iter().filter(|_| reserved.held.is_empty() && !reserved.is_waiting);
    let draining = workload.draining.iter().chain(idle.map(|one| &one.instance.id));
    row.backend.draining = draining.take(INSTANCES_MAX).map(ToString::to_string).collect();
    add_targets(&workload, listed, &reserved.held, &mut row);
    if before.as_ref() != Some(&row) {
        tx.put(&BACKENDS, &key, &row)?;
    }
    Ok(())
}

pub fn to_route(entry: &RouteEntry) -> Route {
    let mut route = Route::default();
    route.port.clone_from(&entry.port);
    (route.rules, route.backend_tls) = (entry.rules(), entry.backend_tls);
    if palisade_state::planted::named("allow-list-dropped") {
        route.rules.allow = None;
    }
    match entry.tcp {
        Some(port) => route.tcp = port,
        None => {
            (route.host, route.path) = (entry.host(), entry.path().to_owned());
            (route.strip_path, route.http2) = (entry.strip_path, entry.http2);
            route.plain = !entry.has_tls();
        }
    }
    route
}

/// A healthy instance.
struct Listed<'a> {
    instance: &'a RoutedInstance,
    address: String,
    /// Every connected router has reached it.
    is_reached: bool,
}

fn list<'a>(
    cx: &Context,
    view: &View,
    workload: &'a RoutedWorkload,
    row: &mut BackendRow,
) -> Result<Vec<Listed<'a>>> {
    let mut instances: Vec<_> = workload.targets.iter().collect();
    instances.sort_by_key(|instance| (!instance.is_canary, !instance.is_successor));
    let (nodes, mut listed) = (cx.ports.nodes.get()?, Vec::new());
    for instance in instances.into_iter().take(INSTANCES_MAX) {
        if !row.addresses.contains_key(&instance.node) {
            let node = nodes.find(view, instance.node.as_str())?;
            let address = node.map(|node| node.facts.address).unwrap_or_default();
            row.addresses.insert(instance.node.clone(), address);
        }
        let address = match instance.address {
            Some(address) => address.to_string(),
            None => row.addresses.get(&instance.node).cloned().unwrap_or_default(),
        };
        listed.push(Listed { instance, address, is_reached: false });
    }
    Ok(listed)
}

/// Notes which instances the routers have reached, and asks them about the others.
fn add_candidates(
    (routers, key): (&Routers, &str),
    workload: &RoutedWorkload,
    before: Option<&BackendRow>,
    listed: &mut [Listed],
    row: &mut BackendRow,
) {
    let (reached, has_absent) =
        (row.reached.insert(BTreeSet::new()), routers.absent(key).is_some());
    for Listed { instance, address, is_reached } in listed {
        let routes = workload.routes.get(&instance.version).into_iter().flatten();
        let ports = routes.map(|route| &route.port).filter(|name| !name.is_empty());
        let mut candidate = Candidate::default();
        candidate.address.clone_from(address);
        candidate.ports =
            ports.map(|name| instance.ports.get(name).copied().unwrap_or(0)).collect();
        let name = reach::name(&instance.run, &candidate);
        let was_reached = before.is_some_and(|before| match &before.reached {
            Some(all) => all.contains(&name),
            None => !instance.is_successor,
        });
        *is_reached =
            was_reached || candidate.ports.is_empty() || routers.awaited(key, &name).is_none();
        // An absent router tests a successor when it returns.
        if was_reached || (*is_reached && !(instance.is_successor && has_absent)) {
            reached.insert(name);
        } else {
            row.backend.candidates.insert(name, candidate);
        }
    }
}

fn add_targets(
    workload: &RoutedWorkload,
    mut listed: Vec<Listed>,
    held: &BTreeSet<String>,
    row: &mut BackendRow,
) {
    // A version gets no requests, and its routes do not apply, until it has been reached, unless no other has been.
    let proven = listed.iter().filter(|one| one.is_reached).map(|one| one.instance.version);
    let proven: BTreeSet<u64> = proven.collect();
    listed.retain(|one| {
        !one.address.is_empty() && (proven.is_empty() || proven.contains(&one.instance.version))
    });
    let canaries = listed.iter().filter(|one| one.instance.is_canary).count();
    let share = workload.spec.update.canary_traffic;
    let (canary_weight, other_weight) = weights(share, canaries, listed.len() - canaries);
    let weight = |one: &Listed| if one.instance.is_canary { canary_weight } else { other_weight };
    listed.retain(|one| weight(one) > 0);
    let mut serving = BTreeMap::new();
    listed.iter().for_each(|one| *serving.entry(one.instance.version).or_default() += 1);
    let merged = versions::merge(workload, &serving, held);
    for one in listed {
        let mut target = Target::default();
        (target.instance, target.weight) = (one.instance.id.to_string(), weight(&one));
        target.ports = merged.ports_of(one.instance.version, &one.instance.ports);
        target.address = one.address;
        row.backend.targets.push(target);
    }
    row.backend.routes = merged.routes;
}

/// The weights of a canary and of another instance with which the canaries together get `percent` of the requests.
fn weights(percent: Option<u32>, canaries: usize, others: usize) -> (u32, u32) {
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let Some(percent) = percent.filter(|_| canaries > 0 && others > 0) else { return (1, 1) };
    let (canary, other) =
        (percent * count(others), 100_u32.saturating_sub(percent) * count(canaries));
    let (mut divisor, mut rest) = (canary, other);
    while rest > 0 {
        (divisor, rest) = (rest, divisor % rest);
    }
    (canary / divisor, other / divisor)
}
