//! The logs of a node's instances, present and removed: `logs/<id>/` has the [`segments`] of one, and `log.json` there says
//! whose it is and where each run begins.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, symlink},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use palisade_history_wire::{
    APP_LABEL, TENANT_LABEL,
    logs::{Position, Run},
};
use palisade_node_config::instance::{NETWORK, instance_of};
use palisade_proto::agent::InstanceSpec;
use serde::{Deserialize, Serialize};

use super::lines::end_of;
use crate::{
    driver::{id_is_sound, log, segments, settings},
    system::{absolute, durable, if_found, lock},
};

const RECORD_FILE: &str = "log.json";
/// The runs that are remembered of one instance. The output of older ones stays.
const RUNS_MAX: usize = 100;

/// Whose a log is. Fields are empty if they do not apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Owner {
    /// The instance's name.
    pub(crate) name: String,
    pub(crate) workload: String,
    pub(crate) app: String,
    pub(crate) tenant: String,
    /// The output belongs to a client, as that of `palisade run` does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_attached: bool,
    /// It belongs to a job.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_task: bool,
}

impl Owner {
    /// By id. An init task or a sidecar has the tenant and the app of its main task, which alone has the labels.
    pub(super) fn of_all(instances: &[InstanceSpec]) -> BTreeMap<String, Self> {
        let by_id: BTreeMap<&str, _> = instances.iter().map(|spec| (&*spec.id, spec)).collect();
        let owner = |spec: &InstanceSpec| {
            let main = by_id.get(instance_of(&spec.id)).copied().unwrap_or(spec);
            let label = |key| main.labels.get(key).cloned().unwrap_or_default();
            let (name, workload) = (spec.name.clone(), spec.workload.clone());
            let is_attached = settings::of(spec).attach.is_some();
            let is_task = settings::is_task(spec);
            Self {
                name,
                workload,
                app: label(APP_LABEL),
                tenant: label(TENANT_LABEL),
                is_attached,
                is_task,
            }
        };
        instances.iter().map(|spec| (spec.id.clone(), owner(spec))).collect()
    }
}

/// `log.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Record {
    pub(super) owner: Owner,
    /// Oldest first, each with the position at which its output begins.
    pub(super) runs: Vec<(Run, Position)>,
    /// Unix milliseconds.
    pub(super) removed_at_ms: Option<u64>,
}

impl Record {
    /// Notes what a driver reports. If the run is new, its output begins at `start`. Only the report that follows a start
    /// is sure to be the newest.
    pub(super) fn note(&mut self, run: Run, start: Position, has_just_started: bool) {
        if !has_just_started && self.runs.last().is_some_and(|(last, _)| last.number >= run.number)
        {
            if let Some((known, _)) = self.runs.iter_mut().find(|one| one.0.number == run.number) {
                known.end = run.end.or(known.end.take());
            }
            return;
        }
        // Numbers start again when an instance returns to a node.
        self.runs.retain(|(known, _)| known.number < run.number);
        self.runs.push((run, start));
        self.runs.drain(..self.runs.len().saturating_sub(RUNS_MAX));
        self.removed_at_ms = None;
    }
}

/// One log, as [`Archive::list`] returns it.
#[derive(Clone, Debug)]
pub(crate) struct Kept {
    /// The id of an instance, or of its init task or sidecar.
    pub(crate) id: String,
    pub(crate) dir: PathBuf,
    pub(crate) owner: Arc<Owner>,
    /// Its instance is on the node, so the log may grow.
    pub(crate) is_live: bool,
}

/// What is known of a log without reading the disk.
#[derive(Clone, Default)]
pub(super) struct Entry {
    pub(super) owner: Arc<Owner>,
    /// The file that its instance writes to.
    pub(super) live: Option<PathBuf>,
    /// The inode of that file when it was last linked.
    pub(super) inode: u64,
}

/// See the module documentation. Methods that touch the disk block.
#[derive(Clone)]
pub(crate) struct Archive {
    pub(super) root: Arc<Path>,
    pub(super) entries: Arc<Mutex<BTreeMap<String, Entry>>>,
    /// Held while a `log.json` is changed or a directory is deleted.
    writing: Arc<Mutex<()>>,
}

impl Archive {
    /// Reads what is in the agent's directory. A failure is logged: instances must run on a full disk too.
    pub(crate) fn open(data_dir: &Path) -> Self {
        let root = absolute(data_dir).join("logs").into();
        let archive = Self { root, entries: Arc::default(), writing: Arc::default() };
        if let Err(error) = archive.load() {
            tracing::warn!(dir = %archive.root.display(), %error, "cannot read the kept logs");
        }
        archive
    }

    fn load(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.root)?;
        for entry in fs::read_dir(&self.root)? {
            let entry = entry?;
            if let (true, Ok(id)) = (entry.file_type()?.is_dir(), entry.file_name().into_string()) {
                let owner = Arc::new(self.record(&id)?.owner);
                lock(&self.entries).insert(id, Entry { owner, ..Entry::default() });
            }
        }
        Ok(())
    }

    /// The directory of a log that is kept.
    pub(crate) fn dir(&self, id: &str) -> Option<PathBuf> {
        lock(&self.entries).contains_key(id).then(|| self.root.join(id))
    }

    /// The id of an instance, and those of its init tasks and sidecars that have logs.
    pub(super) fn with_companions(&self, id: String) -> Vec<String> {
        let entries = lock(&self.entries);
        let own = entries.range(format!("{id}.")..format!("{id}/")).map(|(id, _)| id.clone());
        own.filter(|id| !id.ends_with(NETWORK)).chain([id]).collect()
    }

    /// All logs. It does not touch the disk.
    pub(crate) fn list(&self) -> Vec<Kept> {
        let kept = |(id, entry): (&String, &Entry)| Kept {
            id: id.clone(),
            dir: self.root.join(id),
            owner: entry.owner.clone(),
            is_live: entry.live.is_some(),
        };
        lock(&self.entries).iter().map(kept).collect()
    }

    /// A record that a crash has damaged counts as empty: the output can still be read.
    pub(super) fn record(&self, id: &str) -> io::Result<Record> {
        let bytes = durable::read(&self.root.join(id).join(RECORD_FILE))?;
        Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default())
    }

    pub(super) fn change(&self, id: &str, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let _writing = lock(&self.writing);
        let before = self.record(id)?;
        let mut after = before.clone();
        change(&mut after);
        if after == before {
            return Ok(());
        }
        if let Some(entry) = lock(&self.entries).get_mut(id) {
            entry.owner = Arc::new(after.owner.clone());
        }
        durable::replace(&self.root.join(id).join(RECORD_FILE), &serde_json::to_vec(&after)?, 0o600)
    }

    /// Where the next output of an instance will be.
    pub(super) fn end(&self, id: &str) -> io::Result<Position> {
        self.link_new_files(id)?;
        self.dir(id).map_or(Ok(Position::default()), |dir| end_of(&dir))
    }

    /// Keeps the log at `path` from now on.
    pub(super) fn attach(&self, id: &str, path: &Path) -> io::Result<()> {
        if !id_is_sound(id) {
            return Err(io::Error::other("the instance's id is not a file name"));
        }
        {
            let _writing = lock(&self.writing);
            let (dir, link) = (self.root.join(id), segments::link_of(path));
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            if fs::read_link(&link).ok().as_ref() != Some(&dir) {
                // The writer must not link its newest file before the older ones have their numbers.
                link_all(&dir, path)?;
                segments::remove(&link)?;
                symlink(&dir, link)?;
            }
            let mut entries = lock(&self.entries);
            let entry = entries.entry(id.to_owned()).or_default();
            (entry.live, entry.inode) = (Some(path.to_owned()), 0);
        }
        self.link_new_files(id)
    }

    /// Links the files that the writer has not: one of an older release does not link any.
    pub(crate) fn link_new_files(&self, id: &str) -> io::Result<()> {
        let known =
            lock(&self.entries).get(id).and_then(|one| Some((one.live.clone()?, one.inode)));
        let Some((path, linked)) = known else { return Ok(()) };
        let Some(inode) = if_found(path.metadata())?.map(|file| file.ino()) else { return Ok(()) };
        if inode != linked {
            link_all(&self.root.join(id), &path)?;
            if let Some(entry) = lock(&self.entries).get_mut(id) {
                entry.inode = inode;
            }
        }
        Ok(())
    }

    /// Notes that an instance's directory is gone.
    pub(super) fn detach(&self, id: &str, now_ms: u64) -> io::Result<()> {
        let was_live =
            lock(&self.entries).get_mut(id).and_then(|entry| entry.live.take()).is_some();
        if was_live {
            self.change(id, |record| record.removed_at_ms = Some(now_ms))
        } else {
            Ok(())
        }
    }

    /// Deletes a log, unless its instance has returned.
    pub(super) fn delete(&self, id: &str) -> io::Result<()> {
        let _writing = lock(&self.writing);
        if lock(&self.entries).get(id).is_some_and(|entry| entry.live.is_none()) {
            if_found(fs::remove_dir_all(self.root.join(id)))?;
            lock(&self.entries).remove(id);
        }
        Ok(())
    }
}

/// Links the files of a log that are newer than all that are linked.
fn link_all(dir: &Path, path: &Path) -> io::Result<()> {
    let mut files = log::open_files(path)?;
    let linked = segments::list(dir)?;
    let is_linked = |file: &File| {
        file.metadata().is_ok_and(|meta| linked.iter().any(|(_, inode)| *inode == meta.ino()))
    };
    files.drain(..files.iter().rposition(is_linked).map_or(0, |newest| newest + 1));
    for file in files {
        // A rotation may have deleted it since it was opened.
        if_found(segments::keep(dir, &file))?;
    }
    Ok(())
}
