//! Backs up the state as the cluster's backup setting says. A schedule in `replica.toml` runs beside it.

use std::time::Duration;

use futures::future::BoxFuture;
use palisade_client::chain;
use palisade_contract::{
    Finding, ReconcileContext, Reconciler, Result, Run, Severity, ShardBy, time::rfc3339,
};
use palisade_state::View;
use palisade_volumes::{
    STATE_BACKUP_KIND, StateStore,
    backup_setting::{self, BackupSetting, KEY},
    snapshots::{self, StateBackup},
};

use super::{
    Source,
    location::Location,
    schedule::{RETRY_MS, SCHEDULED, Scheduled, failed_with},
    source::key_from_hex,
};

/// How often to check whether a backup is due. A change of the setting does not wait for that.
const CHECK_EVERY: Duration = Duration::from_secs(60);
const HOUR_MS: u64 = 3_600_000;
/// How many of a schedule's next times are searched for its longest interval.
const TIMES_MAX: usize = 32;

/// The setting, and how its backups of the state have gone.
pub(super) struct Status {
    pub setting: BackupSetting,
    pub row: Scheduled,
}

impl Status {
    /// Nothing while the setting is off.
    pub fn read(view: &View) -> Result<Option<Self>> {
        let Some(setting) = backup_setting::read(view)? else { return Ok(None) };
        let row = SCHEDULED.get(view, &KEY.to_owned())?.map(|row| row.value).unwrap_or_default();
        Ok(Some(Self { setting, row }))
    }

    /// Whether no attempt has ended since the setting was last set.
    pub fn is_pending(&self) -> bool {
        self.row.generation != Some(self.setting.generation)
    }

    /// The longest interval that follows the last backup.
    pub(crate) fn every_hours(&self) -> Result<u32> {
        let (mut at_ms, mut longest_ms) = (self.row.good_at_ms, HOUR_MS);
        for _ in 0..TIMES_MAX {
            let Some(next_ms) = self.setting.cron().next_after(at_ms)? else { break };
            longest_ms = longest_ms.max(next_ms.saturating_sub(at_ms));
            at_ms = next_ms;
        }
        Ok(u32::try_from(longest_ms.div_ceil(HOUR_MS)).unwrap_or(u32::MAX))
    }

    pub(crate) fn is_overdue(&self, wall_ms: u64) -> Result<bool> {
        if self.is_pending() && self.row.failed_ms.is_none() {
            return Ok(false);
        }
        Ok(wall_ms.saturating_sub(self.row.good_at_ms)
            > 2 * HOUR_MS * u64::from(self.every_hours()?))
    }

    fn is_due(&self, wall_ms: u64, rotations: u64) -> Result<bool> {
        let row = &self.row;
        let last_ms = if row.failed_ms.is_some() { row.failed_at_ms } else { row.good_at_ms };
        // The second happens when a clock that was ahead is corrected.
        if self.is_pending() || last_ms > wall_ms + HOUR_MS {
            return Ok(true);
        }
        match row.failed_ms {
            Some(_) if !row.is_kept => Ok(wall_ms >= last_ms + RETRY_MS),
            None if row.rotations < rotations => Ok(true),
            _ => {
                Ok(self.setting.cron().next_after(last_ms)?.is_some_and(|due_ms| due_ms <= wall_ms))
            }
        }
    }

    /// Whether the last backup has the specs that the volumes' backups need.
    fn progress(&self, cluster_ms: u64) -> StateBackup {
        let state_at_ms = self.row.state_at_ms.unwrap_or(self.row.good_at_ms);
        if !self.setting.needs_newer_than(state_at_ms, cluster_ms) {
            StateBackup::Current
        } else if self.row.failed_ms.is_some() && !self.is_pending() {
            StateBackup::Failed(self.row.error.clone())
        } else {
            StateBackup::Pending
        }
    }

    /// Whether a volume's backup makes another one due. A failed attempt has its own retries.
    fn is_behind(&self, cluster_ms: u64) -> bool {
        self.progress(cluster_ms) == StateBackup::Pending
    }

    pub fn finding(&self, wall_ms: u64) -> Result<Option<Finding>> {
        let is_overdue = self.is_overdue(wall_ms)?;
        let problem = match self.row.failed_ms {
            Some(_) => format!("failed: {}", self.row.error),
            None if is_overdue => "is overdue".to_owned(),
            None => return Ok(None),
        };
        let last = match self.row.good_ms {
            Some(_) => format!("the last good one is from {}", rfc3339(self.row.good_at_ms)),
            None => "there is no good one yet".to_owned(),
        };
        Ok(Some(Finding {
            check: "backup.state".to_owned(),
            severity: if is_overdue { Severity::Error } else { Severity::Warning },
            message: format!("the backup of the cluster's state {problem}; {last}"),
            fix: format!(
                "let the replicas write to store {}, then try again with `palisade cluster backups set`",
                self.setting.store
            ),
            count: None,
        }))
    }
}

/// Provides [`snapshots::StateBackups`].
pub(super) struct Progress;

impl snapshots::StateBackups for Progress {
    fn progress(&self, view: &View) -> Result<StateBackup> {
        let status = Status::read(view)?;
        Ok(status.map_or(StateBackup::Current, |status| status.progress(view.clock().wall_ms)))
    }
}

/// Writes a backup when one is due. It has a single key, so only the lease holder runs it.
pub(super) struct StateBackups {
    pub source: Option<Source>,
}

impl StateBackups {
    async fn write(
        &self,
        cx: &ReconcileContext,
        setting: &BackupSetting,
        is_kept: &mut bool,
    ) -> Result<Scheduled> {
        let source =
            self.source.as_ref().ok_or_else(|| failed_with("this process is no replica"))?;
        let context = &cx.context;
        let view = context.store.linearizable().await?;
        let store = StateStore::open(context, &view, setting)?;
        let key =
            key_from_hex(&store.state_key).ok_or_else(|| failed_with("its key is invalid"))?;

        let started = Scheduled {
            good_ms: Some(view.clock().now_ms),
            good_at_ms: context.rt.wall_ms(),
            state_at_ms: Some(view.clock().wall_ms),
            replica: context.store.replica().0,
            rotations: palisade_pki::rotations(&view)?,
            ..Scheduled::default()
        };
        let draft = source.with_key(key).draft(&context.store.status(), view, started.good_at_ms);
        let draft = draft.map_err(|error| failed_with(chain(&error)))?;

        let location = Location {
            url: &store.url,
            region: &store.region,
            access_key_id: &store.access_key_id,
            secret_access_key: &store.secret_access_key,
        };
        let scratch = source.scratch().with_file_name("state.backup");
        let lineage = draft.head.lineage.clone();
        let (file, info) = location.write(draft, scratch, is_kept).await?;
        tracing::info!(file, bytes = info.file_bytes, "a backup of the state was written");

        *is_kept = true;
        let is_shared = location.is_shared(&lineage).await?;
        Ok(Scheduled { file, bytes: info.file_bytes, is_shared, ..started })
    }
}

impl Reconciler for StateBackups {
    fn name(&self) -> &'static str {
        STATE_BACKUP_KIND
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

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let view = cx.view();
            let Some(status) = Status::read(&view)? else { return Ok(Run::Done) };
            let is_due = status.is_due(cx.context.rt.wall_ms(), palisade_pki::rotations(&view)?)?;
            if !is_due && !status.is_behind(view.clock().wall_ms) {
                return Ok(Run::After(CHECK_EVERY));
            }

            let mut is_kept = false;
            let written = self.write(cx, &status.setting, &mut is_kept).await;
            let mut row = status.row.after(cx, written, is_kept);
            row.generation = Some(status.setting.generation);
            cx.commit(|tx| Ok(tx.put(&SCHEDULED, &KEY.to_owned(), &row)?)).await?;
            Ok(Run::After(CHECK_EVERY))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The next backup is due in hour 27.
    fn backed_up_at_noon() -> Status {
        let setting = BackupSetting { schedule: "0 3 * * *".to_owned(), ..Default::default() };
        let row = Scheduled {
            good_ms: Some(1),
            good_at_ms: 12 * HOUR_MS,
            generation: Some(0),
            ..Scheduled::default()
        };
        Status { setting, row }
    }

    #[test]
    fn a_backup_is_due_by_its_schedule_a_rotation_a_corrected_clock_or_a_change() {
        let mut status = backed_up_at_noon();
        for (hour, rotations, wanted) in
            [(26, 0, false), (27, 0, true), (13, 1, true), (2, 0, true)]
        {
            assert_eq!(status.is_due(hour * HOUR_MS, rotations).unwrap(), wanted, "{hour}");
        }
        status.setting.generation += 1;
        assert!(status.is_due(13 * HOUR_MS, 0).unwrap());
    }

    #[test]
    fn a_backup_is_behind_a_needed_change_only_by_the_clusters_clock() {
        let mut status = backed_up_at_noon();
        status.setting.needed_change_ms = Some(13 * HOUR_MS);
        assert!(status.is_behind(14 * HOUR_MS));
        assert!(!status.is_behind(12 * HOUR_MS), "the clock was ahead at that change");

        status.row.state_at_ms = Some(13 * HOUR_MS + 1);
        assert!(!status.is_behind(14 * HOUR_MS), "the replica's own clock is slow");
    }

    #[test]
    fn a_failure_is_reported_and_retried_unless_it_left_a_backup() {
        let mut status = backed_up_at_noon();
        assert!(status.finding(28 * HOUR_MS).unwrap().is_none());
        status.row.failed_ms = Some(2);
        status.row.failed_at_ms = 27 * HOUR_MS;
        assert_eq!(status.finding(28 * HOUR_MS).unwrap().unwrap().severity, Severity::Warning);
        assert_eq!(status.finding(61 * HOUR_MS).unwrap().unwrap().severity, Severity::Error);

        assert!(!status.is_due(27 * HOUR_MS + 1, 0).unwrap());
        assert!(status.is_due(28 * HOUR_MS, 0).unwrap());
        status.row.is_kept = true;
        assert!(!status.is_due(28 * HOUR_MS, 0).unwrap());
    }
}
