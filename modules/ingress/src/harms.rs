//! The harms to routes: a protection that is lifted, a forward auth that goes, and an ingress that is turned off.

use std::collections::BTreeSet;

use palisade_contract::{
    Context, Result,
    harms::{Harm, HarmCheck, HarmKind},
};
use palisade_state::{Changes, Tx};
use palisade_workloads::{
    apps, harms as workloads,
    spec::{RouteEntry, WorkloadSpec},
};

use crate::{
    owners, protections,
    records::{BY_AUTH, ONLY, PROTECTIONS, ROUTES, SETTINGS, WITH_RULES},
};

pub(crate) fn checks() -> Vec<HarmCheck> {
    vec![
        workloads::check_specs(protections::opened::harms),
        workloads::check_specs(broken_auth),
        HarmCheck::new(SETTINGS.name(), stopped_ingress),
    ]
}

/// The newest spec of a workload, unless it is being removed.
pub(crate) fn live_spec(tx: &mut Tx, tenant: &str, name: &str) -> Result<Option<WorkloadSpec>> {
    let current = apps::current(tx, tenant, name)?;
    Ok(current.filter(|workload| !workload.is_removing).map(|workload| workload.spec))
}

/// The addresses at which a spec can answer the requests of a forward auth.
pub(crate) fn serving_addresses(spec: &WorkloadSpec) -> impl Iterator<Item = String> {
    spec.routes.iter().filter(|route| route.redirect.is_none()).map(RouteEntry::address)
}

fn broken_auth(_: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    if tx.view().count(ROUTES.name()) == 0 {
        return Ok(Vec::new());
    }
    let changes = workloads::changed_specs(changes)?;
    let new_specs = changes.iter().filter_map(|change| change.after.as_ref());
    let kept = BTreeSet::from_iter(new_specs.flat_map(serving_addresses));

    let mut harms = Vec::new();
    for change in &changes {
        let Some(before) = &change.before else { continue };
        for address in serving_addresses(before).filter(|address| !kept.contains(address)) {
            if owners::held(tx, before, &address)?.is_some() {
                harms.extend(users_of_auth(tx, &before.tenant, &address)?);
            }
        }
    }
    Ok(harms)
}

/// The harm to each workload that has the route at `auth` as a forward auth.
fn users_of_auth(tx: &mut Tx, tenant: &str, auth: &str) -> Result<Vec<Harm>> {
    let asks = |route: &RouteEntry| {
        route.forward_auth.as_ref().is_some_and(|forward| forward.address() == auth)
    };
    let mut candidates = BTreeSet::new();
    for (_, row) in tx.by_index(&PROTECTIONS, BY_AUTH, auth)? {
        candidates.insert(row.holder);
        candidates.extend(row.requests.into_keys());
    }
    // A route that 0.4.0 stored may have no such row yet.
    for found in ROUTES.by_index_behind(tx.view(), WITH_RULES, ONLY, "") {
        let row = found?.1.value;
        if asks(&row.route) {
            candidates.insert(row.workload);
        }
    }

    let mut harms = Vec::new();
    for name in candidates {
        let routes = live_spec(tx, tenant, &name)?.map(|spec| spec.routes).unwrap_or_default();
        let Some(user) = routes.into_iter().find(asks).map(|route| route.address()) else {
            continue;
        };
        let message = format!(
            "the route {auth} is the forward auth of {user}, which would return 503 without it"
        );
        let harm = Harm::new(HarmKind::BreakAuth, format!("route/{user}"), message).possibly_temporary().hint(format!(
            "first remove workload {name}, or give its route another protection; `moveTo` passes a route to another workload"
        ));
        harms.push(harm.needing_explicit_consent());
    }
    Ok(harms)
}

fn stopped_ingress(_: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    let is_turned_off = changes.of(&SETTINGS)?.into_iter().any(|change| {
        change.before.unwrap_or_default().enabled && !change.after.unwrap_or_default().enabled
    });
    let routes = tx.view().count(ROUTES.name());
    if !is_turned_off || routes == 0 {
        return Ok(Vec::new());
    }
    let message = format!("turning the ingress off would stop serving routes: it has {routes}");
    let harm = Harm::new(HarmKind::StopIngress, "ingress".to_owned(), message);
    Ok(vec![harm.hint("`palisade route ls` lists them")])
}
