//! Gives the newest protections to earlier specs that return, as in a rollback, a restore or a revert.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::Result;
use palisade_state::Tx;
use palisade_workloads::{
    routing::with_ports,
    spec::{RouteEntry, WorkloadSpec},
};

use super::table::{Moment, Place, Served, Table};
use crate::records::{BY_WORKLOAD, ROUTES, scoped, wildcard_of};

/// Changes `earlier` so that it opens nothing when it takes the place of `newest`. All are of one tenant.
pub(crate) fn keep(
    tx: &mut Tx,
    newest: &[WorkloadSpec],
    earlier: &mut [WorkloadSpec],
) -> Result<()> {
    let Some(tenant) = earlier.first().map(|spec| spec.tenant.clone()) else { return Ok(()) };
    let mut held = Vec::new();
    for spec in newest {
        held.extend(tx.by_index(&ROUTES, BY_WORKLOAD, &scoped(&tenant, &spec.name))?);
    }

    let unchanged = BTreeSet::new();
    let mut now = Table::new(tx, &tenant, Moment::Now, &unchanged);
    for route in earlier.iter_mut().flat_map(|spec| &mut spec.routes) {
        let Some(served) = now.serving(&Place::of(route))? else { continue };
        if route.redirect.is_none() || route.address() == served.route.address() {
            route.protect_as(&served.route);
        }
    }

    let mut routes = Vec::new();
    for (address, _) in &held {
        routes.extend(now.at(address)?);
    }
    // An app that is down has no routes, so only its last specs know their protections.
    for spec in newest {
        for route in with_ports(spec) {
            if now.at(&route.address())?.is_none() {
                routes.push(Served { workload: spec.name.clone(), route });
            }
        }
    }

    let mut protected = BTreeMap::new();
    for served in routes.into_iter().filter(|served| served.route.is_guarded()) {
        protected.insert(served.route.address(), served);
    }
    for route in earlier.iter_mut().flat_map(|spec| &mut spec.routes) {
        if let Some(served) = protected.remove(&route.address()) {
            route.protect_as(&served.route);
        }
    }
    for served in protected.into_values() {
        add(served, earlier);
    }
    Ok(())
}

/// Gives a protected route that none of the specs lists to the one that would get its requests, if there is one.
fn add(Served { workload, mut route }: Served, specs: &mut [WorkloadSpec]) {
    let place = Place::of(&route);
    let wildcard = wildcard_of(&place.host);
    let mut covering = Vec::new();
    for (position, spec) in specs.iter().enumerate() {
        for own in &spec.routes {
            let Place { host, path } = Place::of(own);
            let shares_host = host == place.host || Some(&host) == wildcard.as_ref();
            let matches = shares_host && place.prefixes().contains(&path.as_str());
            if matches || (shares_host && spec.name == workload) {
                covering.push(((host == place.host, matches, path.len()), position, own.clone()));
            }
        }
    }
    let Some((_, position, own)) = covering.into_iter().max_by_key(|(rank, ..)| *rank) else {
        return;
    };
    let Some(spec) = specs.get_mut(position) else { return };

    // The port and the protocol of another workload mean nothing to this one.
    if spec.name != workload {
        let mut adapted = RouteEntry {
            host: route.host.clone(),
            path: route.path.clone(),
            strip_path: false,
            move_to: String::new(),
            ..own
        };
        adapted.protect_as(&route);
        route = adapted;
    }
    spec.protect(route);
}
