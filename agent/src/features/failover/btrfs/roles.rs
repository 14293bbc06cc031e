//! Turns a standby into a primary and back, and keeps the writes that a former primary never sent. All functions block.

use std::{
    fs,
    io::{self, Read},
    path::Path,
    process::Stdio,
};

use palisade_node_config::disks::Disk;
use palisade_values::size::rounded;

use super::{
    Btrfs, DESCRIPTION, Error, ErrorKind, Round, Volume, rounds, snapshot_name, whole_rounds,
};
use crate::{
    storage::pools::{LIVE, Pool, Record, SCRATCH, UNSENT, command, run},
    system::{
        TokioRuntime, if_found, lock,
        space::{Level, Space},
    },
};

/// A longer list of differences is not about the agent's notes alone.
const DIFFERENCES_BYTES_MAX: u64 = 32 << 10;

pub(super) fn enter_term(btrfs: &Btrfs, group: &[Volume], term: u64) -> Result<(), Error> {
    for volume in group {
        btrfs.require_not_deleted(volume)?;
        btrfs.volumes.disks.pools.change_record(&volume.id, |record| {
            record.term = record.term.max(term);
            record.size_bytes_max = volume.size_bytes_max;
        })?;
    }
    Ok(())
}

pub(super) fn promote(btrfs: &Btrfs, group: &[Volume], round: Round) -> Result<(), Error> {
    // Nothing becomes live unless everything can.
    let mut snapshots = Vec::new();
    for volume in group {
        match btrfs.pool(volume)? {
            Some(pool) if stays_live(btrfs, &pool)? => {}
            _ => snapshots.push(btrfs.hold(volume, round)?),
        }
    }

    // `STANDBY-3`: this comes first for all volumes, because a group that is wholly live is not promoted again.
    for snapshot in &snapshots {
        let pool = &snapshot.pool;
        let _changing = lock(&pool.changing);
        if let Some(name) = interrupted_demotion(btrfs, pool)? {
            give_up_live(btrfs, pool, Some(round), Some(name))?;
        }
    }

    for snapshot in snapshots {
        let pool = &snapshot.pool;
        let _changing = lock(&pool.changing);
        if pool.has(LIVE)? {
            continue;
        }
        rounds::inherit(btrfs, pool, Some(round))?;
        let random = TokioRuntime::shared().random();
        btrfs.volumes.disks.change(&pool.id, |disk| disk.add_generation(random))?;
        pool.make_live(&snapshot_name(round))?;
    }
    Ok(())
}

fn stays_live(btrfs: &Btrfs, pool: &Pool) -> io::Result<bool> {
    let _changing = lock(&pool.changing);
    Ok(pool.has(LIVE)? && interrupted_demotion(btrfs, pool)?.is_none())
}

/// The name under which a demotion was about to keep the live data. The caller holds [`Pool::changing`].
fn interrupted_demotion(btrfs: &Btrfs, pool: &Pool) -> io::Result<Option<String>> {
    for id in Record::read(&pool.home)?.unsent.keys() {
        let name = format!("{UNSENT}{id}");
        if pool.has(LIVE)? && !pool.has(&name)? && btrfs.volumes.disks.locate(id)?.is_none() {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Records the unsent writes of all volumes before it changes any. After a crash, [`promote`] can then tell which live
/// data is newer than the rest of its group.
pub(super) fn demote(btrfs: &Btrfs, group: &[Volume], common: Option<Round>) -> Result<(), Error> {
    let mut members = Vec::new();
    for volume in group {
        if let Some(pool) = btrfs.pool(volume)? {
            members.push((volume, pool));
        }
    }
    members.sort_by_key(|(volume, _)| volume.id.clone());
    let _changing = Vec::from_iter(members.iter().map(|(_, pool)| lock(&pool.changing)));

    let mut demotions = Vec::new();
    for (volume, pool) in &members {
        if !pool.has(LIVE)? {
            continue;
        }
        let whole = whole_rounds(pool)?;
        let common = common.filter(|round| whole.contains(round));
        let mut kept_as = None;
        if has_unsent(pool, common)? {
            kept_as = Some(record_unsent(btrfs, volume, pool)?);
        }
        demotions.push((pool, common, kept_as));
    }

    for (pool, common, kept_as) in demotions {
        give_up_live(btrfs, pool, common, kept_as)?;
    }
    Ok(())
}

/// The live subvolume goes after the rounds, so that a repeated demotion finishes the work.
fn give_up_live(
    btrfs: &Btrfs,
    pool: &Pool,
    common: Option<Round>,
    kept_as: Option<String>,
) -> io::Result<()> {
    rounds::prune(pool, common.as_slice())?;
    match kept_as {
        // Unlike a snapshot, this keeps nested subvolumes.
        Some(name) => fs::rename(pool.top.join(LIVE), pool.top.join(name))?,
        None => pool.delete(LIVE)?,
    }
    pool.sync()?;
    rounds::inherit(btrfs, pool, common)
}

/// Whether the live data may differ from the common round.
fn has_unsent(pool: &Pool, common: Option<Round>) -> io::Result<bool> {
    let Some(common) = common.map(snapshot_name) else { return pool.has_data() };
    let subvolumes = pool.subvolumes()?;
    if subvolumes.nested().is_some() {
        return Ok(true);
    }
    if subvolumes.is_live_same_as(&common) {
        return Ok(false);
    }

    // A checkpoint or a later snapshot also counts as a change, and is no reason to copy the whole volume.
    let compared = format!("{SCRATCH}compared");
    let differs = pool.snapshot(&compared).and_then(|()| data_differs(pool, &common, &compared));
    pool.delete(&compared)?;
    Ok(differs.unwrap_or_else(|error| {
        tracing::warn!(volume = pool.id, %error, "cannot compare with the last round; keeping a copy");
        true
    }))
}

/// A stream names the path of each change, so one without the word `data` changes nothing there.
fn data_differs(pool: &Pool, base: &str, snapshot: &str) -> io::Result<bool> {
    let mut send = command("btrfs -q send --no-data -p");
    send.args([pool.top.join(base), pool.top.join(snapshot)]);
    let mut child = send.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;

    let mut differences = Vec::new();
    let read = match child.stdout.take() {
        Some(output) => output.take(DIFFERENCES_BYTES_MAX).read_to_end(&mut differences),
        None => Err(io::Error::other("btrfs send has no output")),
    };
    let status = child.wait()?;
    let is_complete = (read? as u64) < DIFFERENCES_BYTES_MAX && status.success();
    Ok(!is_complete || memchr::memmem::find(&differences, b"data").is_some())
}

/// Records where the live data will be copied to, and returns its name until then.
fn record_unsent(btrfs: &Btrfs, volume: &Volume, pool: &Pool) -> Result<String, Error> {
    let disks = &btrfs.volumes.disks;
    let no_place = || {
        let why = format!("volume {} has unsent writes, and no new volume for them", pool.name());
        Error::new(ErrorKind::Failed, why)
    };
    let (id, label) = volume.unsent.as_ref().ok_or_else(no_place)?;
    btrfs.volumes.home(id)?;
    let name = format!("{UNSENT}{id}");
    if pool.has(&name)? || disks.locate(id)?.is_some() {
        return Err(no_place());
    }

    let mut disk = disks.description(&pool.id)?;
    disk.label = label.clone();
    // The promoted copy may have all earlier generations, and must not count as having these writes too.
    disk.add_generation(TokioRuntime::shared().random());
    disks.pools.change_record(&pool.id, |record| {
        record.unsent.insert(id.clone(), disk);
    })?;
    Ok(name)
}

pub(super) fn copy_unsent(btrfs: &Btrfs, volume: &Volume) -> Result<(), Error> {
    let Some(pool) = btrfs.pool(volume)? else { return Ok(()) };
    let disks = &btrfs.volumes.disks;
    for (id, disk) in Record::read(&pool.home)?.unsent {
        let name = format!("{UNSENT}{id}");
        let is_kept = pool.has(&name)?;
        if is_kept && disks.locate(&id)?.is_none() {
            copy_out(btrfs, &pool, &id, &disk)?;
        }

        let _changing = lock(&pool.changing);
        if is_kept {
            fs::rename(pool.top.join(&name), pool.top.join(format!("{SCRATCH}{id}")))?;
            pool.sync()?;
        } else if pool.has(&name)? {
            // A demotion was under way. The next call copies it.
            continue;
        }
        disks.pools.change_record(&pool.id, |record| {
            record.unsent.remove(&id);
        })?;
        pool.delete_scratch()?;
    }
    Ok(())
}

/// Creates the plain volume with this id. It appears only when it is complete.
fn copy_out(btrfs: &Btrfs, pool: &Pool, id: &str, disk: &Disk) -> io::Result<()> {
    let source = pool.top.join(format!("{UNSENT}{id}"));
    let unfinished = pool.home.join("copying");
    if_found(fs::remove_dir_all(&unfinished))?;
    require_space(pool, &source)?;

    let mut copy = command("cp --archive --sparse=always --no-target-directory");
    if let Err(error) = run(copy.arg(&source).arg(&unfinished)) {
        return if_found(fs::remove_dir_all(&unfinished)).and(Err(error));
    }
    if_found(fs::remove_file(unfinished.join(DESCRIPTION)))?;
    btrfs.volumes.disks.adopt(&unfinished, id, disk)
}

fn require_space(pool: &Pool, source: &Path) -> io::Result<()> {
    let bytes = palisade_mirror::disk_usage(source)?;
    if Space::of(&pool.home)?.after(bytes).is_below(Level::Logs) {
        let (size, name) = (rounded(bytes), pool.name());
        let why =
            format!("the node's disk cannot spare {size} for the unsent writes of volume {name}");
        return Err(io::Error::new(io::ErrorKind::StorageFull, why));
    }
    Ok(())
}
