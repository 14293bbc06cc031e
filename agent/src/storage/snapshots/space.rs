//! Decides whether a new snapshot fits, and which old ones go. All functions block.

use std::{collections::BTreeMap, io};

use palisade_mirror::local::{Estimate, Stamps};
use palisade_plan::snapshots::AGE_MAX;
use palisade_units::size::rounded;

use super::{Disks, Part};
use crate::{
    storage::trash::STEADY_MS,
    system::{
        lock,
        space::{Level, Space},
    },
};

/// The share of the disk that all snapshots together may take.
const BUDGET_PERCENT: u64 = 25;

fn budget(space: Space) -> u64 {
    space.size_bytes / 100 * BUDGET_PERCENT
}

/// The snapshots, oldest first, with the bytes that deleting them in that order frees.
fn freed_bytes(parts: &[Part]) -> Vec<(&str, u64)> {
    let mut newer: BTreeMap<&str, Stamps> = BTreeMap::new();
    let mut freed: BTreeMap<(u64, &str), u64> = BTreeMap::new();
    for part in parts.iter().rev() {
        let stamps = part.stamps_or_none();
        let next = newer.entry(&part.volume).or_default();
        *freed.entry((part.record.at_ms, &part.snapshot)).or_default() +=
            stamps.disk_bytes_not_in(next);
        *next = stamps;
    }
    freed.into_iter().map(|((_, snapshot), bytes)| (snapshot, bytes)).collect()
}

/// How much more must be free for a capture. A restore must then fit without purging the trash.
fn shortage(space: Space, needed: Estimate) -> u64 {
    let with_restore = needed.copied_bytes + needed.disk_bytes;
    let after = |bytes: u64, level| {
        space.after(bytes).shortage(level) + bytes.saturating_sub(space.free_bytes)
    };
    after(needed.copied_bytes, Level::Low).max(after(with_restore, Level::Trash))
}

impl Disks {
    /// Fails unless a capture fits. It deletes old snapshots only if that makes it fit.
    pub(super) fn make_room_for_snapshot(&self, space: Space, needed: Estimate) -> io::Result<()> {
        let refuse = |why: String| Err(io::Error::new(io::ErrorKind::StorageFull, why));
        if needed.disk_bytes > budget(space) {
            let [size, budget] = [needed.disk_bytes, budget(space)].map(rounded);
            return refuse(format!(
                "the volumes take {size}, and snapshots may take only {budget}, which is {BUDGET_PERCENT}% of the disk"
            ));
        }
        let missing = shortage(space, needed);
        if missing == 0 {
            return Ok(());
        }

        let parts = self.snapshot_parts()?;
        let mut old = freed_bytes(&parts);
        old.retain(|(snapshot, _)| !lock(&self.snapshots.pinned).iter().any(|id| id == snapshot));
        if old.iter().map(|(_, bytes)| bytes).sum::<u64>() >= missing {
            return self.drop_oldest(&parts, &old, missing, "space");
        }

        let [copied, restored, free, missing] =
            [needed.copied_bytes, needed.disk_bytes, space.free_bytes, missing].map(rounded);
        refuse(format!(
            "the snapshot needs {copied} and restoring it {restored}, which would leave too little of the disk's free \
             {free}; free {missing} more"
        ))
    }

    /// Deletes the snapshots that a new one has pushed out of the budget.
    pub(crate) fn enforce_snapshot_budget(&self, spared: &[String]) -> io::Result<()> {
        let _spared = self.pin_all(spared);
        self.limit_snapshots(budget(Space::of(&self.root)?))
    }

    /// Deletes the oldest snapshots until the rest take no more than `budget_bytes`. The newest stays.
    pub(super) fn limit_snapshots(&self, budget_bytes: u64) -> io::Result<()> {
        let parts = self.snapshot_parts()?;
        if parts.iter().map(|part| part.record.disk_bytes).sum::<u64>() <= budget_bytes {
            return Ok(());
        }
        let mut all = freed_bytes(&parts);
        let used: u64 = all.iter().map(|(_, bytes)| bytes).sum();
        all.pop();
        self.drop_oldest(&parts, &all, used.saturating_sub(budget_bytes), "budget")
    }

    fn drop_oldest(
        &self,
        parts: &[Part],
        freed: &[(&str, u64)],
        mut excess_bytes: u64,
        reason: &str,
    ) -> io::Result<()> {
        for (snapshot, bytes) in freed {
            if excess_bytes > 0 && self.drop_snapshot(parts, snapshot, reason)? {
                excess_bytes = excess_bytes.saturating_sub(*bytes);
            }
        }
        Ok(())
    }

    /// Deletes leftovers and what has expired, and then the oldest snapshots while space is low. The times are those
    /// of [`Disks::empty_trash`].
    pub(crate) fn expire_snapshots(
        &self,
        (wall_ms, steady_ms): (u64, u64),
        mut is_space_low: impl FnMut() -> io::Result<bool>,
    ) -> io::Result<()> {
        let mut outcome = self.discard_snapshots(&[]);
        let parts = self.snapshot_parts()?;
        let mut snapshots =
            Vec::from_iter(parts.iter().map(|part| (&part.snapshot, part.record.at_ms)));
        snapshots.dedup();

        for (snapshot, at_ms) in snapshots {
            let is_old = u128::from(wall_ms.saturating_sub(at_ms)) >= AGE_MAX.as_millis();
            let reason = if is_old && steady_ms >= STEADY_MS {
                "expired"
            } else if is_space_low()? {
                "space"
            } else {
                break;
            };
            outcome = outcome.and(self.drop_snapshot(&parts, snapshot, reason).map(drop));
        }
        outcome
    }
}
