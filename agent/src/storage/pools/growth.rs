//! Grows a pool ahead of its writers, and keeps its image allocated. btrfs turns read-only if a write to the image fails.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    thread,
    time::Duration,
};

use palisade_values::size::rounded;
use rustix::fs::FallocateFlags;
use tokio::sync::Notify;

use super::{IMAGE, Pool, Pools, ROUND, Record, command, is_mounted, run, shrinking::Shrinker};
use crate::system::{
    lock,
    space::{Level, Space},
};

const SIZE_BYTES_MIN: u64 = palisade_node_config::volumes::Pool::SIZE_BYTES_MIN;
/// Sizes are multiples of this.
pub(super) const STEP_BYTES: u64 = 16 << 20;
/// The spare space of a pool that a job fills. The job says beforehand how much it needs.
const FILLING_SPARE_BYTES: u64 = 512 << 20;
const TICK: Duration = Duration::from_millis(100);
pub(super) const TICKS_PER_CHECK: u32 = 50;
/// A nearly full primary keeps an outdated round for so many checks. A standby that keeps up needs it for one or two.
const OUTDATED_CHECKS_MAX: u32 = 6;

/// The loop device of a mounted pool.
pub(super) struct Device {
    pub path: PathBuf,
    /// The file system's directory in `/sys/fs/btrfs`.
    statistics: PathBuf,
    /// The size that btrfs uses. After a crash, the image can be larger.
    pub size_bytes: u64,
}

impl Device {
    pub(super) fn open(top: &Path) -> io::Result<Self> {
        let source = run(command("findmnt --noheadings --output SOURCE --mountpoint").arg(top))?;
        let path = PathBuf::from(source.lines().next_back().unwrap_or_default());
        let unknown = || io::Error::other(format!("{} is not mounted as btrfs", top.display()));
        let name = path.file_name().ok_or_else(unknown)?.to_owned();

        for entry in fs::read_dir("/sys/fs/btrfs")? {
            let statistics = entry?.path();
            if !statistics.join("devices").join(&name).exists() {
                continue;
            }

            // Without direct I/O the data is cached twice, which is only slower.
            if let Err(error) = run(command("losetup --direct-io=on").arg(&path)) {
                tracing::warn!(pool = %top.display(), %error, "cannot use direct I/O");
            }
            return Ok(Self { path, statistics, size_bytes: mounted_size(top)? });
        }
        Err(unknown())
    }

    /// What btrfs has set aside for data and metadata. Unlike `statvfs`, it includes writes that are still in memory.
    pub(super) fn allocated_bytes(&self) -> io::Result<u64> {
        self.sum("disk_total")
    }

    /// The part of that which files and snapshots take up, and what is free only after the next commit.
    pub(super) fn used_bytes(&self) -> io::Result<u64> {
        Ok(self.sum("disk_used")? + self.sum("bytes_reserved")? + self.sum("bytes_pinned")?)
    }

    /// What the contents of files take up, including those in snapshots and those that are being written.
    pub(super) fn data_bytes(&self) -> io::Result<u64> {
        Ok(self.counter("data", "bytes_used")? + self.counter("data", "bytes_reserved")?)
    }

    fn counter(&self, kind: &str, name: &str) -> io::Result<u64> {
        let path = self.statistics.join("allocation").join(kind).join(name);
        fs::read_to_string(path)?.trim().parse().map_err(io::Error::other)
    }

    fn sum(&self, counter: &str) -> io::Result<u64> {
        ["data", "metadata", "system"].into_iter().map(|kind| self.counter(kind, counter)).sum()
    }
}

/// The size at which so many bytes are well short of making the pool grow.
pub(super) fn roomy_size(needed_bytes: u64) -> u64 {
    palisade_node_config::volumes::Pool::size_for(needed_bytes)
}

/// The size of the file system that is mounted here.
pub(super) fn mounted_size(top: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(top)?;
    Ok(disk.f_blocks * disk.f_frsize)
}

/// The size to grow to. Growth never makes the node delete logs or purge its trash.
fn next_size(image_bytes: u64, wanted_bytes: u64, size_bytes_max: Option<u64>, node: Space) -> u64 {
    let allowed = wanted_bytes.min(size_bytes_max.unwrap_or(u64::MAX));
    let more = allowed.saturating_sub(image_bytes).min(node.free_bytes);
    let affordable = more.saturating_sub(node.after(more).shortage(Level::Logs));
    (image_bytes + affordable) / STEP_BYTES * STEP_BYTES
}

pub(super) fn first_size(home: &Path, size_bytes_max: Option<u64>) -> io::Result<u64> {
    let size_bytes_max = size_bytes_max.map(|bytes| bytes.max(SIZE_BYTES_MIN));
    let node = Space::of(home)?;
    // Other pools may have taken all that growth can have. They give it back once this one needs it.
    let size_bytes = next_size(0, roomy_size(0), size_bytes_max, node).max(SIZE_BYTES_MIN);
    if node.after(size_bytes).is_below(Level::Trash) {
        let why = format!(
            "the node's disk cannot spare {}; purge volumes that `palisade volume ls --deleted` lists",
            rounded(SIZE_BYTES_MIN)
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, why));
    }
    Ok(size_bytes)
}

/// It syncs, because btrfs does not mount an image that is shorter than it has recorded.
pub(super) fn allocate(image: &Path, size_bytes: u64) -> io::Result<()> {
    let file = File::options().write(true).open(image)?;
    rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, size_bytes)?;
    file.sync_all()
}

impl Pool {
    /// Grows until so many more bytes fit with room to spare, as far as it may. `false` if it should grow, and cannot.
    pub(crate) fn make_room(&self, bytes: u64) -> io::Result<bool> {
        let mut device = lock(&self.device);
        let Some(device) = device.as_mut() else { return Ok(false) };
        let needed_bytes = device.allocated_bytes()?.saturating_add(bytes);
        let spare_bytes = match self.is_instant && !self.was_used()? {
            true => FILLING_SPARE_BYTES,
            false => roomy_size(needed_bytes) - needed_bytes,
        };
        // It grows once half of the spare space is allocated.
        if needed_bytes.saturating_add(spare_bytes / 2) <= device.size_bytes {
            return Ok(true);
        }

        let image = self.home.join(IMAGE);
        let image_bytes = fs::metadata(&image)?.len();
        let size_bytes_max = Record::read(&self.home)?.size_bytes_max;
        let wanted_bytes = needed_bytes.saturating_add(spare_bytes);
        let size_bytes =
            next_size(image_bytes, wanted_bytes, size_bytes_max, Space::of(&self.home)?);
        if size_bytes <= device.size_bytes || !is_mounted(&self.home)? {
            return Ok(false);
        }

        self.grow(device, size_bytes)?;
        Ok(true)
    }

    /// Grows by one step, even past its size limit. Nothing may write to the pool, or data could take the new space.
    pub(super) fn grow_for_metadata(&self) -> io::Result<()> {
        let mut device = lock(&self.device);
        let device = device.as_mut().ok_or_else(|| io::Error::other("the pool is not mounted"))?;
        self.grow(device, device.size_bytes + STEP_BYTES)
    }

    pub(super) fn grow(&self, device: &mut Device, size_bytes: u64) -> io::Result<()> {
        allocate(&self.home.join(IMAGE), size_bytes)?;
        run(command("losetup --set-capacity").arg(&device.path))?;
        run(command("btrfs -q filesystem resize max").arg(&self.top))?;
        device.size_bytes = size_bytes;
        tracing::info!(volume = self.id, size_bytes, "a volume has grown");
        Ok(())
    }

    /// Says that it lacks space, and why it does not grow.
    pub(crate) fn describe_shortage(&self) -> io::Result<String> {
        let image_bytes = fs::metadata(self.home.join(IMAGE))?.len();
        let why = match Record::read(&self.home)?.size_bytes_max {
            Some(limit) if limit < image_bytes + STEP_BYTES => {
                format!("has reached its size of {}", rounded(limit))
            }
            _ => "needs more of the node's disk".to_owned(),
        };
        Ok(format!("volume {} {why}", self.name()))
    }

    /// `fstrim`, which many systems run each week, punches holes into the image in spite of `nodiscard`.
    fn fill_holes(&self) -> io::Result<()> {
        let _resizing = lock(&self.device);
        let image = self.home.join(IMAGE);
        let found = fs::metadata(&image)?;
        if found.blocks() * 512 < found.len() { allocate(&image, found.len()) } else { Ok(()) }
    }
}

/// Looks after one pool. It has a thread, so that neither a busy agent nor another pool delays its growth.
#[derive(Default)]
struct Watcher {
    shortages_changed: Arc<Notify>,
    space_wanted: Arc<Notify>,
    /// For how many checks each round has held old data in a nearly full pool.
    outdated_checks: BTreeMap<String, u32>,
    /// Why the pool could not grow since the last check.
    failure: Option<io::Error>,
}

/// Looks after a pool until it is dropped.
pub(super) fn watch(pool: &Arc<Pool>, pools: &Pools) -> io::Result<()> {
    let pool = Arc::downgrade(pool);
    let watcher = Watcher {
        shortages_changed: pools.shortages_changed.clone(),
        space_wanted: pools.space_wanted.clone(),
        ..Watcher::default()
    };
    thread::Builder::new().name("volume-growth".to_owned()).spawn(move || watcher.run(&pool))?;
    Ok(())
}

impl Watcher {
    #[expect(clippy::disallowed_methods, reason = "real disks are never simulated")]
    fn run(mut self, pool: &Weak<Pool>) {
        let mut can_grow = true;
        let mut shrinker = Shrinker::default();
        for tick in (1..=TICKS_PER_CHECK).cycle() {
            thread::sleep(TICK);
            let Some(pool) = pool.upgrade() else { return };

            let is_check = tick == TICKS_PER_CHECK;
            if pool.is_idle() {
                can_grow = true;
            } else if can_grow || is_check {
                let grown = pool.make_room(0);
                can_grow = matches!(grown, Ok(true));
                self.failure = grown.err();
            }
            if is_check {
                self.report(&pool, can_grow);
                self.tend_reserve(&pool);
            }
            shrinker.tick(&pool);
        }
    }

    fn tend_reserve(&self, pool: &Pool) {
        if let Err(error) = pool.note_use().and_then(|()| pool.keep_reserve()) {
            tracing::warn!(volume = pool.id, %error, "cannot reserve space for a volume's writes");
        }
        match pool.lacks_space(0) {
            Ok(true) => self.space_wanted.notify_one(),
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(volume = pool.id, %error, "cannot measure a volume's space")
            }
        }
    }

    fn report(&mut self, pool: &Pool, can_grow: bool) {
        let shortage = self.check(pool, can_grow).unwrap_or_else(|error| {
            Some(format!("cannot reserve space for volume {}: {error}", pool.name()))
        });

        let mut reported = lock(&pool.shortage);
        if *reported != shortage {
            *reported = shortage;
            self.shortages_changed.notify_one();
        }
    }

    fn check(&mut self, pool: &Pool, can_grow: bool) -> io::Result<Option<String>> {
        let mut shortage = None;
        if !can_grow && Space::of(&pool.top)?.is_below(Level::Low) {
            self.delete_outdated_rounds(pool)?;
            shortage = Some(pool.describe_shortage()?);
        } else {
            self.outdated_checks.clear();
        }

        pool.fill_holes()?;
        self.failure.take().map_or(Ok(shortage), Err)
    }

    /// A round holds on to all that was overwritten since. An absent standby must not fill up its primary that way.
    fn delete_outdated_rounds(&mut self, pool: &Pool) -> io::Result<()> {
        let _changing = lock(&pool.changing);
        let before = std::mem::take(&mut self.outdated_checks);
        if !pool.has_data()? {
            return Ok(());
        }

        let subvolumes = pool.subvolumes()?;
        for round in pool.whole_rounds()? {
            if subvolumes.is_live_same_as(&format!("{ROUND}{round}")) {
                continue;
            }
            let checks = before.get(&round).unwrap_or(&0) + 1;
            if checks > OUTDATED_CHECKS_MAX {
                tracing::warn!(volume = pool.id, round, "deleting a round to free space");
                pool.delete_round(&round)?;
            }
            self.outdated_checks.insert(round, checks);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_grows_within_its_size_and_what_the_node_can_spare() {
        let next_gib = |needed: u64, limit: Option<u64>, free: u64| {
            let node = Space { size_bytes: 100 << 30, free_bytes: free << 30, ..Space::default() };
            next_size(9 << 30, roomy_size(needed << 30), limit.map(|gib| gib << 30), node) >> 30
        };
        assert_eq!(next_gib(8, None, 50), 12);
        assert_eq!(next_gib(8, Some(10), 50), 10);
        assert_eq!(next_gib(8, Some(1), 50), 9, "a lower limit takes nothing away");
        assert_eq!(next_gib(80, None, 7), 11, "5 % of the disk stay free");
        assert_eq!(next_gib(8, None, 1), 9);
    }
}
