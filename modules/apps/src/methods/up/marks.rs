//! Adds to a plan what no difference between specs shows: replaced secrets, starts and one-off steps.

use palisade_contract::{MethodContext, Result};
use palisade_state::{Tx, View};
use palisade_workloads::apps;

use super::Request;
use crate::{
    admit::{DeployPlan, own_workload},
    differences,
    document::Document,
    records::{AppRow, Cause, Kind},
    responses::Change,
};

/// Has an `up` update the workloads whose processes have an older value of a secret.
pub(crate) fn mark_replaced_secrets(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &AppRow,
    request: &mut Request,
) -> Result<()> {
    if request.cause != Cause::Up {
        return Ok(());
    }
    for member in row.members.iter().filter(|member| member.kind == Kind::Workload) {
        let service = &member.service;
        let stays = |part: &crate::part::Part| !part.has(service) || part.keep.contains(service);
        if request.part.as_ref().is_some_and(stays) {
            continue;
        }
        let Some(workload) = own_workload(tx, &row.tenant, &row.name, &member.name)? else {
            continue;
        };

        let replaced = apps::replaced_secrets(&cx.context, tx.view(), &workload)?;
        let versions = replaced.iter().map(|(name, version)| format!("{name} (version {version})"));
        let listed = Vec::from_iter(versions).join(", ");
        if !listed.is_empty() {
            request.scope.replaced_secrets.insert(service.clone(), listed);
        }
    }
    Ok(())
}

/// Notes the workloads that match their specs and are down. Returns whether there are any.
pub(crate) fn mark_starts(
    cx: &MethodContext,
    view: &View,
    tenant: &str,
    plan: &mut DeployPlan,
) -> Result<bool> {
    let members = plan.workloads.iter_mut().map(|planned| &mut planned.change);
    for member in members.filter(|member| member.change == Change::Unchanged) {
        if plan.scope.touches(&member.service)
            && apps::observe(&cx.context, view, tenant, &member.name)?
                .is_some_and(|observed| observed.is_short || observed.awaits_conversion)
        {
            member.change = Change::Started.into();
        }
    }
    Ok(plan.changes().any(|member| member.change == Change::Started))
}

/// Notes that the steps run, and how they differ from those of the previous deploy.
pub(crate) fn mark_steps(plan: &mut DeployPlan, before: &Document, request: &Request) {
    for (change, entry) in plan.steps.iter_mut().zip(&request.document.steps) {
        if !request.scope.touches(&change.service) {
            continue;
        }
        // `CLONE-3`
        let runs = match entry.only_in {
            Some(_) if palisade_state::planted::named("clone-step-runs-anywhere") => true,
            Some(_) => request
                .cloned
                .as_ref()
                .is_some_and(|cloned| cloned.pending_steps.contains(&change.service)),
            None => request.run_steps,
        };
        change.change = if runs { Change::Run.into() } else { Change::Unchanged.into() };
        if let Some(old) = before.steps.iter().find(|old| old.spec.name() == entry.spec.name()) {
            change.differences = differences::between(&old.spec, &entry.spec);
        }
    }
}
