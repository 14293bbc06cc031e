//! A route that changes from plain HTTP to HTTPS stays as it is until its host has a certificate. Nor can a route
//! that works redirect to a host without one.

use std::collections::BTreeSet;

use palisade_contract::{Code, Error, Result};
use palisade_node_config::ingress::Route;
use palisade_state::Tx;
use palisade_workloads::spec::{RouteEntry, WorkloadSpec};

use crate::{
    backends::{self, same_address},
    records::{
        BACKENDS, BY_HOST, BY_PARENT, CERTIFICATES, LOCAL, ROUTES, SettingsRow, get, scoped,
        wildcard_of,
    },
};

const CHALLENGES: &str = "/.well-known/acme-challenge";

/// Keeps those of a workload's routes on plain HTTP that were served only so, and have no certificate.
pub(crate) fn keep(tx: &mut Tx, before: &[Route], routes: &mut Vec<Route>) -> Result<()> {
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

/// The host of a redirect to HTTPS.
fn redirect_host(route: &RouteEntry) -> Option<String> {
    let rest = route.redirect.as_ref()?.to.strip_prefix("https://")?;
    rest.split([':', '/', '?', '#']).next().map(str::to_ascii_lowercase)
}

/// Refuses to redirect a route that works to a host of its tenant that has no certificate. Browsers remember a redirect.
pub(crate) fn admit_redirects(tx: &mut Tx, spec: &WorkloadSpec) -> Result<()> {
    for route in &spec.routes {
        let (Some(host), address) = (redirect_host(route), route.address()) else { continue };
        let Some(old) = tx.get(&ROUTES, &address)? else { continue };

        let is_changed = old.tenant == spec.tenant
            && old.workload != route.move_to
            && redirect_host(&old.route).as_ref() != Some(&host);
        let settings = SettingsRow::read(tx.view())?;
        let works =
            settings.enabled && (!old.route.has_tls() || has_certificate(tx, &route.host())?);
        if !is_changed || !works || settings.issuer == LOCAL || has_certificate(tx, &host)? {
            continue;
        }

        for name in [host.clone()].into_iter().chain(wildcard_of(&host)) {
            let rows = tx.by_index(&ROUTES, BY_HOST, &name)?;
            let others = rows
                .iter()
                .filter(|(_, row)| row.tenant == spec.tenant && row.workload != spec.name);
            let mut all = others.map(|(_, row)| &row.route).chain(&spec.routes);
            if all.any(|target| target.has_tls() && target.host() == name) {
                let detail = format!(
                    "{host} has no certificate yet, so a redirect to it would take {address} down"
                );
                return Err(Error::new(Code::InvalidState, detail).hint(
                    "first serve both hosts; add the redirect once `palisade route ls` shows the certificate",
                ));
            }
        }
    }
    Ok(())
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
pub(crate) fn wake(tx: &mut Tx, name: &str) -> Result<()> {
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
