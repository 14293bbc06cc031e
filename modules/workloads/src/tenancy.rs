//! Workloads of tenants: what they take of the quotas, and how they go with their tenant.

use std::collections::BTreeSet;

use palisade_contract::{
    Context, Problems, Result, Sweep, WorkloadId,
    tenants::{Amounts, Charging, rows_of},
};
use palisade_scheduler::placement::cpumem;
use palisade_state::{Tx, View};
use palisade_tenancy::TenantUsers;

use crate::{
    invalidate_all,
    lookup::instances_of,
    methods::{Change, store},
    records::{WORKLOADS, WorkloadRow},
    spec::Spec,
};

fn subject(workload: &WorkloadId) -> String {
    format!("workload/{workload}")
}

/// What a workload takes: itself, and as many instances as are wanted, whether they run or not. Instances above that
/// while an update lasts are not counted.
pub(crate) fn amounts(workload: &WorkloadRow) -> Amounts {
    // The resources were checked when they were applied.
    let need = cpumem::resources(&workload.spec.resources, "", &mut Problems::default()).need();
    let instances = u64::from(workload.count());
    Amounts {
        workloads: 1,
        instances,
        cpu_milli: need.cpu_milli.saturating_mul(instances),
        memory_bytes: need.memory_bytes.saturating_mul(instances),
    }
}

/// Charges what somebody asks for, in a tenant in which something may be made.
pub(crate) fn ask(cx: &Context, tx: &mut Tx, workload: &WorkloadRow) -> Result<()> {
    let tenant = &workload.spec.tenant;
    cx.ports.tenant_open(tx, tenant)?;
    let amounts = amounts(&crate::per_node::sized(cx, tx.view(), workload, [])?);
    cx.ports.charge(tx, tenant, &subject(&workload.id), amounts, Charging::Asked)
}

fn isolated_user(cx: &Context, view: &View, tenant: &str) -> Result<Option<String>> {
    cx.optional_service::<dyn TenantUsers>().map_or(Ok(None), |users| users.user(view, tenant))
}

/// The user that a spec's instances run as. An isolated tenant's own user replaces one that was stored earlier.
pub(crate) fn user(cx: &Context, view: &View, spec: &Spec) -> Result<String> {
    Ok(isolated_user(cx, view, &spec.tenant)?.unwrap_or_else(|| spec.task.user.clone()))
}

/// Refuses `task.user` and host paths in the spec of an isolated tenant.
pub(crate) fn check_user(
    cx: &Context,
    view: &View,
    spec: &Spec,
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
    Ok(())
}

/// Refuses the container settings with which an isolated tenant could reach the node.
pub(crate) fn check_container(
    cx: &Context,
    view: &View,
    spec: &Spec,
    problems: &mut Problems,
) -> Result<()> {
    let tenant = &spec.tenant;
    for field in spec.task.container.privileges() {
        if isolated_user(cx, view, tenant)?.is_some() {
            let message = format!(
                "is not allowed, because tenant {tenant} is isolated: remove it, or ask a cluster-admin to run \
                 `palisade tenant set-isolation {tenant} off`"
            );
            problems.add(format!("/task/container/{field}"), message);
        }
    }
    Ok(())
}

/// Charges what is there already: a replica of an earlier version charged nothing.
pub(crate) fn settle(cx: &Context, tx: &mut Tx, workload: &WorkloadRow) -> Result<()> {
    let (tenant, subject) = (&workload.spec.tenant, subject(&workload.id));
    cx.ports.charge(tx, tenant, &subject, amounts(workload), Charging::Settled)
}

/// Gives back what a workload took that is no more.
pub(crate) fn release(cx: &Context, tx: &mut Tx, workload: &WorkloadRow) -> Result<()> {
    let (tenant, subject) = (&workload.spec.tenant, subject(&workload.id));
    cx.ports.charge(tx, tenant, &subject, Amounts::default(), Charging::Settled)
}

/// The tenants of all workloads.
pub(crate) fn in_use(view: &View) -> Result<BTreeSet<String>> {
    let all = WORKLOADS.all(view)?.into_iter();
    Ok(all.map(|(_, row)| row.value.spec.tenant).filter(|tenant| !tenant.is_empty()).collect())
}

/// Removes workloads of a deleted tenant as their own people would: agents stop the instances, and only then the records go.
pub(crate) fn removed(cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
    let view = tx.view().clone();
    let is_to_go = |row: &WorkloadRow| row.spec.tenant == tenant && !row.removing;
    let (ids, more) = rows_of(&view, &WORKLOADS, is_to_go)?;
    for id in &ids {
        let Some(row) = tx.get(&WORKLOADS, id)? else { continue };
        invalidate_all(tx, &instances_of(&view, &row.id)?)?;
        let row = WorkloadRow { removing: true, ..row };
        store(tx, &row, Change::Updated, "tenant deleted")?;
    }
    let (left, _) = rows_of(&view, &WORKLOADS, |row| row.spec.tenant == tenant)?;
    let volumes = match more {
        Sweep::Done => crate::volumes::delete::of_tenant(cx, tx, tenant)?,
        Sweep::Again => Sweep::Again,
    };
    Ok(if left.is_empty() { volumes } else { Sweep::Again })
}
