//! Takes, lists, commits and deletes rounds. All functions block.

use std::{io, sync::Arc};

use palisade_node_config::disks::Disk;

use super::{
    Btrfs, DESCRIPTION, Error, ErrorKind, Round, Stored, Volume, no_round, snapshot_name,
    whole_rounds,
};
use crate::{
    driver::{read_json, write_json},
    storage::{
        pause::Writers,
        pools::{LIVE, Pool, ROUND, Record, snapshot_group},
    },
    system::{durable, lock},
};

/// The files with [`Stored::takeover`] and [`Stored::promises`], beside the pool of a group's first volume.
pub(super) const TAKEOVER: &str = "takeover.json";
pub(super) const PROMISES: &str = "promises.json";

pub(super) fn stored(btrfs: &Btrfs, group: &[Volume]) -> Result<Stored, Error> {
    let mut stored = Stored::default();
    for (position, volume) in group.iter().enumerate() {
        let record = Record::read(&btrfs.volumes.home(&volume.id)?)?;
        stored.term = stored.term.max(record.term);
        stored.has_unsent |= !record.unsent.is_empty();

        let mut rounds = Vec::new();
        if let Some(pool) = btrfs.pool(volume)? {
            rounds = whole_rounds(&pool)?;
            stored.live_count += usize::from(pool.has(LIVE)?);
        }
        rounds.retain(|round| position == 0 || stored.rounds.contains(round));
        stored.rounds = rounds;
    }

    if let Some(first) = group.first() {
        let home = btrfs.volumes.home(&first.id)?;
        stored.takeover = read_json(&home.join(TAKEOVER))?;
        stored.promises = read_json(&home.join(PROMISES))?;
    }
    Ok(stored)
}

/// Durably writes or removes one of a group's files.
pub(super) fn record(
    btrfs: &Btrfs,
    group: &[Volume],
    file: &str,
    content: Option<impl serde::Serialize>,
) -> Result<(), Error> {
    let Some(first) = group.first() else { return Ok(()) };
    let path = btrfs.volumes.home(&first.id)?.join(file);
    match content {
        Some(content) => write_json(&path, &content)?,
        None => durable::remove(&path)?,
    }
    Ok(())
}

pub(super) fn take(
    btrfs: &Btrfs,
    group: &[Volume],
    new: Round,
    writers: &Writers,
) -> Result<Round, Error> {
    let mut pools = Vec::new();
    for volume in group {
        match btrfs.pool(volume)? {
            Some(pool) if pool.has_data()? => pools.push(pool),
            _ => {
                let why = format!("volume {} has no data on its node", volume.id);
                return Err(Error::new(ErrorKind::NoData, why));
            }
        }
    }
    for pool in &pools {
        describe_live(btrfs, pool)?;
    }

    if let Some(&last) = stored(btrfs, group)?.rounds.last() {
        if last.term == new.term && is_unchanged(&pools, last)? {
            return Ok(last);
        }
        if last == new {
            return Err(Error::new(ErrorKind::Failed, format!("round {new} exists already")));
        }
    }

    for snapshot in snapshot_group(&pools, &snapshot_name(new), writers)? {
        snapshot.pool.mark_whole(&new.to_string())?;
    }
    Ok(new)
}

fn is_unchanged(pools: &[Arc<Pool>], round: Round) -> io::Result<bool> {
    for pool in pools {
        let subvolumes = pool.subvolumes()?;
        if !subvolumes.is_live_same_as(&snapshot_name(round)) || subvolumes.nested().is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Puts the volume's generations where the next round takes them along. Each node keeps its own label.
fn describe_live(btrfs: &Btrfs, pool: &Pool) -> io::Result<()> {
    let _changing = lock(&pool.changing);
    let mut disk = btrfs.volumes.disks.description(&pool.id)?;
    disk.label = Default::default();

    let path = pool.top.join(LIVE).join(DESCRIPTION);
    if read_json::<Disk>(&path)?.as_ref() != Some(&disk) {
        write_json(&path, &disk)?;
    }
    Ok(())
}

fn description(pool: &Pool, round: Round) -> io::Result<Disk> {
    let path = pool.top.join(snapshot_name(round)).join(DESCRIPTION);
    read_json(&path)?.ok_or_else(|| io::Error::other(format!("{} is missing", path.display())))
}

/// Describes a volume as a copy of a round, as a move describes its target. Without a round, it is unfilled.
pub(super) fn inherit(btrfs: &Btrfs, pool: &Pool, round: Option<Round>) -> io::Result<()> {
    let mut source = match round {
        Some(round) => description(pool, round)?,
        None => Disk::default(),
    };
    btrfs.volumes.disks.change(&pool.id, |disk| {
        disk.generations = source.hand_over();
        disk.generation_count = source.generation_count;
        disk.app.clone_from(&source.app);
    })
}

pub(super) fn commit(btrfs: &Btrfs, group: &[Volume], round: Round) -> Result<(), Error> {
    let mut snapshots = Vec::new();
    for volume in group {
        let pool = btrfs.pool(volume)?.ok_or_else(|| no_round(volume, round))?;
        let _changing = lock(&pool.changing);
        let whole = whole_rounds(&pool)?;
        let is_received = lock(&btrfs.received).get(&volume.id) == Some(&round);
        let is_complete = is_received || whole.contains(&round);
        if !is_complete || !pool.has(&snapshot_name(round))? {
            return Err(no_round(volume, round));
        }

        // `VOL-15`: this may be the only copy of what the primary has lost.
        if let Some(&last) = whole.last()
            && description(&pool, round)?.has_gone_back_from(&description(&pool, last)?)
        {
            let why = format!("the primary has older data than volume {}", pool.name());
            return Err(Error::new(ErrorKind::WentBack, why));
        }

        // `btrfs receive` does not sync.
        pool.sync()?;
        snapshots.push(pool.hold(&snapshot_name(round)));
    }

    for snapshot in snapshots {
        let pool = &snapshot.pool;
        let _changing = lock(&pool.changing);
        require_standby(pool)?;
        inherit(btrfs, pool, Some(round))?;
        pool.mark_whole(&round.to_string())?;
    }
    Ok(())
}

pub(super) fn require_standby(pool: &Pool) -> io::Result<()> {
    if pool.has(LIVE)? {
        return Err(io::Error::other(format!("volume {} is not a standby", pool.name())));
    }
    Ok(())
}

/// The caller holds [`Pool::changing`].
pub(super) fn prune(pool: &Pool, keep: &[Round]) -> io::Result<()> {
    for name in pool.names(ROUND)? {
        if Round::parse(&name).is_none_or(|round| !keep.contains(&round)) {
            pool.delete_round(&name)?;
        }
    }
    Ok(())
}
