//! The record of the cluster's backup setting. The volumes module writes it.

use palisade_contract::Result;
use palisade_state::{Table, View};
use serde::{Deserialize, Serialize};

use crate::{
    records::WORKLOADS,
    spec::{BackupConsistency, Cron, Retention, WorkloadSpec},
};

/// Its only row has the key [`KEY`].
pub const SETTING: Table<String, BackupSetting> = Table::new("backup_setting", &[]);
/// See [`SETTING`].
pub const KEY: &str = "cluster";
/// The size of the largest backup that is tested each week.
pub const VERIFIED_BYTES_MAX: u64 = 5 << 30;

/// When and where the cluster backs up its state, and each volume whose spec does not say otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupSetting {
    /// The row stays while the setting is off, so that the recovery file is still good when it is turned on again.
    pub is_on: bool,
    /// The store's name.
    pub store: String,
    /// A cron expression.
    pub schedule: String,
    /// Its time zone, unless that is UTC.
    pub time_zone: Option<String>,
    /// The state's revision when it was last set. Each time makes a backup of the state due.
    pub generation: u64,
    /// The store's URL in the recovery file.
    pub saved_url: String,
    /// The id of the store's access key in the recovery file.
    pub saved_access_key_id: String,
    /// What keeps the files of a backup consistent. A setting from before 0.6.0 has none, which means `stop`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consistency: Option<BackupConsistency>,
    /// Each week, a clone tests the backup of each small app.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub verifies: bool,
    /// When a spec had last changed, as of the newest backup of a volume outside the schedule. A rebuild needs that spec
    /// to use the backup. In wall-clock milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub needed_change_ms: Option<u64>,
}

impl BackupSetting {
    /// Its schedule.
    #[must_use]
    pub fn cron(&self) -> Cron<'_> {
        Cron::new(&self.schedule, self.time_zone.as_deref())
    }

    /// Whether a backup of the state or of uploads that began at `began_ms` is too old for the volumes' backups. A change
    /// from a clock that was ahead does not count before its time, because no backup could be newer.
    #[must_use]
    pub fn needs_newer_than(&self, began_ms: u64, wall_ms: u64) -> bool {
        self.needed_change_ms.is_some_and(|change_ms| began_ms <= change_ms && change_ms <= wall_ms)
    }
}

/// When a workload's spec last changed, in wall-clock milliseconds.
///
/// # Errors
/// A record cannot be read.
pub fn last_change_ms(view: &View) -> Result<Option<u64>> {
    Ok(WORKLOADS.all(view)?.iter().map(|(_, row)| row.value.updated_at_ms).max())
}

/// The setting, if it is on.
///
/// # Errors
/// Its record cannot be read.
pub fn read(view: &View) -> Result<Option<BackupSetting>> {
    let row = SETTING.get(view, &KEY.to_owned())?;
    Ok(row.map(|row| row.value).filter(|setting| setting.is_on))
}

/// Writes into a spec what its `backup` leaves to the cluster's setting, so that a plan shows it and only a deploy changes
/// it. The schedule and the store are looked up for each backup.
pub(crate) fn inherit(view: &View, spec: &mut WorkloadSpec) -> Result<()> {
    let Some(backup) = &mut spec.backup else { return Ok(()) };
    // A spec that opts out has no reason to change.
    if !backup.is_enabled() {
        backup.consistency.get_or_insert(BackupConsistency::Stop);
        backup.keep = backup.keep.map(|own| own.or(Retention::of([0; 5])));
        return Ok(());
    }

    backup.keep = backup.keep.map(|own| own.or(Retention::OF_CLUSTER));
    let Some(setting) = read(view)? else {
        backup.consistency.get_or_insert(BackupConsistency::Pause);
        return Ok(());
    };
    backup.consistency.get_or_insert(setting.consistency.unwrap_or_default());
    if backup.schedule.is_some() && backup.time_zone.is_none() {
        backup.time_zone = setting.time_zone;
    }
    Ok(())
}
