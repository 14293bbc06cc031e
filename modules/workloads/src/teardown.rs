//! Removes the workloads and volumes of a deleted tenant.

use std::collections::BTreeSet;

use palisade_contract::{Context, Result, Sweep, tenants::rows_of};
use palisade_state::{Tx, View};

use crate::{
    lookup::instances_of,
    records::{WORKLOADS, WorkloadRow},
    store::invalidate_all,
    versions::{Change, store},
};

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
        store(tx, &row, Change::Updated, ("tenant deleted", ""), &[])?;
    }

    let (left, _) = rows_of(&view, &WORKLOADS, |row| row.spec.tenant == tenant)?;
    let volumes = match more {
        Sweep::Done => crate::volumes::delete::of_tenant(cx, tx, tenant)?,
        Sweep::Again => Sweep::Again,
    };
    match volumes {
        Sweep::Done if left.is_empty() => crate::known::forget_tenant(tx, tenant),
        _ => Ok(Sweep::Again),
    }
}
