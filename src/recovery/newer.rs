//! Finds a later state of a backup's cluster, which knows what was revoked after the backup (`RES-3`).

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use palisade_cli::output::failure::chain;
use palisade_raft::{Identity, backup::BackupReader};
use palisade_state::View;

use super::{RestoreError, RestoreOptions, newer_state, restore::unlock};

/// The parent of the service's directory, also after that was moved aside.
const SERVICE_PARENT: &str = "/var/lib";

/// The result of a search.
#[derive(Default)]
pub(crate) struct Found {
    pub newest: Option<(PathBuf, View)>,
    /// What might know of revocations but was not used, and why.
    pub skipped: Vec<(PathBuf, String)>,
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn ancestor(path: &Path, levels: usize) -> Option<PathBuf> {
    std::path::absolute(path).ok()?.ancestors().nth(levels).map(Path::to_owned)
}

/// The files beside the backup, and the directories that may be a replica's.
fn candidates(options: &RestoreOptions) -> BTreeSet<PathBuf> {
    let is_named = |path: &Path, start: &str| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(start))
    };
    let beside =
        |path: &Path, levels| ancestor(path, levels).into_iter().flat_map(|dir| entries(&dir));
    let own_key = options.key.iter().filter(|key| key.ends_with("pki/backup.key"));
    let mut all = Vec::from_iter(entries(Path::new(SERVICE_PARENT)));
    all.retain(|path| is_named(path, "palisade"));
    all.extend(beside(&options.dir, 1).chain(own_key.flat_map(|key| beside(key, 3))));
    all.retain(|path| path.is_dir());
    all.extend(beside(&options.file, 1));
    let below = all.iter().flat_map(|dir| entries(dir)).filter(|path| is_named(path, "replica-"));
    below.chain(all.iter().cloned()).filter_map(|path| path.canonicalize().ok()).collect()
}

/// Searches the places that the options name, and the service's.
pub(crate) fn find(
    reader: &mut BackupReader,
    options: &RestoreOptions,
) -> Result<Found, RestoreError> {
    unlock(reader, options)?;
    let (head, mut found, mut sources) = (&reader.info().head, Found::default(), Vec::new());
    for path in candidates(options) {
        let (cluster, lineage, epoch, at_most) = if path.is_file() {
            match BackupReader::open(&path).map(|other| other.info().head.clone()) {
                Ok(own) => (own.cluster, own.lineage, own.epoch, own.revision),
                Err(error) if path.extension().is_some_and(|end| end == "backup") => {
                    found.skipped.push((path, chain(&error)));
                    continue;
                }
                Err(_) => continue,
            }
        } else {
            let Ok(Some(own)) = Identity::read(&path.join("data")) else { continue };
            (own.cluster, own.lineage, own.epoch, u64::MAX)
        };
        if cluster == head.cluster {
            sources.push((at_most, path));
        } else if lineage == head.lineage && epoch > head.epoch {
            // It may come from an older backup. Then it has revoked access, and lacks some that is valid.
            let why =
                "it is from after another restore or recovery; to use it, pass --revocations-from";
            found.skipped.push((path, why.to_owned()));
        }
    }
    sources.sort();
    let mut revision = head.revision;
    while let Some((_, path)) = sources.pop().filter(|(at_most, _)| *at_most > revision) {
        match newer_state(&path, options, head) {
            Ok(view) if view.revision() > revision => {
                revision = view.revision();
                found.newest = Some((path, view));
            }
            Ok(_) | Err(RestoreError::NotNewer { .. }) => {}
            Err(error) => found.skipped.push((path, chain(&error))),
        }
    }
    Ok(found)
}
