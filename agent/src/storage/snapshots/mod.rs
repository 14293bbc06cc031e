//! Lists, opens and deletes the snapshots of this node's volumes. All functions block.
//!
//! ```text
//! volumes/<id>/snapshots/<snapshot>/data           the files, with the volume's notes beside them
//! volumes/<id>/snapshots/<snapshot>/stamps         which version of each file it has
//! volumes/<id>/snapshots/<snapshot>/snapshot.json  a `Record`
//! volumes/<id>/snapshots/<snapshot>/trashed        an empty file, written when it entered the trash
//! volumes/<id>/snapshots/<snapshot>.new            one that is being captured
//! volumes/<id>/snapshots/<snapshot>.old            one that is being deleted
//! volumes/<id>/dropped-snapshots.json              those that the agent deleted on its own
//! volumes/<id>/pool/snapshot-<snapshot>            the files of one that is [`pooled`], which has only its record above
//! ```

mod capture;
mod forecast;
mod pooled;
mod space;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, UNIX_EPOCH},
};

pub(crate) use capture::{Capturer, Capturing};
pub(crate) use forecast::Forecast;
use palisade_mirror::local::Stamps;
use palisade_node_config::snapshots::{Capture, Captured, DROPPED_MAX, is_id};
use serde::{Deserialize, Serialize};

use super::{
    Disks,
    disks::PREFIX,
    pools::{MOUNT_POINT, SNAPSHOT},
    trash,
};
use crate::system::{
    files::{read_json, write_json},
    if_found, lock, now_ms,
};

const SNAPSHOTS: &str = "snapshots";
pub(super) const STAMPS: &str = "stamps";
const RECORD: &str = "snapshot.json";
const TRASHED: &str = "trashed";
const DROPPED: &str = "dropped-snapshots.json";
const UNFINISHED: &str = "new";
const DELETED: &str = "old";
/// A restore fills its volumes in turn, and may be at another node for this long.
const RESTORE_GAP_MS: u64 = 10 * 60_000;

/// What one volume knows about its part of a snapshot.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Record {
    pub at_ms: u64,
    pub pause_ms: u64,
    pub bytes: u64,
    /// What its files would take if they were not shared.
    pub disk_bytes: u64,
    /// This and the next are as in its [`Capture`].
    pub is_manual: bool,
    pub spared: Vec<String>,
    /// Present while its files are in the volume's pool. A file that changed after this time, in wall-clock milliseconds,
    /// may have changed again without getting a new time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pooled_settled_ms: Option<u64>,
    /// `bytes` is only a lower bound.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unmeasured: bool,
}

/// What the agent is doing with snapshots.
#[derive(Default)]
pub(super) struct Uses {
    /// The snapshot of each [`Pin`]. Also held while a snapshot is renamed for its deletion.
    pinned: Mutex<Vec<String>>,
    /// Those that were discarded while they were pinned.
    discarded: Mutex<BTreeSet<String>>,
    /// When each snapshot last filled a volume, in wall-clock milliseconds.
    restored_ms: Mutex<BTreeMap<String, u64>>,
    /// Held while files are deleted.
    deleting: Mutex<()>,
    /// Held while snapshots are copied out of pools.
    copying: Mutex<()>,
}

/// Keeps a snapshot of all its volumes from being deleted, whether it is finished or not.
pub(crate) struct Pin {
    uses: Arc<Uses>,
    snapshot: String,
}

impl Pin {
    /// Keeps the agent from deleting the snapshot on its own for a while. The space that one volume of a restore takes must
    /// not cost it the others.
    pub(crate) fn note_restored(&self) {
        let mut restored_ms = lock(&self.uses.restored_ms);
        restored_ms.retain(|_, at_ms| at_ms.abs_diff(now_ms()) < RESTORE_GAP_MS);
        restored_ms.insert(self.snapshot.clone(), now_ms());
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut pinned = lock(&self.uses.pinned);
        if let Some(position) = pinned.iter().position(|id| *id == self.snapshot) {
            pinned.swap_remove(position);
        }
    }
}

/// One volume's part of a finished snapshot.
pub(crate) struct Part {
    volume: String,
    snapshot: String,
    /// It has the record.
    entry: PathBuf,
    /// It has `data` and the notes.
    pub dir: PathBuf,
    record: Record,
}

impl Part {
    fn new(volume: String, snapshot: String, entry: PathBuf, record: Record) -> Self {
        let mut dir = entry.clone();
        if record.pooled_settled_ms.is_some() {
            let home = entry.ancestors().nth(2).unwrap_or(&entry);
            dir = home.join(MOUNT_POINT).join(format!("{SNAPSHOT}{snapshot}"));
        }
        Self { volume, snapshot, entry, dir, record }
    }

    /// Whether its files are a subvolume of the pool. If not, they are a copy on the node's own file system.
    pub(super) fn is_pooled(&self) -> bool {
        self.record.pooled_settled_ms.is_some()
    }

    fn is_trashed(&self) -> bool {
        self.entry.join(TRASHED).exists()
    }

    pub(crate) fn stamps(&self) -> io::Result<Stamps> {
        match self.record.pooled_settled_ms {
            Some(ms) => {
                Stamps::of_snapshot(&self.dir.join("data"), UNIX_EPOCH + Duration::from_millis(ms))
            }
            None => Stamps::decode(&fs::read(self.dir.join(STAMPS))?),
        }
    }

    /// The stamps of one of the [`copies`]. A damaged snapshot must not prevent new ones, so it counts as empty.
    pub(super) fn copied_stamps(&self) -> Stamps {
        self.stamps().unwrap_or_else(|error| {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot read a snapshot's stamps");
            Stamps::default()
        })
    }
}

/// The parts that take space on the node's own file system, and can share files with each other.
fn copies(parts: &[Part]) -> impl DoubleEndedIterator<Item = &Part> {
    parts.iter().filter(|part| !part.is_pooled())
}

/// The copy with which a volume's next one shares its unchanged files.
fn last_copy<'a>(parts: &'a [Part], volume: &str) -> Option<&'a Part> {
    copies(parts).rfind(|part| part.volume == volume)
}

/// The last snapshots of the volume in this directory that the agent deleted on its own.
pub(super) fn dropped(home: &Path) -> Vec<String> {
    read_json(&home.join(DROPPED)).map(Option::unwrap_or_default).unwrap_or_else(|error| {
        tracing::warn!(%error, "ignoring a list of deleted snapshots");
        Vec::new()
    })
}

/// The snapshots of the volume in this directory, unless they cannot be listed. It includes unfinished ones, so that the
/// control plane has heard of a snapshot by the time that it records it.
pub(super) fn present(home: &Path) -> Option<Vec<String>> {
    let list = || -> io::Result<Vec<String>> {
        let mut ids = BTreeSet::new();
        for entry in if_found(fs::read_dir(home.join(SNAPSHOTS)))?.into_iter().flatten() {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let (snapshot, suffix) = name.split_once('.').unwrap_or((&name, ""));
            if is_id(snapshot) && suffix != DELETED {
                ids.insert(snapshot.to_owned());
            }
        }
        Ok(ids.into_iter().collect())
    };
    list().inspect_err(|error| tracing::warn!(%error, "cannot list a volume's snapshots")).ok()
}

/// A directory in a volume's `snapshots`.
struct Listed {
    volume: String,
    snapshot: String,
    /// Empty, [`UNFINISHED`] or [`DELETED`].
    suffix: String,
    dir: PathBuf,
}

impl Disks {
    fn pin(&self, snapshot: &str) -> Pin {
        lock(&self.snapshots.pinned).push(snapshot.to_owned());
        Pin { uses: self.snapshots.clone(), snapshot: snapshot.to_owned() }
    }

    fn is_pinned(&self, snapshot: &str) -> bool {
        lock(&self.snapshots.pinned).iter().any(|id| id == snapshot)
    }

    /// It includes the volumes in the trash.
    fn snapshot_dirs(&self) -> io::Result<Vec<Listed>> {
        let mut all = Vec::new();
        for name in self.names()? {
            let volume = trash::parse(&name).map_or(name.as_str(), |(_, id)| id);
            let parent = self.root.join(&name).join(SNAPSHOTS);
            if !volume.starts_with(PREFIX) || !parent.is_dir() {
                continue;
            }
            for entry in if_found(fs::read_dir(&parent))?.into_iter().flatten() {
                let name = entry?.file_name().to_string_lossy().into_owned();
                let (snapshot, suffix) = name.split_once('.').unwrap_or((&name, ""));
                if is_id(snapshot) {
                    let [volume, snapshot, suffix] = [volume, snapshot, suffix].map(str::to_owned);
                    all.push(Listed { volume, snapshot, suffix, dir: parent.join(&name) });
                }
            }
        }
        Ok(all)
    }

    /// The oldest comes first. One whose record is damaged counts as the oldest.
    fn snapshot_parts(&self) -> io::Result<Vec<Part>> {
        let mut parts = Vec::new();
        for Listed { volume, snapshot, suffix, dir } in self.snapshot_dirs()? {
            if suffix.is_empty() {
                let record = match read_json(&dir.join(RECORD)) {
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                        Some(Record::default())
                    }
                    read => read?,
                };
                parts.extend(record.map(|record| Part::new(volume, snapshot, dir, record)));
            }
        }
        parts.sort_by_cached_key(|part| (part.record.at_ms, part.snapshot.clone()));
        Ok(parts)
    }

    /// Finds a snapshot of a volume, which may be in the trash unless the snapshot is in its pool.
    pub(crate) fn open_snapshot(
        &self,
        volume: &str,
        snapshot: &str,
    ) -> io::Result<Option<(Part, Pin)>> {
        let pin = self.pin(snapshot);
        let Some(name) = self.locate(volume)?.filter(|_| is_id(snapshot)) else { return Ok(None) };
        let dir = self.root.join(name).join(SNAPSHOTS).join(snapshot);
        let Some(record) = read_json(&dir.join(RECORD))? else { return Ok(None) };
        let part = Part::new(volume.to_owned(), snapshot.to_owned(), dir, record);
        let is_readable = self.storage(volume).can_read_capture(&self.pools, &part)?;
        Ok(is_readable.then_some((part, pin)))
    }

    /// The result of a capture, if it has finished.
    pub(crate) fn captured(&self, capture: &Capture) -> io::Result<Option<Captured>> {
        let mut captured = Captured::default();
        for volume in &capture.volumes {
            let Some((part, _)) = self.open_snapshot(volume, &capture.snapshot)? else {
                return Ok(None);
            };
            captured.bytes.push(part.record.bytes);
            captured.pause_ms = part.record.pause_ms;
            if part.record.is_unmeasured {
                captured.unmeasured.push(part.volume);
            }
        }
        Ok(Some(captured))
    }

    /// Has these snapshots go first for space. The control plane decides how long they stay otherwise.
    pub(crate) fn trash_snapshots(&self, snapshots: &[String]) -> io::Result<()> {
        for part in self.snapshot_parts()?.iter().filter(|part| snapshots.contains(&part.snapshot))
        {
            // It may have been deleted meanwhile.
            if_found(fs::write(part.entry.join(TRASHED), ""))?;
        }
        Ok(())
    }

    /// Deletes these snapshots, and what interrupted captures and deletions have left. One that is being read is
    /// deleted by a later call.
    pub(crate) fn discard_snapshots(&self, snapshots: &[String]) -> io::Result<()> {
        lock(&self.snapshots.discarded).extend(snapshots.iter().cloned());
        let discarded = lock(&self.snapshots.discarded).clone();
        let mut outcome = Ok(());
        let mut remaining = BTreeSet::new();
        for listed in self.snapshot_dirs()? {
            if discarded.contains(&listed.snapshot)
                || [UNFINISHED, DELETED].contains(&listed.suffix.as_str())
            {
                let deleted = self.delete_unless_pinned(&listed.snapshot, &listed.dir);
                if !matches!(deleted, Ok(true)) {
                    remaining.insert(listed.snapshot);
                }
                // One that cannot be deleted must not keep the others.
                outcome = outcome.and(deleted.map(drop));
            }
        }
        lock(&self.snapshots.discarded)
            .retain(|id| remaining.contains(id) || !discarded.contains(id));
        outcome.and(self.sweep_pools())
    }

    /// It renames the directory first, so that half a snapshot is never restored.
    fn delete_unless_pinned(&self, snapshot: &str, dir: &Path) -> io::Result<bool> {
        let _deleting = lock(&self.snapshots.deleting);
        let doomed = dir.with_extension(DELETED);
        let pinned = lock(&self.snapshots.pinned);
        if pinned.iter().any(|id| id == snapshot) {
            return Ok(false);
        }
        let renamed = if_found(fs::rename(dir, &doomed))?;
        drop(pinned);

        if renamed.is_some() {
            sync_parent(dir)?;
            if_found(fs::remove_dir_all(doomed))?;
        }
        Ok(true)
    }

    /// Deletes a snapshot that the control plane has not discarded, and reports that. Returns whether it could.
    fn drop_snapshot(&self, parts: &[Part], snapshot: &str, reason: &str) -> io::Result<bool> {
        let restored_ms = lock(&self.snapshots.restored_ms).get(snapshot).copied();
        if restored_ms.is_some_and(|at_ms| at_ms.abs_diff(now_ms()) < RESTORE_GAP_MS) {
            return Ok(false);
        }

        for part in parts.iter().filter(|part| part.snapshot == snapshot) {
            // A full disk takes the record only afterwards.
            if !self.delete_unless_pinned(snapshot, &part.entry)? {
                return Ok(false);
            }
            tracing::info!(volume = part.volume, snapshot, reason, "deleted a snapshot");

            let mut changes = self.lock();
            let Some(name) = self.locate(&part.volume)? else { continue };
            let home = self.root.join(name);
            let mut ids = dropped(&home);
            ids.push(snapshot.to_owned());
            ids.drain(..ids.len().saturating_sub(DROPPED_MAX));
            write_json(&home.join(DROPPED), &ids)?;
            self.note(&mut changes, &part.volume, "");
        }
        self.sweep_pools()?;
        Ok(true)
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    fs::File::open(path.parent().unwrap_or(path))?.sync_all()
}
