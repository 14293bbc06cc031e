//! Free disk space, and the order in which the agent gives things up as it shrinks.

pub(crate) mod reserve;

use std::{io, path::Path};

use serde::Serialize;

/// What a missing inode counts as, so that deleting small files makes progress.
const INODE_BYTES: u64 = 16 * 1024;
const INODES_PER_PERCENT_MAX: u64 = 10_000;
const BYTES_PER_PERCENT_MAX: u64 = 1 << 30;

/// A level of free space, in percent. On a large disk a percent counts as 1 GiB, or as 10,000 inodes.
///
/// This is the one list of what a node gives up, in order. The trash also follows it for a pool that the node has no
/// space to grow, by that pool's own free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    /// A warning ends here, and so does a pool's reserve for future writes.
    Recovered = 12,
    /// The node warns, and deletes the scratch files of tasks, the workspaces in the trash, and unused uploads and images.
    /// Pools return their spare space at once, and if that is not enough, snapshots go, first those in the trash.
    Low = 10,
    /// It deletes old logs. No pool grows into the rest, which is for its neighbours.
    Logs = 5,
    /// It purges the trash, except what was deleted in the last hour.
    Trash = 3,
    /// It purges all of the trash.
    Full = 1,
}

/// The size of a file system, and what is free. As in `df`, the blocks that are reserved for root count as neither.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Space {
    pub size_bytes: u64,
    pub free_bytes: u64,
    /// 0 if the file system has no such limit.
    pub inodes: u64,
    pub free_inodes: u64,
}

impl Space {
    /// Measures the file system that has this path. It blocks.
    pub fn of(path: &Path) -> io::Result<Self> {
        let disk = rustix::fs::statvfs(path)?;
        let blocks = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_add(disk.f_bavail);
        Ok(Self {
            size_bytes: blocks.saturating_mul(disk.f_frsize),
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            inodes: disk.f_files,
            free_inodes: disk.f_favail,
        })
    }

    /// What would be left after so many more bytes.
    pub fn after(self, bytes: u64) -> Self {
        Self { free_bytes: self.free_bytes.saturating_sub(bytes), ..self }
    }

    pub(crate) fn missing_inodes(self, level: Level) -> u64 {
        (INODES_PER_PERCENT_MAX.min(self.inodes / 100) * level as u64)
            .saturating_sub(self.free_inodes)
    }

    /// How many bytes must be deleted to reach a level.
    pub(crate) fn shortage(self, level: Level) -> u64 {
        let wanted = BYTES_PER_PERCENT_MAX.min(self.size_bytes / 100) * level as u64;
        wanted.saturating_sub(self.free_bytes).max(self.missing_inodes(level) * INODE_BYTES)
    }

    pub(crate) fn is_below(self, level: Level) -> bool {
        self.shortage(level) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_low_by_bytes_or_by_inodes_and_a_large_one_not_by_percent_alone() {
        let is_low = |size: u64, free: u64, inodes, free_inodes| {
            Space { size_bytes: size << 30, free_bytes: free << 30, inodes, free_inodes }
                .is_below(Level::Low)
        };
        assert!(is_low(20, 1, 0, 0) && !is_low(20, 3, 0, 0));
        assert!(is_low(4000, 9, 0, 0) && !is_low(4000, 11, 0, 0));
        assert!(is_low(20, 19, 1000, 99) && !is_low(20, 19, 1000, 100));
    }
}
