//! Migrates the routes of release 0.4.0, which has no row for an address's protections.
//!
//! An address without a row gets one from the routes that its workload serves. This happens when the address is first
//! used.

use palisade_contract::{Error, Result};
use palisade_node_config::ingress::Route;
use palisade_state::{View, json::from_value};
use palisade_workloads::spec::{RouteEntry, WorkloadSpec};
use serde_json::json;

use crate::{
    records::{BACKENDS, BackendRow, ProtectionRow, ROUTES, RouteRow, get, scoped},
    restored::address,
};

/// The row that an address of this tenant would have.
pub(crate) fn of_address(
    view: &View,
    tenant: &str,
    address: &str,
) -> Result<Option<ProtectionRow>> {
    let Some(held) = get(&ROUTES, view, address)?.filter(|row| row.tenant == tenant) else {
        return Ok(None);
    };
    let backend = get(&BACKENDS, view, &scoped(tenant, &held.workload))?;
    derive(held, &backend.unwrap_or_default())
}

/// As [`of_address`], for a workload whose backend has been read already.
pub(crate) fn of_served(
    view: &View,
    spec: &WorkloadSpec,
    address: &str,
    served: Option<&BackendRow>,
) -> Result<Option<ProtectionRow>> {
    let held = get(&ROUTES, view, address)?;
    match held.filter(|row| row.tenant == spec.tenant && row.workload == spec.name).zip(served) {
        Some((held, served)) => derive(held, served),
        None => of_address(view, &spec.tenant, address),
    }
}

fn derive(held: RouteRow, backend: &BackendRow) -> Result<Option<ProtectionRow>> {
    let wanted = held.route.address();
    let is_here = |route: &Route| route.rules.is_guarded() && address(route) == wanted;
    let inherited = backend.inherited.iter().find(|kept| is_here(&kept.route));

    let mut route = held.route.clone();
    // What a restored cluster has learned from its nodes ends by a rule of its own (`ING-8`).
    if !backend.kept.iter().any(is_here) {
        for served in backend.backend.routes.iter().filter(|served| is_here(served)) {
            let protections = json!(served.protection().rules);
            let mut entry: RouteEntry = from_value(&protections).map_err(Error::internal)?;
            entry.tls = route.tls;
            route.protect_as(&entry);
        }
    }
    if !route.is_guarded() {
        return Ok(None);
    }

    let mut row = ProtectionRow {
        tenant: held.tenant,
        holder: held.workload.clone(),
        source: inherited.map_or(&held.workload, |kept| &kept.from).clone(),
        route,
        ..ProtectionRow::default()
    };
    if inherited.is_none() {
        row.route.protect_as(&held.route);
        row.requests.insert(held.workload, Some(held.route));
    }
    Ok(Some(row))
}
