//! Records a deploy and submits its job, and records the result when the job has ended.

use futures::future::BoxFuture;
use palisade_approvals::gates::{self, Gates};
use palisade_contract::{
    Context, MethodContext, ReconcileContext, Reconciler, Result, Run, ShardBy, approvals::Scoped,
    effects::Effect,
};
use palisade_jobs::{JobRequest, Jobs, StepSpec, approval_step};
use palisade_state::{Tx, View};
use serde_json::{Value, json};

use crate::{
    order::Steps,
    preview,
    project::vault,
    records::{APPS, AppRow, Cause, DEPLOYS, DeployRow, Kind, State, numbered},
    responses::{Change, MemberChange},
    snapshots::{jobs as snapshot_jobs, restore::RESUME, trash},
    steps::{JobData, UNDO},
    take_over::steps::{HAND_BACK, WITHDRAW},
};

/// The reconciler that records results, removes expired previews and empties the trash. Its keys are those of apps.
const KIND: &str = "apps.settle";
/// How many deploys of an app are kept, in addition to the last that succeeded.
pub(crate) const HISTORY_MAX: usize = 10;
const REASON_CHARS_MAX: usize = 600;

/// How many approvals the tenant's policy requires for these changes, and the step that waits for them.
pub(crate) fn approval(
    cx: &Context,
    tx: &mut Tx,
    row: &AppRow,
    cause: Cause,
    changes: &[MemberChange],
    lost_backups: &[Effect],
) -> Result<(u32, Option<StepSpec>)> {
    let kind_of = |member: &MemberChange| match (member.kind.known(), member.change.known()) {
        (_, Some(Change::Unchanged | Change::Kept)) => None,
        (Some(Kind::Workload), Some(Change::Removed)) => Some("workloads.remove"),
        (Some(Kind::Volume), _) => Some("volumes.remove"),
        (_, Some(Change::Removed)) => None,
        _ => Some(gates::DEPLOY),
    };

    let gates = cx.service::<Gates>()?;
    let mut most = (0, gates::DEPLOY);
    for kind in [gates::DEPLOY, "workloads.remove", "volumes.remove"] {
        let members = changes.iter().filter(|member| kind_of(member) == Some(kind)).count();
        let backups = lost_backups.iter().filter(|effect| effect.counts_as == kind).count();
        let mut count = members + backups;
        // A pull can change workloads that look unchanged.
        if kind == gates::DEPLOY && cause != Cause::Down {
            count = count.max(1);
        }
        if count > 0 {
            let size = u32::try_from(count).unwrap_or(u32::MAX);
            most = most.max((gates.required(tx, &row.tenant, kind, size)?, kind));
        }
    }

    let (least, kind) = most;
    if least == 0 {
        return Ok((0, None));
    }

    let listed = changes.iter().filter(|member| kind_of(member).is_some()).map(describe);
    let listed: String = Vec::from_iter(listed).join(", ").chars().take(REASON_CHARS_MAX).collect();
    let scope = Scoped { subject: format!("app/{}", row.name), kind: kind.to_owned() };
    let reason = format!("{cause} of app {}, version {}: {listed}", row.name, row.version + 1);
    Ok((least, Some(approval_step("app:approve", &scope, &reason, least))))
}

/// One change, in the summary for approvers.
fn describe(member: &MemberChange) -> String {
    let paths: Vec<&str> =
        member.differences.iter().take(3).map(|difference| difference.path.as_str()).collect();
    let paths = paths.join(" ").replace(char::is_control, "");
    match member.change.known() {
        Some(Change::Removed) => format!("remove {}", member.name),
        Some(Change::Run) => format!("run {}", member.name),
        Some(Change::Started) => format!("start {}", member.name),
        Some(Change::Created) => format!("create {}", member.name),
        _ => format!("update {} ({paths})", member.name),
    }
}

/// Stores the next deploy of an app, and submits its job. Returns the job's id.
pub(crate) fn submit(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &mut AppRow,
    mut deploy: DeployRow,
    mut steps: Steps,
) -> Result<String> {
    if deploy.journal.is_some() {
        steps.end_with("app:undo", UNDO);
    } else if deploy.restore.is_some() {
        steps.end_with("data:resume", RESUME);
    } else if deploy.take_over.is_some() {
        steps.end_with("data:withdraw", WITHDRAW);
        steps.end_with("data:hand-back", HAND_BACK);
    }
    let (key, now_ms) = (row.key(), tx.view().clock().wall_ms);
    if row.version == 0 {
        row.created_at_ms = now_ms;
    }
    row.version += 1;
    row.updated_at_ms = now_ms;

    // A job that was cancelled may still be stopping its step.
    let leased = steps.specs.into_iter().map(|step| step.on(format!("app/{key}")).leased());
    let template = match deploy.cause {
        Cause::Up => "up",
        Cause::Rollback(_) => "rollback",
        Cause::Down => "down",
    };
    let mut request = JobRequest::new(template, &row.name, leased.collect())?;
    request.tenant = row.tenant.clone();
    let is_unattended = deploy.is_expiry || (row.is_weekly_trial() && deploy.cause != Cause::Down);
    if !is_unattended {
        request.created_by = cx.principal.name.clone();
    }
    request.data =
        json!(JobData { app: row.name.clone(), version: row.version, volumes: steps.volumes });
    request.wake = vec![(KIND.to_owned(), key.clone())];
    let rehearsed = cx.context.clone().with_consent(cx.context.consent().rehearsed());
    deploy.job = cx.context.service::<Jobs>()?.submit(&rehearsed, tx, request)?.id;

    deploy.version = row.version;
    deploy.watchers = steps.watchers;
    deploy.created_by = cx.principal.name.clone();
    deploy.created_at_ms = now_ms;
    tx.put(&DEPLOYS, &numbered(&key, row.version), &deploy)?;
    tx.put(&APPS, &key, row)?;
    let event = if deploy.cause == Cause::Down { "app.removing" } else { "app.deploying" };
    publish(tx, event, row, &deploy);
    Ok(deploy.job)
}

pub(crate) fn publish(tx: &mut Tx, kind: &str, row: &AppRow, deploy: &DeployRow) {
    let message = deploy.result.as_ref().map_or("", |result| &result.message);
    let data: Value = json!({
        "app": row.name, "version": deploy.version, "cause": deploy.cause.to_string(), "job": deploy.job,
        "message": message,
    });
    tx.publish(kind, &row.tenant, format!("app/{}", row.name), &data);
}

/// Has [`Settle`] run for an app.
pub(crate) fn wake(tx: &mut Tx, row: &AppRow) -> Result<()> {
    Ok(tx.enqueue(KIND, &row.key())?)
}

/// Copies the results of jobs into the history, which outlasts them, keeps the history short, and waits for an expiry.
pub(crate) struct Settle;

impl Reconciler for Settle {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let mut keys = Vec::new();
        for (key, deploy) in DEPLOYS.all(view)? {
            if deploy.value.result.is_none()
                && let Some((app, _)) = key.rsplit_once('/')
            {
                keys.push(app.to_owned());
            }
        }
        for (key, app) in APPS.all(view)? {
            let has_timer =
                app.value.preview.is_some() || app.value.snapshots.next_hourly_ms.is_some();
            if has_timer && !keys.contains(&key) {
                keys.push(key);
            }
        }
        for (key, _) in trash::TRASH.all(view)? {
            keys.extend(key.rsplit_once('/').map(|(app, _)| app.to_owned()));
        }
        keys.sort();
        keys.dedup();
        Ok(keys)
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let view = cx.view();
            let due_in_ms = match APPS.get(&view, &key.to_owned())? {
                Some(app) => {
                    let expiry_ms = preview::due_in_ms(&cx.context, &view, &app.value)?;
                    expiry_ms
                        .into_iter()
                        .chain(snapshot_jobs::hourly_due_in_ms(&view, &app.value))
                        .min()
                }
                None => None,
            };

            let due_in_ms = due_in_ms.into_iter().chain(trash::due_in_ms(&view, key)?).min();

            let build = |tx: &mut Tx| {
                settle(&cx.context, tx, key)?;
                trash::empty(&cx.context, tx, key)
            };
            match due_in_ms {
                Some(delay_ms) => cx.go_on(delay_ms, build).await?,
                None => cx.finish(build).await?,
            };
            Ok(Run::Done)
        })
    }
}

fn settle(cx: &Context, tx: &mut Tx, key: &str) -> Result<()> {
    let Some(mut row) = tx.get(&APPS, &key.to_owned())? else { return Ok(()) };
    let mut deploys = tx.scan(&DEPLOYS, format!("{key}/").as_bytes())?;
    for (key, deploy) in deploys.iter_mut().filter(|(_, deploy)| deploy.result.is_none()) {
        let progress = deploy.progress(cx, tx.view())?;
        let event = match (progress.state, deploy.cause) {
            (State::Running, _) => continue,
            (State::Failed, _) => Some("app.failed"),
            (State::Cancelled, _) => Some("app.cancelled"),
            // Its last step has published `app.removed`, because the record may go with it.
            (State::Done, Cause::Down) => None,
            (State::Done, _) => Some("app.deployed"),
        };

        if progress.state == State::Done {
            crate::pulled::forget_deployed(tx, &row.key(), &deploy.digests)?;
        }
        crate::clones::refresh::settle(tx, &mut row, deploy)?;
        deploy.result = Some(progress);
        deploy.watchers.clear();
        tx.put(&DEPLOYS, key, deploy)?;
        if let Some(event) = event {
            publish(tx, event, &row, deploy);
        }
    }

    let has_succeeded = |deploy: &DeployRow| {
        deploy.cause != Cause::Down
            && deploy.result.as_ref().is_some_and(|result| result.state == State::Done)
    };
    let good = deploys.iter().rposition(|(_, deploy)| has_succeeded(deploy));
    let extra = deploys.len().saturating_sub(HISTORY_MAX);
    for (position, (_, deploy)) in deploys.iter().enumerate().take(extra) {
        if Some(position) != good && deploy.result.is_some() {
            crate::take_over::Completed::keep(tx, &mut row, deploy)?;
            row.forget(tx, deploy.version)?;
        }
    }

    vault::collect(cx, tx, &row, vault::UNUSED_MS)?;
    snapshot_jobs::take_hourly_if_due(cx, tx, &mut row)?;
    preview::remove_if_due(cx, tx, row)
}
