//! The store with the backups of the operator's app. It keeps every backup, whatever the rules of a prune say.

use std::{collections::BTreeMap, sync::MutexGuard};

use palisade_agent::driver::Problem;
use palisade_node_config::volumes::{Backup, Consistency, Work};

use super::{
    super::{nodes::lock, runtime::true_wall_ms},
    Fleet,
    driver::Rig,
    operator::is_of_snapshot_app,
};

#[derive(Default)]
pub(super) struct Store {
    /// By the volume's name, the newest first.
    repositories: BTreeMap<String, Vec<Saved>>,
    /// The name of a volume whose repository takes no writes for now.
    pub(super) stalled: Option<String>,
}

/// What one pass has read of a volume.
#[derive(Clone)]
struct Saved {
    backup: Backup,
    /// It counts as a backup only once it is verified.
    is_verified: bool,
    /// The release of the volume's last writer.
    release: String,
    /// The id of the snapshot that it has read, unless it has read the live volume.
    snapshot: Option<String>,
}

impl Store {
    /// The backups of a volume, the newest first.
    pub(super) fn backups(&self, name: &str) -> Vec<Backup> {
        let all = self.repositories.get(name).into_iter().flatten();
        all.filter(|saved| saved.is_verified).map(|saved| saved.backup.clone()).collect()
    }

    fn find(&mut self, name: &str, id: &str) -> Result<&mut Saved, Problem> {
        let mut all = self.repositories.get_mut(name).into_iter().flatten();
        all.find(|saved| saved.backup.id == id).ok_or_else(|| no_backup(name))
    }
}

fn no_backup(name: &str) -> Problem {
    Problem::new("NOT_FOUND", format!("{name} has no such backup"))
}

impl Fleet {
    pub(super) fn store(&self) -> MutexGuard<'_, Store> {
        lock(&self.store)
    }
}

impl Rig {
    /// Returns the backups for the report, or `None` if the work is not about those of the app.
    pub(super) fn use_store(&self, work: &Work) -> Result<Option<Vec<Backup>>, Problem> {
        Ok(Some(match work {
            Work::Snapshot { volumes, consistency, .. }
                if volumes.iter().all(|(_, name)| is_of_snapshot_app(name)) =>
            {
                let saved =
                    volumes.iter().map(|(id, name)| self.save_volume(id, name, consistency));
                saved.collect::<Result<_, _>>()?
            }
            Work::Verify { name, backup, .. } if is_of_snapshot_app(name) => {
                let mut store = self.fleet.store();
                let saved = store.find(name, &backup.id)?;
                (saved.backup, saved.is_verified) = (backup.clone(), true);
                vec![backup.clone()]
            }
            Work::List { name, .. } | Work::Prune { name, .. } | Work::Expire { name, .. }
                if is_of_snapshot_app(name) =>
            {
                self.fleet.store().backups(name)
            }
            Work::Restore { name, backup, volume, .. } if is_of_snapshot_app(name) => {
                vec![self.restore_volume(volume, name, backup.as_deref())?]
            }
            _ => return Ok(None),
        }))
    }

    fn save_volume(
        &self,
        id: &str,
        name: &str,
        consistency: &Consistency,
    ) -> Result<Backup, Problem> {
        let snapshot = match consistency {
            Consistency::Captured { snapshot } => Some(snapshot.clone()),
            _ => None,
        };
        let release = self.machine.release_in(id, snapshot.as_ref())?;

        let mut store = self.fleet.store();
        if store.stalled.as_deref() == Some(name) {
            return Err(Problem::new("UNAVAILABLE", "the store does not respond"));
        }
        let backup = Backup {
            id: format!("{:08x}", store.repositories.values().map(Vec::len).sum::<usize>()),
            at_ms: true_wall_ms(),
            ..Default::default()
        };
        let saved = Saved { backup: backup.clone(), is_verified: false, release, snapshot };
        store.repositories.entry(name.to_owned()).or_default().insert(0, saved);
        Ok(backup)
    }

    /// Fills a new volume from the backup that a real agent would choose.
    fn restore_volume(
        &self,
        id: &str,
        name: &str,
        wanted: Option<&str>,
    ) -> Result<Backup, Problem> {
        let all = self.fleet.store().backups(name);
        let chosen = Backup::choose(&all, wanted).ok_or_else(|| no_backup(name))?;
        let Saved { backup, release, snapshot, .. } =
            self.fleet.store().find(name, &chosen.id)?.clone();
        self.fleet
            .nodes
            .tell(|| format!("{}: restoring {id} from {name} at {snapshot:?}", self.machine.name));
        self.machine.require_space()?;
        self.machine.create_filled(id, release, snapshot)?;
        Ok(backup)
    }
}
