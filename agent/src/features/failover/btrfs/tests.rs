//! Runs the storage on real btrfs. Both ends of a pair are volumes of one agent.

use std::{fs, os::unix::fs::MetadataExt, path::PathBuf, time::Duration};

use bytes::Bytes;
use futures::TryStreamExt;
use palisade_node_config::{
    disks::{Label, Removal},
    volumes::Pool as Settings,
};
use palisade_test_support::{Need, has, has_programs, has_root};

use super::*;
use crate::{driver::content::unmount_volumes, storage::pools};

const SIZE_BYTES: u64 = Settings::SIZE_BYTES_MIN;

struct Node {
    dir: tempfile::TempDir,
    storage: Btrfs,
}

impl Drop for Node {
    fn drop(&mut self) {
        unmount_volumes(self.dir.path()).unwrap();
    }
}

fn volume(id: &str) -> Volume {
    Volume { id: id.to_owned(), size_bytes_max: Some(SIZE_BYTES), ..Volume::default() }
}

fn round(term: u64, number: u64) -> Round {
    Round::new(term, number, 7)
}

impl Node {
    async fn with_primaries(group: &[Volume]) -> Option<Self> {
        let can_run = has_root()
            && has_programs(&["btrfs", "mkfs.btrfs", "losetup"])
            && has(Need::Machine("btrfs on loop devices"), pools::lack().is_none());
        if !can_run {
            return None;
        }

        let dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::new(dir.path().join("volumes"), Arc::default());
        let node = Self { dir, storage: Btrfs::new(volumes.clone()) };
        for volume in group {
            let settings = Some(Settings::new(volume.size_bytes_max));
            let (_lock, dir) = volumes.lock_new(&volume.id, false, settings).await.unwrap();
            fs::create_dir(dir.join("data")).unwrap();
            fs::write(dir.join("data/rows"), "first").unwrap();
            volumes.disks.filled(&volume.id, Vec::new()).unwrap();
        }
        Some(node)
    }

    fn reboot(&mut self) {
        self.storage = Btrfs::new(Volumes::new(self.path(""), Arc::default()));
        unmount_volumes(self.dir.path()).unwrap();
        self.storage.volumes.disks.mount_all().unwrap();
    }

    fn path(&self, below: &str) -> PathBuf {
        self.dir.path().join("volumes").join(below)
    }

    fn rows(&self, id: &str) -> String {
        fs::read_to_string(self.path(id).join("data/rows")).unwrap()
    }

    fn downloaded_rows(&self, id: &str) -> String {
        let pool = self.storage.pool(&volume(id)).unwrap().unwrap();
        fs::read_to_string(pool.readable_dir().unwrap().join("data/rows")).unwrap()
    }

    async fn replicate(
        &self,
        (from, to): (&[Volume], &[Volume]),
        new: Round,
        base: Option<Round>,
    ) -> Result<(), Error> {
        assert_eq!(self.storage.take_round(from, new).await?, new);
        for (from, to) in from.iter().zip(to) {
            self.storage.receive(to, new, base, self.storage.send(from, new, base)).await?;
        }
        self.storage.commit(to, new).await
    }

    async fn remove(&self, id: &str, purge: bool) -> Result<(), Problem> {
        let mut request = Removal::default();
        (request.volume, request.purge) = (id.to_owned(), purge);
        self.storage.volumes.clone().remove(request).await
    }
}

#[tokio::test]
async fn a_promoted_round_is_whole_and_the_former_primary_keeps_its_unsent_writes() {
    let (mut old, new) = ([volume("vol_old")], [volume("vol_new")]);
    let Some(mut node) = Node::with_primaries(&old).await else { return };
    let (first, second) = (round(1, 1), round(2, 1));
    node.storage.enter_term(&old, 1).await.unwrap();
    node.replicate((&old, &new), first, None).await.unwrap();
    assert_eq!(node.storage.take_round(&old, round(1, 2)).await, Ok(first), "it is idle");
    fs::write(node.path("vol_old/data/rows"), "unsent").unwrap();

    node.reboot();
    let storage = &node.storage;
    storage.enter_term(&old, 0).await.unwrap();
    assert_eq!(storage.stored(&old).await.unwrap().term, 1);
    storage.promote(&new, first).await.unwrap();
    assert_eq!(node.rows("vol_new"), "first");

    assert!(storage.demote(&old, Some(first)).await.is_err(), "the writes have no place");
    old[0].unsent = Some(("vol_unsent".to_owned(), Label::default()));
    storage.demote(&old, Some(first)).await.unwrap();
    node.remove("vol_old", false).await.unwrap();
    storage.volumes.disks.undelete("vol_old").unwrap();
    assert_eq!(node.downloaded_rows("vol_old"), "unsent");
    storage.copy_unsent(&old).await.unwrap();
    assert_eq!(node.rows("vol_unsent"), "unsent");
    let disks = storage.volumes.disks.report_all().unwrap().remove(0).disks;
    assert!(disks["vol_new"].covers(&disks["vol_old"]));
    assert!(!disks["vol_new"].covers(&disks["vol_unsent"]));
    assert!(disks["vol_old"].is_pool && !disks["vol_unsent"].is_pool);

    fs::write(node.path("vol_new/data/rows"), "later").unwrap();
    node.replicate((&new, &old), second, Some(first)).await.unwrap();
    assert_eq!(node.downloaded_rows("vol_old"), "later");
    let digest = storage.digest(&new[0], second).await.unwrap();
    assert_eq!(storage.digest(&old[0], second).await.unwrap(), digest);
    assert_ne!(storage.digest(&old[0], first).await.unwrap(), digest);

    // A changed note is no unsent write.
    fs::write(node.path("vol_new/pool/live/seeded"), "").unwrap();
    storage.demote(&new, Some(second)).await.unwrap();
    let expected = Stored { rounds: vec![second], ..Stored::default() };
    assert_eq!(storage.stored(&new).await.unwrap(), expected);
}

#[tokio::test]
async fn a_standby_keeps_its_round_through_bad_streams_a_full_pool_and_a_primary_that_went_back() {
    let (primary, standby) = ([volume("vol_a")], [volume("vol_b")]);
    let Some(node) = Node::with_primaries(&primary).await else { return };
    let (storage, first, second) = (&node.storage, round(1, 1), round(1, 2));
    node.replicate((&primary, &standby), first, None).await.unwrap();

    fs::write(node.path("vol_a/data/rows"), vec![1; 4 << 20]).unwrap();
    storage.take_round(&primary, second).await.unwrap();
    let sent = storage.send(&primary[0], second, Some(first));
    let whole: Vec<u8> = sent.map_ok(|chunk| chunk.to_vec()).try_concat().await.unwrap();
    let failure = async |bytes: Vec<u8>, base: Round| {
        let chunks = futures::stream::iter([Ok::<_, Error>(Bytes::from(bytes))]).boxed();
        let error = storage.receive(&standby[0], second, Some(base), chunks).await.unwrap_err();
        assert_eq!(storage.commit(&standby, second).await.unwrap_err().kind, ErrorKind::NoRound);
        error.kind
    };

    let mut damaged = whole.clone();
    damaged[10_000] ^= 1;
    assert_eq!(failure(damaged, first).await, ErrorKind::Damaged);
    assert_eq!(failure(whole[..10_000].to_vec(), first).await, ErrorKind::Damaged);
    assert_eq!(failure(whole.clone(), round(1, 0)).await, ErrorKind::NoRound);

    storage.volumes.disks.filled("vol_a", vec!["older".to_owned()]).unwrap();
    fs::write(node.path("vol_a/data/rows"), "older").unwrap();
    let refused = node.replicate((&primary, &standby), round(1, 3), None).await;
    assert_eq!(refused.unwrap_err().kind, ErrorKind::WentBack, "VOL-15");

    let ballast = fs::File::create(node.path("vol_b/pool/ballast")).unwrap();
    for offset in (0..SIZE_BYTES).step_by(1 << 20) {
        let flags = rustix::fs::FallocateFlags::empty();
        if rustix::fs::fallocate(&ballast, flags, offset, 1 << 20).is_err() {
            break;
        }
    }
    assert_eq!(failure(whole, first).await, ErrorKind::Full);

    assert_eq!(storage.stored(&standby).await.unwrap().rounds, [first]);
    storage.promote(&standby, first).await.unwrap();
    assert_eq!(node.rows("vol_b"), "first");
}

#[tokio::test]
async fn a_group_refuses_nested_subvolumes_and_its_pools_grow_and_pass_through_the_trash() {
    let mut group = [volume("vol_a"), volume("vol_b")];
    let Some(node) = Node::with_primaries(&group).await else { return };
    let storage = &node.storage;
    storage.take_round(&group, round(1, 1)).await.unwrap();
    let nested = node.path("vol_b/data/nested");
    pools::run(pools::command("btrfs subvolume create").arg(nested)).unwrap();
    let refused = storage.take_round(&group, round(1, 2)).await.unwrap_err();
    assert!(refused.message.starts_with("nested in volume vol_b"), "{refused}");
    assert_eq!(storage.stored(&group).await.unwrap().rounds, [round(1, 1)]);

    group[0].size_bytes_max = Some(2 * SIZE_BYTES);
    storage.enter_term(&group, 1).await.unwrap();
    storage.pool(&group[0]).unwrap().unwrap().make_room(0).unwrap();
    let disk = rustix::fs::statvfs(node.path("vol_a/data")).unwrap();
    assert_eq!(disk.f_blocks * disk.f_frsize, 2 * SIZE_BYTES);
    assert!(fs::metadata(node.path("vol_a/image")).unwrap().blocks() * 512 >= 2 * SIZE_BYTES);

    node.remove("vol_a", false).await.unwrap();
    assert!(storage.enter_term(&group, 2).await.is_err(), "it would hide the deleted volume");
    storage.volumes.disks.undelete("vol_a").unwrap();
    assert_eq!(node.rows("vol_a"), "first");
    node.remove("vol_b", true).await.unwrap();
    assert_eq!(fs::read_dir(node.path("")).unwrap().count(), 1);
}

#[tokio::test]
async fn both_pools_shrink_after_a_deletion_and_keep_their_rounds() {
    let unlimited = |id| [Volume { size_bytes_max: None, ..volume(id) }];
    let (primary, standby) = (unlimited("vol_a"), unlimited("vol_b"));
    let Some(mut node) = Node::with_primaries(&primary).await else { return };
    let (first, second, third) = (round(1, 1), round(1, 2), round(1, 3));
    node.replicate((&primary, &standby), first, None).await.unwrap();

    // The rows land behind the ballast, in the part that is cut off.
    let both = [&primary[0], &standby[0]].map(|volume| node.storage.pool(volume).unwrap().unwrap());
    for pool in &both {
        pool.make_room(1500 << 20).unwrap();
        pools::run(pools::command("fallocate -l 1500M").arg(pool.top.join("ballast"))).unwrap();
    }
    let rows = "row ".repeat(1 << 20);
    fs::write(node.path("vol_a/data/rows"), &rows).unwrap();
    node.replicate((&primary, &standby), second, Some(first)).await.unwrap();

    for pool in both {
        fs::remove_file(pool.top.join("ballast")).unwrap();
        pool.sync().unwrap();
        let sending = pool.hold(&snapshot_name(second));
        assert_eq!(pool.shrink(&mut None).unwrap(), pools::Shrunk::NotNow);
        drop(sending);

        let mut offset = None;
        assert!((0..100).any(|_| pool.shrink(&mut offset).unwrap() == pools::Shrunk::Fully));
        let image = fs::metadata(pool.home.join("image")).unwrap();
        assert!((1 << 30..1500 << 20).contains(&image.len()), "{}", image.len());
        assert!(image.blocks() * 512 >= image.len(), "it has holes");
    }

    node.reboot();
    std::os::unix::fs::symlink("x".repeat(4095), node.path("vol_a/data/longest")).unwrap();
    node.replicate((&primary, &standby), third, Some(second)).await.unwrap();
    node.storage.promote(&standby, third).await.unwrap();
    assert!(node.rows("vol_a") == rows && node.rows("vol_b") == rows);
}

#[tokio::test]
async fn a_promotion_after_half_a_demotion_gives_one_moment_and_keeps_the_other() {
    let mut group = [volume("vol_a"), volume("vol_b")];
    let Some(node) = Node::with_primaries(&group).await else { return };
    let (storage, common) = (&node.storage, round(1, 1));
    storage.take_round(&group, common).await.unwrap();
    for volume in &mut group {
        fs::write(node.path(&volume.id).join("data/rows"), "unsent").unwrap();
        volume.unsent = Some((format!("{}_unsent", volume.id), Label::default()));
    }

    // The first volume's last step fails, in which its generations go back.
    storage.volumes.disks.change("vol_a", |disk| disk.add_generation(1)).unwrap();
    let obstacle = node.path("vol_a/volume.json.new");
    fs::create_dir(&obstacle).unwrap();
    storage.demote(&group, Some(common)).await.unwrap_err();
    fs::remove_dir(&obstacle).unwrap();
    assert_eq!(storage.stored(&group).await.unwrap().live_count, 1);
    assert!(storage.volumes.disks.report_all().unwrap()[0].disks["vol_a"].has_unsent);

    storage.promote(&group, common).await.unwrap();
    storage.copy_unsent(&group).await.unwrap();
    for id in ["vol_a", "vol_b"] {
        assert_eq!(node.rows(id), "first", "STANDBY-3");
        assert_eq!(node.rows(&format!("{id}_unsent")), "unsent", "STANDBY-4");
    }
}

#[tokio::test]
async fn a_takeover_is_stored_until_it_is_withdrawn() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Btrfs::new(Volumes::new(dir.path().join("volumes"), Arc::default()));
    let group = [volume("vol_a"), volume("vol_b")];
    open().enter_term(&group, 1).await.unwrap();

    for takeover in [Some(Takeover { round: round(1, 1), age_max: Duration::from_secs(30) }), None]
    {
        open().record_takeover(&group, takeover).await.unwrap();
        assert_eq!(open().stored(&group).await.unwrap().takeover, takeover);
    }
}
