//! Which tenants have a workload, an instance or a volume of some name. [`palisade_contract::scope`] chooses among them.

use std::collections::BTreeSet;

use palisade_contract::{
    Context, Result,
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
            // Otherwise a repeated `rm` would go on to a tenant's workload.
            if method.name == "remove" && known::cluster_had(view, name) {
                scopes.insert(String::new());
            }
        }
        "instance" => {
            let rows = INSTANCES.by_index(view, BY_NAME, name)?;
            scopes.extend(rows.into_iter().map(|(_, row)| row.value.tenant));
        }
        "volume" => scopes = with_volume(cx, view, lookup)?,
        _ => return Ok(None),
    }
    Ok(Some(scopes))
}

fn with_volume(cx: &Context, view: &View, lookup: Lookup<'_>) -> Result<BTreeSet<String>> {
    let (verb, mut scopes) = (lookup.method.name.as_str(), BTreeSet::new());
    for (_, row) in VOLUMES.by_index(view, BY_NAME, lookup.name)? {
        if verb != "undelete" || row.value.deletion.is_some() || row.value.tenant.is_empty() {
            scopes.insert(row.value.tenant);
        }
    }
    let acts_on_trash = verb == "undelete" || lookup.input["purge"] == true;
    let may_mean_deleted = ["remove", "restore", "import"].contains(&verb);
    for row in trash::named(cx, view, lookup.name, None)? {
        if acts_on_trash || (may_mean_deleted && row.tenant.is_empty()) {
            scopes.insert(row.tenant);
        }
    }
    Ok(scopes)
}
