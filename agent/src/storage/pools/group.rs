//! Takes snapshots of several pools that fit together, as after one power cut.
//!
//! Each pool is a file system of its own, so its snapshot has its own moment. They fit if no pool was written between its
//! snapshot and the last one. Usually one volume is busy, and it suffices to take that last. Otherwise the writers pause.

use std::{io, sync::Arc, time::Duration};

use super::{Hold, Pool};
use crate::{storage::pause::Writers, system::lock};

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
        if let Some(path) = subvolumes.nested() {
            return Err(io::Error::other(format!(
                "{path} in volume {} is a btrfs subvolume, whose files a snapshot omits; replace it with a directory",
                pool.name()
            )));
        }
        let position = if subvolumes.is_live_changed() { quiet_first.len() } else { 0 };
        quiet_first.insert(position, pool);
    }

    if let Err(error) = take_fitting(&quiet_first, name, writers) {
        return pools.iter().try_for_each(|pool| pool.delete(name)).and(Err(error));
    }
    Ok(pools.iter().map(|pool| pool.hold(name)).collect())
}

/// As [`snapshot_group`], for a caller that has paused the writers.
pub(crate) fn snapshot_paused(pools: &[Arc<Pool>], name: &str) -> io::Result<Vec<Hold>> {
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
