//! Keeps the newest protections of routes when a rollback or a restore deploys an earlier document.

use palisade_contract::{MethodContext, Result, harms::HarmKind};
use palisade_state::Tx;
use palisade_workloads::{routing, spec::RouteEntry};
use serde_json::{Value, json};

use super::Request;
use crate::{
    admit::own_workload,
    document::Network,
    records::{AppRow, Cause},
    resolve::{Resolved, Resolver},
};

/// Writes them into the document, which the job reads. Returns warnings.
pub(super) fn keep(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &AppRow,
    request: &mut Request,
    network: Network,
) -> Result<Vec<String>> {
    // A clone gets its data by a restore too, but its document is not an earlier one.
    let is_restore = request.restore.is_some() && request.cloned.is_none();
    let version = match request.cause {
        Cause::Rollback(version) => Some(version),
        _ => None,
    };
    let is_earlier = version.is_some() || is_restore;
    if !is_earlier || cx.context.consent().allows(HarmKind::OpenRoute) {
        return Ok(Vec::new());
    }

    let specs_of = |resolved: Resolved| {
        Vec::from_iter(resolved.workloads.into_iter().map(|item| item.spec.spec))
    };
    let mut newest = Vec::new();
    for member in &row.members {
        let current = own_workload(tx, &row.tenant, &row.name, &member.name)?;
        newest.extend(current.map(|workload| workload.spec));
    }
    if newest.is_empty() && row.version > 0 {
        let last = row.last_document(tx.view())?;
        newest = specs_of(Resolver::of(&last, row, network).all()?);
    }

    let written = specs_of(request.resolver(network).all()?);
    let mut protected = written.clone();
    let warnings = routing::keep_protections(&cx.context, tx, &newest, &mut protected, version)?;

    let specs = written.iter().zip(&protected);
    for (workload, (old, new)) in request.document.workloads.iter_mut().zip(specs) {
        let Some(Value::Array(routes)) = workload.value.get_mut("routes") else { continue };
        for route in &new.routes {
            match old.routes.iter().find(|old| old.address() == route.address()) {
                Some(old) => write_changes(routes, old, route),
                None => routes.push(json!(route)),
            }
        }
    }
    Ok(warnings)
}

/// Writes only the fields that differ, because the resolver adds others, such as the password of a clone.
fn write_changes(routes: &mut [Value], old: &RouteEntry, new: &RouteEntry) {
    let has_address = |value: &&mut Value| {
        let route = palisade_state::json::from_value::<RouteEntry>(value);
        route.is_ok_and(|route| route.address() == new.address())
    };
    let Some(Value::Object(fields)) = routes.iter_mut().find(has_address) else { return };

    let old = json!(old);
    let new = json!(new);
    for field in ["allow", "basicAuth", "forwardAuth", "tls"] {
        if old[field] == new[field] {
            continue;
        }
        match new.get(field) {
            Some(value) => fields.insert(field.to_owned(), value.clone()),
            None => fields.remove(field),
        };
    }
}
