//! A replica's or an agent's file system: a loop-mounted ext4 image that can be filled, frozen or shut down as in a power cut.
//!
//! Mounts are made in the rig's own mount namespace alone (`ENC-1`).

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use super::tool;

/// Room for the log's reserve, a few segments and snapshots; the file is sparse.
const BYTES: u64 = 1 << 30;
const PIECE_MIN: u64 = 4096;
const BALLAST: &str = "ballast";
/// `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`, which discards unflushed writes.
const SHUTDOWN: &str = "import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))";

/// Shuts down the ext4 file system at a mount point, and discards its unflushed writes.
pub(crate) async fn shut_down(mount: &Path) -> Result<()> {
    tool::run("python3", &[&"-c", &SHUTDOWN, &mount]).await.map(drop)
}

#[derive(Debug)]
pub(crate) struct Volume {
    image: PathBuf,
    pub(crate) mount: PathBuf,
}

impl Volume {
    /// Creates a file system under `dir` and mounts it.
    pub(crate) async fn make(dir: &Path) -> Result<Self> {
        Self::create(dir.join("image"), dir.join("mount"), BYTES).await
    }

    /// Creates a file system of this size in a sparse file, and mounts it.
    pub(crate) async fn create(image: PathBuf, mount: PathBuf, bytes: u64) -> Result<Self> {
        let volume = Self { image, mount };
        std::fs::create_dir_all(&volume.mount).context("cannot create a mount point")?;
        let image = File::create(&volume.image).context("cannot create an image")?;
        image.set_len(bytes).context("cannot create an image")?;
        tool::run("mkfs.ext4", &[&"-q", &"-F", &"-m", &"0", &volume.image]).await?;
        volume.mount().await?;
        Ok(volume)
    }

    pub(crate) async fn mount(&self) -> Result<()> {
        tool::run("mount", &[&"-o", &"loop", &self.image, &self.mount]).await.map(drop)
    }

    pub(crate) async fn unmount(&self) -> Result<()> {
        tool::run("umount", &[&self.mount]).await.map(drop)
    }

    /// Simulates a power cut by discarding unflushed writes. The volume must then be remounted.
    pub(crate) async fn cut_the_power(&self) -> Result<()> {
        shut_down(&self.mount).await
    }

    /// Blocks all writes and syncs.
    pub(crate) async fn freeze(&self) -> Result<()> {
        tool::run("fsfreeze", &[&"-f", &self.mount]).await.map(drop)
    }

    /// Unblocks writes and syncs.
    pub(crate) async fn thaw(&self) -> Result<()> {
        tool::run("fsfreeze", &[&"-u", &self.mount]).await.map(drop)
    }

    /// Fills the volume until `leave` bytes are free. Returns the number of bytes allocated.
    pub(crate) fn fill(&self, leave: u64) -> Result<u64> {
        let about = rustix::fs::statvfs(&self.mount).context("cannot measure the volume")?;
        let take = (about.f_bavail * about.f_frsize).saturating_sub(leave);
        let file = File::create(self.mount.join(BALLAST)).context("cannot fill the volume")?;
        let none = rustix::fs::FallocateFlags::empty();
        // File metadata needs space too, so retry with smaller allocations on `ENOSPC`.
        let (mut taken, mut piece) = (0, take);
        while taken < take && piece >= PIECE_MIN {
            match rustix::fs::fallocate(&file, none, taken, piece.min(take - taken)) {
                Ok(()) => taken += piece.min(take - taken),
                Err(rustix::io::Errno::NOSPC) => piece /= 2,
                Err(error) => return Err(error).context("cannot fill the volume"),
            }
        }
        Ok(taken)
    }

    /// Frees the space by deleting the ballast file.
    pub(crate) fn free(&self) -> Result<()> {
        std::fs::remove_file(self.mount.join(BALLAST)).context("cannot free the volume")
    }

    /// Writes and syncs continuously until the clock reaches `millis`. Returns the number of syncs.
    pub(crate) async fn compete(
        &self,
        until: palisade_chaos_common::clock::Clock,
        millis: u64,
    ) -> Result<u64> {
        let path = self.mount.join(BALLAST);
        let mut file = tokio::fs::File::create(&path).await.context("cannot write")?;
        let piece = vec![0x5a; 4 << 20];
        let mut syncs = 0;
        while until.millis() < millis {
            use tokio::io::{AsyncSeekExt as _, AsyncWriteExt as _};
            file.rewind().await.context("cannot write")?;
            file.write_all(&piece).await.context("cannot write")?;
            file.sync_all().await.context("cannot sync")?;
            syncs += 1;
        }
        drop(file);
        self.free()?;
        Ok(syncs)
    }
}
