//! Which tenants have a workload, an instance or a volume of some name. [`palisade_contract::scope`] chooses among them.

use std::collections::BTreeSet;

use palisade_contract::{
    Context, Method, MethodKind, Result,
    scope::{Lookup, owner_in},
};
use palisade_instances::volumes::VOLUMES;
use palisade_state::View;

use crate::{
    known,
    records::{BY_NAME, INSTANCES, WORKLOADS},
    volumes::trash,
};

pub(crate) fn owner(cx: &Context, view: &View, kind: &str, id: &str) -> Result<Option<String>> {
    match kind {
        "workload" => owner_in(view, &WORKLOADS, id, |row| row.spec.tenant.clone()),
        "instance" => owner_in(view, &INSTANCES, id, |row| row.tenant),
        "volume" => {
            let deleted = trash::named(cx, view, id, None)?.into_iter().find(|row| row.id == id);
            Ok(owner_in(view, &VOLUMES, id, |row| row.tenant)?.or(deleted.map(|row| row.tenant)))
        }
        _ => Ok(None),
    }
}

/// Whether a method can change what it names. It must not go on to a tenant's resource once the cluster's is removed.
fn changes(method: &Method) -> bool {
    matches!(method.kind, MethodKind::Mutation | MethodKind::Destructive)
        || method.group == "tunnels"
}

pub(crate) fn with(
    cx: &Context,
    view: &View,
    lookup: Lookup<'_>,
) -> Result<Option<BTreeSet<String>>> {
    let Lookup { method, kind, name, .. } = lookup;
    // `apply` and `deploy` create the cluster's workload. In a list, a tenant would narrow the other filters too.
    if !["workloads", "instances", "tunnels", "volumes"].contains(&method.group.as_str())
        || ["apply", "deploy", "list", "send"].contains(&method.name.as_str())
    {
        return Ok(None);
    }

    let mut scopes = BTreeSet::from_iter(owner(cx, view, kind, name)?);
    match kind {
        _ if !scopes.is_empty() => {}
        "workload" => {
            let rows = WORKLOADS.by_index(view, BY_NAME, name)?;
            scopes.extend(rows.iter().map(|(_, row)| row.value.spec.tenant.clone()));
            if changes(method) && known::cluster_had(view, name) {
                scopes.insert(String::new());
            }
        }
        "instance" => {
            let rows = INSTANCES.by_index(view, BY_NAME, name)?;
            let mut workloads = rows.iter().map(|(_, row)| &row.value.workload_name);
            if changes(method) && workloads.any(|name| known::cluster_had(view, name)) {
                scopes.insert(String::new());
            }
            scopes.extend(rows.into_iter().map(|(_, row)| row.value.tenant));
        }
        "volume" => scopes = with_volumes(cx, view, lookup)?,
        _ => return Ok(None),
    }
    Ok(Some(scopes))
}

/// The scopes of all the volumes that a call names. One tenant must be the only meaning of each.
fn with_volumes(cx: &Context, view: &View, lookup: Lookup<'_>) -> Result<BTreeSet<String>> {
    let mut scopes = with_volume(cx, view, lookup, lookup.name)?;
    // A name that nobody has is the cluster's. So may be that of an import, which creates its volume.
    let may_be_clusters = scopes.is_empty() || lookup.method.name == "import";
    let others = lookup.input["with"].as_array().into_iter().flatten();
    for name in others.chain([&lookup.input["into"]]).filter_map(|name| name.as_str()) {
        scopes.extend(owner(cx, view, "volume", name)?);
        scopes.extend(with_volume(cx, view, lookup, name)?);
    }
    if may_be_clusters && !scopes.is_empty() {
        scopes.insert(String::new());
    }
    Ok(scopes)
}

fn with_volume(
    cx: &Context,
    view: &View,
    lookup: Lookup<'_>,
    name: &str,
) -> Result<BTreeSet<String>> {
    let verb = lookup.method.name.as_str();
    let mut scopes = BTreeSet::new();
    for (_, row) in VOLUMES.by_index(view, BY_NAME, name)? {
        if verb != "undelete" || row.value.deletion.is_some() || row.value.tenant.is_empty() {
            scopes.insert(row.value.tenant);
        }
    }

    if ["undelete", "remove", "restore", "import"].contains(&verb) {
        for row in trash::named(cx, view, name, None)? {
            // Only a live volume leads a restore into a tenant.
            if scopes.insert(row.tenant) && verb == "restore" {
                scopes.insert(String::new());
            }
        }
    } else if changes(lookup.method) {
        let deleted = trash::named(cx, view, name, None)?;
        scopes.extend(deleted.into_iter().map(|row| row.tenant).filter(String::is_empty));
    }
    Ok(scopes)
}
