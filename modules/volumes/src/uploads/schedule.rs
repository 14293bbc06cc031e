//! Starts the backups of uploads as the cluster's setting says, and records how they end.

use std::time::Duration;

use futures::future::BoxFuture;
use palisade_contract::{Code, Context, ReconcileContext, Reconciler, Result, Run, ShardBy};
use palisade_jobs::{Edge, JobRecord, JobRequest, JobState, Jobs, StepSpec};
use palisade_state::{Tx, View};
use palisade_uploads::{Inventory, UsedUpload};
use palisade_workloads::backup_setting::{self, BackupSetting, KEY};

use super::{
    UPLOAD_BACKUPS, UploadBackups, key,
    prune::{BACKUPS_KEPT, PRUNE},
    subject,
    transfer::{self, Item, SAVE},
};

const KIND: &str = "backup.uploads";
const CHECK_EVERY: Duration = Duration::from_secs(60);
const RETRY_MS: u64 = 3_600_000;
/// The most tenants whose jobs one check starts.
const STARTED_MAX: usize = 20;

fn is_scheduled_between(setting: &BackupSetting, after_ms: u64, until_ms: u64) -> Result<bool> {
    Ok(setting.cron().next_after(after_ms)?.is_some_and(|due_ms| due_ms <= until_ms))
}

impl UploadBackups {
    fn is_due(&self, setting: &BackupSetting, wall_ms: u64) -> Result<bool> {
        let is_retry = !self.error.is_empty() && wall_ms >= self.started_at_ms + RETRY_MS;
        let was_clock_ahead = self.started_at_ms > wall_ms + RETRY_MS;
        let is_scheduled = is_scheduled_between(setting, self.started_at_ms, wall_ms)?;
        let is_needed = setting.needs_newer_than(self.started_at_ms, wall_ms);
        Ok(self.job.is_none() && (is_retry || was_clock_ahead || is_scheduled || is_needed))
    }

    /// Records the outcome of the job, if that has ended.
    fn follow(&mut self, cx: &Context, tx: &mut Tx, setting: &BackupSetting) -> Result<()> {
        let Some(id) = &self.job else { return Ok(()) };
        self.error = match cx.service::<Jobs>()?.get(tx.view(), id)? {
            Some(job) if !job.is_finished() => return Ok(()),
            Some(job) if job.state == JobState::Cancelled => format!("job {id} was cancelled"),
            Some(job) => job.error,
            None => format!("the outcome of job {id} is unknown"),
        };
        self.job = None;

        let last_ms = self.good_at_ms.last().copied().unwrap_or(0);
        if self.error.is_empty() && is_scheduled_between(setting, last_ms, self.started_at_ms)? {
            self.good_at_ms.push(self.started_at_ms);
            self.good_at_ms.drain(..self.good_at_ms.len().saturating_sub(BACKUPS_KEPT));
        }
        Ok(tx.put(&UPLOAD_BACKUPS, &key(&self.tenant), self)?)
    }
}

/// A row for each tenant that has uploads or has had them, unless it is being deleted.
pub(super) fn tenants(cx: &Context, tx: &mut Tx) -> Result<Vec<UploadBackups>> {
    let mut rows = Vec::from_iter(tx.scan(&UPLOAD_BACKUPS, b"")?.into_iter().map(|(_, row)| row));
    for (tenant, oldest_ms) in cx.service::<Inventory>()?.tenants(tx.view())? {
        if rows.iter().all(|row| row.tenant != tenant) {
            rows.push(UploadBackups { tenant, started_at_ms: oldest_ms, ..Default::default() });
        }
    }

    let mut open = Vec::new();
    for row in rows {
        match cx.ports.tenant_open(tx, &row.tenant) {
            Ok(()) => open.push(row),
            Err(error) if matches!(error.code, Code::InvalidState | Code::NotFound) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(open)
}

fn request(tenant: &str, used: &[UsedUpload]) -> Result<JobRequest> {
    let own = used.iter().filter(|upload| upload.id.tenant() == tenant);
    let items = Vec::from_iter(own.map(|upload| Item {
        id: upload.id.clone(),
        name: upload.name.clone(),
        is_optional: upload.is_past,
    }));

    let mut steps = transfer::steps("save", SAVE, &items);
    let prune = StepSpec::new("prune", PRUNE);
    steps.push(steps.iter().fold(prune, |prune, save| prune.after(save.id(), Edge::AfterOk)));

    let mut request =
        JobRequest::new("backup-uploads", &subject(tenant), super::in_turn(tenant, steps))?;
    tenant.clone_into(&mut request.tenant);
    request.wake = vec![(KIND.to_owned(), KEY.to_owned())];
    Ok(request)
}

/// Starts a job for each of these tenants. `by` is empty for the control plane.
pub(super) fn start(
    cx: &Context,
    tx: &mut Tx,
    tenants: Vec<UploadBackups>,
    by: &str,
) -> Result<Vec<JobRecord>> {
    let used = cx.service::<Inventory>()?.used(tx.view())?;
    let mut jobs = Vec::new();
    for mut row in tenants {
        let mut request = request(&row.tenant, &used)?;
        by.clone_into(&mut request.created_by);
        let job = cx.service::<Jobs>()?.submit(cx, tx, request)?;

        row.job = Some(job.id.clone());
        row.started_at_ms = tx.view().clock().wall_ms;
        tx.put(&UPLOAD_BACKUPS, &key(&row.tenant), &row)?;
        jobs.push(job);
    }
    Ok(jobs)
}

fn check(cx: &Context, tx: &mut Tx, setting: &BackupSetting) -> Result<()> {
    let mut due = Vec::new();
    for mut row in tenants(cx, tx)? {
        row.follow(cx, tx, setting)?;
        if row.is_due(setting, tx.view().clock().wall_ms)? {
            due.push(row);
        }
    }

    due.sort_by_key(|row| row.started_at_ms);
    due.truncate(STARTED_MAX);
    if !due.is_empty() {
        start(cx, tx, due, "")?;
    }
    Ok(())
}

/// The setting has changed.
pub(crate) fn wake(tx: &mut Tx) -> Result<()> {
    Ok(tx.enqueue(KIND, KEY)?)
}

/// See the module documentation.
pub(crate) struct Schedule;

impl Reconciler for Schedule {
    fn name(&self) -> &'static str {
        KIND
    }

    fn acts_outside(&self) -> bool {
        true
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::None
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        Ok(Vec::from_iter(backup_setting::read(view)?.map(|_| KEY.to_owned())))
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let Some(setting) = backup_setting::read(&cx.view())? else { return Ok(Run::Done) };
            cx.commit(|tx| check(&cx.context, tx, &setting)).await?;
            Ok(Run::After(CHECK_EVERY))
        })
    }
}
