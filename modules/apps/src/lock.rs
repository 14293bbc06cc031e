//! `APP-7`: what a deploy lock refuses.
//!
//! It holds for calls. A job that has started continues, and so do reverts, autoscaling and fail-over.

use palisade_contract::{
    Code, Context, Error, MethodContext, Result,
    harms::{self, Harm, HarmCheck},
};
use palisade_state::{Changes, Tx, planted};
use palisade_workloads::{
    harms::{SpecChange, changed_specs, check_specs, retried_specs},
    spec::WorkloadSpec,
};

use crate::{
    project::record::RECORDS,
    records::{APPS, AppRow, Lock, scoped},
};

/// The checks of members' rows. They fail instead of reporting a harm, because no consent overrides a lock.
pub(crate) fn checks() -> [HarmCheck; 3] {
    [
        check_specs(check_workloads),
        palisade_batch::apps::check_schedules(check_schedules),
        HarmCheck::new(RECORDS.name(), check_records),
    ]
}

/// Refuses to change a locked app. A dry run gets a warning instead, so that `diff` works.
pub(crate) fn check(cx: &MethodContext, row: &AppRow) -> Result<Option<String>> {
    match require_unlocked(row) {
        Err(refusal) if cx.dry_run => Ok(Some(refusal.detail)),
        other => other.map(|()| None),
    }
}

/// Refuses to replace the data in a volume of a locked app.
pub(crate) fn check_volume(tx: &mut Tx, tenant: &str, volume: &str) -> Result<()> {
    for (_, row) in tx.scan(&APPS, scoped(tenant, "").as_bytes())? {
        if row.has_volume(volume) {
            require_unlocked(&row)?;
        }
    }
    Ok(())
}

fn check_workloads(cx: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    if !harms::is_real_call(cx) {
        return Ok(Vec::new());
    }

    for SpecChange { before, after, .. } in changed_specs(changes)? {
        let Some(before) = before else { continue };
        let Some(app) = &before.app else { continue };
        if !after.is_some_and(|after| only_scales_or_stops(&before, after)) {
            check_app(tx, &before.tenant, &app.name)?;
        }
    }
    for spec in retried_specs(changes)? {
        if let Some(app) = &spec.app {
            check_app(tx, &spec.tenant, &app.name)?;
        }
    }
    Ok(Vec::new())
}

fn only_scales_or_stops(before: &WorkloadSpec, mut after: WorkloadSpec) -> bool {
    after.count = before.count;
    after.wanted = before.wanted;
    before.same_meaning(&after)
}

fn check_schedules(cx: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    if !harms::is_real_call(cx) {
        return Ok(Vec::new());
    }

    for pipeline in palisade_batch::apps::replaced_pipelines(changes)? {
        if let Some(app) = pipeline.app() {
            check_app(tx, &pipeline.tenant, app)?;
        }
    }
    Ok(Vec::new())
}

fn check_records(cx: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    if !harms::is_real_call(cx) {
        return Ok(Vec::new());
    }

    for change in changes.of(&RECORDS)? {
        let Some(row) = change.before.clone().or(change.after.clone()) else { continue };
        let [before, after] =
            [change.before, change.after].map(|row| row.unwrap_or_default().record.variables);
        if before != after {
            check_app(tx, &row.tenant, &row.app)?;
        }
    }
    Ok(Vec::new())
}

fn check_app(tx: &mut Tx, tenant: &str, app: &str) -> Result<()> {
    match tx.get(&APPS, &scoped(tenant, app))? {
        Some(row) => require_unlocked(&row),
        None => Ok(()),
    }
}

pub(crate) fn require_unlocked(row: &AppRow) -> Result<()> {
    match &row.lock {
        Some(lock) if !planted::named("app-lock-ignored") => Err(refusal(row, lock)),
        _ => Ok(()),
    }
}

pub(crate) fn refusal(row: &AppRow, lock: &Lock) -> Error {
    let detail = format!("app {} is locked by {}: {}", row.name, lock.by, lock.message);
    let hint = format!("when that is over, run `palisade app unlock {}`", row.argument());

    let mut error = Error::new(Code::Conflict, detail).hint(hint);
    error.retryable = false;
    error
}
