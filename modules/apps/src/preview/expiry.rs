//! Sets the expiry of a preview, and removes it then.
//!
//! The deadline is in the cluster's running time, so a wrong clock removes nothing.

use palisade_contract::{
    Code, Context, Error, MethodContext, Principal, Result,
    harms::{Consent, HarmKind},
    secrets::UnusedSecrets,
};
use palisade_jobs::Jobs;
use palisade_state::{Tx, View};
use serde_json::json;

use crate::{
    admit::removals,
    deploy,
    order::Steps,
    records::{AppRow, Cause, DeployRow, State},
    steps::command,
};

/// Who removes an expired preview, in the history and in events.
pub(crate) const SYSTEM: &str = "system";
/// When a removal that failed or was cancelled is tried again.
const RETRY_MS: u64 = 10 * 60 * 1000;
/// How long before an app exists its first `up` may have stored its secrets.
const SECRETS_LEAD_MS: u64 = 10 * 60 * 1000;

/// Starts the lifetime of a preview again. `APP-9`: only an app that does not exist yet can become one.
pub fn renew(tx: &mut Tx, row: &mut AppRow, asked_ms: Option<u64>) -> Result<()> {
    let present_ms = row.preview.as_ref().map(|preview| preview.lifetime_ms);
    let Some(lifetime_ms) = asked_ms.or(present_ms) else { return Ok(()) };

    if row.version > 0
        && row.preview.is_none()
        && !palisade_state::planted::named("any-app-expires")
    {
        let detail = format!("app {} was deployed without an expiry, and cannot get one", row.name);
        return Err(Error::new(Code::InvalidState, detail)
            .hint("give the preview a name of its own with --app"));
    }

    let preview = row.preview.get_or_insert_default();
    preview.lifetime_ms = lifetime_ms;
    preview.deadline_ms = tx.view().clock().now_ms.saturating_add(lifetime_ms);
    preview.expires_at_ms = tx.view().clock().wall_ms.saturating_add(lifetime_ms);
    deploy::wake(tx, row)
}

/// The time until an app is to be removed. `None` unless it is a preview that waits for that.
pub(crate) fn due_in_ms(cx: &Context, view: &View, row: &AppRow) -> Result<Option<u64>> {
    let Some(preview) = &row.preview else { return Ok(None) };
    if row.lock.is_some() {
        return Ok(None);
    }

    // The record outlasts the removal if another app uses one of its volumes.
    let latest = row.latest(view)?;
    if latest.is_expiry && matches!(latest.progress(cx, view)?.state, State::Running | State::Done)
    {
        return Ok(None);
    }
    Ok(Some(preview.deadline_ms.saturating_sub(view.clock().now_ms)))
}

/// Submits the job of `down --volumes` for an expired preview.
pub(crate) fn remove_if_due(cx: &Context, tx: &mut Tx, mut row: AppRow) -> Result<()> {
    let view = tx.view().clone();
    if due_in_ms(cx, &view, &row)? != Some(0) {
        return Ok(());
    }

    if let Some(preview) = &mut row.preview {
        preview.deadline_ms = view.clock().now_ms.saturating_add(RETRY_MS);
    }
    tx.publish(
        "app.expired",
        &row.tenant,
        format!("app/{}", row.name),
        &json!({ "app": row.name }),
    );
    remove(cx, tx, row, "the preview expired")
}

/// Cancels what an app is doing, and submits the job of `down --volumes` without a user.
pub fn remove(cx: &Context, tx: &mut Tx, mut row: AppRow, why: &'static str) -> Result<()> {
    let view = tx.view().clone();
    let latest = row.latest(&view)?;
    cx.service::<Jobs>()?.cancel(tx, &latest.job, SYSTEM)?;
    for job in command::unfinished(tx, &row)? {
        job.abort(tx, SYSTEM)?;
    }

    let members = Vec::from_iter(removals(tx, &row, &[])?.into_iter().map(|(member, _)| member));
    let steps = Steps::new(None).down(&row.last_document(&view)?, &members, true);
    let removal = DeployRow {
        cause: Cause::Down,
        network: latest.network,
        removes_volumes: true,
        is_expiry: true,
        ..DeployRow::default()
    };
    // The user who set the expiry has asked for these.
    let consent =
        Consent::allowing(&[HarmKind::DeleteData, HarmKind::StrandData, HarmKind::OpenRoute]);
    let cause = palisade_contract::cause::Cause::controller(why);
    let caller = system_caller(cx.caused_by(cause).with_consent(consent));
    deploy::submit(&caller, tx, &mut row, removal, steps)?;
    Ok(())
}

/// The caller of an expiry. It is not the preview's creator, because the session of a CI job has ended by then.
pub(crate) fn system_caller(context: Context) -> MethodContext {
    let principal = Principal { name: SYSTEM.to_owned(), roles: Vec::new(), tenant: String::new() };
    MethodContext { context, principal, request_id: String::new(), dry_run: false, if_match: None }
}

/// Deletes the secrets that were stored for a preview, which would otherwise use up the tenant's limit. Those of an earlier
/// app of its name stay.
pub(crate) fn remove_secrets(cx: &Context, tx: &mut Tx, row: &AppRow) -> Result<()> {
    if row.is_disposable()
        && let Some(secrets) = cx.optional_service::<dyn UnusedSecrets>()
    {
        let since_ms = row.created_at_ms.saturating_sub(SECRETS_LEAD_MS);
        secrets.remove(cx, tx, &row.tenant, &format!("{}--", row.name), since_ms)?;
    }
    Ok(())
}
