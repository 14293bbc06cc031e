//! The methods that steer a rollout, list versions, and roll back.

use std::slice;

use palisade_contract::{
    Check, Code, Error, MethodContext, Open, Problems, Result, harms::HarmKind,
};
use palisade_state::{Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    OneWorkload,
    apply::{ChangeResponse, accept, answer, changeable, named},
};
use crate::{
    lookup::{self, instances_of},
    plan::hold,
    records::{Halt, Origin, RolloutRow, VersionRow, WorkloadRow, rfc3339},
    routing, secrets,
    snapshot::Snapshot,
    spec::WorkloadSpec,
    status::{self, progress::RolloutState},
    versions::{self, Cause, Change},
};

/// Input of `workloads.rollback`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "RollbackWorkload")]
pub struct Rollback {
    /// The workload ID or name.
    pub workload: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The version to return to. Default: the latest version with different instances or routes whose rollout did not fail.
    #[serde(default)]
    #[schemars(range(min = 1))]
    pub to: Option<u64>,
}

impl Check for Rollback {}

/// The retained versions of a workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadVersions {
    /// Oldest first.
    pub items: Vec<WorkloadVersion>,
}

/// One version of a workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadVersion {
    /// The version number.
    pub version: u64,
    /// The deploy that it comes from.
    #[serde(flatten)]
    pub origin: Origin,
    /// Creation time.
    pub created_at: String,
    /// The creator.
    pub by: String,
    /// What created it, such as `apply`, `scale` or `rollback to 3`.
    pub reason: String,
    /// The state of the rollout that it started, if it started one.
    pub rollout: Option<Open<RolloutState>>,
    /// Why that rollout halted, if it did.
    pub halt: Option<Halt>,
    /// The spec of this version.
    pub spec: WorkloadSpec,
}

pub(super) fn list_versions(
    cx: &MethodContext,
    view: &View,
    input: OneWorkload,
) -> Result<WorkloadVersions> {
    let workload = lookup::workload(view, &input.workload, input.tenant.as_ref())?.value;
    let rows = instances_of(view, &workload.id)?;
    let rollout = versions::rollout(view, &workload)?;
    let current =
        status::of(&Snapshot::new(&cx.context, view), &workload, rollout.as_ref(), &rows)?.rollout;

    let item = |(version, row): (u64, VersionRow)| WorkloadVersion {
        version,
        origin: workload.origins.of(version),
        created_at: rfc3339(row.at_ms),
        by: row.by,
        reason: row.reason_text,
        rollout: row.rollout.as_ref().map(|rollout| match &current {
            Some(current) if current.version == version => current.state,
            _ if rollout.complete => RolloutState::Complete.into(),
            _ if rollout.halt.is_some() => RolloutState::Halted.into(),
            _ => RolloutState::Superseded.into(),
        }),
        halt: row.rollout.and_then(|rollout| rollout.halt),
        spec: row.spec,
    };
    let items = versions::all(view, &workload.id)?.into_iter().map(item).collect();
    Ok(WorkloadVersions { items })
}

pub(super) fn pause(cx: &MethodContext, tx: &mut Tx, input: OneWorkload) -> Result<ChangeResponse> {
    let (found, rollout) = open_rollout(cx, tx, &input, "pause")?;
    let paused = RolloutRow { paused: true, ..rollout.clone() };
    steer(cx, tx, &found, (&rollout, &paused), "workload.rollout.paused")
}

pub(super) fn resume(
    cx: &MethodContext,
    tx: &mut Tx,
    input: OneWorkload,
) -> Result<ChangeResponse> {
    let (found, rollout) = open_rollout(cx, tx, &input, "resume")?;
    if rollout.halt.is_some() {
        return accept(cx, tx, &found, found.value.spec.clone(), Cause::Retry);
    }
    let resumed = RolloutRow { paused: false, ..rollout.clone() };
    steer(cx, tx, &found, (&rollout, &resumed), "workload.rollout.resumed")
}

pub(super) fn promote(
    cx: &MethodContext,
    tx: &mut Tx,
    input: OneWorkload,
) -> Result<ChangeResponse> {
    let (found, rollout) = open_rollout(cx, tx, &input, "promote")?;
    if let Some(halt) = &rollout.halt {
        let name = &found.value.spec.name;
        let message = format!("the rollout of {name} is halted: {}", halt.reason);
        return Err(Error::new(Code::InvalidState, message).hint(format!(
            "`palisade workload resume {name}` tries again; `palisade workload rollback {name}` goes back"
        )));
    }
    if rollout.paused {
        let name = &found.value.spec.name;
        return Err(Error::new(Code::InvalidState, format!("the rollout of {name} is paused"))
            .hint(format!("run `palisade workload resume {name}` first")));
    }

    let promoted = RolloutRow { promoted: true, ..rollout.clone() };
    steer(cx, tx, &found, (&rollout, &promoted), "workload.rollout.promoted")
}

/// A workload and its rollout, which must not be complete.
fn open_rollout(
    cx: &MethodContext,
    tx: &mut Tx,
    input: &OneWorkload,
    action: &str,
) -> Result<(Versioned<WorkloadRow>, RolloutRow)> {
    let found = named(tx, &input.workload, input.tenant.as_ref())?;
    let workload = changeable(cx, &found)?;
    match versions::rollout_in(tx, workload)? {
        Some(rollout) if !rollout.complete => Ok((found, rollout)),
        _ => {
            let name = &workload.spec.name;
            let message = format!("workload {name} has no rollout in progress to {action}");
            Err(Error::new(Code::InvalidState, message)
                .hint(format!("`palisade workload versions {name}` lists its rollouts")))
        }
    }
}

fn steer(
    cx: &MethodContext,
    tx: &mut Tx,
    found: &Versioned<WorkloadRow>,
    (before, after): (&RolloutRow, &RolloutRow),
    event: &str,
) -> Result<ChangeResponse> {
    let workload = &found.value;
    let change = if before == after { Change::Unchanged } else { Change::Updated };
    if change == Change::Updated {
        versions::save_rollout(tx, workload, after, Some(event))?;
    }
    let rows = instances_of(tx.view(), &workload.id)?;
    let outcome = (change, found.stamp.modified_rev);
    answer(cx, tx, Some(workload), (workload, Some(after)), &rows, outcome)
}

pub(super) fn rollback(cx: &MethodContext, tx: &mut Tx, input: Rollback) -> Result<ChangeResponse> {
    let found = named(tx, &input.workload, input.tenant.as_ref())?;
    let now = &changeable(cx, &found)?.spec;
    let name = &now.name;
    let hint = format!("`palisade workload versions {name}` lists the versions that are kept");

    let may_open = cx.context.consent().allows(HarmKind::OpenRoute);
    let kept = versions::all(tx.view(), &found.value.id)?;
    let (version, row) = match input.to {
        Some(to) => kept.iter().find(|(version, _)| *version == to).ok_or_else(|| {
            Error::new(Code::NotFound, format!("workload {name} has no version {to}")).hint(hint)
        })?,
        None => previous(&kept, now, may_open).ok_or_else(|| {
            let message = format!("workload {name} has no earlier good version to roll back to");
            Error::new(Code::InvalidState, message).hint(format!("{hint}; choose one with --to"))
        })?,
    };

    let count = match versions::rollout_in(tx, &found.value)? {
        _ if row.spec.mode != now.mode => row.spec.count,
        Some(rollout) => {
            hold::kept_count(&Snapshot::new(&cx.context, tx.view()), &found.value, &rollout)?
        }
        None => now.count,
    };
    let mut spec = WorkloadSpec { count, wanted: now.wanted, ..row.spec.clone() };
    if input.to.is_none() {
        keep_maintenance(&mut spec, now);
    }
    let warnings = if may_open {
        Vec::new()
    } else {
        let earlier = slice::from_mut(&mut spec);
        routing::keep_protections(&cx.context, tx, slice::from_ref(now), earlier, Some(*version))?
    };
    spec.keep_autoscaled_count(Some(now));
    crate::tenant_limits::add_defaults(tx.view(), &mut spec)?;
    crate::plan::image_data::keep_by_default(&mut spec, Some(now));

    let mut problems = Problems::default();
    secrets::require(&cx.context, tx, &spec, &[now], &mut problems)?;
    problems.into_result()?;
    let mut response = accept(cx, tx, &found, spec, Cause::Rollback(*version))?;
    response.plan.warnings.extend_harmless(warnings);
    Ok(response)
}

/// Leaves maintenance pages on or off, as they are now.
fn keep_maintenance(spec: &mut WorkloadSpec, now: &WorkloadSpec) {
    for route in &mut spec.routes {
        if let Some(current) = now.routes.iter().find(|other| other.address() == route.address()) {
            route.maintenance = current.maintenance;
            route.maintenance_page.clone_from(&current.maintenance_page);
        }
    }
}

/// Whether a rollback would leave the routes as they are.
fn same_routes(old: &WorkloadSpec, now: &WorkloadSpec, may_open: bool) -> bool {
    let mut old = old.clone();
    keep_maintenance(&mut old, now);
    for route in now.routes.iter().filter(|route| route.is_guarded() && !may_open) {
        old.protect(route.clone());
    }
    old.canonical_routes() == now.canonical_routes()
}

/// The latest version whose instances or routes differ from those of `now` and that is not known to be bad or untested.
fn previous<'a>(
    kept: &'a [(u64, VersionRow)],
    now: &WorkloadSpec,
    may_open: bool,
) -> Option<&'a (u64, VersionRow)> {
    let mut found = None;
    let mut is_good = true;
    let mut before: Option<&WorkloadSpec> = None;
    for entry in kept {
        let VersionRow { spec, rollout, .. } = &entry.1;
        // A version that starts no rollout, such as a scale, is as good as the one before it.
        match rollout {
            Some(rollout) => is_good = rollout.complete,
            None => is_good |= before.is_some_and(|before| !before.same_process(spec)),
        }
        if is_good && !(spec.same_template(now) && same_routes(spec, now, may_open)) {
            found = Some(entry);
        }
        before = Some(spec);
    }
    found
}
