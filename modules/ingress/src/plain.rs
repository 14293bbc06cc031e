//! A route that changes from plain HTTP to HTTPS stays as it is until its host has a certificate.

use std::collections::BTreeSet;

use palisade_contract::Result;
use palisade_plan::ingress::Route;
use palisade_state::Tx;

use crate::{
    backends::{self, same_address},
    records::{BACKENDS, BY_HOST, BY_PARENT, CERTIFICATES, ROUTES, get, scoped, wildcard_of},
};

const CHALLENGES: &str = "/.well-known/acme-challenge";

/// Keeps those of a workload's routes on plain HTTP that were served only so, and have no certificate.
pub fn keep(tx: &mut Tx, before: &[Route], routes: &mut Vec<Route>) -> Result<()> {
    let mut hosts = BTreeSet::new();
    for route in routes.iter_mut().filter(|route| !route.plain) {
        if may_stay(before, route) && !has_certificate(tx, &route.host)? {
            route.plain = true;
            hosts.insert(route.host.clone());
        }
    }
    // Routers pass a plain route's ACME challenges to its instances, so these get a route with TLS and no target.
    for host in hosts {
        if tx.get(&ROUTES, &format!("{host}{CHALLENGES}"))?.is_none() {
            let mut route = Route::default();
            (route.host, route.path, route.port) = (host, CHALLENGES.into(), "@none".into());
            routes.push(route);
        }
    }
    Ok(())
}

/// Credentials that come with TLS are never asked for without it.
fn may_stay(before: &[Route], route: &Route) -> bool {
    let mut versions = before.iter().filter(|old| same_address(old, route)).peekable();
    route.path != CHALLENGES
        && versions.peek().is_some()
        && versions.all(|old| {
            old.plain
                && old.rules.basic_auth == route.rules.basic_auth
                && old.rules.forward_auth == route.rules.forward_auth
        })
}

/// Whether the certificate that routers would choose is valid.
fn has_certificate(tx: &mut Tx, host: &str) -> Result<bool> {
    for name in [host.to_owned()].into_iter().chain(wildcard_of(host)) {
        if let Some(issued) = tx.get(&CERTIFICATES, &name)?.and_then(|row| row.issued) {
            return Ok(issued.not_after_ms > tx.view().clock().wall_ms);
        }
    }
    Ok(false)
}

/// Wakes the workloads that may be waiting for the certificate of this name.
pub fn wake(tx: &mut Tx, name: &str) -> Result<()> {
    let mut keys = BTreeSet::new();
    for index in [BY_HOST, BY_PARENT] {
        let rows = ROUTES.by_index(tx.view(), index, name)?;
        keys.extend(rows.iter().map(|(_, row)| scoped(&row.value.tenant, &row.value.workload)));
    }
    for key in keys {
        let row = get(&BACKENDS, tx.view(), &key)?.unwrap_or_default();
        if row.backend.routes.iter().any(|route| route.plain) {
            tx.enqueue(backends::KIND, &key)?;
        }
    }
    Ok(())
}
