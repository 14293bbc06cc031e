//! The scheduled backups of the cluster's state.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A successful backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SuccessfulBackup {
    /// When the backup was created.
    pub at: String,
    /// The backup's file name, as reported by the replica that wrote it.
    pub file: String,
    /// Its size.
    pub bytes: u64,
    /// The replica that wrote the backup.
    pub replica: u64,
}

/// A failure with no successful backup since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FailedBackup {
    /// When the attempt failed.
    pub at: String,
    /// Why it failed.
    pub error: String,
}

/// The backups of the state that the cluster's backup setting makes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SettingBackups {
    /// The last successful one.
    pub last: Option<SuccessfulBackup>,
    /// The failure since, if any.
    pub failure: Option<FailedBackup>,
    /// Whether the backup that follows a change of the setting has yet to end.
    pub pending: bool,
    /// Whether the store also has backups of another cluster's state.
    pub shared: bool,
}

/// The status of scheduled backups: those of the responding replica's `[backup]`, or else those of the cluster's setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupStatus {
    /// Hours between backups on the responding replica; null if it has no schedule.
    pub every_hours: Option<u32>,
    /// Where backups are written.
    pub target: Option<String>,
    /// The last successful backup.
    pub last: Option<SuccessfulBackup>,
    /// The failure since the last successful backup, if any.
    pub failure: Option<FailedBackup>,
    /// Whether there has been no successful backup for twice the interval.
    pub overdue: bool,
    /// The fingerprint of the responding replica's backup key; null if it has no key.
    pub key_id: Option<String>,
    /// Present while the cluster's backup setting is on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub setting: Option<SettingBackups>,
}
