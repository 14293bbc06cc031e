//! Finding workloads and instances by id or name.

use palisade_contract::{Code, Error, InstanceId, Resource, Result, WorkloadId, scope};
use palisade_state::{Tx, Versioned, View};
use serde_json::Value;

use crate::records::{BY_NAME, BY_WORKLOAD, INSTANCES, InstanceRow, WORKLOADS, WorkloadRow};

/// The resource that a method's input names.
pub(crate) fn resource(
    kind: &'static str,
) -> impl Fn(&Value) -> Resource + Send + Sync + Copy + 'static {
    move |value| {
        let text = |field| value.get(field).and_then(Value::as_str).unwrap_or_default();
        Resource::of_tenant(kind, text(kind), text("tenant"))
    }
}

pub(crate) fn missing(what: &str, name: &str) -> Error {
    Error::not_found(what, name)
        .hint(format!("run `palisade {what} ls` to list the {what}s that you can see"))
}

/// The only record that was found. A read of the past or a list's filter comes here without a tenant.
pub(crate) fn one<V>(
    what: &str,
    name: &str,
    mut found: Vec<Versioned<V>>,
    tenant: fn(&V) -> &String,
) -> Result<Versioned<V>> {
    scope::only(what, name, found.iter().map(|row| tenant(&row.value)))?;
    if found.len() > 1 {
        let detail = format!("more than one {what} is named {name:?}");
        return Err(Error::new(Code::Conflict, detail)
            .hint(format!("use the ID, which `palisade {what} ls -o wide` shows")));
    }
    found.pop().ok_or_else(|| missing(what, name))
}

fn within(tenant: Option<&String>, of: &str) -> bool {
    tenant.is_none_or(|tenant| tenant == of)
}

/// A workload by id or name, of a tenant or of any.
///
/// # Errors
/// `NOT_FOUND`; `CONFLICT` when several tenants have one of this name.
pub(crate) fn workload(
    view: &View,
    id_or_name: &str,
    tenant: Option<&String>,
) -> Result<Versioned<WorkloadRow>> {
    let found = match WorkloadId::parse(id_or_name) {
        Some(id) => WORKLOADS.get(view, &id.key())?.into_iter().collect(),
        None => {
            WORKLOADS.by_index(view, BY_NAME, id_or_name)?.into_iter().map(|(_, row)| row).collect()
        }
    };
    let found: Vec<Versioned<WorkloadRow>> = found;
    let found = found.into_iter().filter(|row| within(tenant, &row.value.spec.tenant)).collect();
    one::<WorkloadRow>("workload", id_or_name, found, |row| &row.spec.tenant)
}

/// As [`workload`], as part of what a transaction has read.
///
/// # Errors
/// As [`workload`].
pub(crate) fn workload_in(
    tx: &mut Tx,
    id_or_name: &str,
    tenant: Option<&String>,
) -> Result<Versioned<WorkloadRow>> {
    let id = workload(tx.view(), id_or_name, tenant)?.value.id;
    tx.get_versioned(&WORKLOADS, &id.key())?.ok_or_else(|| Error::not_found("workload", id_or_name))
}

/// An instance by id or name, of a tenant or of any.
///
/// # Errors
/// `NOT_FOUND`; `CONFLICT` when several tenants have one of this name.
pub fn instance(
    view: &View,
    id_or_name: &str,
    tenant: Option<&String>,
) -> Result<Versioned<InstanceRow>> {
    let found: Vec<Versioned<InstanceRow>> = match InstanceId::parse(id_or_name) {
        Some(id) => INSTANCES.get(view, &id.key())?.into_iter().collect(),
        None => {
            INSTANCES.by_index(view, BY_NAME, id_or_name)?.into_iter().map(|(_, row)| row).collect()
        }
    };
    let found = found.into_iter().filter(|row| within(tenant, &row.value.tenant)).collect();
    one::<InstanceRow>("instance", id_or_name, found, |row| &row.tenant)
}

/// The instances of a workload by number. Not part of what a transaction has read: those that it
/// writes join it when they are written.
///
/// # Errors
/// A record cannot be read.
pub(crate) fn instances_of(view: &View, workload: &WorkloadId) -> Result<Vec<InstanceRow>> {
    let found = INSTANCES.by_index(view, BY_WORKLOAD, workload.as_str())?;
    let mut rows: Vec<InstanceRow> = found.into_iter().map(|(_, row)| row.value).collect();
    rows.sort_by(|a, b| a.number.cmp(&b.number).then(a.id.cmp(&b.id)));
    Ok(rows)
}

/// The workload with this name in a tenant.
pub(crate) fn by_name(
    tx: &mut Tx,
    tenant: &str,
    name: &str,
) -> Result<Option<Versioned<WorkloadRow>>> {
    // Read through the transaction, so that two who make one of the same name conflict.
    let ids: Vec<String> = tx
        .by_index(&WORKLOADS, BY_NAME, name)?
        .into_iter()
        .filter(|(_, row)| row.spec.tenant == tenant)
        .map(|(id, _)| id)
        .collect();
    match ids.first() {
        Some(id) => Ok(tx.get_versioned(&WORKLOADS, id)?),
        None => Ok(None),
    }
}
