//! Adds to a plan what no difference between specs shows: starts and one-off steps.

use palisade_contract::{MethodContext, Result};
use palisade_state::View;
use palisade_workloads::apps;

use super::Request;
use crate::{admit::DeployPlan, differences, document::Document, responses::Change};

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
            member.change = Change::Started;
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
        change.change = if runs { Change::Run } else { Change::Unchanged };
        if let Some(old) = before.steps.iter().find(|old| old.spec.name() == entry.spec.name()) {
            change.differences = differences::between(&old.spec, &entry.spec);
        }
    }
}
