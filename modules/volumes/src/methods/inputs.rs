//! The inputs of the methods.

use palisade_contract::{Check, Problems};
use palisade_workloads::spec::BackupConsistency;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::claims::VOLUMES_MAX;

const KEEP_SECONDS_MAX: u64 = 30 * 24 * 3600;
const PATH_BYTES_MAX: usize = 1024;

/// Input of `volumes.move`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct MoveVolume {
    /// Its id or name. The volumes that are mounted together with it move too.
    pub volume: String,
    /// The tenant that it must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The id or name of the new node. Default: that of its standby, or else one that can take its instances.
    #[serde(default)]
    pub to: Option<String>,
    /// How long the source is kept once its instances are healthy on the new node, up to 30 days. Default: 86400.
    #[serde(default)]
    #[schemars(range(min = 0, max = KEEP_SECONDS_MAX))]
    pub keep_seconds: Option<u64>,
}

/// Input of `volumes.promote`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct PromoteVolume {
    /// Its id or name. The volumes that are mounted together with it fail over too.
    pub volume: String,
    /// The tenant that it must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// More volumes whose standbys take over in the same job. A planned switch takes only one.
    #[serde(default)]
    pub with: Vec<String>,
    /// Promote the standby whatever writes it lacks. If the volume's node is lost, make sure first that it is off.
    #[serde(default)]
    pub force: bool,
}

/// Input of `volumes.backup`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct BackUpVolume {
    /// Its id or name.
    pub volume: String,
    /// The tenant that it must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// More volumes of its node, to back up at the same moment.
    #[serde(default)]
    pub with: Vec<String>,
    /// The store's name. Default: that of its workload's `backup`, or else the default one.
    #[serde(default)]
    pub store: Option<String>,
    /// What keeps the files consistent. Default: that of its workload's `backup`, or else `stop`.
    #[serde(default)]
    pub consistency: Option<BackupConsistency>,
    /// Create the repository if it has gone from the store, which is otherwise an error.
    #[serde(default)]
    pub new_repository: bool,
    /// Before and after the backup, destroy those that `keep` does not select, also in the trash. It needs
    /// `compute:cluster:purge-data`.
    #[serde(default)]
    pub purge: bool,
}

/// Input of `volumes.backups`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListVolumeBackups {
    /// The volume's name. It need not exist any more.
    pub volume: String,
    /// Its tenant.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// Input of `volumes.findBackups`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct FindVolumeBackups {
    /// The volume's name. It need not exist.
    pub volume: String,
    /// Its tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The store's name. Default: the one with the last backup, or else the default one.
    #[serde(default)]
    pub store: Option<String>,
    /// Do not forget known backups that are newer than all in the store. A restore then still refuses that store.
    #[serde(default)]
    pub keep_newer: bool,
}

/// Input of `volumes.restore`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct RestoreVolume {
    /// The name of the volume that was backed up. It need not exist.
    pub volume: String,
    /// Its tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// More volumes, to restore on the same node, from the same moment if they belong to one app or were backed up together.
    #[serde(default)]
    pub with: Vec<String>,
    /// The backup's id. Default: the newest that is not doubtful, preferring this cluster's and a volume with files.
    #[serde(default)]
    pub backup: Option<String>,
    /// The store's name. Default: the one with the last backup, or else the default one.
    #[serde(default)]
    pub store: Option<String>,
    /// The name of the volume that it is for, if that is another.
    #[serde(default)]
    pub into: Option<String>,
    /// The node's id or name. Default: the volume's if that is connected, or else one that can take its instances.
    #[serde(default)]
    pub node: Option<String>,
    /// Restore only the named volumes, without those that were backed up together with them.
    #[serde(default)]
    pub only: bool,
    /// Give the restored volume to the instances. The earlier one is kept.
    #[serde(default)]
    pub switch: bool,
    /// Restore the volumes as parts of an app: from its newest whole backup, each on its own node, with one switch.
    #[serde(default)]
    pub together: bool,
}

/// Input of `volumes.switch`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct SwitchVolume {
    /// The id or name of a copy, such as `db-1.data~restored-3x9f2k`.
    pub volume: String,
    /// The tenant that it must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// More copies, to switch to at the same moment.
    #[serde(default)]
    pub with: Vec<String>,
    /// Switch although copies of the instances' other volumes from the same moment are not named.
    #[serde(default)]
    pub only: bool,
}

/// Input of `volumes.undelete`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct UndeleteVolume {
    /// Its id, or its name if no other deleted volume has that.
    pub volume: String,
    /// The tenant that it must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// Input of `volumes.import`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ImportVolume {
    /// The name of the volume that the files are for. It need not exist.
    pub volume: String,
    /// Its tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The node's id or name. Default: the volume's if that is connected, or else one that can take its instances.
    #[serde(default)]
    pub node: Option<String>,
    /// Give the new volume to the instances. The earlier one is kept.
    #[serde(default)]
    pub switch: bool,
}

/// Input of `volumes.send`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct SendVolume {
    /// As in `volumes.import`.
    pub volume: String,
    /// Its tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// The id of the job that `volumes.import` returned.
    pub job: String,
}

/// Input of `volumes.export`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ExportVolume {
    /// Its id or name.
    pub volume: String,
    /// The tenant that it must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
    /// A file or directory in it. Default: all of it.
    #[serde(default)]
    pub path: String,
    /// The id of a snapshot of its app, to read in place of its present files.
    #[serde(default)]
    pub snapshot: Option<String>,
    /// Read the files while a service changes them. By default, the service is paused for a temporary snapshot.
    #[serde(default)]
    pub live: bool,
}

/// Such a name becomes a part of a repository's path.
fn check_name(problems: &mut Problems, at: String, name: &str) {
    let is_part = |part: &str| {
        !part.is_empty()
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    if name.len() > 255 || !name.contains(['.', '_']) || !name.split('.').all(is_part) {
        problems.add(at, "must be a volume's name, such as db-1.data or shop_uploads, or its id");
    }
}

fn check_with(problems: &mut Problems, at: &str, first: &String, with: &[String]) {
    if with.len() >= VOLUMES_MAX
        || with
            .iter()
            .enumerate()
            .any(|(index, name)| name == first || with[..index].contains(name))
    {
        problems.add(
            format!("{at}/with"),
            format!("must be fewer than {VOLUMES_MAX} other volumes, each named once"),
        );
    }
}

impl Check for MoveVolume {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.keep_seconds.is_some_and(|seconds| seconds > KEEP_SECONDS_MAX) {
            problems.add(format!("{at}/keepSeconds"), "must be at most 30 days");
        }
    }
}

impl Check for BackUpVolume {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_with(problems, at, &self.volume, &self.with);
    }
}

impl Check for SwitchVolume {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_with(problems, at, &self.volume, &self.with);
    }
}

impl Check for ListVolumeBackups {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_name(problems, format!("{at}/volume"), &self.volume);
    }
}

impl Check for FindVolumeBackups {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_name(problems, format!("{at}/volume"), &self.volume);
    }
}

impl Check for ImportVolume {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_name(problems, format!("{at}/volume"), &self.volume);
    }
}

impl Check for RestoreVolume {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_name(problems, format!("{at}/volume"), &self.volume);
        check_with(problems, at, &self.volume, &self.with);
        for (position, name) in self.with.iter().enumerate().take(VOLUMES_MAX) {
            check_name(problems, format!("{at}/with/{position}"), name);
        }
        if let Some(name) = &self.into {
            check_name(problems, format!("{at}/into"), name);
        }

        if !self.with.is_empty() && (self.into.is_some() || self.backup.is_some()) {
            problems.add(format!("{at}/with"), "cannot be used with backup or into; restore each volume, then switch to all at once");
        }

        if self.together && (!self.switch || self.into.is_some() || self.backup.is_some()) {
            problems.add(
                format!("{at}/together"),
                "needs switch, and cannot be used with backup or into",
            );
        }

        let is_id = |id: &String| {
            (8..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        if !self.backup.as_ref().is_none_or(is_id) {
            problems
                .add(format!("{at}/backup"), "must be an id that `palisade volume backups` shows");
        }
    }
}

impl Check for PromoteVolume {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_with(problems, at, &self.volume, &self.with);
    }
}
impl Check for SendVolume {}
impl Check for UndeleteVolume {}

impl Check for ExportVolume {
    fn check(&self, at: &str, problems: &mut Problems) {
        if self.path.len() > PATH_BYTES_MAX
            || self.path.contains('\0')
            || self.path.split('/').any(|part| part == "..")
        {
            problems.add(
                format!("{at}/path"),
                format!(
                    "must be a path in the volume of up to {PATH_BYTES_MAX} bytes, without `..`"
                ),
            );
        }
    }
}
