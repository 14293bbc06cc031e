//! Reads and writes `volumes/<id>/volume.json`, in which each volume describes itself. All functions block.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use palisade_node_config::disks::{CHECK_WAIT, Disk, PAGE_MAX, Report};
use serde_json::Value;
use tokio::sync::Notify;

use super::{pause::Pauses, pools::Pools, snapshots, trash};
use crate::{
    environment,
    system::{durable, files::read_json, if_found, lock},
};

const FILE: &str = "volume.json";
/// The file is padded to this size, so that it can be rewritten in place on a full disk.
const FILE_BYTES: usize = 1024;
/// What the id of a user's volume begins with. Other directories hold builds.
pub(crate) const PREFIX: &str = "vol_";

/// The volumes that changed since the last report, each with the reason to give if it no longer exists.
pub(crate) type Changes = BTreeMap<String, &'static str>;

/// What shows that a directory was exchanged while the agent ran.
#[derive(Default)]
struct Known {
    /// Whether all volumes have been listed for the control plane.
    is_listed: bool,
    /// The newest generation of each volume that the agent has listed or written.
    generations: BTreeMap<String, String>,
    /// When a start found another generation, in wall-clock milliseconds.
    exchanged_ms: BTreeMap<String, u64>,
}

/// The directories of a node's volumes.
pub(crate) struct Disks {
    pub(crate) root: PathBuf,
    pub(crate) pools: Pools,
    pub(crate) pauses: Arc<Pauses>,
    pub(super) snapshots: Arc<snapshots::Uses>,
    /// How long the trash keeps a volume.
    pub(crate) keep_ms: u64,
    /// Also held while a description is written or a directory is renamed.
    changes: Mutex<Changes>,
    pub(crate) changed: Notify,
    /// Locked only while `changes` is.
    known: Mutex<Known>,
    /// Held while files are deleted.
    pub(crate) purging: Mutex<()>,
}

/// A directory of an earlier release has no description. Its first generation follows from its id.
pub(crate) fn describe(dir: &Path, id: &str) -> io::Result<Disk> {
    match read_json(&dir.join(FILE)) {
        Ok(Some(disk)) => return Ok(disk),
        Err(error) if error.kind() != io::ErrorKind::InvalidData => return Err(error),
        Err(error) => tracing::warn!(%error, "ignoring the description of a volume"),
        Ok(None) => {}
    }
    let (mut disk, user) = (Disk::default(), durable::read(&dir.join("user.json"))?);
    let user: Value = serde_json::from_slice(&user.unwrap_or_default()).unwrap_or_default();
    user["volume"].as_str().unwrap_or_default().clone_into(&mut disk.label.name);
    disk.generations.push(id.to_owned());
    Ok(disk)
}

fn write(dir: &Path, disk: &Disk) -> io::Result<()> {
    let (path, mut bytes) = (dir.join(FILE), serde_json::to_vec(disk)?);
    bytes.resize(bytes.len().max(FILE_BYTES), b' ');
    match durable::write(&path, &bytes, 0o600) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull && path.exists() => {
            let mut file = OpenOptions::new().write(true).open(path)?;
            file.write_all(&bytes).and_then(|()| file.sync_data())
        }
        written => written,
    }
}

impl Disks {
    pub(crate) fn new(root: PathBuf) -> Self {
        // The daemon does not start with an invalid value.
        let keep_ms = environment::trash_keep_ms().unwrap_or(environment::TRASH_KEEP_MS);
        let (changes, changed, purging, pauses, snapshots) = Default::default();
        let pools = Pools::new(root.clone());
        Self {
            root,
            pools,
            pauses,
            snapshots,
            keep_ms,
            changes,
            changed,
            known: Mutex::default(),
            purging,
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Changes> {
        lock(&self.changes)
    }

    /// Has a volume reported.
    pub(crate) fn note(&self, changes: &mut Changes, id: &str, reason: &'static str) {
        if id.starts_with(PREFIX) {
            changes.insert(id.to_owned(), reason);
            self.changed.notify_one();
        }
    }

    /// The names of all directories.
    pub(crate) fn names(&self) -> io::Result<Vec<String>> {
        let all = if_found(fs::read_dir(&self.root))?.into_iter().flatten();
        all.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    /// The name of a volume's directory, which may be in the trash.
    pub(crate) fn locate(&self, id: &str) -> io::Result<Option<String>> {
        if self.root.join(id).try_exists()? {
            return Ok(Some(id.to_owned()));
        }
        let is_it = |name: &String| trash::parse(name).is_some_and(|(_, own)| own == id);
        Ok(self.names()?.into_iter().filter(is_it).max())
    }

    pub(crate) fn is_in_trash(&self, id: &str) -> io::Result<bool> {
        Ok(self.locate(id)?.is_some_and(|name| name != id))
    }

    /// Mounts the pools outside the trash. One that fails is tried again by whatever needs it, which reports the error.
    pub(crate) fn mount_all(&self) -> io::Result<()> {
        for id in self.names()?.into_iter().filter(|name| name.starts_with(PREFIX)) {
            if let Err(error) = self.storage(&id).mount(&self.pools) {
                tracing::error!(volume = id, %error, "cannot mount a volume");
            }
        }
        Ok(())
    }

    /// The description of a volume outside the trash.
    pub(crate) fn description(&self, id: &str) -> io::Result<Disk> {
        let _changes = self.lock();
        describe(&self.root.join(id), id)
    }

    /// Durably makes a complete directory on the same file system a new volume.
    pub(crate) fn adopt(&self, dir: &Path, id: &str, disk: &Disk) -> io::Result<()> {
        write(dir, disk)?;
        rustix::fs::syncfs(fs::File::open(dir)?)?;

        let mut changes = self.lock();
        fs::rename(dir, self.root.join(id))?;
        lock(&self.known).generations.insert(id.to_owned(), disk.generation().to_owned());
        self.note(&mut changes, id, "");
        fs::File::open(&self.root)?.sync_all()
    }

    /// The id and the description of a directory, if it holds a user's volume.
    pub(crate) fn read(&self, name: &str) -> io::Result<Option<(String, Disk)>> {
        let dir = self.root.join(name);
        let trashed = trash::parse(name);
        let id = trashed.map_or(name, |(_, id)| id);
        if !id.starts_with(PREFIX) || !dir.is_dir() {
            return Ok(None);
        }
        let mut disk = describe(&dir, id)?;
        disk.trash_ms =
            trashed.map(|(at_ms, _)| (at_ms, at_ms.saturating_add(self.keep_ms_of(&disk))));
        disk.dropped_snapshots = snapshots::dropped(&dir);
        disk.snapshots = snapshots::present(&dir);

        let has_data = self.storage(name).describe(&mut disk)?;
        // A volume that is being filled has no generation, and may have no `data` yet.
        let exists = has_data || disk.generations.is_empty();
        Ok(exists.then(|| (id.to_owned(), disk)))
    }

    /// Changes the description of a volume, if it has a directory.
    pub(crate) fn change(&self, id: &str, change: impl FnOnce(&mut Disk)) -> io::Result<()> {
        let mut changes = self.lock();
        let Some(name) = self.locate(id)?.filter(|_| id.starts_with(PREFIX)) else { return Ok(()) };
        let dir = self.root.join(name);
        let before = describe(&dir, id)?;
        let mut after = before.clone();
        change(&mut after);
        if after != before {
            write(&dir, &after)?;
            lock(&self.known).generations.insert(id.to_owned(), after.generation().to_owned());
            self.note(&mut changes, id, "");
        }
        Ok(())
    }

    /// `VOL-15`: whether a start must wait for the control plane, because the volume's directory is not the one that
    /// was reported. It has the directory reported again.
    pub(crate) fn awaits_check(&self, id: &str, wall_ms: u64) -> io::Result<bool> {
        let mut changes = self.lock();
        let Some((_, disk)) = self.read(id)? else { return Ok(false) };
        let mut known = lock(&self.known);

        // A new directory has its id as its generation.
        let expected = known.generations.get(id).map_or(id, String::as_str);
        if known.is_listed && expected != disk.generation() {
            known.generations.insert(id.to_owned(), disk.generation().to_owned());
            known.exchanged_ms.insert(id.to_owned(), wall_ms);
            self.note(&mut changes, id, "");
        }

        known
            .exchanged_ms
            .retain(|_, at_ms| u128::from(wall_ms.abs_diff(*at_ms)) < CHECK_WAIT.as_millis());
        Ok(known.exchanged_ms.contains_key(id))
    }

    /// Records that a new volume is filled. A copy has the generations of its source.
    pub(crate) fn filled(&self, id: &str, generations: Vec<String>) -> io::Result<()> {
        self.change(id, |disk| {
            disk.generations = generations;
            if disk.generations.is_empty() {
                disk.add_generation(rand::random());
            }
        })
    }

    /// The complete list.
    pub(crate) fn report_all(&self) -> io::Result<Vec<Report>> {
        let (changes, mut names) = (self.lock(), self.names()?);
        let mut all: BTreeMap<String, Disk> = BTreeMap::new();
        // A volume comes after, and so hides, a directory of the same id in the trash.
        names.sort();
        for name in names {
            match self.read(&name) {
                Ok(found) => all.extend(found),
                Err(error) => tracing::error!(name, %error, "cannot read a volume"),
            }
        }

        let mut known = lock(&self.known);
        known.is_listed = true;
        known.generations =
            all.iter().map(|(id, disk)| (id.clone(), disk.generation().to_owned())).collect();

        let mut pages = Report::pages(all);
        for page in &mut pages {
            let gone = changes.iter().filter(|(id, _)| page.lacks(id)).take(PAGE_MAX);
            page.gone = gone.map(|(id, why)| (id.clone(), (*why).to_owned())).collect();
        }
        Ok(pages)
    }

    /// Some of what has changed since the last call; `None` if nothing has.
    pub(crate) fn report_changes(&self) -> io::Result<Option<Report>> {
        let (mut changes, mut report) = (self.lock(), Report::default());
        for (id, reason) in std::iter::from_fn(|| changes.pop_first()).take(PAGE_MAX) {
            match self.locate(&id)?.map(|name| self.read(&name)).transpose()?.flatten() {
                Some((_, disk)) => _ = report.disks.insert(id, disk),
                None => {
                    lock(&self.known).generations.remove(&id);
                    report.gone.insert(id, reason.to_owned());
                }
            }
        }
        Ok((report != Report::default()).then_some(report))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_is_exchanged_under_the_agent_is_reported_before_a_start() {
        let root = tempfile::tempdir().unwrap();
        let (disks, dir) = (Disks::new(root.path().into()), root.path().join("vol_a"));
        disks.report_all().unwrap();
        fs::create_dir_all(dir.join("data")).unwrap();
        let start = |number: u64| {
            assert!(!disks.awaits_check("vol_a", 0).unwrap());
            disks.change("vol_a", |disk| disk.add_generation(number << 16)).unwrap();
            disks.report_changes().unwrap().unwrap().disks["vol_a"].clone()
        };
        let image = start(1);
        start(2);

        write(&dir, &image).unwrap();
        assert!(disks.awaits_check("vol_a", 0).unwrap(), "VOL-15");
        assert_eq!(disks.report_changes().unwrap().unwrap().disks["vol_a"], image);
        assert!(disks.awaits_check("vol_a", 1_000).unwrap());
        assert!(!disks.awaits_check("vol_a", 60_000).unwrap());
    }
}
