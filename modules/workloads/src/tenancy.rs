//! What a tenant's quota and isolation allow a workload.

use palisade_contract::{Context, Problems, Result, tenants::Charging};
use palisade_state::{Tx, View};
use palisade_tenancy::{TenantUsers, names_other_tenant};

use crate::{
    plan::quota::Usage,
    records::{InstanceRow, WorkloadRow},
    snapshot::Snapshot,
    spec::WorkloadSpec,
};

/// Replaces another tenant's user in a stored spec. It is no valid user name, so the instance fails with `USER_UNKNOWN`.
const REFUSED_USER: &str = "(an id that is reserved for another tenant)";

/// Charges a workload as a user has changed it, or refuses the change. The tenant must accept new resources.
pub(crate) fn ask(
    cx: &Context,
    tx: &mut Tx,
    workload: &WorkloadRow,
    rows: &[InstanceRow],
) -> Result<()> {
    let tenant = &workload.spec.tenant;
    cx.ports.tenant_open(tx, tenant)?;
    let workload = &Snapshot::new(cx, tx.view()).sized(workload, rows)?;
    let mut count = u64::from(workload.count());
    if workload.spec.is_per_node() && !rows.is_empty() {
        // The planner admits the instances of nodes that have joined since.
        count = count.min(rows.iter().filter(|row| row.place.is_some()).count() as u64);
    }
    let charge = Usage::of(workload, rows).charge(count);

    // Only what is wanted can be refused. What still runs is charged in any case, so a scale-down always works.
    let mut trial = Tx::new(tx.view().clone());
    let wanted = Usage::of(workload, []).charge(count);
    cx.ports.charge(&mut trial, tenant, &workload.subject(), wanted, Charging::Asked)?;
    cx.ports.charge(tx, tenant, &workload.subject(), charge, Charging::Settled)
}

pub(crate) fn isolated_user(cx: &Context, view: &View, tenant: &str) -> Result<Option<String>> {
    let Some(users) = cx.optional_service::<dyn TenantUsers>() else { return Ok(None) };
    users.user(view, tenant)
}

/// The user that a spec's instances run as. An isolated tenant's own user replaces one that was stored earlier.
pub(crate) fn user(cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<String> {
    if has_foreign_user(cx, view, spec)? {
        return Ok(REFUSED_USER.to_owned());
    }
    Ok(isolated_user(cx, view, &spec.tenant)?.unwrap_or_else(|| spec.user_on_node()))
}

/// `TEN-11`: whether a tenant's spec would run as the user or group of another tenant.
pub(crate) fn has_foreign_user(cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<bool> {
    Ok(!spec.tenant.is_empty()
        && names_other_tenant(view, &spec.tenant, &spec.task.user)?
        && isolated_user(cx, view, &spec.tenant)?.is_none())
}

/// Refuses `task.user` and host paths in the spec of an isolated tenant.
pub(crate) fn check_user(
    cx: &Context,
    view: &View,
    spec: &WorkloadSpec,
    problems: &mut Problems,
) -> Result<()> {
    let tenant = &spec.tenant;
    let host_mount = spec.task.mounts.iter().position(|mount| mount.host_path.is_some());
    if let Some(position) = host_mount
        && isolated_user(cx, view, tenant)?.is_some()
    {
        let message = format!("is not allowed, because tenant {tenant} is isolated: use a volume");
        problems.add(format!("/task/mounts/{position}/hostPath"), message);
    }
    if !spec.task.user.is_empty() && isolated_user(cx, view, tenant)?.is_some() {
        let message = format!(
            "is not allowed, because tenant {tenant} runs as its own unprivileged user: remove it, or ask a \
             cluster-admin to run `palisade tenant set-isolation {tenant} off`"
        );
        problems.add("/task/user", message);
    }
    spec.check_each_companion("", problems, |alone, found| check_user(cx, view, alone, found))
}

/// Refuses the container settings with which an isolated tenant could reach the node.
pub(crate) fn check_container(
    cx: &Context,
    view: &View,
    spec: &WorkloadSpec,
    problems: &mut Problems,
) -> Result<()> {
    let tenant = &spec.tenant;
    for field in spec.privileges() {
        if isolated_user(cx, view, tenant)?.is_some() {
            let message = format!(
                "is not allowed, because tenant {tenant} is isolated: remove it, or ask a cluster-admin to run \
                 `palisade tenant set-isolation {tenant} off`"
            );
            problems.add(format!("/task/container/{field}"), message);
        }
    }
    spec.check_each_companion("", problems, |alone, found| check_container(cx, view, alone, found))
}
