//! Merges the routes of the versions that serve into the one list that routers get.
//!
//! # Invariants
//! - `ING-6` An instance gets requests only through the routes of its own version, and only while all of those that its
//!   workload has are in the table.

use std::collections::{BTreeMap, BTreeSet};

use palisade_node_config::ingress::Route;
use palisade_workloads::{routing::RoutedWorkload, spec::RouteEntry};

use crate::{
    backends::{same_address, to_route},
    owners::Reserved,
    protections::InForce,
};

/// The name of a port in each of some versions.
type Names<'a> = BTreeMap<u64, &'a str>;

#[derive(Default)]
pub(crate) struct Merged<'a> {
    pub routes: Vec<Route>,
    /// By [`Route::port`].
    ports: BTreeMap<String, Names<'a>>,
}

impl Merged<'_> {
    /// The ports of an instance, under the keys of the routes that lead to it.
    pub(crate) fn ports_of(
        &self,
        version: u64,
        own: &BTreeMap<String, u16>,
    ) -> BTreeMap<String, u16> {
        let number = |names: &Names| own.get(*names.get(&version)?).copied();
        self.ports.iter().filter_map(|(key, names)| Some((key.clone(), number(names)?))).collect()
    }
}

/// A route without its port, and with the protections of its address. The newest spec decides about its maintenance page.
fn settings(
    workload: &RoutedWorkload,
    entry: &RouteEntry,
    is_newest: bool,
    in_force: &BTreeMap<String, InForce>,
) -> Route {
    let mut entry = entry.clone();
    let address = entry.address();
    if let Some(newest) = workload.spec.routes.iter().find(|route| route.address() == address) {
        entry.protect_as(newest);
        entry.maintenance = newest.maintenance;
        entry.maintenance_page.clone_from(&newest.maintenance_page);
    }
    if let Some(protected) = in_force.get(&address)
        && !(is_newest && protected.spares_newest)
    {
        entry.protect_as(&protected.route);
    }

    let mut route = to_route(&entry);
    route.port.clear();
    route
}

/// Whether the version of every target has a route at this address.
pub(crate) fn all_have(workload: &RoutedWorkload, address: &str) -> bool {
    let versions = BTreeSet::from_iter(workload.targets.iter().map(|target| target.version));
    versions
        .iter()
        .all(|version| workload.routes.get(version).is_some_and(|routes| has(routes, address)))
}

fn has(routes: &[RouteEntry], address: &str) -> bool {
    routes.iter().any(|route| route.address() == address)
}

/// The routes at the `held` addresses. `serving` has the number of targets of each version that has any.
/// `published` has the routes that routers have got so far.
pub(crate) fn merge<'a>(
    workload: &'a RoutedWorkload,
    serving: &BTreeMap<u64, usize>,
    Reserved { held, inherited, .. }: &Reserved,
    in_force: &BTreeMap<String, InForce>,
    published: &[Route],
) -> Merged<'a> {
    let mut versions = Vec::from_iter(&workload.routes);
    // Without targets all routes stay, so that their requests get 503 and do not go to a shorter path.
    versions.retain(|(version, _)| serving.is_empty() || serving.contains_key(*version));

    let mut distinct: Vec<(Route, Names)> = Vec::new();
    for (version, entries) in &versions {
        for entry in entries.iter().filter(|entry| held.contains(&entry.address())) {
            let is_newest = workload.routes.keys().next_back() == Some(*version);
            let route = settings(workload, entry, is_newest, in_force);
            match distinct.iter_mut().find(|(known, _)| *known == route) {
                Some((_, names)) => _ = names.insert(**version, &entry.port),
                None => distinct.push((route, [(**version, entry.port.as_str())].into())),
            }
        }
    }

    // A router of 0.3.0 uses the last version of a route.
    distinct.sort_by_key(|(_, names)| {
        names.keys().filter_map(|version| serving.get(version)).sum::<usize>()
    });
    let mut merged = Merged::default();
    for (mut route, names) in distinct {
        let last = names.values().next_back().copied().unwrap_or_default();
        let is_everywhere = names.values().filter(|name| **name == last).count() == versions.len();
        route.port = if is_everywhere || last.is_empty() {
            last.to_owned()
        } else {
            let versioned = names.iter().map(|(version, name)| format!("{name}@{version}"));
            Vec::from_iter(versioned).join("+")
        };
        merged.ports.insert(route.port.clone(), names);
        merged.routes.push(route);
    }

    // `ING-9`: once a protected route applies, it stays even if no version that serves has it. Otherwise a shorter path
    // would get its requests. No target has its port.
    for entry in workload.spec.routes.iter().filter(|entry| held.contains(&entry.address())) {
        let address = entry.address();
        let mut route = settings(workload, entry, true, in_force);
        let applies =
            inherited.contains(&address) || published.iter().any(|old| same_address(old, &route));
        let is_served = versions.iter().any(|(_, routes)| has(routes, &address));
        if route.rules.is_guarded() && applies && !is_served {
            route.port = "@none".to_owned();
            merged.routes.push(route);
        }
    }
    merged
}
