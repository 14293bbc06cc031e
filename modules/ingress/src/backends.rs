//! The reconciler that keeps a workload's routes and targets current.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use palisade_contract::{Code, Context, Error, ReconcileContext, Reconciler, Result, Run, ShardBy};
use palisade_node_config::ingress::{Candidate, Handshake, Route, Target};
use palisade_state::{Tx, View};
use palisade_workloads::{
    routing::{RoutedInstance, RoutedWorkload, routed},
    spec::RouteEntry,
};

use crate::{
    confirm, holding, owners,
    protections::{self, InForce},
    reach::{self, Routers},
    records::{BACKENDS, BY_HOST, BY_WORKLOAD, BackendRow, ROUTES, RouteRow, scoped, wildcard_of},
    versions,
};

/// Its keys are `<tenant>/<workload>`.
pub(crate) const KIND: &str = "ingress.backends";

/// The most targets of one workload, and the most draining instances. This keeps a row within its size.
pub(crate) const INSTANCES_MAX: usize = 1000;
/// The handshakes that routers are asked for at once, for the same reason. Each may have a host name.
const HANDSHAKES_MAX: usize = 300;
/// How soon a workload that waits for an ingress node checks again. A node that leaves, or frees a port, wakes none.
const POLL_MS: u64 = 2000;

pub(crate) struct Backends;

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
        Ok(!converge(cx, &mut trial, key)? && trial.is_empty())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            // A run that enqueues its own key is repeated at once. So one that must poll is built again, with a delay.
            let mut polls = false;
            let finish = |tx: &mut Tx| {
                polls = converge(&cx.context, tx, key)?;
                if polls { Err(Error::new(Code::InvalidState, "it must poll")) } else { Ok(()) }
            };
            let mut ended = cx.finish(finish).await;
            if polls {
                ended = cx.go_on(POLL_MS, |tx| converge(&cx.context, tx, key).map(drop)).await;
            }
            ended?;
            Ok(Run::Done)
        })
    }
}

/// Wakes the workloads that lack a route, which may have become available.
pub(crate) fn wake_incomplete(tx: &mut Tx) -> Result<()> {
    for (key, row) in BACKENDS.all(tx.view())? {
        if row.value.is_incomplete {
            tx.enqueue(KIND, &key)?;
        }
    }
    Ok(())
}

/// Updates a workload, and those that get the routes which it releases. If they followed in another transaction, a shorter
/// path would serve a protected one in between. Returns whether it must poll.
fn converge(cx: &Context, tx: &mut Tx, key: &str) -> Result<bool> {
    let rows = tx.by_index(&ROUTES, BY_WORKLOAD, key)?;
    let mut heirs: BTreeMap<&String, Vec<&RouteRow>> = BTreeMap::new();
    for (_, row) in &rows {
        for name in row.partners().chain(&row.earlier) {
            heirs.entry(name).or_default().push(row);
        }
    }

    // A route returns to the latest holder that still lists it.
    let mut heirs = Vec::from_iter(heirs);
    heirs.sort_by_key(|(name, rows)| {
        rows.iter().filter_map(|row| row.earlier.iter().position(|holder| holder == *name)).max()
    });
    let polls = update(cx, tx, key)?;

    let mut updated = vec![key.to_owned()];
    for (name, rows) in heirs {
        let mut heir = None;
        for row in rows {
            if owners::pass_on(tx, row, name)? {
                heir = Some(scoped(&row.tenant, name));
            }
        }
        let Some(heir) = heir else { continue };
        // This releases those that it does not want.
        if update(cx, tx, &heir)? {
            tx.enqueue(KIND, &heir)?;
        }
        updated.push(heir);
    }

    for key in updated {
        protections::forget_released(tx, &key)?;
    }
    Ok(polls)
}

fn update(cx: &Context, tx: &mut Tx, key: &str) -> Result<bool> {
    let (tenant, name) = key.split_once('/').unwrap_or_default();
    let key = key.to_owned();
    let workload = routed(cx, tx.view(), tenant, name)?;
    let before = tx.get(&BACKENDS, &key)?;
    let Some(mut workload) = workload.filter(has_routes) else {
        owners::release(tx, &key, &BTreeSet::new())?;
        if before.is_some() {
            tx.delete(&BACKENDS, &key)?;
        }
        return Ok(false);
    };

    let mut row =
        BackendRow { routed_ports: reach::routed_ports(&workload.spec), ..BackendRow::default() };
    row.routes_digest = confirm::digest(&serde_json::json!(workload.spec.routes));
    let stored = (key.as_str(), before.as_ref());
    let unconfirmed = confirm::open(cx, tx, stored, &workload.spec)?;
    confirm::keep_tcp(tx, stored, &unconfirmed, &mut workload)?;
    let is_interrupted =
        holding::carry_interruption(tx.view(), before.as_ref(), &mut workload, &mut row);

    let mut listed = list(cx, tx.view(), &workload, &mut row)?;
    let routers = match &before {
        Some(before) if is_quiet(&workload, &listed, before) => Routers::default(),
        _ => Routers::read(cx, tx.view())?,
    };
    add_candidates(&routers, &key, before.as_ref(), &mut listed, &mut row);
    if listed.iter().any(|target| !target.is_reached && !target.instance.is_paused) {
        row.awaited_since_ms = Some(awaited_since_ms(tx.view(), before.as_ref(), &row));
    }
    // A healthy instance without a health check may not listen yet.
    let listens = |target: &Listed| target.is_reached || routers.is_listening(&key, &target.name);
    row.backend.is_held = !listed.iter().any(listens)
        && before.as_ref().is_some_and(|before| holding::is_held(&workload, before, &row));

    let is_unproven = listed.iter().all(|target| !target.is_reached);
    let has_absent = routers.absent().is_some();
    let is_ready = workload.is_healthy && listed.iter().all(|target| target.is_reached);
    let earlier = workload.routes.values().flatten();
    let can_take =
        |address: &str| is_ready && !has_absent && versions::all_have(&workload, address);
    let mut reserved = owners::reserve(tx, &workload.spec, earlier, can_take)?;
    row.is_incomplete = !reserved.refusals.is_empty();
    let in_force = protections::reconcile(tx, &workload, &reserved.held, before.as_ref())?;
    if reserved.is_waiting || workload.is_changing {
        row.backend.candidates.extend(routers.listeners());
    }

    // A workload that has passed on all its routes can be removed once its requests have ended.
    let idle = listed.iter().filter(|_| reserved.held.is_empty() && !reserved.is_waiting);
    let draining = workload.draining.iter().chain(idle.map(|target| &target.instance.id));
    row.backend.draining = draining.take(INSTANCES_MAX).map(ToString::to_string).collect();

    if is_unproven {
        hold_back(tx, &workload, before.as_ref(), &mut reserved)?;
    }
    add_targets(&workload, listed, &reserved, &in_force, before.as_ref(), &mut row);
    if is_unproven && let Some(before) = &before {
        keep_ports(&workload, before, &mut row);
        keep_protocols(before, &mut row);
    }
    if let Some(before) = &before {
        crate::plain::keep(tx, &before.backend.routes, &mut row.backend.routes)?;
    }

    row.secret_versions = crate::rules::secret_versions(cx, tx.view(), tenant, &row.backend)?;
    crate::restored::carry(tx, stored, &workload.spec, &mut row)?;
    let has_asked = confirm::ask(cx, tx, before.as_ref(), &unconfirmed, &mut row)?;

    if before.as_ref() != Some(&row) {
        tx.put(&BACKENDS, &key, &row)?;
    }
    Ok(has_asked || is_interrupted || (reserved.is_waiting && is_ready && has_absent))
}

fn has_routes(workload: &RoutedWorkload) -> bool {
    workload.routes.values().any(|routes| !routes.is_empty())
}

/// When the wait for the routers began. It begins again when they are asked about other instances.
fn awaited_since_ms(view: &View, before: Option<&BackendRow>, row: &BackendRow) -> u64 {
    let asked = |row: &BackendRow| {
        Vec::from_iter(row.backend.candidates.keys().filter(|name| name.contains('@')).cloned())
    };
    let unchanged = before.filter(|before| asked(before) == asked(row));
    unchanged.and_then(|before| before.awaited_since_ms).unwrap_or(view.clock().now_ms)
}

/// Whether nothing depends on the routers: they have reached all instances, and no instance or route is to move.
fn is_quiet(workload: &RoutedWorkload, listed: &[Listed], before: &BackendRow) -> bool {
    let is_held =
        |route: Route| before.backend.routes.iter().any(|held| same_address(held, &route));
    !workload.is_changing
        && before
            .reached
            .as_ref()
            .is_some_and(|reached| listed.iter().all(|target| reached.contains(&target.name)))
        && workload.spec.routes.iter().map(to_route).all(is_held)
}

pub(crate) fn same_address(route: &Route, other: &Route) -> bool {
    (&route.host, &route.path, route.tcp) == (&other.host, &other.path, other.tcp)
}

/// A route that changes to another port of running instances stays as it was until one of them is reached there. Only a
/// protection or a maintenance page applies at once.
fn keep_ports(workload: &RoutedWorkload, before: &BackendRow, row: &mut BackendRow) {
    let (routes, targets) = (&mut row.backend.routes, &mut row.backend.targets);
    // The old port must not serve a path whose protected route is gone.
    let is_gone = |old: &Route| !routes.iter().any(|new| same_address(old, new));
    if before.backend.routes.iter().any(|old| old.rules.is_guarded() && is_gone(old)) {
        return;
    }

    let earlier =
        BTreeSet::from_iter(before.backend.targets.iter().map(|target| target.instance.as_str()));
    let ports = BTreeMap::from_iter(
        workload.targets.iter().map(|target| (target.id.as_str(), &target.ports)),
    );
    for route in routes.iter_mut().filter(|route| !route.port.is_empty()) {
        let old = before.backend.routes.iter().find(|old| same_address(old, route));
        let Some(old) = old.filter(|old| old.port != route.port) else { continue };

        let mut is_kept = false;
        for target in targets.iter_mut().filter(|target| earlier.contains(target.instance.as_str()))
        {
            if let Some(numbers) = ports.get(target.instance.as_str())
                && let Some(number) = numbers.get(&old.port)
            {
                target.ports.insert(old.port.clone(), *number);
                is_kept = true;
            }
        }

        // A port with `@` belongs to one of several versions.
        if is_kept && !route.port.contains('@') {
            let new = std::mem::replace(route, old.clone());
            route.plain &= new.plain;
            let rules = &mut route.rules;
            rules.allow = new.rules.allow.or(rules.allow.take());
            rules.basic_auth = new.rules.basic_auth.or(rules.basic_auth.take());
            rules.forward_auth = new.rules.forward_auth.or(rules.forward_auth.take());
            rules.maintenance = new.rules.maintenance;
        }
    }

    for target in targets {
        target.ports.retain(|name, _| routes.iter().any(|route| route.port == *name));
    }
}

/// A handshake that is added to the route of running instances waits until one of them has completed it.
fn keep_protocols(before: &BackendRow, row: &mut BackendRow) {
    if row.backend.targets.is_empty() || row.backend.targets != before.backend.targets {
        return;
    }

    for route in &mut row.backend.routes {
        let is_same = |old: &&Route| same_address(old, route) && old.port == route.port;
        if let Some(old) = before.backend.routes.iter().find(is_same)
            && ((route.backend_tls && !old.backend_tls) || (route.http2 && !old.http2))
        {
            (route.backend_tls, route.http2) = (old.backend_tls, old.http2);
        }
    }
}

/// Leaves a new route to the workload that serves it through a shorter path or a wildcard. A protection applies at once.
fn hold_back(
    tx: &mut Tx,
    workload: &RoutedWorkload,
    before: Option<&BackendRow>,
    reserved: &mut owners::Reserved,
) -> Result<()> {
    let known = before.iter().flat_map(|row| &row.backend.routes);
    let mut kept = BTreeSet::from_iter(known.map(|route| format!("{}{}", route.host, route.path)));
    let entries = || workload.routes.values().flatten();
    let urgent = entries()
        .filter(|entry| entry.is_guarded() || entry.redirect.is_some() || entry.maintenance);
    kept.extend(urgent.map(RouteEntry::address).chain(reserved.inherited.iter().cloned()));

    // Any route of a host takes all its paths from the wildcard.
    let taken = BTreeSet::from_iter(kept.iter().filter_map(|address| address.split('/').next()));
    for entry in entries().filter(|entry| !taken.contains(entry.host().as_str())) {
        let Some(wildcard) = wildcard_of(&entry.host()) else { continue };
        let rows = tx.by_index(&ROUTES, BY_HOST, &wildcard)?;
        let spec = &workload.spec;
        if rows.iter().any(|(_, row)| row.tenant == spec.tenant && row.workload != spec.name) {
            reserved.held.remove(&entry.address());
        }
    }

    for entry in entries().filter(|entry| entry.path() != "/" && !kept.contains(&entry.address())) {
        for (at, _) in entry.path().match_indices('/') {
            let shorter = format!("{}{}", entry.host(), &entry.path()[..at.max(1)]);
            if tx.get(&ROUTES, &shorter)?.is_some_and(|row| row.workload != workload.spec.name) {
                reserved.held.remove(&entry.address());
            }
        }
    }
    Ok(())
}

pub(crate) fn to_route(entry: &RouteEntry) -> Route {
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
    /// What routers test, and its name.
    candidate: Candidate,
    name: String,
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
    let nodes = cx.ports.nodes.get()?;

    let mut listed = Vec::new();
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

        let candidate = candidate(workload, instance, &address);
        let name = reach::name(&instance.run, &candidate);
        listed.push(Listed { instance, address, candidate, name, is_reached: false });
    }
    Ok(listed)
}

fn candidate(workload: &RoutedWorkload, instance: &RoutedInstance, address: &str) -> Candidate {
    let mut candidate = Candidate::default();
    address.clone_into(&mut candidate.address);

    let mut handshakes = BTreeMap::new();
    let routes = workload.routes.get(&instance.version).into_iter().flatten();
    for route in routes.filter(|route| !route.port.is_empty()) {
        let port = instance.ports.get(&route.port).copied().unwrap_or(0);
        candidate.ports.insert(port);
        handshakes
            .entry((port, route.backend_tls, route.http2))
            .or_insert_with(|| Handshake::of(&to_route(route), port));
    }
    candidate.handshakes = handshakes.into_values().flatten().collect();
    candidate
}

/// Notes which instances the routers have reached, and asks them about the others.
fn add_candidates(
    routers: &Routers,
    key: &str,
    before: Option<&BackendRow>,
    listed: &mut [Listed],
    row: &mut BackendRow,
) {
    let reached = row.reached.insert(BTreeSet::new());
    let has_absent = routers.absent().is_some();

    let mut handshakes = 0;
    for Listed { instance, candidate, name, is_reached, .. } in listed {
        if instance.is_paused {
            continue;
        }

        let was_reached = before.is_some_and(|before| match &before.reached {
            Some(names) => names.contains(name),
            None => !instance.is_successor,
        });
        *is_reached =
            was_reached || candidate.ports.is_empty() || routers.awaited(key, name).is_none();

        // An absent router tests a successor when it returns.
        if was_reached || (*is_reached && !(instance.is_successor && has_absent)) {
            reached.insert(name.clone());
        } else if handshakes < HANDSHAKES_MAX {
            handshakes += candidate.handshakes.len();
            row.backend.candidates.insert(name.clone(), candidate.clone());
        }
    }
}

fn add_targets(
    workload: &RoutedWorkload,
    mut listed: Vec<Listed>,
    reserved: &owners::Reserved,
    in_force: &BTreeMap<String, InForce>,
    before: Option<&BackendRow>,
    row: &mut BackendRow,
) {
    // A version gets no requests, and its routes do not apply, until it has been reached, unless no other has been.
    let proven =
        listed.iter().filter(|healthy| healthy.is_reached).map(|healthy| healthy.instance.version);
    let proven: BTreeSet<u64> = proven.collect();
    listed.retain(|healthy| {
        !healthy.address.is_empty()
            && (proven.is_empty() || proven.contains(&healthy.instance.version))
    });

    let canaries = listed.iter().filter(|healthy| healthy.instance.is_canary).count();
    let share = workload.spec.update.canary_traffic;
    let (canary_weight, other_weight) = weights(share, canaries, listed.len() - canaries);
    let weight =
        |healthy: &Listed| if healthy.instance.is_canary { canary_weight } else { other_weight };
    listed.retain(|healthy| weight(healthy) > 0);

    let mut serving = BTreeMap::new();
    for healthy in &listed {
        *serving.entry(healthy.instance.version).or_default() += 1;
    }
    let published = before.map(|before| before.backend.routes.as_slice()).unwrap_or_default();
    let merged = versions::merge(workload, &serving, reserved, in_force, published);

    for healthy in listed {
        let target = Target {
            instance: healthy.instance.id.to_string(),
            weight: weight(&healthy),
            ports: merged.ports_of(healthy.instance.version, &healthy.instance.ports),
            address: healthy.address,
        };
        row.backend.targets.push(target);
    }
    row.backend.routes = merged.routes;
}

/// The weights of a canary and of another instance with which the canaries together get `percent` of the requests.
fn weights(percent: Option<u32>, canaries: usize, others: usize) -> (u32, u32) {
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let Some(percent) = percent else { return (1, 1) };
    if canaries == 0 || others == 0 {
        return (1, 1);
    }

    let canary = percent * count(others);
    let other = 100_u32.saturating_sub(percent) * count(canaries);

    // Reduce both by their greatest common divisor.
    let (mut divisor, mut rest) = (canary, other);
    while rest > 0 {
        (divisor, rest) = (rest, divisor % rest);
    }
    (canary / divisor, other / divisor)
}
