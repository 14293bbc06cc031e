//! Keeps the protections of a route that falls to a workload because another has released it (`ING-9`).

use std::collections::BTreeSet;

use palisade_plan::ingress::Route;
use palisade_state::planted;
use palisade_workloads::spec::{RouteEntry, WorkloadSpec};
use serde_json::json;

use crate::{
    backends::{same_address, to_route},
    confirm,
    records::{BackendRow, Inherited, RouteRow},
    restored::{address, protect},
};

/// The routes that a workload gets from another, and all routes that the other served.
pub type Passed<'a> = (&'a [&'a RouteRow], &'a [Route]);

fn digest(entry: &RouteEntry) -> String {
    confirm::digest(&json!([entry.move_to, entry.allow, entry.basic_auth, entry.forward_auth]))
}

/// Adds them to a backend's new row, until its spec changes that route's `moveTo` or protections.
pub fn carry(
    (passed, served): Passed,
    before: Option<&BackendRow>,
    (spec, held): (&WorkloadSpec, &BTreeSet<String>),
    row: &mut BackendRow,
) {
    let listed = |address: &str| spec.routes.iter().find(|one| one.address() == address);
    let mut all = before.map(|row| row.inherited.clone()).unwrap_or_default();
    for old in passed.iter().filter(|_| !planted::named("protection-not-inherited")) {
        let own = listed(&old.route.address());
        // Otherwise the spec has asked for the route, and decides.
        let is_unasked = own.is_none_or(|own| !own.move_to.is_empty())
            || (old.route.move_to == spec.name
                && old.route.protection_missing_from(&spec.routes).is_some());
        let newest = to_route(&old.route);
        let mut route = newest.protection();
        for version in served.iter().filter(|one| same_address(one, &newest)).chain([&newest]) {
            protect(&mut route, version);
        }
        if is_unasked && route.rules.is_guarded() {
            let (from, digest) = (old.workload.clone(), own.map(digest).unwrap_or_default());
            all.push(Inherited { from, route, digest });
        }
    }
    all.retain(|one| {
        let address = address(&one.route);
        held.contains(&address) && listed(&address).is_none_or(|own| digest(own) == one.digest)
    });
    for one in &all {
        for route in row.backend.routes.iter_mut().filter(|own| same_address(own, &one.route)) {
            protect(route, &one.route);
        }
    }
    row.inherited = all;
}
