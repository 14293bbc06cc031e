//! Keeps the protections that routes got after the backup from which the cluster was restored.
//!
//! # Invariants
//! - `ING-8` A protection that an ingress node enforced before a restore stays until the workload's routes are changed.
//!   The node reports it before it gets the restored table.

use palisade_contract::{Result, restored::Change};
use palisade_node_config::ingress::Route;
use palisade_state::{Tx, View, planted};
use palisade_workloads::spec::WorkloadSpec;

use crate::{
    backends::same_address,
    records::{BACKENDS, BY_KEPT, BackendRow, REPORTS, ROUTES, get, scoped, wildcard_of},
};

/// The port of a route that no spec has. No target has it either, so the route serves nobody.
const NO_PORT: &str = "@kept";
const BATCH_BYTES: usize = 256 * 1024;

/// The changes that make a restored cluster take the protections from each ingress node's next report.
///
/// # Errors
/// A record cannot be read.
pub fn await_protections(view: &View) -> Result<Vec<Change>> {
    let mut changes = Vec::new();
    for (key, mut row) in REPORTS.all(view)? {
        row.value.is_restored = true;
        changes.push(Change::new(String::new(), move |tx| Ok(tx.put(&REPORTS, &key, &row.value)?)));
    }
    for (key, mut row) in BACKENDS.all(view)? {
        row.value.is_restored = true;
        changes
            .push(Change::new(String::new(), move |tx| Ok(tx.put(&BACKENDS, &key, &row.value)?)));
    }
    Ok(changes)
}

pub(crate) fn address(route: &Route) -> String {
    match route.tcp {
        0 => format!("{}{}", route.host, route.path),
        port => format!("tcp:{port}"),
    }
}

/// The tenant's backend that would get a route's requests, also through a shorter path or a wildcard.
fn server(view: &View, tenant: &str, route: &Route) -> Result<Option<String>> {
    let path = route.path.as_str();
    let mut addresses = vec![address(route)];
    for host in [Some(route.host.clone()), wildcard_of(&route.host)].into_iter().flatten() {
        let shorter = path.rmatch_indices('/').map(|(at, _)| &path[..at.max(1)]);
        addresses.extend([path].into_iter().chain(shorter).map(|path| format!("{host}{path}")));
    }

    for address in addresses {
        if let Some(row) = get(&ROUTES, view, &address)? {
            return Ok((row.tenant == tenant).then(|| scoped(tenant, &row.workload)));
        }
    }
    Ok(None)
}

pub(crate) fn protect(route: &mut Route, kept: &Route) {
    let (rules, newer) = (&mut route.rules, kept.rules.clone());
    rules.allow = newer.allow.or(rules.allow.take());
    rules.basic_auth = newer.basic_auth.or(rules.basic_auth.take());
    rules.forward_auth = newer.forward_auth.or(rules.forward_auth.take());
    route.plain &= kept.plain;
}

fn apply(row: &mut BackendRow) {
    let routes = &mut row.backend.routes;
    for kept in &row.kept {
        if !routes.iter().any(|route| same_address(route, kept)) {
            let mut closed = kept.clone();
            NO_PORT.clone_into(&mut closed.port);
            routes.push(closed);
        }
        for route in routes.iter_mut().filter(|route| same_address(route, kept)) {
            protect(route, kept);
        }
    }
}

/// Keeps those of a node's protections that the restored routes lack. If nodes differ, the first one decides. Returns
/// whether all fitted into the transaction.
pub(crate) fn keep(tx: &mut Tx, protected: &[(String, Route)]) -> Result<bool> {
    let mut bytes = 0;
    for (backend, route) in protected.iter().filter(|_| !planted::named("protection-not-kept")) {
        let kept = route.protection();
        let (tenant, _) = backend.split_once('/').unwrap_or_default();
        let has_it = |own: &Route| {
            let mut with_it = own.clone();
            protect(&mut with_it, &kept);
            same_address(own, &kept) && with_it == *own
        };
        let lacks_it = |row: &BackendRow| {
            row.is_restored
                && !row.backend.routes.iter().any(has_it)
                && !row.kept.iter().any(|own| same_address(own, &kept))
        };

        // Most rows lack nothing, and stay out of the transaction.
        if let Some(key) = server(tx.view(), tenant, &kept)?
            && get(&BACKENDS, tx.view(), &key)?.as_ref().is_some_and(lacks_it)
            && let Some(mut row) = tx.get(&BACKENDS, &key)?.filter(lacks_it)
        {
            row.kept.push(kept.clone());
            apply(&mut row);

            let size = serde_json::to_vec(&row).map_or(0, |json| json.len());
            if bytes > 0 && bytes + size > BATCH_BYTES {
                return Ok(false);
            }
            bytes += size;
            tx.put(&BACKENDS, &key, &row)?;
        }
    }
    Ok(true)
}

/// Adds what is still kept to a backend's new row, and takes its new routes from the backends that kept them closed.
pub(crate) fn carry(
    tx: &mut Tx,
    (key, before): (&str, Option<&BackendRow>),
    spec: &WorkloadSpec,
    row: &mut BackendRow,
) -> Result<()> {
    let has = |row: &BackendRow, route: &Route| {
        row.backend.routes.iter().any(|own| same_address(own, route))
    };
    for route in &row.backend.routes {
        if before.is_some_and(|before| has(before, route)) {
            continue;
        }
        for (other, _) in BACKENDS.by_index(tx.view(), BY_KEPT, &address(route))? {
            if other != key
                && let Some(mut holder) = tx.get(&BACKENDS, &other)?
            {
                holder.kept.retain(|own| !same_address(own, route));
                holder
                    .backend
                    .routes
                    .retain(|own| own.port != NO_PORT || !same_address(own, route));
                tx.put(&BACKENDS, &other, &holder)?;
            }
        }
    }

    let Some(before) = before else { return Ok(()) };
    row.is_restored = before.is_restored
        && (before.routes_digest.is_empty() || before.routes_digest == row.routes_digest);
    for kept in &before.kept {
        // A new route is in the table only once its version serves.
        let is_coming = !has(row, kept)
            && spec
                .routes
                .iter()
                .any(|route| route.is_guarded() && route.address() == address(kept));
        if row.is_restored || is_coming {
            row.kept.push(kept.clone());
        }
    }
    apply(row);
    Ok(())
}
