//! The methods that change one thing about a workload.

use palisade_contract::{Code, Error, MethodContext, Result, node::Wanted};
use palisade_state::Tx;

use super::{
    OneWorkload, Scale, StartWorkload,
    apply::{ChangeResponse, accept, changeable, named, same_version},
};
use crate::{
    lookup::instances_of,
    records::{VersionReason, WorkloadRow},
    revive,
    store::invalidate_all,
    versions::{Cause, Change, store},
};

pub(super) fn scale(cx: &MethodContext, tx: &mut Tx, input: Scale) -> Result<ChangeResponse> {
    let found = named(tx, &input.workload, input.tenant.as_ref())?;
    let mut spec = found.value.spec.clone();
    if spec.is_per_node() {
        let message = format!("workload {} has mode perNode, so it has no count to set", spec.name);
        return Err(
            Error::new(Code::InvalidState, message).hint("change its placement, or stop it")
        );
    }
    if let Some(rule) = &spec.autoscale
        && rule.bound(input.count) != input.count
    {
        let (name, min, max) = (&spec.name, rule.min, rule.max);
        let message = format!("workload {name} is autoscaled from {min} to {max} instances");
        return Err(Error::new(Code::InvalidState, message).hint(format!(
            "change `autoscale` in its spec, or stop it with `palisade workload stop {name}`"
        )));
    }

    spec.count = input.count;
    accept(cx, tx, &found, spec, Cause::Edit(VersionReason::Scale))
}

pub(super) fn start(
    cx: &MethodContext,
    tx: &mut Tx,
    input: StartWorkload,
) -> Result<ChangeResponse> {
    let StartWorkload { workload, tenant, revive } = input;
    let before = named(tx, &workload, tenant.as_ref())?.value;
    let mut response =
        want(cx, tx, &OneWorkload { workload, tenant }, Wanted::Up, VersionReason::Start)?;
    if revive && revive::instances(&cx.context, tx, &before, |_| true)? {
        response.change = Change::Updated.into();
    }
    Ok(response)
}

pub(super) fn stop(cx: &MethodContext, tx: &mut Tx, input: OneWorkload) -> Result<ChangeResponse> {
    want(cx, tx, &input, Wanted::Offline, VersionReason::Stop)
}

fn want(
    cx: &MethodContext,
    tx: &mut Tx,
    input: &OneWorkload,
    wanted: Wanted,
    reason: VersionReason,
) -> Result<ChangeResponse> {
    let found = named(tx, &input.workload, input.tenant.as_ref())?;
    let mut spec = found.value.spec.clone();
    spec.wanted = wanted;
    accept(cx, tx, &found, spec, Cause::Edit(reason))
}

pub(super) fn restart(
    cx: &MethodContext,
    tx: &mut Tx,
    input: StartWorkload,
) -> Result<ChangeResponse> {
    let found = named(tx, &input.workload, input.tenant.as_ref())?;
    let before = changeable(cx, &found)?;
    if input.revive && !before.is_up() {
        return start(cx, tx, input);
    }

    let rows = instances_of(tx.view(), &before.id)?;
    let after = WorkloadRow { restarts: before.restarts + 1, ..before.clone() };
    store(tx, &after, Change::Updated, ("restart", &cx.principal.name), &[])?;
    if input.revive {
        revive::instances(&cx.context, tx, &after, |_| true)?;
    }
    same_version(cx, tx, &found, &after, &rows)
}

pub(crate) fn remove(
    cx: &MethodContext,
    tx: &mut Tx,
    input: OneWorkload,
) -> Result<ChangeResponse> {
    let found = named(tx, &input.workload, input.tenant.as_ref())?;
    cx.check_if_match(found.stamp.modified_rev)?;
    let before = &found.value;
    let rows = instances_of(tx.view(), &before.id)?;
    if before.removing {
        return same_version(cx, tx, &found, before, &rows);
    }

    crate::effects::of_workload(before.id.as_str(), (Some(&before.spec), None)).record(tx);
    crate::routing::request_protections(&cx.context, tx, Some(&before.spec), None)?;
    let after = WorkloadRow { removing: true, ..before.clone() };
    store(tx, &after, Change::Updated, ("remove", &cx.principal.name), &[])?;
    invalidate_all(tx, &rows)?;
    same_version(cx, tx, &found, &after, &rows)
}
