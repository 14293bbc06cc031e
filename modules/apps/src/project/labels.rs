//! Decides which labels of an app's services reach their containers.
//!
//! Programs on a node act on labels, as a proxy does that finds its routes there. So not everyone may set them, and a
//! file that has some must still deploy for those who may not.

use std::collections::BTreeSet;

use palisade_compose::{Bundle, LabelLimit};
use palisade_contract::{MethodContext, Result};
use palisade_state::View;
use palisade_workloads::apps::access::allows_labels;
use serde_json::Value;

use super::{entries, tasks};
use crate::{access, records::AppRow};

/// The labels of all containers of a document.
fn labels_in(document: &Value) -> BTreeSet<(String, String)> {
    let mut all = BTreeSet::new();
    for task in tasks(document, "") {
        let labels = document.pointer(&format!("{task}/container/labels"));
        for (key, value) in labels.and_then(Value::as_object).into_iter().flatten() {
            all.insert((key.clone(), value.as_str().unwrap_or_default().to_owned()));
        }
    }
    all
}

/// The limit with which a project must be converted again, if `converted` has new labels that it may not have.
pub(super) fn limit(
    cx: &MethodContext,
    view: &View,
    (row, deployed): (&AppRow, &Value),
    (bundle, converted): (&Bundle, &Value),
) -> Result<Option<LabelLimit>> {
    let allowed = labels_in(deployed);
    if labels_in(converted).is_subset(&allowed) {
        return Ok(None);
    }

    let reason = if bundle.is_copy || row.original.is_some() || row.cloned.is_some() {
        "a proxy could take this copy for the original"
    } else if access::is_limited(cx, view, &row.tenant)? {
        "a role for an app cannot add any; an operator can, with `palisade up --force-recreate`"
    } else if !tenant_may_label(cx, view, &row.tenant, converted)? {
        "the tenant is isolated, or its pool does not allow tenants to run as root"
    } else {
        return Ok(None);
    };
    Ok(Some(LabelLimit { allowed, reason }))
}

fn tenant_may_label(
    cx: &MethodContext,
    view: &View,
    tenant: &str,
    document: &Value,
) -> Result<bool> {
    for member in entries(document) {
        let mut places = ["/pool", "/spec/pool", "/steps/0/pool"].into_iter();
        let pool = places.find_map(|at| member.value.pointer(at)?.as_str());
        if !allows_labels(&cx.context, view, tenant, pool.unwrap_or("default"))? {
            return Ok(false);
        }
    }
    Ok(true)
}
