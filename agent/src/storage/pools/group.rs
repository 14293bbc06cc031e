//! Takes snapshots of several pools that fit together, as after one power cut.
//!
//! Each pool is a file system of its own, so its snapshot has its own moment. They fit if no pool was written between its
//! snapshot and the last one. Usually one volume is busy, and it suffices to take that last. Otherwise the writers pause.

use std::{io, sync::Arc, time::Duration};

use super::{Hold, Pool, subvolumes::Subvolumes};
use crate::{
    storage::pause::Writers,
    system::{in_parallel, lock},
};

const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Gives each pool a snapshot with this name, and returns them in the pools' order. It blocks.
pub(crate) fn snapshot_group(
    pools: &[Arc<Pool>],
    name: &str,
    writers: &Writers,
) -> io::Result<Vec<Hold>> {
    let mut by_id: Vec<&Pool> = pools.iter().map(Arc::as_ref).collect();
    by_id.sort_by(|left, right| left.id.cmp(&right.id));
    let _changing: Vec<_> = by_id.iter().map(|pool| lock(&pool.changing)).collect();

    let mut quiet_first = Vec::new();
    for &pool in &by_id {
        if pool.is_held(name) {
            let why = format!("an earlier snapshot of volume {} is still in use", pool.name());
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
        }

        let subvolumes = pool.subvolumes()?;
        require_no_nested(pool, &subvolumes)?;
        let position = if subvolumes.is_live_changed() { quiet_first.len() } else { 0 };
        quiet_first.insert(position, pool);
    }

    if let Err(error) = take_fitting(&quiet_first, name, writers) {
        return pools.iter().try_for_each(|pool| pool.delete(name)).and(Err(error));
    }
    Ok(pools.iter().map(|pool| pool.hold(name)).collect())
}

fn require_no_nested(pool: &Pool, subvolumes: &Subvolumes) -> io::Result<()> {
    let Some(path) = subvolumes.nested() else { return Ok(()) };
    Err(io::Error::other(format!(
        "{path} in volume {} is a btrfs subvolume, whose files a snapshot omits; replace it with a directory",
        pool.name()
    )))
}

/// Does what [`snapshot_paused`] need not do during the pause. It syncs, and waits for a step of shrinking.
pub(crate) fn prepare_snapshots(pools: &[Arc<Pool>]) -> io::Result<()> {
    let prepare = |pool: &Arc<Pool>| {
        let _changing = lock(&pool.changing);
        require_no_nested(pool, &pool.subvolumes()?)
    };
    in_parallel(pools, prepare).map(drop)
}

/// Takes all snapshots at once, and returns whether they fit.
fn take_together(pools: &[Arc<Pool>], name: &str) -> io::Result<bool> {
    in_parallel(pools, |pool| {
        let _changing = lock(&pool.changing);
        pool.snapshot(name)
    })?;
    if pools.len() < 2 {
        return Ok(true);
    }
    let unchanged = in_parallel(pools, |pool| Ok(pool.subvolumes()?.is_live_same_as(name)))?;
    Ok(!unchanged.contains(&false))
}

/// As [`snapshot_group`], for a caller that has called [`prepare_snapshots`], and then paused the writers.
pub(crate) fn snapshot_paused(pools: &[Arc<Pool>], name: &str) -> io::Result<Vec<Hold>> {
    let holds = Vec::from_iter(pools.iter().map(|pool| pool.hold(name)));
    match take_together(pools, name) {
        Ok(true) => return Ok(holds),
        Ok(false) => tracing::debug!("a volume was written during a pause"),
        Err(error) => tracing::debug!(%error, "cannot take the snapshots of a capture at once"),
    }
    drop(holds);

    let snapshot = || snapshot_group(pools, name, &Writers::default());
    match snapshot() {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            for pool in pools {
                if !pool.make_room(0)? {
                    pool.grow_for_metadata()?;
                }
            }
            snapshot()
        }
        other => other,
    }
}

fn take_fitting(pools: &[&Pool], name: &str, writers: &Writers) -> io::Result<()> {
    if take(pools, name)? {
        return Ok(());
    }

    // If a capture has paused them, that serves as well. Waiting for its end would deadlock, because it needs the pools.
    let _paused = writers.pause(PAUSE_MAX, Duration::ZERO)?;
    pools.iter().try_for_each(|pool| pool.sync())?;
    if take(pools, name)? {
        return Ok(());
    }
    let why = "several volumes are being written by a program that the agent cannot pause";
    Err(io::Error::new(io::ErrorKind::ResourceBusy, why))
}

/// Takes the snapshots in order, and returns whether they fit.
fn take(pools: &[&Pool], name: &str) -> io::Result<bool> {
    for pool in pools {
        pool.snapshot(name)?;
    }
    for pool in pools.iter().rev().skip(1) {
        if !pool.subvolumes()?.is_live_same_as(name) {
            return Ok(false);
        }
    }
    Ok(true)
}
