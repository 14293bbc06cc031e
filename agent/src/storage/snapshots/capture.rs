//! The steps that take a snapshot of some volumes. All functions block, and their errors are worded for users.
#![allow(clippy::disallowed_methods, reason = "real disks are never simulated")]

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use palisade_mirror::{
    Meter,
    local::{Activity, Copier, Estimate, Pass, Stamps},
};
use palisade_plan::snapshots::{Capture, Captured};
use palisade_units::size::rounded;

use super::{Disks, Part, Pin, RECORD, Record, SNAPSHOTS, STAMPS, UNFINISHED, sync_parent};
use crate::{
    storage::{
        pause::Writers,
        pools::{Hold, Pool, SCRATCH, files_dir, snapshot_paused},
    },
    system::{durable, files::write_json, now_ms, space::Space},
};

/// How many passes may try to show that the pause will be short enough. Each also has to catch up with the one before.
const PREDICTIONS_MAX: usize = 3;
/// Longer than the pause of a standby's round.
const OTHER_PAUSE_WAIT: Duration = Duration::from_secs(6);
/// How long a disk gets to complete the writes that were submitted before the pause.
const ASYNCHRONOUS_WRITE_WAIT: Duration = Duration::from_millis(20);

/// One volume of a capture.
struct Source {
    name: String,
    /// The directory with its live `data` and notes.
    live: PathBuf,
    pool: Option<Arc<Pool>>,
    unfinished: PathBuf,
    copier: Copier,
    /// The name and the content of each note.
    notes: Vec<(&'static str, Vec<u8>)>,
}

impl Source {
    fn pass(&mut self, dir: &Path, activity: Activity, meter: &Meter) -> io::Result<Pass> {
        let pass = self.copier.pass(&dir.join("data"), activity, meter);
        pass.map_err(|error| cannot_copy(&self.name, &error))
    }

    fn create_dir(&self) -> io::Result<()> {
        // Creating all parents could bring back a volume that has just been deleted.
        let create = |dir: &Path| fs::DirBuilder::new().mode(0o700).create(dir);
        let parent = self.unfinished.with_file_name("");
        match create(&parent) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created.and_then(|()| sync_parent(&parent))?,
        }
        create(&self.unfinished)
    }

    /// Makes the unfinished directory complete and durable, and returns the size of its files.
    fn complete(&self, record: &Record) -> io::Result<u64> {
        let stamps = self.copier.finish()?;
        durable::write_content(&self.unfinished.join(STAMPS), &stamps.encode()?, 0o600)?;
        for (name, content) in &self.notes {
            durable::write_content(&self.unfinished.join(name), content, 0o600)?;
        }

        let disk_bytes = stamps.disk_bytes_not_in(&Stamps::default());
        let record = Record { bytes: stamps.bytes(), disk_bytes, ..record.clone() };
        write_json(&self.unfinished.join(RECORD), &record)?;
        Ok(record.bytes)
    }
}

fn cannot_copy(volume: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot copy volume {volume}: {error}"))
}

fn require_pausable(writers: &Writers) -> io::Result<()> {
    match writers.all.iter().find(|writer| writer.main.is_none()) {
        None => Ok(()),
        Some(writer) => Err(io::Error::other(format!(
            "cannot pause instance {}, because the agent does not see its processes and cgroups",
            writer.instance
        ))),
    }
}

/// A capture that is under way. If it is dropped unfinished, [`Disks::discard_snapshots`] deletes its files.
pub(crate) struct Capturing<'a> {
    meter: &'a Meter,
    pin: Pin,
    sources: Vec<Source>,
    /// The btrfs snapshots of the sources that have pools, in their order.
    scratch: Vec<Hold>,
    pools_synced_at: Option<SystemTime>,
    record: Record,
}

impl<'a> Capturing<'a> {
    /// Checks that the snapshot fits into `space`, and creates its directories.
    pub(crate) fn begin(
        disks: &Disks,
        order: &Capture,
        space: Space,
        meter: &'a Meter,
    ) -> io::Result<Self> {
        // An earlier agent may have begun it.
        for listed in
            disks.snapshot_dirs()?.iter().filter(|listed| listed.snapshot == order.snapshot)
        {
            if !listed.suffix.is_empty() {
                disks.delete_unless_pinned(&listed.snapshot, &listed.dir)?;
            }
        }
        let pin = disks.pin(&order.snapshot);
        let parts = disks.snapshot_parts()?;

        let mut sources = Vec::new();
        let mut needed = Estimate::default();
        let mut previous_pins = Vec::new();
        for id in &order.volumes {
            let home = disks.root.join(id);
            let name = Some(disks.description(id)?.label.name).filter(|name| !name.is_empty());
            let name = name.unwrap_or_else(|| id.clone());
            let pool = disks.pools.get(id).map_err(|error| cannot_copy(&name, &error))?;
            let live = files_dir(&home);
            if !live.join("data").try_exists()? {
                let why = format!("volume {name} has no data on the node");
                return Err(io::Error::new(io::ErrorKind::NotFound, why));
            }

            let previous = parts.iter().rfind(|part| part.volume == *id);
            let stamps = previous.map(Part::stamps_or_none).unwrap_or_default();
            let estimate =
                stamps.estimate(&live.join("data")).map_err(|error| cannot_copy(&name, &error))?;
            needed.copied_bytes += estimate.copied_bytes;
            needed.disk_bytes += estimate.disk_bytes;

            let unfinished = home.join(SNAPSHOTS).join(&order.snapshot).with_extension(UNFINISHED);
            let mut copier = Copier::new(unfinished.join("data"));
            if let Some(previous) = previous {
                // The estimate counts on it, so it cannot go to make room.
                previous_pins.push(disks.pin(&previous.snapshot));
                copier = copier.sharing(previous.dir.join("data"), stamps);
            }
            sources.push(Source { name, live, pool, unfinished, copier, notes: Vec::new() });
        }

        if let Some(limit) = order.copied_bytes_max.filter(|limit| needed.copied_bytes > *limit) {
            let [copied, limit] = [needed.copied_bytes, limit].map(rounded);
            return Err(io::Error::other(format!(
                "it would have to copy {copied}, and the limit is {limit}"
            )));
        }
        let _spared = disks.pin_spared(order, &parts);
        disks.make_room_for_snapshot(space, needed)?;
        for source in &sources {
            source.create_dir().map_err(|error| cannot_copy(&source.name, &error))?;
        }
        order.volumes.iter().for_each(|id| disks.note(&mut disks.lock(), id, ""));

        let (is_manual, spared) = (order.is_manual, order.spared.clone());
        let record = Record { is_manual, spared, ..Record::default() };
        Ok(Self { meter, pin, sources, scratch: Vec::new(), pools_synced_at: None, record })
    }

    /// Copies the plain volumes while they are written. It fails if the pause would be longer than `pause_max`.
    pub(crate) fn copy(&mut self, writers: &Writers, pause_max: Duration) -> io::Result<()> {
        require_pausable(writers)?;
        self.catch_up()?;
        if writers.all.is_empty() {
            return Ok(());
        }

        let pass_count = if writers.may_write_asynchronously() { 2 } else { 1 };
        let mut expected = Duration::ZERO;
        for _ in 0..PREDICTIONS_MAX {
            expected = self.catch_up()? * pass_count;
            if expected <= pause_max {
                return Ok(());
            }
        }
        Err(io::Error::other(format!(
            "comparing the changed files would pause the app for about {:.1} s, and the limit is {} s",
            expected.as_secs_f64(),
            pause_max.as_secs_f64()
        )))
    }

    /// Copies what has changed, and returns how long that would have taken during a pause.
    pub(crate) fn catch_up(&mut self) -> io::Result<Duration> {
        let passes = self.pass(Activity::Live { now: SystemTime::now() })?;
        Ok(passes.iter().map(|pass| pass.duration).sum())
    }

    fn pass(&mut self, activity: Activity) -> io::Result<Vec<Pass>> {
        let plain = self.sources.iter_mut().filter(|source| source.pool.is_none());
        plain.map(|source| source.pass(&source.live.clone(), activity, self.meter)).collect()
    }

    /// Pauses the writers for at most `limit`, and keeps the volumes and their `notes` as they are then.
    ///
    /// It calls `on_paused` once they are paused. They continue when `hold` returns, which gets the deadline.
    pub(crate) fn pause(
        &mut self,
        writers: &Writers,
        limit: Duration,
        notes: &[&'static str],
        on_paused: impl FnOnce(),
        hold: impl FnOnce(Instant) -> io::Result<()>,
    ) -> io::Result<()> {
        let explain = |error: io::Error, until: &str| match error.kind() {
            io::ErrorKind::TimedOut => io::Error::other(format!(
                "the pause reached its limit of {} s before {until}",
                limit.as_secs_f64()
            )),
            _ => error,
        };

        require_pausable(writers)?;
        let is_asynchronous = writers.may_write_asynchronously();
        let pools = Vec::from_iter(self.sources.iter().filter_map(|source| source.pool.clone()));
        // This also leaves less to write during the pause.
        self.pools_synced_at = Some(SystemTime::now());
        pools.iter().try_for_each(|pool| pool.sync())?;

        let paused = writers
            .pause(limit, OTHER_PAUSE_WAIT)
            .map_err(|error| io::Error::new(error.kind(), format!("cannot pause the app: {error}")))
            .map_err(|error| explain(error, "all processes had stopped"))?
            .ok_or_else(|| io::Error::other("the app is still paused for another snapshot"))?;
        let activity = Activity::Paused { since: SystemTime::now(), until: paused.until };
        self.record.at_ms = now_ms();
        on_paused();

        self.scratch = snapshot_paused(&pools, &format!("{SCRATCH}{}", self.pin.snapshot))?;
        self.last_pass(activity, is_asynchronous)
            .map_err(|error| explain(error, "the changed files were copied"))?;
        for source in &mut self.sources {
            for name in notes {
                if let Some(content) = durable::read(&source.live.join(name))? {
                    source.notes.push((name, content));
                }
            }
        }

        hold(paused.until).map_err(|error| explain(error, "all nodes had paused"))?;
        let duration = paused.end().map_err(|error| explain(error, "the snapshot was complete"))?;
        self.record.pause_ms = duration.as_millis().try_into().unwrap_or(u64::MAX);
        Ok(())
    }

    /// A direct write can reach its file after its process has stopped, and does not change the file's times then. No
    /// system call waits for that without changing the file, so this compares until it finds no difference.
    fn last_pass(&mut self, activity: Activity, is_asynchronous: bool) -> io::Result<()> {
        let mut is_done = self.pass(activity)?.is_empty() || !is_asynchronous;
        while !is_done {
            std::thread::sleep(ASYNCHRONOUS_WRITE_WAIT);
            is_done = self.pass(activity)?.iter().all(|pass| pass.written_bytes == 0);
        }
        Ok(())
    }

    /// Copies the files out of the pools, and makes the snapshot durable.
    pub(crate) fn commit(mut self) -> io::Result<Captured> {
        let pooled = self.sources.iter_mut().filter(|source| source.pool.is_some());
        for (source, scratch) in pooled.zip(&self.scratch) {
            source.pass(
                &scratch.path(),
                Activity::Still { synced_at: self.pools_synced_at },
                self.meter,
            )?;
        }

        let mut captured = Captured::default();
        captured.pause_ms = self.record.pause_ms;
        for source in &self.sources {
            captured.bytes.push(
                source.complete(&self.record).map_err(|error| cannot_copy(&source.name, &error))?,
            );
        }
        for Source { unfinished, .. } in &self.sources {
            fs::rename(unfinished, unfinished.with_extension(""))?;
            sync_parent(unfinished)?;
        }
        Ok(captured)
    }
}

impl Drop for Capturing<'_> {
    fn drop(&mut self) {
        for scratch in self.scratch.drain(..) {
            if let Err(error) = scratch.delete() {
                tracing::warn!(%error, "cannot delete a temporary snapshot");
            }
        }
    }
}
