//! The real [`Checks`] of this machine's disks and container engine.

use std::{
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

use futures::future::BoxFuture;
use palisade_node_config::failover::{Fault, FaultKind};
use rustix::{
    fs::{Access, Mode, OFlags},
    io::{Errno, pread, pwrite},
};

use super::Checks;
use crate::{
    driver::{Drivers, content::Volumes, docker::ENGINE_UNAVAILABLE},
    storage::pools::{MOUNT_POINT, RECORD},
    system::{
        blocking,
        space::{Level, Space},
    },
};

#[derive(Clone)]
pub(super) struct Machine {
    /// A file that the agent's data directory always has.
    pub own_file: PathBuf,
    pub volumes: Volumes,
    pub drivers: Drivers,
}

/// Direct I/O needs an aligned buffer.
#[repr(align(4096))]
struct Block([u8; 4096]);

impl Checks for Machine {
    fn fault(&self, primaries: Vec<String>) -> BoxFuture<'static, Option<Fault>> {
        let machine = self.clone();
        let check = move || match machine.disk_problem(&primaries) {
            Some(why) => Some(Fault::new(FaultKind::DiskFails, why)),
            None => machine.engine_problem().map(|why| Fault::new(FaultKind::Engine, why)),
        };
        Box::pin(async move {
            blocking(check).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot check the node's disks");
                None
            })
        })
    }
}

impl Machine {
    fn disk_problem(&self, primaries: &[String]) -> Option<String> {
        let mut homes = primaries.iter().filter_map(|id| self.volumes.home(id).ok());
        file_problem(&self.own_file).or_else(|| homes.find_map(|home| pool_problem(&home)))
    }

    fn engine_problem(&self) -> Option<String> {
        self.drivers.values().find_map(|driver| {
            let outage = driver
                .conditions()
                .into_iter()
                .find(|condition| condition.code == ENGINE_UNAVAILABLE);
            let outage = outage.map(|problem| problem.message);
            outage.or_else(|| driver.storage().iter().find_map(|dir| mount_problem(dir)))
        })
    }
}

fn pool_problem(home: &Path) -> Option<String> {
    // btrfs turns read-only after a failed write, but also if it runs out of space at a bad moment.
    let is_full = |dir: &Path| Space::of(dir).is_ok_and(|space| space.is_below(Level::Full));
    let pool = home.join(MOUNT_POINT);
    file_problem(&home.join(RECORD))
        .or_else(|| mount_problem(&pool).filter(|_| !is_full(home) && !is_full(&pool)))
}

fn mount_problem(dir: &Path) -> Option<String> {
    describe(dir, rustix::fs::access(dir, Access::WRITE_OK).err()?)
}

fn file_problem(file: &Path) -> Option<String> {
    describe(file.parent()?, probe(file).err()?)
}

/// A write of no bytes changes nothing, but fails or blocks if the file system takes no writes. The read bypasses the
/// cache, so it shows whether the device answers.
fn probe(file: &Path) -> Result<(), Errno> {
    let open = |flags: OFlags| -> Result<OwnedFd, Errno> {
        rustix::fs::open(file, flags | OFlags::CLOEXEC, Mode::empty())
    };
    let mut block = Block([0; 4096]);
    pwrite(open(OFlags::WRONLY)?, &block.0[..0], 0)?;
    pread(open(OFlags::RDONLY | OFlags::DIRECT | OFlags::NOATIME)?, &mut block.0[..], 0)?;
    Ok(())
}

fn describe(dir: &Path, error: Errno) -> Option<String> {
    match error {
        Errno::ROFS => Some(format!("the file system of {} is read-only", dir.display())),
        Errno::IO => Some(format!("the file system of {} has I/O errors", dir.display())),
        // A missing file, a full disk or a lack of direct I/O is no failure of the disk.
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_probe_changes_nothing_and_a_missing_file_or_a_full_disk_is_no_fault() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(pool_problem(dir.path()), None);
        assert_eq!(describe(dir.path(), Errno::NOSPC), None);

        let file = dir.path().join(RECORD);
        fs::write(&file, "{}").unwrap();
        fs::File::open(&file).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(pool_problem(dir.path()), None);
        assert_eq!(fs::read(&file).unwrap(), b"{}");
        assert_eq!(file.metadata().unwrap().modified().unwrap(), std::time::UNIX_EPOCH);
    }
}
