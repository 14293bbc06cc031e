//! The harms to routes: a protection that is lifted, a forward auth that goes, and an ingress that is turned off.

use std::collections::BTreeSet;

use palisade_contract::{
    Code, Context, Result,
    harms::{Harm, HarmCheck, HarmKind},
};
use palisade_state::{Changes, Tx};
use palisade_workloads::{
    apps,
    harms::{self as workloads, SpecChange},
    spec::{RouteEntry, WorkloadSpec},
};

use crate::{
    owners,
    records::{
        BY_AUTH, BY_HOST, ONLY, PROTECTIONS, ProtectionRow, ROUTES, SETTINGS, WITH_RULES, subject,
        wildcard_of,
    },
};

pub(crate) fn checks() -> Vec<HarmCheck> {
    vec![
        HarmCheck::new(PROTECTIONS.name(), opened_routes),
        workloads::check_specs(broken_auth),
        HarmCheck::new(SETTINGS.name(), stopped_ingress),
    ]
}

/// The newest spec of a workload, unless it is being removed.
pub(crate) fn live_spec(tx: &mut Tx, tenant: &str, name: &str) -> Result<Option<WorkloadSpec>> {
    let current = apps::current(tx, tenant, name)?;
    Ok(current.filter(|workload| !workload.is_removing).map(|workload| workload.spec))
}

fn opened_routes(_: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    let mut harms = Vec::new();
    for change in changes.of(&PROTECTIONS)? {
        let Some(row) = change.after else { continue };
        let before = match change.before {
            Some(before) => Some(before),
            None => crate::protections::stored::of_address(
                tx.view(),
                &row.tenant,
                &row.route.address(),
            )?,
        };
        let earlier = before.unwrap_or_default().requests;
        for (workload, asked) in &row.requests {
            if earlier.get(workload) != Some(asked) {
                harms.extend(opened_route(tx, &row, workload, asked)?);
            }
        }
    }
    Ok(harms)
}

/// The harm of a new request. `asked` is absent if the workload gives the address up.
fn opened_route(
    tx: &mut Tx,
    row: &ProtectionRow,
    workload: &str,
    asked: &Option<RouteEntry>,
) -> Result<Option<Harm>> {
    let Some(field) = row.route.protection_missing_from(asked.as_slice()) else { return Ok(None) };
    let address = row.route.address();
    let opens = |message| Harm::new(HarmKind::OpenRoute, format!("route/{address}"), message);

    let held = tx.get(&ROUTES, &address)?;
    if let Some(held) = held.filter(|held| held.route.move_to == workload && !held.is_leaving) {
        let message = format!(
            "workload {} protects {address} with `{field}`, and {workload} does not",
            held.workload
        );
        let hint =
            format!("add `{field}` to this route; you can remove it once the route has moved");
        let harm = opens(message).hint(hint).with_code(Code::Conflict);
        return Ok(Some(harm.needing_explicit_consent()));
    }

    let harm =
        opens(format!("after this change, {workload} does not protect {address} with `{field}`"))
            .hint("deploy that version's files with the protection added");
    if asked.is_some() {
        return Ok(Some(harm));
    }
    Ok(may_stay_reachable(tx, row, workload)?.then(|| harm.possibly_temporary()))
}

/// Whether the content of a protected route that a workload gives up may be served through another route.
fn may_stay_reachable(tx: &mut Tx, row: &ProtectionRow, workload: &str) -> Result<bool> {
    // The request of the workload that takes it over is checked by itself.
    if row.requests.values().any(Option::is_some) {
        return Ok(false);
    }
    if live_spec(tx, &row.tenant, workload)?.is_some() {
        return Ok(true);
    }

    let host = subject(&row.route);
    for host in wildcard_of(&host).into_iter().chain([host]) {
        for (_, other) in tx.by_index(&ROUTES, BY_HOST, &host)? {
            if other.tenant == row.tenant && live_spec(tx, &row.tenant, &other.workload)?.is_some()
            {
                return Ok(true);
            }
        }
    }
    Ok(false)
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
                harms.extend(users_of_auth(tx, change, &before.tenant, &address)?);
            }
        }
    }
    Ok(harms)
}

/// The harm to each workload that has the route at `auth` as a forward auth.
fn users_of_auth(tx: &mut Tx, change: &SpecChange, tenant: &str, auth: &str) -> Result<Vec<Harm>> {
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
        // Only a change of one member of an app may do this with a mere warning.
        let was_accepted = change.after.as_ref().is_some_and(|spec| spec.app.is_some());
        harms.push(if was_accepted { harm } else { harm.needing_explicit_consent() });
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
