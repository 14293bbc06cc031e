//! Changes of routes that every router must confirm: a new protection or password, and a new TCP port.
//!
//! The backend gets a candidate without ports, which a router reports as reached as soon as it has that table.

use std::collections::BTreeSet;

use palisade_contract::{Context, Result};
use palisade_node_config::ingress::Candidate;
use palisade_state::Tx;
use palisade_workloads::{
    routing::RoutedWorkload,
    spec::{RouteEntry, WorkloadSpec},
};
use serde_json::{Value, json};

use crate::{
    reach::Routers,
    records::{BY_WORKLOAD, BackendRow, ROUTES},
};

/// How the names of those candidates begin. A digest of what they confirm follows.
const PROTECTIONS: &str = "protections/";
const PORTS: &str = "ports/";

/// FNV-1a.
pub(crate) fn digest(value: &Value) -> String {
    let step = |sum: u64, byte: u8| (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    format!("{:x}", value.to_string().bytes().fold(0xcbf2_9ce4_8422_2325, step))
}

fn asked<'a>(row: &'a BackendRow, kind: &str) -> Option<&'a String> {
    row.backend.candidates.keys().find(|name| name.starts_with(kind))
}

fn subjects(row: &BackendRow, kind: &str) -> BTreeSet<String> {
    let routes = row.backend.routes.iter();
    if kind == PORTS {
        return routes.filter(|route| route.tcp != 0).map(|route| route.tcp.to_string()).collect();
    }

    let guarded = routes.filter(|route| route.rules.is_guarded()).map(|route| {
        let rules = (&route.rules.allow, &route.rules.basic_auth, &route.rules.forward_auth);
        json!([route.host, route.path, route.tcp, rules]).to_string()
    });
    let secrets = row
        .secret_versions
        .iter()
        .filter(|_| !palisade_state::planted::named("password-not-confirmed"));
    guarded.chain(secrets.cloned()).collect()
}

/// Whether every router that may be serving has the protections of a row.
pub(crate) fn is_protected(routers: &Routers, key: &str, row: &BackendRow) -> bool {
    asked(row, PROTECTIONS).is_none_or(|name| {
        routers.awaited(key, name).or(routers.absent_without(key, name)).is_none()
    })
}

/// Says which node may still serve a backend without its new protection.
pub(crate) fn unprotected(routers: &Routers, key: &str, row: &BackendRow) -> Option<String> {
    let node = routers.absent_without(key, asked(row, PROTECTIONS)?)?;
    Some(format!(
        "waiting for the ingress on {}, which serves without the new protection while its agent is \
         not connected; start that agent, or turn the node off",
        node.name
    ))
}

/// Why a router cannot listen on a new TCP port.
pub(crate) fn failure(routers: &Routers, row: &BackendRow, spec: &WorkloadSpec) -> Option<String> {
    asked(row, PORTS)?;
    spec.routes.iter().find_map(|route| routers.listen_failure(route.tcp?))
}

/// Why the routes of a spec are not in force yet.
pub(crate) fn awaited(
    (routers, key): (&Routers, &str),
    row: &BackendRow,
    spec: &WorkloadSpec,
) -> Option<String> {
    let is_stale =
        !row.routes_digest.is_empty() && row.routes_digest != digest(&json!(spec.routes));
    if is_stale {
        return Some("waiting for the ingress to apply the routes".to_owned());
    }

    for kind in [PROTECTIONS, PORTS] {
        if let Some(name) = asked(row, kind)
            && let Some(node) = routers.awaited(key, name)
        {
            return Some(format!("waiting for the ingress on {} to apply the routes", node.name));
        }
    }
    unprotected(routers, key, row)
}

/// The kinds of change in a row that are still unconfirmed.
pub(crate) fn open(
    cx: &Context,
    tx: &Tx,
    (key, row): (&str, Option<&BackendRow>),
    spec: &WorkloadSpec,
) -> Result<Vec<&'static str>> {
    let Some(row) = row else { return Ok(Vec::new()) };

    let mut open = Vec::new();
    for kind in [PROTECTIONS, PORTS] {
        let Some(name) = asked(row, kind) else { continue };
        let routers = Routers::read(cx, tx.view())?;
        let problem = match kind {
            PORTS => failure(&routers, row, spec),
            _ => unprotected(&routers, key, row),
        };
        if problem.is_some() || routers.awaited(key, name).is_some() {
            open.push(kind);
        }
    }
    Ok(open)
}

/// Asks the routers to confirm what a row adds, and what is still `open`. Returns whether there is any.
pub(crate) fn ask(
    cx: &Context,
    tx: &Tx,
    before: Option<&BackendRow>,
    open: &[&str],
    row: &mut BackendRow,
) -> Result<bool> {
    for kind in [PROTECTIONS, PORTS] {
        let now = subjects(row, kind);
        // No router serves a new workload without its protections.
        let is_new = match before {
            Some(before) => !now.is_subset(&subjects(before, kind)),
            None => kind == PORTS,
        };
        if !now.is_empty() && (is_new || open.contains(&kind)) {
            let name = format!("{kind}{}", digest(&json!(now)));
            row.backend.candidates.insert(name, Candidate::default());
            row.backend.candidates.extend(Routers::read(cx, tx.view())?.listeners());
        }
    }
    Ok(asked(row, PROTECTIONS).or(asked(row, PORTS)).is_some())
}

/// Keeps a TCP route that the spec has dropped until the routers listen for the one that takes its place.
pub(crate) fn keep_tcp(
    tx: &mut Tx,
    (key, before): (&str, Option<&BackendRow>),
    open: &[&str],
    workload: &mut RoutedWorkload,
) -> Result<()> {
    let served =
        || before.iter().flat_map(|row| &row.backend.routes).filter(|route| route.tcp != 0);
    let is_served = |entry: &RouteEntry| served().any(|route| Some(route.tcp) == entry.tcp);
    if served().next().is_none() {
        return Ok(());
    }
    let Some(newest) = workload.routes.values_mut().next_back() else { return Ok(()) };

    let own = tx.by_index(&ROUTES, BY_WORKLOAD, key)?.into_iter().map(|(_, row)| row.route);
    let (mut new, old): (Vec<_>, Vec<_>) = own
        .filter(|entry| entry.tcp.is_some())
        .partition(|entry| newest.iter().any(|route| route.tcp == entry.tcp));
    new.retain(|entry| open.contains(&PORTS) || !is_served(entry));

    for mut entry in old.into_iter().filter(is_served) {
        if let Some(successor) = new.iter().find(|route| route.port == entry.port) {
            entry.protect_as(successor);
            newest.push(entry);
        }
    }
    Ok(())
}
