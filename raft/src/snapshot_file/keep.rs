//! Lists snapshot files, finds the newest intact one, and removes old ones.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{SnapshotError, SnapshotReader, position_of};
use crate::disk::Files;
use crate::wal::Position;

/// What a damaged snapshot's name ends with, once it is set aside.
const ASIDE: &str = ".bad";
const ASIDE_KEEP: usize = 2;

/// The newest good snapshot, and the newer ones that are bad.
pub(crate) struct Newest {
    /// The newest good one, checked.
    pub good: Option<SnapshotReader>,
    /// What is wrong with each newer one, newest first.
    pub bad: Vec<SnapshotError>,
}

/// The snapshot files in `dir`, newest first.
fn names(files: &dyn Files, dir: &Path) -> Result<Vec<(Position, String)>, SnapshotError> {
    let listed = match files.list(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.map_err(SnapshotError::io("list", dir))?,
    };
    let mut names: Vec<_> =
        listed.into_iter().filter_map(|name| Some((position_of(&name)?, name))).collect();
    names.sort_by_key(|(position, _)| std::cmp::Reverse((position.index, position.term)));
    Ok(names)
}

/// Finds the newest fully intact snapshot of `cluster` in `dir`.
///
/// Damaged ones are skipped, reported, and left in place until [`set_aside`]. A snapshot of a newer format is an error,
/// because a newer release has used this directory. So is a temporary read failure (no file handles, no permission):
/// that snapshot is not damaged, and an older one must not replace it. If there is no intact snapshot, or it is older
/// than the start of the log, the caller must get one from a peer.
///
/// Each file's chunks are folded into a fresh value, so that the intact file is read only once.
pub(crate) fn newest_good_with<T: Default>(
    files: &dyn Files,
    dir: &Path,
    cluster: [u8; 16],
    take: &mut dyn FnMut(&mut T, Bytes),
) -> Result<(Newest, T), SnapshotError> {
    let mut bad = Vec::new();
    // The log will be purged up to the snapshot found here, so its name must survive a power cut. The process that
    // renamed it may have been killed before it synced the directory.
    match files.sync_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        synced => synced.map_err(SnapshotError::io("sync the directory of", dir))?,
    }
    for (_, name) in names(files, dir)? {
        let path = dir.join(name);
        let mut made = T::default();
        match SnapshotReader::open_with(files, &path, &mut |chunk| take(&mut made, chunk)) {
            Ok(reader) if reader.info().head.cluster == cluster => {
                return Ok((Newest { good: Some(reader), bad }, made));
            }
            Ok(_) => bad.push(SnapshotError::Foreign { file: path }),
            Err(error @ SnapshotError::NewerFormat { .. }) => return Err(error),
            Err(error) if error.is_passing() => return Err(error),
            Err(error) => bad.push(error),
        }
    }
    Ok((Newest { good: None, bad }, T::default()))
}

/// The paths of all but the newest `keep` snapshots.
pub(crate) fn surplus(
    files: &dyn Files,
    dir: &Path,
    keep: usize,
) -> Result<Vec<PathBuf>, SnapshotError> {
    Ok(names(files, dir)?.into_iter().skip(keep).map(|(_, name)| dir.join(name)).collect())
}

/// Removes all but the newest `keep` snapshots.
///
/// It looks only at names, so damaged files count too. Call [`set_aside`] for known ones first, or an intact one would
/// be removed in their place. Call this right after writing a snapshot, so that the newest one is intact.
pub(crate) fn keep_newest(files: &dyn Files, dir: &Path, keep: usize) -> Result<(), SnapshotError> {
    let mut removed = false;
    for path in surplus(files, dir, keep)? {
        files.remove(&path).map_err(SnapshotError::io("remove", &path))?;
        removed = true;
    }
    if removed {
        files.sync_dir(dir).map_err(SnapshotError::io("sync the directory of", dir))
    } else {
        Ok(())
    }
}

/// The files that were set aside in `dir`, newest first.
fn aside(files: &dyn Files, dir: &Path) -> Result<Vec<(Position, PathBuf)>, SnapshotError> {
    let listed = files.list(dir).map_err(SnapshotError::io("list", dir))?;
    let position = |name: &str| position_of(name.strip_suffix(ASIDE)?);
    let mut found: Vec<_> =
        listed.iter().filter_map(|name| Some((position(name)?, dir.join(name)))).collect();
    found.sort_by_key(|(position, _)| std::cmp::Reverse((position.index, position.term)));
    Ok(found)
}

/// Durably renames the `bad` snapshots so that they are ignored. Only the newest two are kept.
///
/// Call this only once the replica can start without them. Until then they are evidence, or may belong to a newer
/// release.
pub fn set_aside(
    files: &dyn Files,
    dir: &Path,
    bad: &[SnapshotError],
) -> Result<(), SnapshotError> {
    let bad: Vec<&Path> = bad.iter().filter_map(SnapshotError::file).collect();
    if bad.is_empty() {
        return Ok(());
    }
    let before = aside(files, dir)?;
    for file in bad {
        let mut name = file.as_os_str().to_owned();
        name.push(ASIDE);
        let to = PathBuf::from(name);
        if before.iter().any(|(_, path)| *path == to) {
            tracing::warn!(file = %to.display(), "replacing an older corrupt snapshot");
        }
        files.rename(file, &to).map_err(SnapshotError::io("rename", file))?;
        tracing::warn!(file = %to.display(), "a corrupt snapshot was moved aside under this name");
    }
    files.sync_dir(dir).map_err(SnapshotError::io("sync the directory of", dir))?;
    for (_, path) in aside(files, dir)?.into_iter().skip(ASIDE_KEEP) {
        tracing::warn!(file = %path.display(), "removing an old corrupt snapshot");
        files.remove(&path).map_err(SnapshotError::io("remove", &path))?;
    }
    Ok(())
}

/// Removes the temporary files of an interrupted writer or receiver. Call it only before either starts.
pub fn clean(files: &dyn Files, dir: &Path) -> Result<(), SnapshotError> {
    let names = match files.list(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        other => other.map_err(SnapshotError::io("list", dir))?,
    };
    for name in names.iter().filter(|name| name.ends_with(".tmp")) {
        let path = dir.join(name);
        files.remove(&path).map_err(SnapshotError::io("remove", &path))?;
    }
    Ok(())
}
