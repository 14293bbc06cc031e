//! Runs pools on small disks of their own, with each file system that servers commonly have.

use std::{os::unix::fs::FileExt, time::Duration};

use palisade_test_support::{Need, has, has_programs, has_root};
use rustix::fs::FallocateFlags;

use super::*;
use crate::{
    storage::Disks,
    system::space::{Level, Space},
};

const MIB: u64 = 1 << 20;
const ID: &str = "vol_a";
const EXT4: &str = "mkfs.ext4 -q -m 0";
const XFS: &str = "mkfs.xfs -q -K";

/// A node whose disk has sectors of 4 KiB, and one volume with instant snapshots that an instance has had.
struct Node {
    disks: Disks,
    _dir: tempfile::TempDir,
}

impl Drop for Node {
    fn drop(&mut self) {
        unmount(&self.disks.root.join(ID)).unwrap();
        run(command("umount --lazy").arg(&self.disks.root)).unwrap();
    }
}

impl Node {
    fn new(mkfs: &str) -> Option<Self> {
        Self::with_disk(mkfs, 2048 * MIB)
    }

    fn with_disk(mkfs: &str, disk_bytes: u64) -> Option<Self> {
        let filesystems = fs::read_to_string("/proc/filesystems").unwrap_or_default();
        let can_run = has_root()
            && has_programs(&["btrfs", "mkfs.btrfs", "losetup", "mkfs.ext4", "mkfs.xfs"])
            && has(Need::Machine("btrfs on loop devices"), lack().is_none())
            && has(Need::Machine("XFS"), mkfs != XFS || filesystems.contains("\txfs\n"));
        if !can_run {
            return None;
        }

        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk");
        let root = dir.path().join("volumes");
        File::create(&disk).unwrap().set_len(disk_bytes).unwrap();
        fs::create_dir(&root).unwrap();
        let device = run(command("losetup --find --show --sector-size 4096").arg(disk)).unwrap();
        let mounted = run(command(mkfs).arg(device.trim()))
            .and_then(|_| run(command("mount").arg(device.trim()).arg(&root)));
        run(command("losetup --detach").arg(device.trim())).unwrap();
        mounted.unwrap();

        let node = Self { disks: Disks::new(root), _dir: dir };
        node.disks.provision(ID, Some(PoolKind::INSTANT)).unwrap();
        node.disks.storage(ID).create(&node.disks.pools, false).unwrap();
        fs::write(node.disks.root.join(ID).join("user.json"), "{}").unwrap();
        Some(node)
    }

    fn pool(&self) -> Arc<Pool> {
        self.disks.pools.get(ID).unwrap().unwrap()
    }

    fn file(&self, name: &str) -> PathBuf {
        self.disks.root.join(ID).join("data").join(name)
    }

    fn space(&self) -> Space {
        Space::of(&self.disks.root).unwrap()
    }

    /// Adds files to the volume until it is full and cannot grow. Returns their size.
    fn fill(&self) -> u64 {
        let mut count = 0;
        loop {
            let has_room = self.pool().make_room(0).unwrap();
            match allocate(&self.file(&count.to_string()), 32 * MIB) {
                Ok(()) => count += 1,
                Err(_) if has_room => {}
                Err(_) => return count * 32 * MIB,
            }
        }
    }
}

fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    Ok(rustix::fs::fallocate(File::create(path)?, FallocateFlags::empty(), 0, bytes)?)
}

#[test]
fn a_pool_grows_up_to_the_reserve_of_its_neighbours_and_gives_its_space_back() {
    for mkfs in [EXT4, XFS] {
        let Some(node) = Node::new(mkfs) else { continue };
        assert!(node.fill() > 1500 * MIB, "{mkfs}");
        assert!(
            node.space().is_below(Level::Low) && !node.space().is_below(Level::Trash),
            "{mkfs}"
        );

        let pool = node.pool();
        for entry in fs::read_dir(node.file("")).unwrap() {
            fs::remove_file(entry.unwrap().path()).unwrap();
        }
        pool.await_deletions().unwrap();
        let mut offset = None;
        // The pool's own thread may be taking a step.
        while pool.shrink(&mut offset).unwrap() != Shrunk::Fully {}
        assert!(node.space().free_bytes > 700 * MIB, "{mkfs}: {:?}", node.space());
    }
}

#[test]
fn the_trash_makes_way_for_a_full_pool_although_the_disk_has_its_reserve() {
    let Some(node) = Node::new(EXT4) else { return };
    let deleted = node.disks.root.join("deleted-1-vol_b/data");
    fs::create_dir_all(&deleted).unwrap();
    allocate(&deleted.join("junk"), 600 * MIB).unwrap();
    assert!(!node.disks.is_space_short(Level::Full).unwrap());

    node.fill();
    assert!(!node.space().is_below(Level::Trash));
    node.disks.empty_trash((2, 0), |level| node.disks.is_space_short(level)).unwrap();
    assert!(!deleted.exists());
    assert!(node.fill() > 1500 * MIB);
}

#[test]
fn a_pool_has_its_least_size_and_direct_io_before_an_instance_starts() {
    for mkfs in [EXT4, XFS] {
        let Some(node) = Node::new(mkfs) else { continue };
        let start = |bytes| node.disks.storage(ID).prepare_start(&node.disks.pools, bytes);
        start(Some(1600 * MIB)).unwrap();

        // A one-off step does not ask for a size.
        start(None).unwrap();
        let pool = node.pool();
        let mut offset = None;
        while pool.shrink(&mut offset).unwrap() != Shrunk::Fully {}
        allocate(&node.file("disk.raw"), 1400 * MIB).unwrap();
        assert_eq!(Record::read(&pool.home).unwrap().size_bytes_min, Some(1600 * MIB));

        let mut listing = command("losetup --list --noheadings --output DIO --associated");
        assert_eq!(run(listing.arg(pool.home.join(IMAGE))).unwrap().trim(), "1", "{mkfs}");

        start(Some(4096 * MIB)).expect("data stays within reach");
        assert!(pool.describe_shortage().unwrap().contains("minVolumeSize of 4"), "{mkfs}");
    }
}

#[test]
fn a_snapshot_is_not_worth_deleting_for_extents_that_the_live_files_keep() {
    const EXTENT_BYTES: u64 = 160 * MIB;
    let Some(node) = Node::new(EXT4) else { return };
    let table = node.file("table");
    allocate(&table, EXTENT_BYTES).unwrap();

    // One block of each MiB stays, and keeps its whole extent.
    let file = File::options().write(true).open(&table).unwrap();
    for start in (0..EXTENT_BYTES / MIB).map(|number| number * MIB) {
        file.write_all_at(&[1; 4096], start).unwrap();
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&file, flags, start + 4096, MIB - 4096).unwrap();
    }
    drop(file);

    let pool = node.pool();
    pool.snapshot(&format!("{SNAPSHOT}00000001")).unwrap();
    assert!(pool.worth_deleting(&["00000001"]).unwrap().is_empty());

    fs::remove_file(table).unwrap();
    assert_eq!(pool.worth_deleting(&["00000001"]).unwrap(), ["00000001"]);
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "real disks are never simulated")]
async fn an_allocation_that_outruns_the_pool_is_reported_with_the_setting_that_helps() {
    let Some(node) = Node::with_disk(XFS, 16 << 30) else { return };
    let pools = &node.disks.pools;
    // The pool's own thread notices it only from its second tick on.
    for _ in 0..5 {
        allocate(&node.file("disk.raw"), 16 << 30).unwrap_err();
        let changed = pools.shortages_changed.notified();
        if tokio::time::timeout(Duration::from_secs(10), changed).await.is_ok() {
            break;
        }
    }
    let reported = pools.shortages().concat();
    assert!(reported.ends_with("needs a larger minVolumeSize (vol_a)"), "{reported}");
}
