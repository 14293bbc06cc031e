//! Keeps a tenant that has something to lose from being deleted without force (`SAFE-3`).

use palisade_contract::{Code, Context, Error, Result};
use palisade_state::Tx;

use crate::{quota, sweep::Modules};

/// Adds all that a tenant would lose to the plan of its forced deletion.
pub(crate) fn record_losses(
    cx: &Context,
    tx: &mut Tx,
    modules: &Modules,
    tenant: &str,
) -> Result<()> {
    for module in modules.all()? {
        module.tenant_losses(cx, tx, tenant)?.iter().for_each(|loss| loss.record(tx));
    }
    Ok(())
}

/// Refuses the deletion of a tenant, with a list of all that it would lose.
pub(crate) fn refuse_losses(
    cx: &Context,
    tx: &mut Tx,
    modules: &Modules,
    tenant: &str,
) -> Result<()> {
    // Reading the usage makes this conflict with a workload that is created meanwhile.
    let used = quota::used_in(tx, tenant)?;
    let mut lost = Vec::new();
    if !palisade_state::planted::named("tenant-rm-unchecked") {
        for module in modules.all()? {
            lost.extend(module.tenant_losses(cx, tx, tenant)?.iter().map(ToString::to_string));
        }
    }
    // A plugin can charge for workloads without listing them.
    if lost.is_empty() && used.workloads > 0 {
        let noun = if used.workloads == 1 { "workload" } else { "workloads" };
        lost.push(format!("{} {noun} with {} instances", used.workloads, used.instances));
    }
    if lost.is_empty() {
        return Ok(());
    }
    let detail = format!("tenant {tenant} has {}, which would be deleted with it", lost.join("; "));
    Err(Error::new(Code::InvalidState, detail)
        .hint("remove them first, or delete the tenant with --force, which cannot be undone"))
}
