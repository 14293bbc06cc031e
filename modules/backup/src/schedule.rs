//! Scheduled backups: one replica at a time writes one when it is due, and keeps the newest few.
//!
//! # Invariants
//! - `SCHED-1` An older backup is removed only after a newer one was written and verified. Only files named like this
//!   lineage's scheduled backups are ever removed.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use futures::future::BoxFuture;
use palisade_client::{chain, edge};
use palisade_contract::{
    Code, Context, Error, Finding, Periodic, ReconcileContext, Reconciler, Result, Run, Severity,
    ShardBy,
    api::{BackupStatus, FailedBackup, SettingBackups, SuccessfulBackup},
    time::rfc3339,
};
use palisade_raft::backup::Info;
use palisade_state::{Table, View};
use serde::{Deserialize, Serialize};

use super::{Source, s3, setting::Status, source::Draft};
use crate::config::{BackupConfig, S3Config};

/// How often to check whether a backup is due.
const LOOK_EVERY: Duration = Duration::from_secs(30);
/// The retry delay after a failure, in logical milliseconds.
pub(super) const RETRY_MS: u64 = 5 * 60 * 1000;
/// For how long after the last attempt a missing schedule is a warning, in logical milliseconds.
const MISSED_MS: u64 = 30 * 24 * 3_600_000;
const KEY: &str = "scheduled";
/// What the names of backups end with.
pub(super) const END: &str = ".backup";

/// The last success and failure of scheduled backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Scheduled {
    /// The time of the last successful backup, in logical milliseconds.
    pub good_ms: Option<u64>,
    /// Its wall-clock time.
    #[serde(default)]
    pub good_at_ms: u64,
    /// The wall clock of the state that it holds, if it followed the cluster's backup setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_at_ms: Option<u64>,
    /// The file, as the replica that wrote it names it.
    #[serde(default)]
    pub file: String,
    /// Its length.
    #[serde(default)]
    pub bytes: u64,
    /// The replica.
    #[serde(default)]
    pub replica: u64,
    /// The number of CA rotations before it.
    #[serde(default)]
    pub rotations: u64,
    /// Logical milliseconds of the last failure, when no good one followed.
    pub failed_ms: Option<u64>,
    /// The failure's wall-clock time, for display.
    #[serde(default)]
    pub failed_at_ms: u64,
    /// Why it failed.
    #[serde(default)]
    pub error: String,
    /// That attempt left a backup in the bucket. Retries would fill the bucket, and later push out older backups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_kept: bool,
    /// The generation of the cluster's backup setting that the last attempt followed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u64>,
    /// The setting's store had backups of another cluster at the last success.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_shared: bool,
}

impl Scheduled {
    /// The row after an attempt.
    pub fn after(self, cx: &ReconcileContext, written: Result<Self>, is_kept: bool) -> Self {
        written.unwrap_or_else(|error| {
            tracing::warn!(%error, "a scheduled backup failed");
            Self {
                failed_ms: Some(cx.view().clock().now_ms),
                failed_at_ms: cx.context.rt.wall_ms(),
                error: error.to_string(),
                is_kept,
                ..self
            }
        })
    }

    fn last(&self) -> Option<SuccessfulBackup> {
        self.good_ms.map(|_| SuccessfulBackup {
            at: rfc3339(self.good_at_ms),
            file: self.file.clone(),
            bytes: self.bytes,
            replica: self.replica,
        })
    }

    fn failure(&self) -> Option<FailedBackup> {
        self.failed_ms
            .map(|_| FailedBackup { at: rfc3339(self.failed_at_ms), error: self.error.clone() })
    }

    /// The logical time, plus the time that the cluster has been off since the last backup.
    fn with_downtime(&self, now_ms: u64, wall_ms: u64) -> u64 {
        let age_ms = wall_ms.saturating_sub(self.good_at_ms);
        self.good_ms.map_or(now_ms, |good| now_ms.max(good.saturating_add(age_ms)))
    }

    /// Whether the last backup went to this bucket and prefix.
    fn is_in(&self, bucket: &S3Config) -> bool {
        self.file.strip_prefix(&s3::target(bucket)).is_some_and(|name| !name.contains('/'))
    }

    /// Without the last backup if that is too old by the wall clock, has a CA that agents no longer trust, or is not in
    /// the configured bucket.
    fn without_outdated(&self, wall_ms: u64, rotations: u64, config: &BackupConfig) -> Self {
        let is_current = wall_ms.saturating_sub(self.good_at_ms) < every_ms(config)
            && self.rotations >= rotations
            && config.s3.as_ref().is_none_or(|bucket| self.is_in(bucket));
        Self { good_ms: self.good_ms.filter(|_| is_current), ..self.clone() }
    }
}

pub(super) static SCHEDULED: Table<String, Scheduled> = Table::new("backups", &[]);

fn every_ms(config: &BackupConfig) -> u64 {
    u64::from(config.every_hours) * 3_600_000
}

/// Whether a backup is due. A failed one is retried only after a delay.
fn is_due(row: &Scheduled, now_ms: u64, config: &BackupConfig) -> bool {
    let is_old = row.good_ms.is_none_or(|good| now_ms.saturating_sub(good) >= every_ms(config));
    let delay_ms = if row.is_kept { every_ms(config) } else { RETRY_MS };
    is_old && row.failed_ms.is_none_or(|failed| now_ms.saturating_sub(failed) >= delay_ms)
}

/// `<lineage>-<time>.backup`, so that names sort by time.
pub(super) fn file_name(lineage: &str, created_ms: u64) -> String {
    let created = i64::try_from(created_ms).unwrap_or(i64::MAX);
    let time = jiff::Timestamp::from_millisecond(created).unwrap_or_default();
    format!("{lineage}-{}{END}", time.strftime("%Y%m%dT%H%M%S%3fZ"))
}

/// Whether this is the name of a scheduled backup of this lineage.
pub(super) fn is_scheduled(name: &str, lineage: &str, end: &str) -> bool {
    let time = name.strip_prefix(lineage).and_then(|rest| rest.strip_suffix(end));
    time.and_then(|time| time.strip_prefix('-')).is_some_and(|time| {
        time.ends_with('Z') && time.chars().all(|c| c.is_ascii_digit() || "TZ".contains(c))
    })
}

/// The backups of a lineage in a directory, oldest first.
pub(super) fn listed(directory: &Path, lineage: &str, end: &str) -> io::Result<Vec<PathBuf>> {
    let mut found = vec![];
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let name = name.to_string_lossy();
        if is_scheduled(&name, lineage, end) {
            found.push(directory.join(name.as_ref()));
        }
    }
    found.sort();
    Ok(found)
}

/// An error whose text reaches operators. An internal error would hide it.
pub(super) fn failed_with(text: impl Into<String>) -> Error {
    Error::new(Code::ProviderError, text)
}

/// Writes a backup, then deletes all but the newest `keep`.
pub(super) fn write_one(directory: &Path, keep: u32, draft: Draft) -> Result<(PathBuf, Info)> {
    let failed = |what: &str, error: &io::Error| {
        failed_with(format!("cannot {what} {}: {}", directory.display(), chain(error)))
    };
    let series = draft.series().map_err(|error| failed_with(chain(&error)))?;
    fs::create_dir_all(directory).map_err(|error| failed("create", &error))?;
    let left = listed(directory, &series, &format!("{END}.part"));
    for part in left.map_err(|error| failed("list", &error))? {
        // A partial file from an interrupted backup.
        let _ = fs::remove_file(part);
    }
    let path = directory.join(file_name(&series, draft.head.created_ms));
    let info = draft.write(&path).map_err(|error| failed_with(chain(&error)))?;
    let mut all = listed(directory, &series, END).map_err(|error| failed("list", &error))?;
    // Later names were given by a clock that was ahead, and must not displace newer backups.
    all.retain(|other| *other <= path);
    let surplus = all.len().saturating_sub(usize::try_from(keep).unwrap_or(usize::MAX));
    for old in all.iter().take(surplus).filter(|old| **old != path) {
        fs::remove_file(old).map_err(|error| failed("remove an old backup in", &error))?;
    }
    Ok((path, info))
}

/// Writes a backup when one is due. It has a single key, so only the lease holder runs it.
pub(super) struct Schedule {
    pub source: Source,
    pub config: BackupConfig,
}

impl Schedule {
    /// Writes a backup to the configured destination, and returns its name there. It sets
    /// [`Scheduled::is_kept`].
    async fn put(&self, draft: Draft, is_kept: &mut bool) -> Result<(String, Info)> {
        let keep = self.config.keep;
        if let Some(config) = &self.config.s3 {
            let scratch = self.source.scratch();
            let written = s3::write_one(config, keep, scratch, draft).await;
            *is_kept = matches!(written, Err(s3::S3Error::Kept { .. }));
            return written.map_err(|error| failed_with(chain(&error)));
        }
        let directory = self.config.directory.clone().unwrap_or_default();
        let work = edge::blocking(move || write_one(&directory, keep, draft)).await;
        let panicked = || failed_with("the backup writer thread panicked");
        let (path, info) = work.ok_or_else(panicked)??;
        Ok((path.display().to_string(), info))
    }

    async fn write(&self, cx: &ReconcileContext, is_kept: &mut bool) -> Result<Scheduled> {
        let store = &cx.context.store;
        let view = store.linearizable().await?;
        let (now_ms, created_ms) = (view.clock().now_ms, cx.context.rt.wall_ms());
        let rotations = palisade_pki::rotations(&view)?;
        let draft = self.source.draft(&store.status(), view, created_ms);
        let draft = draft.map_err(|error| failed_with(chain(&error)))?;
        let (file, info) = self.put(draft, is_kept).await?;
        tracing::info!(file, bytes = info.file_bytes, "a scheduled backup was written");
        Ok(Scheduled {
            good_ms: Some(now_ms),
            good_at_ms: created_ms,
            file,
            bytes: info.file_bytes,
            replica: store.replica().0,
            rotations,
            ..Scheduled::default()
        })
    }
}

impl Reconciler for Schedule {
    fn name(&self) -> &'static str {
        "backup.scheduled"
    }

    fn acts_outside(&self) -> bool {
        true
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::None
    }

    fn periodic(&self) -> Vec<Periodic> {
        vec![Periodic { key: KEY.to_owned(), every: LOOK_EVERY }]
    }

    fn keys(&self, _view: &View) -> Result<Vec<String>> {
        Ok(vec![KEY.to_owned()])
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let view = cx.view();
            let before = read(&view)?;
            let (wall_ms, rotations) = (cx.context.rt.wall_ms(), palisade_pki::rotations(&view)?);
            let current = before.without_outdated(wall_ms, rotations, &self.config);
            if !is_due(&current, view.clock().now_ms, &self.config) {
                return Ok(Run::Done);
            }
            let mut is_kept = false;
            let written = self.write(cx, &mut is_kept).await;
            let after = before.after(cx, written, is_kept);
            cx.finish(|tx| Ok(tx.put(&SCHEDULED, &KEY.to_owned(), &after)?)).await?;
            Ok(Run::Done)
        })
    }
}

pub(super) fn read(view: &View) -> Result<Scheduled> {
    Ok(SCHEDULED.get(view, &KEY.to_owned())?.map(|row| row.value).unwrap_or_default())
}

/// The status of scheduled backups, for the API.
pub(super) fn backed(
    view: &View,
    wall_ms: u64,
    config: Option<&BackupConfig>,
) -> Result<BackupStatus> {
    let status = Status::read(view)?;
    let setting = status.as_ref().map(|status| SettingBackups {
        last: status.row.last(),
        failure: status.row.failure(),
        pending: status.is_pending(),
        shared: status.row.is_shared,
    });
    if let (None, Some(status)) = (config, status) {
        return Ok(BackupStatus {
            key_id: None,
            every_hours: Some(status.every_hours()?),
            target: Some(format!("store {}", status.setting.store)),
            overdue: status.is_overdue(wall_ms)?,
            last: status.row.last(),
            failure: status.row.failure(),
            setting,
        });
    }

    let row = read(view)?;
    let now_ms = row.with_downtime(view.clock().now_ms, wall_ms);
    Ok(BackupStatus {
        key_id: None,
        every_hours: config.map(|config| config.every_hours),
        target: config.map(target),
        overdue: config.is_some_and(|config| is_overdue(&row, now_ms, config)),
        last: row.last(),
        failure: row.failure(),
        setting,
    })
}

fn target(config: &BackupConfig) -> String {
    match &config.s3 {
        Some(config) => s3::target(config),
        None => config.directory.as_deref().unwrap_or(Path::new("")).display().to_string(),
    }
}

fn is_overdue(row: &Scheduled, now_ms: u64, config: &BackupConfig) -> bool {
    let age_ms = row.good_ms.map_or(now_ms, |good| now_ms.saturating_sub(good));
    age_ms > every_ms(config) * 2
}

/// The schedule's findings for `doctor`.
pub(super) fn findings(
    cx: &Context,
    view: &View,
    config: Option<&BackupConfig>,
) -> Result<Vec<Finding>> {
    let (row, now_ms) = (read(view)?, view.clock().now_ms);
    let status = Status::read(view)?;
    let mut findings = Vec::from_iter(match config {
        Some(config) => judged(&row, row.with_downtime(now_ms, cx.rt.wall_ms()), config),
        None if status.is_some() => None,
        None => unscheduled(&row, now_ms, cx.store.replica().0).or_else(|| {
            let has_copies = cx.store.status().members.len() > 1;
            Some(missing(if has_copies { Severity::Info } else { Severity::Warning }))
        }),
    });
    if let Some(status) = status {
        findings.extend(status.finding(cx.rt.wall_ms())?);
    }
    Ok(findings)
}

/// The finding for a state that no schedule backs up.
pub(super) fn missing(severity: Severity) -> Finding {
    Finding {
        check: "backup.none".to_owned(),
        severity,
        message: "the cluster's state, with its specs and secrets, has no scheduled backup"
            .to_owned(),
        fix: "run `palisade cluster backups set URL`".to_owned(),
        count: None,
    }
}

/// A replica that was joined or restored starts without the settings of the others.
fn unscheduled(row: &Scheduled, now_ms: u64, replica: u64) -> Option<Finding> {
    let is_recent = now_ms.saturating_sub(row.good_ms.max(row.failed_ms)?) < MISSED_MS;
    let at = rfc3339(row.good_at_ms.max(row.failed_at_ms));
    Some(Finding {
        check: "backup.unscheduled".to_owned(),
        severity: if is_recent { Severity::Warning } else { Severity::Info },
        message: format!("replica {replica} has no backup schedule, but the cluster had one at {at}"),
        fix: "add [backup] to its replica.toml, check its [audit] and [api] too, and restart it; if you removed the \
              schedule on purpose, this warning ends after 30 days".to_owned(),
        count: None,
    })
}

fn judged(row: &Scheduled, now_ms: u64, config: &BackupConfig) -> Option<Finding> {
    let age_ms = row.good_ms.map(|good| now_ms.saturating_sub(good));
    let finding = |severity, message: String, fix: &str| Finding {
        check: "backup.scheduled".to_owned(),
        severity,
        message,
        fix: fix.to_owned(),
        count: None,
    };
    let fix = "check that the directory or bucket of [backup] in replica.toml is writable and has free space, and see the \
     replica's log; meanwhile, back up manually with `palisade cluster backup FILE`";
    let last = match age_ms {
        Some(age) => {
            format!("the last successful backup is {} h old ({})", age / 3_600_000, row.file)
        }
        None => "there is no successful backup yet".to_owned(),
    };
    if is_overdue(row, now_ms, config) {
        let why = if row.error.is_empty() { String::new() } else { format!(": {}", row.error) };
        let message = format!("{last}, and one is due every {} h{why}", config.every_hours);
        return Some(finding(Severity::Error, message, fix));
    }
    if row.failed_ms.is_some() {
        let message = format!("the last scheduled backup failed: {}; {last}", row.error);
        return Some(finding(Severity::Warning, message, fix));
    }
    row.good_ms.map(|_| finding(Severity::Info, last, "nothing"))
}

#[cfg(test)]
mod tests {
    use palisade_state::Store as _;

    use super::*;

    const HOUR: u64 = 3_600_000;

    fn config(directory: &Path) -> BackupConfig {
        let directory = Some(directory.to_owned());
        BackupConfig { directory, s3: None, every_hours: 24, keep: 2 }
    }

    #[test]
    fn a_backup_is_due_after_its_interval_and_a_retry_is_delayed() {
        let config = config(Path::new("/x"));
        let good = |ms| Scheduled { good_ms: Some(ms), ..Scheduled::default() };
        assert!(is_due(&Scheduled::default(), 0, &config), "the first one is");
        assert!(!is_due(&good(HOUR), 24 * HOUR, &config));
        assert!(is_due(&good(HOUR), 25 * HOUR, &config));
        let failed = Scheduled { failed_ms: Some(25 * HOUR), ..good(HOUR) };
        assert!(!is_due(&failed, 25 * HOUR + 1, &config));
        assert!(is_due(&failed, 25 * HOUR + RETRY_MS, &config));
        let kept = Scheduled { is_kept: true, ..failed };
        assert!(!is_due(&kept, 48 * HOUR, &config) && is_due(&kept, 49 * HOUR, &config));
    }

    #[test]
    fn doctor_reports_failed_and_overdue_backups() {
        let config = config(Path::new("/x"));
        let severity = |row: &Scheduled, now| judged(row, now, &config).map(|found| found.severity);
        let good = Scheduled { good_ms: Some(HOUR), ..Scheduled::default() };
        assert_eq!(severity(&Scheduled::default(), HOUR), None);
        assert_eq!(severity(&Scheduled::default(), 49 * HOUR), Some(Severity::Error));
        assert_eq!(severity(&good, 49 * HOUR), Some(Severity::Info));
        assert_eq!(severity(&good, 50 * HOUR), Some(Severity::Error));
        let failed = Scheduled { failed_ms: Some(3 * HOUR), error: "no room".into(), ..good };
        assert_eq!(severity(&failed, 4 * HOUR), Some(Severity::Warning));
        let said = judged(&failed, 60 * HOUR, &config).unwrap().message;
        assert!(said.contains("no room") && said.contains("59 h"), "{said}");
    }

    #[test]
    fn the_status_shows_the_last_success_and_any_later_failure() {
        let store = palisade_state::memory::MemoryStore::default();
        let config = config(Path::new("/x"));
        let nothing = backed(&store.view(), 0, None).unwrap();
        assert_eq!((nothing.every_hours, nothing.last, nothing.failure), (None, None, None));
        let row = Scheduled {
            good_ms: Some(HOUR),
            good_at_ms: 1_700_000_000_000,
            file: "/x/a.backup".into(),
            failed_ms: Some(2 * HOUR),
            failed_at_ms: 1_700_000_100_000,
            error: "no room".into(),
            ..Scheduled::default()
        };
        let mut tx = palisade_state::Tx::new(store.view());
        tx.put(&SCHEDULED, &KEY.to_owned(), &row).unwrap();
        let proposed = store.propose(tx.build().unwrap().into());
        futures::executor::block_on(proposed).unwrap();
        let told = backed(&store.view(), 0, Some(&config)).unwrap();
        assert_eq!(told.last.unwrap().at, "2023-11-14T22:13:20.000Z");
        assert_eq!(told.failure.unwrap().error, "no room");
        assert!(!told.overdue && is_overdue(&row, 50 * HOUR, &config));
    }

    #[test]
    fn only_scheduled_backups_of_this_lineage_are_listed() {
        let dir = tempfile::tempdir().unwrap();
        let (old, new) =
            (file_name("ln_a", 1_700_000_000_000), file_name("ln_a", 1_700_000_001_000));
        let others = ["ln_a.backup", "ln_a-mine.backup", "precious", &file_name("ln_b", 1)];
        for name in others.into_iter().chain([new.as_str(), old.as_str()]) {
            fs::write(dir.path().join(name), b"x").unwrap();
        }
        let found = listed(dir.path(), "ln_a", END).unwrap();
        assert_eq!(found, [dir.path().join(old), dir.path().join(new)], "SCHED-1");
    }

    #[test]
    fn a_new_bucket_or_prefix_is_tried_at_once() {
        let file = "s3://backups/prod/a.backup".to_owned();
        let row = Scheduled { good_ms: Some(1), file, ..Scheduled::default() };
        for (bucket, prefix, wanted) in
            [("backups", "prod/", false), ("backups", "", true), ("other", "prod/", true)]
        {
            let s3 =
                format!("endpoint = 'https://s3.test'\nbucket = '{bucket}'\nprefix = '{prefix}'");
            let s3 = Some(toml::from_str(&s3).unwrap());
            let config = BackupConfig { directory: None, s3, every_hours: 24, keep: 2 };
            assert_eq!(is_due(&row.without_outdated(0, 0, &config), 2, &config), wanted);
        }
    }

    #[test]
    fn downtime_and_a_ca_rotation_make_a_backup_due() {
        let config = config(Path::new("/x"));
        let row = Scheduled { good_ms: Some(1), good_at_ms: 100 * HOUR, ..Scheduled::default() };
        let due = |row: &Scheduled, hour, rotations| {
            is_due(&row.without_outdated(hour * HOUR, rotations, &config), 2, &config)
        };
        assert!(!due(&row, 123, 0) && !due(&row, 0, 0));
        assert!(due(&row, 124, 0) && due(&row, 100, 1));
        let found = judged(&row, row.with_downtime(2, 580 * HOUR), &config).unwrap();
        assert!(found.severity == Severity::Error && found.message.contains("480 h old"));
        assert!(!due(&Scheduled { failed_ms: Some(2), ..row }, 580, 1), "a retry still waits");
    }
}
