//! What the control plane asks agents to do with the data of volumes. `docs/internals/volumes.md` describes the design.

use std::{
    collections::BTreeMap,
    fmt::{self, Write},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::snapshots::{Capture, Captured};
pub use crate::volume_names::{from_docker_name, is_docker_name};

/// The command that starts or follows some work. Its payload is an [`Order`], and its result a [`Report`].
pub const WORK_COMMAND: &str = "volume.work";

/// The command that measures volumes. Its payload is `{"after": ID}`, and its result `{"bytes": {ID: N}}` for the next
/// [`MEASURED_MAX`] volumes of the node.
pub const MEASURE_COMMAND: &str = "volume.measure";
/// See [`MEASURE_COMMAND`].
pub const MEASURED_MAX: usize = 200;

/// The repository of a tenant's built images and sent files, beside those of its volumes. No volume can have this name:
/// a shared one has no dot, and an instance's name has no underscore.
pub const UPLOADS_REPOSITORY: &str = "_palisade.uploads";

/// What the name of the repository with an app's manifests begins with. The app's name follows.
pub const MANIFESTS_PREFIX: &str = "_palisade.app.";

/// The most backups in a [`Report`]. They are the newest.
pub const LISTED_MAX: usize = 100;
/// The most ids in [`Report::trashed`]. A backup every five minutes drops fewer while they wait.
pub const TRASHED_MAX: usize = 600;

/// An agent stops any work that no order has followed for this long.
pub const WORK_LEASE: Duration = Duration::from_secs(600);
/// It stops work that [locks a repository](Work::locks_repository) after this long.
pub const LOCK_LEASE: Duration = Duration::from_secs(90);

/// What the owner of a store must set up at its provider, judging by the store's URL.
#[must_use]
pub fn provider_warning(url: &str) -> Option<&'static str> {
    let location = url.strip_prefix("s3:")?;
    let location = location.split_once("://").map_or(location, |(_, rest)| rest);
    let host = location.split(['/', ':']).next()?.to_ascii_lowercase();

    host.ends_with(".backblazeb2.com").then_some(
        "by default, Backblaze B2 only hides deleted backups, so the bucket keeps growing; in its lifecycle \
         settings, choose \"Keep only the last version of the file\"",
    )
}

/// Starts some work unless it is under way, and waits a while for its end.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Order {
    /// Names the work, in letters, digits and hyphens. All orders that follow it have the same id.
    pub id: String,
    /// The command's key, with which the agent asks a replica for its source or its store.
    pub key: String,
    /// The job that it is part of.
    pub job: String,
    /// The job's tenant.
    pub tenant: String,
    /// How long to wait.
    pub wait_ms: u64,
    /// The work.
    pub work: Work,
    /// The volume that a copy or a restore fills gets a pool.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<Pool>,
}

/// Asks for a new volume that is a btrfs file system in a file of its own. It needs [`crate::Capability::Failover`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Pool {
    /// How large the file may grow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_bytes_max: Option<u64>,
    /// The volume's snapshots stay in it. This needs [`crate::Capability::InstantSnapshots`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_instant: bool,
}

impl Pool {
    /// The smallest size.
    pub const SIZE_BYTES_MIN: u64 = 256 << 20;
    /// A pool for instant snapshots. It has no limit, because that would count its snapshots too.
    pub const INSTANT: Self = Self { size_bytes_max: None, is_instant: true };
    /// More than a program writes to the page cache before its pool has grown.
    const SPARE_BYTES_MIN: u64 = 1 << 30;
    const SPARE_BYTES_MAX: u64 = 8 << 30;

    /// A pool with this limit.
    #[must_use]
    pub fn new(size_bytes_max: Option<u64>) -> Self {
        Self { size_bytes_max, is_instant: false }
    }

    /// The size that a pool takes for so much data. It grows again when half of the spare space is used.
    #[must_use]
    pub fn size_for(bytes: u64) -> u64 {
        bytes.saturating_add((bytes / 2).clamp(Self::SPARE_BYTES_MIN, Self::SPARE_BYTES_MAX))
    }
}

/// Work on volumes. `volume` and `source` are ids, and `name` is the volume's name, which also names its repository.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "camelCase", rename_all_fields = "camelCase")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Work {
    /// Stops the work whose id is this order's without its first character.
    #[default]
    Cancel,
    /// One pass from a volume of another node. During the last, nothing may run with the source.
    Copy { volume: String, source: String, is_last: bool, is_trusted: bool },
    /// Follows a [`Transfer::Receive`].
    Receive,
    /// One snapshot of each volume, by id and name. It does not count as a backup yet.
    Snapshot { store: String, volumes: Vec<(String, String)>, consistency: Consistency },
    /// Checks the repository, and marks a snapshot as a backup. It reads the new data, or all of it.
    Verify { store: String, name: String, backup: Backup, reads_all: bool },
    /// Deletes this cluster's unfinished snapshots, and the backups that no rule keeps. Without rules, it keeps all.
    Prune { store: String, name: String, keep: Vec<(String, u32)> },
    /// Lists the backups.
    List { store: String, name: String },
    /// Fills a new volume from the backup that [`Backup::choose`] returns for `backup`. The report ends with that one.
    /// Before it are the newest of each other lineage, and a newer doubtful or empty one.
    Restore { store: String, name: String, backup: Option<String>, volume: String },
    /// Takes a volume out of the trash.
    Undelete { volume: String },
    /// Lists some of the store's repositories, of all tenants: those whose paths come after `after`.
    Survey { store: String, after: String },
    /// Fails if the store's candidate password does not open all its repositories, or it should have some and has none.
    TryPassword { store: String },
    /// Looks for the `expected` backups, and writes, reads and deletes a small object. `expected` maps a
    /// [`Repository::path`] to the id of a backup, or to nothing for any.
    CheckStore { store: String, expected: BTreeMap<String, Option<String>> },
    /// One stage of a capture.
    Capture(Capture),
    /// Fills a new volume from a snapshot of `source`, which is on the same node. Without a snapshot, it reads `source`
    /// itself, with which nothing may run.
    Fill { volume: String, source: String, snapshot: Option<String> },
    /// Deletes these snapshots of all the node's volumes. That ends their captures and pauses, if any are under way.
    Discard { snapshots: Vec<String> },
    /// Notes that these snapshots are in the trash, so that they go first for space.
    Trash { snapshots: Vec<String> },
    /// Adds the tenant's uploads with these digests to its [`UPLOADS_REPOSITORY`], unless they are there.
    SaveUploads { store: String, digests: Vec<String> },
    /// Notes which of this cluster's saved uploads are no longer `needed`, and deletes those of which that was noted before
    /// `before_ms`. Each entry of `needed` is the start of a digest's hexadecimal part.
    PruneUploads { store: String, needed: Vec<String>, before_ms: u64 },
    /// Brings saved uploads back to the node.
    RestoreUploads { store: String, digests: Vec<String> },
    /// As `Prune`, but only among the backups that `like` can push out (`VOL-9`), and it keeps those with the ids in
    /// `spared`. It deletes unused data only if a prune is due, or `is_thorough`.
    // Commands that 0.4.0 and 0.5.0 queued have the other name, and lack the last four fields.
    #[serde(alias = "pruneLineage")]
    Expire {
        store: String,
        name: String,
        keep: Vec<(String, u32)>,
        like: Backup,
        #[serde(default)]
        spared: Vec<String>,
        #[serde(default)]
        is_thorough: bool,
        /// An admin has asked for it, so it also prunes a store that has no space left.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_purge: bool,
        /// The ids of the backups whose time in the trash is over. It deletes no others, unless this is absent.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        due: Option<Vec<String>>,
    },
    /// Saves [`StoreAccess::manifest`], and deletes this cluster's manifests of the app whose backups have all gone. `parts`
    /// has the id of each volume's backup in this store.
    SaveManifest {
        store: String,
        app: String,
        snapshot: String,
        at_ms: u64,
        parts: BTreeMap<String, String>,
    },
    /// Sends a replica the newest matching manifest of a cluster's app whose backups all exist. It writes nothing.
    ReadManifest {
        store: String,
        app: String,
        cluster: String,
        snapshot: Option<String>,
        until_ms: Option<u64>,
    },
    /// Reports the sizes in [`Report::captured`].
    ImportProject(crate::compose::Import),
    /// Starts the containers that this job's `ImportProject` has stopped, with their restart policies.
    ResumeProject,
    /// Sets aside what this job's `ImportProject` has copied, and reports [`Report::undo_script`].
    RetireProject(crate::compose::Import),
    /// Deletes one of this cluster's backups, and lists those that are left. `is_purge` is as in `Expire`.
    DeleteBackup {
        store: String,
        name: String,
        backup: String,
        #[serde(default)]
        is_purge: bool,
    },
}

impl Work {
    /// Whether restic locks a repository for it.
    #[must_use]
    pub fn locks_repository(&self) -> bool {
        matches!(
            self,
            Self::Snapshot { .. }
                | Self::Verify { .. }
                | Self::Prune { .. }
                | Self::SaveUploads { .. }
                | Self::Expire { .. }
                | Self::DeleteBackup { .. }
                | Self::SaveManifest { .. }
                | Self::PruneUploads { .. }
        )
    }
}

/// What keeps the files of a snapshot consistent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "camelCase", rename_all_fields = "camelCase")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Consistency {
    /// Nothing.
    #[default]
    Live,
    /// Nothing runs with the volumes.
    Stopped,
    /// Two commands in an instance. An empty one is skipped.
    Commands { instance: String, before: Vec<String>, after: Vec<String>, timeout_ms: u64 },
    /// One btrfs snapshot of the whole group. Each volume must have a [`Pool`].
    Snapshot,
    /// The files come from a finished [`Capture`].
    Captured { snapshot: String },
}

/// A backup of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Backup {
    /// The first eight digits of its restic snapshot's id.
    pub id: String,
    /// Wall-clock milliseconds.
    pub at_ms: u64,
    /// The size of its files.
    pub bytes: u64,
    /// The space that its files took, if that is less, as with sparse files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// `pause`, `stop`, `commands`, `snapshot` or `live`.
    pub consistency: String,
    /// Another cluster made it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_foreign: bool,
    /// Tells apart the volumes that have had the same name. Empty in a backup of release 0.3.0.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub lineage: String,
    /// The id and the number of the backups that were taken together, if there were several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<(String, usize)>,
    /// It has less consistency than its workload asks for, as when `before` did not run.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_doubtful: bool,
    /// The volume had no files.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_empty: bool,
    /// How many of the volumes that were taken together had no files, if any had none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub empty_count: Option<usize>,
    /// The cluster's epoch, if the cluster had been restored or recovered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// No spec had rules for it, so those of the cluster's backup setting may delete it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_of_setting: bool,
}

const GROUP_PREFIX: &str = "group=";

impl Backup {
    /// What asks [`Backup::choose`] for a backup that was taken together with this one.
    #[must_use]
    pub fn group_selector(&self) -> Option<String> {
        self.group.as_ref().map(|(id, _)| format!("{GROUP_PREFIX}{id}"))
    }

    /// The backup to restore, of a list with the newest first. `wanted` is an id, or a group to prefer.
    ///
    /// By default it takes the newest lineage, preferring those that have files and then this cluster's. Of that lineage
    /// it takes the newest backup that is neither empty nor doubtful, if there is one. An empty one of a group is not
    /// skipped, because the other volumes would go back in time with it.
    #[must_use]
    pub fn choose<'a>(all: &'a [Self], wanted: Option<&str>) -> Option<&'a Self> {
        if let Some(id) = wanted.filter(|wanted| !wanted.starts_with(GROUP_PREFIX)) {
            return all.iter().find(|one| id.starts_with(&one.id));
        }
        let of_group =
            wanted.and_then(|_| all.iter().find(|one| one.group_selector().as_deref() == wanted));
        let has_files =
            |of: &Self| all.iter().any(|one| one.lineage == of.lineage && !one.is_empty);
        let newest = all.iter().min_by_key(|one| (!has_files(one), one.is_foreign))?;
        let alike = all
            .iter()
            .filter(|one| (&one.lineage, one.is_foreign) == (&newest.lineage, newest.is_foreign));
        of_group.or(alike.min_by_key(|one| (one.is_empty && one.group.is_none(), one.is_doubtful)))
    }
}

/// How far some work has come.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// It has succeeded.
    pub is_done: bool,
    /// The bytes that it has handled.
    pub bytes: u64,
    /// The files that it has handled, while it is not done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<u64>,
    /// The source of a copy has never been used, so there is nothing to copy.
    pub is_unused: bool,
    /// The snapshots that it made, verified or restored, or the backups that it listed, the newest first.
    pub backups: Vec<Backup>,
    /// The repositories of a survey, in order. There are none after the last.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub repositories: Vec<Repository>,
    /// The store still has snapshots that a prune has deleted, or the object of a check.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unpruned: bool,
    /// The paths of the repositories in which a check did not find the expected backup, or the digests of the uploads that
    /// neither the node nor the store has.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lacking: Vec<String>,
    /// The path of the node's script that gives a Compose project its data back.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub undo_script: String,
    /// What a capture has kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub captured: Option<Captured>,
    /// The ids of the backups that are only left because they were spared.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expired: Vec<String>,
    /// After [`Work::Expire`], the ids of the oldest backups that are only left because they were not due.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trashed: Option<Vec<String>>,
    /// The store has older backups than those in `backups`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_cut: bool,
}

/// The backups of one volume's name in a store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Repository {
    /// `<tenant's directory>/<volume's name>`.
    pub path: String,
    /// How many backups it has.
    pub count: usize,
    /// The backup that a restore would choose.
    pub chosen: Option<Backup>,
    /// Why it cannot be read, if it cannot.
    pub error: String,
}

/// How an agent reaches one tenant's part of a store. It has secrets, so it travels only in a tunnel.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StoreAccess {
    /// The store's location, as restic takes it.
    pub url: String,
    /// The tenant's directory in it.
    pub directory: String,
    /// Variables for restic.
    pub env: Vec<(String, String)>,
    /// How long restic may go without progress.
    pub timeout_seconds: u64,
    /// The volumes of this work that are known to have backups there, so their repositories must exist.
    pub known: Vec<String>,
    /// For the host name of each lost or removed node, the seconds until it has certainly stopped its restic processes.
    /// The number is negative if that time has passed.
    pub fenced_in_seconds: BTreeMap<String, i64>,
    /// What follows the lineage in the host name of a rebuilt cluster's snapshots.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster_suffix: String,
    /// What [`Work::SaveManifest`] saves.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub manifest: String,
}

const TRANSFER_PREFIX: &str = "volume-";

/// What an agent does on a tunnel. Its text takes the place of the instance's id in the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "camelCase", rename_all_fields = "camelCase")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Transfer {
    /// It sends one pass of a move. See [`Work::Copy`].
    Pass { volume: String, is_used: bool, is_last: bool },
    /// It sends a path of a volume to a user. With `is_of_one_moment`, it captures the path first if an instance runs with
    /// the volume.
    Export {
        volume: String,
        path: String,
        #[serde(default)]
        is_of_one_moment: bool,
    },
    /// It fills a new volume with a user's files, as the work with this id.
    Receive { volume: String, work: String, is_trusted: bool },
    /// It compares a volume with the listing of a directory. `seed` is the digest in its specs, or empty.
    Compare { volume: String, tenant: String, seed: String },
    /// As `Receive`, for a volume with a pool.
    ReceiveIntoPool { volume: String, work: String, is_trusted: bool, pool: Pool },
    /// As `Export`, from a snapshot of the volume.
    ExportSnapshot { volume: String, snapshot: String, path: String },
    /// It exchanges files between a volume and the user's directory that it stands for. `seed` is as in `Compare`.
    Exchange { volume: String, tenant: String, seed: String, may_write: bool },
    /// The same for the read-only copies that a task mounts.
    ExchangeCopies { task: String, may_write: bool },
}

impl Transfer {
    /// Reads what `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let digits = text.strip_prefix(TRANSFER_PREFIX)?;
        let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        let json: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect::<Option<_>>()?;
        serde_json::from_slice(&json).ok()
    }
}

/// JSON in hexadecimal, which is safe in a URL.
impl fmt::Display for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = TRANSFER_PREFIX.to_owned();
        for byte in serde_json::to_vec(self).map_err(|_| fmt::Error)? {
            write!(text, "{byte:02x}")?;
        }
        f.write_str(&text)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_queued_prune_of_a_lineage_is_read_as_an_expiry() {
        let like = Backup::default();
        let queued =
            json!({"kind": "pruneLineage", "store": "s", "name": "v", "keep": [], "like": like});
        let work = serde_json::from_value(queued).unwrap();
        assert!(matches!(work, Work::Expire { spared, .. } if spared.is_empty()));
    }

    #[test]
    fn a_restore_prefers_files_then_this_cluster_then_a_backup_without_doubt() {
        let all: Vec<Backup> = serde_json::from_value(json!([
            {"id": "namesake", "lineage": "b", "isEmpty": true},
            {"id": "foreign", "lineage": "a", "isForeign": true},
            {"id": "doubtful", "lineage": "a", "isDoubtful": true},
            {"id": "emptied", "lineage": "a", "isEmpty": true},
            {"id": "old", "lineage": "a", "group": ["g", 2]},
        ]))
        .unwrap();
        let chosen =
            |count, wanted| Backup::choose(&all[..count], wanted).map(|one| one.id.as_str());
        for (count, id) in (1..).zip(["namesake", "foreign", "doubtful", "doubtful", "old"]) {
            assert_eq!(chosen(count, None), Some(id));
        }
        assert_eq!(chosen(5, Some("namesake")), Some("namesake"));
        assert_eq!(chosen(5, Some("group=g")), Some("old"));
        assert_eq!(chosen(5, Some("group=other")), Some("old"));
        assert_eq!(chosen(5, Some("unknown")), None);
    }
}
