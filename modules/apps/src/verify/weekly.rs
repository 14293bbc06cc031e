//! Tests one scheduled backup of each app a week, and watches the clones of all tests.

use futures::future::BoxFuture;
use palisade_contract::{
    Code, Context, MethodContext, ReconcileContext, Reconciler, Result, Run, ShardBy,
};
use palisade_jobs::{Jobs, UnfinishedJob};
use palisade_state::{Tx, View};
use palisade_workloads::backup_setting::{self, VERIFIED_BYTES_MAX};

use super::{Verification, backups, job, room};
use crate::{
    clones::{Permits, Trial, create::Origin},
    preview,
    records::{APPS, AppRow, scoped},
    snapshots::Snapshot,
};

/// The reconciler. Its keys are those of apps whose scheduled backup has ended, and of the clones of tests.
pub const KIND: &str = "apps.verify";
/// Less than a week, so that the seventh nightly backup is due although their times vary.
const INTERVAL_MS: u64 = 156 * 3_600_000;
/// From a backup that has failed its test to the next that is tested.
const RETRY_MS: u64 = 20 * 3_600_000;
const WATCH_MS: u64 = 5000;
const WAIT_MS: u64 = 60_000;

/// Who deploys the clone of a weekly test. It has no more rights than an operator of the app's tenant.
pub(crate) fn caller(context: Context, tenant: &str) -> MethodContext {
    let mut caller = preview::system_caller(context);
    caller.principal.roles.push("operator".to_owned());
    tenant.clone_into(&mut caller.principal.tenant);
    caller
}

pub(crate) struct Watch;

impl Reconciler for Watch {
    fn name(&self) -> &'static str {
        KIND
    }

    fn acts_outside(&self) -> bool {
        true
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let clones = APPS.all(view)?.into_iter().filter(|(_, app)| app.value.trial().is_some());
        Ok(clones.map(|(key, _)| key).collect())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let view = cx.view();
            let app = APPS.get(&view, &key.to_owned())?.map(|row| row.value).unwrap_or_default();
            if let Some(trial) = app.trial() {
                watch(cx, &view, &app, trial).await?;
            } else if let Some(backup) = due(&cx.context, &view, &app)? {
                start(cx, &view, &app, &backup).await?;
            } else {
                cx.finish(|_| Ok(())).await?;
            }
            Ok(Run::Done)
        })
    }
}

fn due(cx: &Context, view: &View, app: &AppRow) -> Result<Option<Snapshot>> {
    if !backup_setting::read(view)?.is_some_and(|setting| setting.verifies)
        || !app.is_up(cx, view)?
    {
        return Ok(None);
    }
    let Verification { tests, backup_at_ms } = &app.verification;
    let has_failed = tests.last.as_ref().is_some_and(|test| test.failure.is_some());
    let due_ms = backup_at_ms + if has_failed { RETRY_MS } else { INTERVAL_MS };
    Ok(backups(view, app)?.into_iter().next().filter(|newest| newest.at_ms >= due_ms))
}

/// The cluster runs one test at a time, because each counts on the memory that is free.
fn is_busy(tx: &mut Tx) -> Result<bool> {
    Ok(UnfinishedJob::all(tx, None)?.iter().any(|other| other.template == job::TEMPLATE))
}

async fn start(cx: &ReconcileContext, view: &View, app: &AppRow, backup: &Snapshot) -> Result<()> {
    if is_busy(&mut Tx::new(view.clone()))? {
        return cx.go_on(WAIT_MS, |_| Ok(())).await.map(drop);
    }
    let bytes = backup.parts.iter().map(|part| part.bytes).fold(0, u64::saturating_add);
    let obstacle = if bytes > VERIFIED_BYTES_MAX {
        Some(format!("the backup is larger than {} GiB", VERIFIED_BYTES_MAX >> 30))
    } else {
        room::shortage(&cx.context, view, app, Some(bytes)).await?
    };

    let caller = caller(cx.context.clone(), &app.tenant);
    let build = |tx: &mut Tx| {
        if let Some(why) = &obstacle {
            return skip(tx, &app.key(), why);
        } else if is_busy(tx)? {
            return Ok(tx.enqueue(KIND, &app.key())?);
        }
        let origin = Origin { app: app.clone(), snapshot: backup.clone() };
        match tx.attempt(|tx| job::submit(&caller, tx, origin, Permits::new(), true)) {
            Err(refusal) if refusal.code != Code::Internal => skip(tx, &app.key(), &refusal.detail),
            other => other.map(drop),
        }
    };
    cx.finish(build).await.map(drop)
}

fn skip(tx: &mut Tx, key: &String, why: &str) -> Result<()> {
    let Some(mut app) = tx.get(&APPS, key)? else { return Ok(()) };
    app.verification.tests.skipped = Some(why.to_owned());
    Ok(tx.put(&APPS, key, &app)?)
}

/// Ends a weekly test that crowds its node. `CLONE-4`: removes a clone that its job has left.
async fn watch(cx: &ReconcileContext, view: &View, clone: &AppRow, trial: &Trial) -> Result<()> {
    let jobs = cx.context.service::<Jobs>()?;
    if jobs.get(view, &trial.job)?.is_none_or(|job| job.is_finished()) {
        let remove = |tx: &mut Tx| match tx.get(&APPS, &clone.key())? {
            Some(clone) if clone.lock.is_none() => job::begin_removal(&cx.context, tx, clone),
            _ => Ok(()),
        };
        return cx.go_on(WAIT_MS, remove).await.map(drop);
    }

    let source = scoped(&clone.tenant, clone.original_name());
    let mut shortage = None;
    if trial.is_weekly
        && clone.version == 1
        && let Some(app) = APPS.get(view, &source)?
    {
        shortage = room::shortage(&cx.context, view, &app.value, None).await?;
    }
    let build = |tx: &mut Tx| {
        let Some(why) = &shortage else { return Ok(()) };
        jobs.cancel(tx, &trial.job, preview::SYSTEM)?;
        skip(tx, &source, why)
    };
    cx.go_on(WATCH_MS, build).await.map(drop)
}
