//! Where instances run, for modules that reach them through their nodes.

use std::collections::BTreeMap;

use palisade_contract::{
    Code, Context, Error, InstanceId, NodeId, Result, node::InstanceResources,
};
use palisade_state::View;

use crate::{
    lookup,
    network::Attached,
    records::{INSTANCES, InstanceRow, WORKLOADS},
};

/// An instance that has a node.
#[derive(Clone, Debug)]
pub struct Placed {
    /// Its id.
    pub id: InstanceId,
    /// Its name.
    pub name: String,
    /// Its workload's name.
    pub workload: String,
    /// Its tenant.
    pub tenant: String,
    /// Its node.
    pub node: NodeId,
    /// Its node's name.
    pub node_name: String,
    /// Its ports on the node, by name. For an instance on the cluster network, [`find`] gives those in its container.
    pub ports: BTreeMap<String, u16>,
    /// Its requests and limits.
    pub resources: InstanceResources,
}

fn placed(row: &InstanceRow) -> Option<Placed> {
    let place = row.place.clone()?;
    Some(Placed {
        id: row.id.clone(),
        name: row.name.clone(),
        workload: row.workload_name.clone(),
        tenant: row.tenant.clone(),
        node: place.node,
        node_name: place.node_name,
        ports: place.ports,
        resources: place.limits,
    })
}

/// An instance by id or name, of a tenant or of any.
///
/// # Errors
/// `NOT_FOUND`; `CONFLICT` if several tenants use the name; `INVALID_STATE` if it has no node yet.
pub fn find(view: &View, id_or_name: &str, tenant: Option<&String>) -> Result<Placed> {
    let row = lookup::instance(view, id_or_name, tenant)?.value;
    let mut found = placed(&row).ok_or_else(|| {
        Error::new(Code::InvalidState, format!("{} is not running: it waits for a node", row.name))
            .hint(format!("`palisade instance show {}` says why", row.name))
    })?;
    if let Some(workload) = WORKLOADS.get(view, &row.workload.key())? {
        let inside = Attached::default().ports(view, &workload.value, &row)?;
        found.ports.extend(inside.unwrap_or_default());
    }
    Ok(found)
}

/// What the agent calls an instance's init task or sidecar, or its main task if no name is given.
///
/// # Errors
/// `NOT_FOUND` if the instance has no task of this name.
pub fn task(view: &View, id: &InstanceId, name: Option<&str>) -> Result<InstanceId> {
    let Some(name) = name else { return Ok(id.clone()) };
    let row = lookup::instance(view, id.as_str(), None)?.value;
    let version = crate::versions::get(view, &row.workload, row.version)?;
    let names = version.map(|version| version.spec.companion_names()).unwrap_or_default();
    if names.iter().any(|known| known == name) {
        return Ok(id.with_task(name));
    }

    let name = palisade_contract::abridged(name);
    let hint = if names.is_empty() {
        "it has only its main task; name no task".to_owned()
    } else {
        format!("name one of {}, or none for the main task", names.join(", "))
    };
    let detail = format!("{} has no init task or sidecar {name:?}", row.name);
    Err(Error::new(Code::NotFound, detail).hint(hint))
}

/// Why a spec of this tenant could not run as `user`, if it could not.
///
/// # Errors
/// A record cannot be read.
pub fn user_refusal(cx: &Context, view: &View, tenant: &str, user: &str) -> Result<Option<String>> {
    if crate::tenancy::isolated_user(cx, view, tenant)?.is_some() {
        return Ok(Some(format!("tenant {tenant} is isolated, and runs only as its own user")));
    }
    let is_foreign =
        !tenant.is_empty() && palisade_tenancy::names_other_tenant(view, tenant, user)?;
    Ok(is_foreign.then(|| "that id is reserved for another tenant".to_owned()))
}

/// The placed, unfinished instances of one workload or of all, of a tenant or of any.
///
/// # Errors
/// `NOT_FOUND` or `CONFLICT` for the workload.
pub fn list(view: &View, workload: Option<&str>, tenant: Option<&String>) -> Result<Vec<Placed>> {
    let wanted = |row: &InstanceRow| {
        let is_wanted = !row.has_finished() && tenant.is_none_or(|tenant| *tenant == row.tenant);
        if is_wanted { placed(row) } else { None }
    };
    if let Some(name) = workload {
        let workload = lookup::workload(view, name, tenant)?.value.id;
        return Ok(lookup::instances_of(view, &workload)?.iter().filter_map(wanted).collect());
    }

    let mut found = Vec::new();
    for row in INSTANCES.behind(view, "") {
        found.extend(wanted(&row?.1.value));
    }
    Ok(found)
}
