//! What backups, restores and moves record about a volume.
//!
//! Each of them fills a new volume, and then swaps names. A volume that no instance is to get has a `~` in its name.

use palisade_contract::{Context, InstanceId, NodeId, Result, node::Node};
pub use palisade_node_config::volumes::Backup;
use palisade_node_config::{
    Capability,
    volume_names::{self, Role},
    volumes::Pool,
};
use palisade_state::{Tx, View};
use serde::{Deserialize, Serialize};

use crate::{disks::Disk, volumes::VolumeRow};

/// The reconciler that tidies up after jobs, and starts scheduled backups. Its keys are volume ids.
pub const UPKEEP_KIND: &str = "volumes.upkeep";

/// A backup is late this long after it was due.
const LATE_AFTER_MS: u64 = 3_600_000;

/// A part of a [`VolumeRow`]. Times are wall-clock milliseconds unless they say otherwise.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Upkeep {
    /// The job that works on it. There is at most one.
    pub job: Option<String>,
    /// What that job is doing.
    pub progress: String,
    /// The bytes that its current pass has handled.
    pub progress_bytes: u64,
    /// Why the last job failed.
    pub failure: String,
    /// No new instance or task may get it.
    pub is_frozen: bool,
    /// Its job is still filling it. If the job ends first, it is deleted.
    pub is_incomplete: bool,
    /// When it is deleted, in logical and in wall-clock milliseconds.
    pub expires_ms: Option<(u64, u64)>,
    /// The version of its workload for whose placement a move was started.
    pub moved_for: Option<u64>,
    /// Its size when it was last measured.
    pub bytes: Option<u64>,
    /// The snapshot that its job has taken or restored.
    pub snapshot: Option<Backup>,
    /// Its newest backup.
    pub last_backup: Option<Backup>,
    /// The cron expression and time zone from which the following times come; empty without a schedule.
    pub schedule: String,
    /// The store that the schedule names.
    pub store: Option<String>,
    /// When the schedule starts the next backup.
    pub next_backup_ms: Option<u64>,
    /// The first scheduled time after its newest backup.
    pub backup_due_ms: Option<u64>,
    /// The lineage of the volume or backup that it was filled from. See [`VolumeRow::lineage`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub lineage: String,
    /// What a copy shares with those that were backed up or replaced at the same moment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moment: Option<String>,
    /// A node reported it, the records lacked it or its data, and nothing has used it since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_found: bool,
    /// Its node has reported that its directory is gone, or in the trash.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_missing: bool,
    /// No node has reported its directory since the cluster was restored.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unconfirmed: bool,
    /// Its directory and its name disagree on whether it is the copy that instances get.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_contested: bool,
    /// The newest description of its directory, while that is gone or has gone back in time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<Box<Disk>>,
    /// It began empty although other data has had its name, and no user has confirmed that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_predecessor: bool,
    /// When another copy last took its place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_ms: Option<u64>,
    /// Why it may lack the newest data, then `; ` and what the user can do. No instance starts with it meanwhile.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub conflict: String,
    /// The instances that must be replaced, because it turned up on another node than they were to run on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub displaced: Vec<InstanceId>,
    /// Present for [`Storage::Paired`]. Only the limits change once it has a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
    /// Set for [`Storage::Instant`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_instant: bool,
    /// Its job is a move to another kind of [`Storage`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_converting: bool,
    /// Why such a move has failed. Each try stops the instances, so only a user starts the next.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub conversion_failure: String,
    /// For an image's `VOLUME`: the instance that had it first. Only its successors get it. Without one, any instance of
    /// its name does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_holder: Option<InstanceId>,
    /// Its directory only links to a volume of the node's container engine.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_linked: bool,
}

/// The limits of a volume that fails over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Failover {
    /// The size up to which its file grows. Without one, only the node's disk limits it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_bytes_max: Option<u64>,
    /// A standby that may lag by more is not promoted without the user.
    pub lag_ms_max: u64,
}

impl Default for Failover {
    fn default() -> Self {
        Self { size_bytes_max: None, lag_ms_max: 60_000 }
    }
}

/// How a node keeps a volume. Only a move to a new volume changes the kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Storage {
    /// In a directory. Snapshots are copies.
    #[default]
    Plain,
    /// In a pool that also keeps its snapshots.
    Instant,
    /// In a pool with a standby. Snapshots are copied out of it.
    Paired(Failover),
}

impl Storage {
    /// The kind of a directory that a node reports.
    #[must_use]
    pub fn of_disk(disk: &Disk) -> Self {
        match (disk.is_pool, disk.is_instant) {
            (false, _) => Self::Plain,
            (true, true) => Self::Instant,
            (true, false) => Self::Paired(Failover::default()),
        }
    }

    /// What an agent needs for it.
    #[must_use]
    pub fn capability(self) -> Option<Capability> {
        match self {
            Self::Plain => None,
            Self::Instant => Some(Capability::InstantSnapshots),
            Self::Paired(_) => Some(Capability::Failover),
        }
    }

    /// Whether a node can keep a volume this way.
    #[must_use]
    pub fn suits(self, node: &Node) -> bool {
        self.capability().is_none_or(|capability| node.supports(capability))
    }

    /// What a new volume gets on a node. If that cannot keep it this way, it is plain until it is converted.
    #[must_use]
    pub fn on(self, node: &Node) -> Self {
        if self.suits(node) { self } else { Self::Plain }
    }

    /// Its limits, if it fails over.
    #[must_use]
    pub fn failover(self) -> Option<Failover> {
        match self {
            Self::Paired(limits) => Some(limits),
            Self::Plain | Self::Instant => None,
        }
    }
}

impl Upkeep {
    /// Whether it is still open which copy instances get.
    #[must_use]
    pub fn is_in_conflict(&self) -> bool {
        self.is_contested || !self.conflict.is_empty()
    }

    /// Makes the record, not the directory, decide which copy instances get.
    pub fn end_conflict(&mut self) {
        (self.is_found, self.is_contested, self.conflict) = (false, false, String::new());
        self.lost = None;
        self.has_predecessor = false;
    }

    /// Whether its directory is older than its node has reported before.
    #[must_use]
    pub fn has_gone_back(&self) -> bool {
        self.lost.is_some() && !self.is_missing
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether a scheduled backup is overdue.
    #[must_use]
    pub fn is_backup_late(&self, wall_ms: u64) -> bool {
        self.backup_due_ms.is_some_and(|due_ms| wall_ms > due_ms + LATE_AFTER_MS)
    }
}

impl VolumeRow {
    /// Whether it is a copy, or was replaced by one.
    #[must_use]
    pub fn is_aside(&self) -> bool {
        volume_names::is_aside(&self.name)
    }

    /// Identifies its data through moves and restores. A new volume of the same name has another lineage.
    #[must_use]
    pub fn lineage(&self) -> &str {
        match self.upkeep.lineage.as_str() {
            "" => self.id.get(self.id.len().saturating_sub(10)..).unwrap_or(&self.id),
            inherited => inherited,
        }
    }

    /// How its node keeps it.
    #[must_use]
    pub fn storage(&self) -> Storage {
        match self.upkeep.failover {
            Some(limits) => Storage::Paired(limits),
            None if self.upkeep.is_instant => Storage::Instant,
            None => Storage::Plain,
        }
    }

    /// Sets that. Once it has a directory, the kind must stay the same.
    pub fn set_storage(&mut self, storage: Storage) {
        self.upkeep.failover = storage.failover();
        self.upkeep.is_instant = storage == Storage::Instant;
    }

    /// The file system in which an agent creates its directory, unless it is plain.
    #[must_use]
    pub fn pool(&self) -> Option<Pool> {
        match self.storage() {
            Storage::Plain => None,
            Storage::Instant => Some(Pool::INSTANT),
            Storage::Paired(limits) => Some(Pool::new(limits.size_bytes_max)),
        }
    }

    /// Whether its directory is of this kind. The limits of a pair do not matter.
    #[must_use]
    pub fn is_kept_as(&self, wanted: Storage) -> bool {
        std::mem::discriminant(&self.storage()) == std::mem::discriminant(&wanted)
    }

    /// A standby does not, nor does a copy that a move has left to expire, or a link that nobody has asked for.
    #[must_use]
    pub fn counts_against_quota(&self) -> bool {
        self.deletion.is_none()
            && self.upkeep.expires_ms.is_none()
            && !self.is_standby()
            && !self.upkeep.is_linked
    }

    /// The name under which instances would get it.
    #[must_use]
    pub fn plain_name(&self) -> &str {
        volume_names::plain_name(&self.name)
    }

    /// Whether it has the data at a `VOLUME` of an image.
    #[must_use]
    pub fn is_of_image(&self) -> bool {
        volume_names::image_path(&self.name).is_some()
    }

    /// What it is for.
    #[must_use]
    pub fn role(&self) -> Role {
        Role::of(&self.name)
    }

    /// Gives it a role, and so a name such as `db-1.data~old-3x9f2k`.
    pub fn set_role(&mut self, role: Role) {
        self.name = role.name(&self.name, self.id_tail());
    }

    /// As [`Self::set_role`], with the role's suffix.
    pub fn set_aside(&mut self, why: &str) {
        self.name = volume_names::with_suffix(&self.name, &format!("{why}-{}", self.id_tail()));
    }

    fn id_tail(&self) -> &str {
        self.id.get(self.id.len().saturating_sub(6)..).unwrap_or_default()
    }
}

/// The jobs of the volumes module, for the module that owns the volumes.
pub trait VolumeJobs: Send + Sync {
    /// The names of a tenant's volumes that are known to have backups, also if they were deleted.
    ///
    /// # Errors
    /// A record cannot be read.
    fn backed_up(&self, _view: &View, _tenant: &str) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Looks for data that a new, empty volume would stand in for. `mounted` are all volumes of its instance.
    ///
    /// # Errors
    /// A record cannot be read or written.
    fn check_new(
        &self,
        _cx: &Context,
        _tx: &mut Tx,
        _new: &VolumeRow,
        _mounted: &[VolumeRow],
    ) -> Result<()> {
        Ok(())
    }

    /// Says where the earlier data of a volume that began empty is, if there is any, and how to get it back.
    ///
    /// # Errors
    /// A record cannot be read.
    fn empty_notice(
        &self,
        _cx: &Context,
        _view: &View,
        _volume: &VolumeRow,
    ) -> Result<Option<String>> {
        Ok(None)
    }

    /// Starts to move a volume, and those that must stay with it, to a node. A conversion can name their own node.
    ///
    /// # Errors
    /// It cannot move there.
    fn start_move(&self, cx: &Context, tx: &mut Tx, volume: &VolumeRow, to: &NodeId) -> Result<()>;

    /// Checks that backups can go to the store of this name, or to a default one.
    ///
    /// # Errors
    /// There is no such store.
    fn check_store(&self, view: &View, store: Option<&str>) -> Result<()>;
}
