//! Decides whether a new snapshot fits, and which old ones go. All functions block.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    time::{Duration, UNIX_EPOCH},
};

use palisade_mirror::local::Estimate;
use palisade_node_config::snapshots::{AGE_MAX, Capture};
use palisade_values::size::rounded;

use super::{Disks, Part, Pin, TRASHED, copies};
use crate::{
    storage::trash::STEADY_MS,
    system::{
        now_ms,
        space::{Level, Space},
    },
};

/// The share of the disk that one snapshot may take, and all automatic ones together.
const BUDGET_PERCENT: u64 = 25;
/// How long one that exceeds the budget stays in the trash. The control plane keeps those that it deletes for as long.
pub(super) const TRASH_TIME: Duration = Duration::from_secs(48 * 3600);

fn budget(space: Space) -> u64 {
    space.size_bytes / 100 * BUDGET_PERCENT
}

/// The order in which snapshots go for space: the trash, automatic ones, those that their app's last capture has spared,
/// and last those that a user took. Within each group the oldest is first, as it is in `parts`.
pub(super) fn deletion_order(parts: &[Part]) -> Vec<&str> {
    // The capture of a single volume's backup knows no app, and so spares nothing.
    let sparing = parts.iter().filter(|part| !part.record.spared.is_empty());
    let spared_by_volume =
        BTreeMap::from_iter(sparing.map(|part| (&part.volume, &part.record.spared)));
    let spared = BTreeSet::from_iter(spared_by_volume.into_values().flatten());

    let mut ordered = Vec::from_iter(parts);
    ordered.sort_by_cached_key(|part| {
        (!part.is_trashed(), part.record.is_manual, spared.contains(&part.snapshot))
    });
    let mut seen = BTreeSet::new();
    ordered.into_iter().map(|part| part.snapshot.as_str()).filter(|id| seen.insert(*id)).collect()
}

/// That order, for the snapshots whose deletion frees the node's own file system at once.
fn copies_in_order(parts: &[Part]) -> Vec<&str> {
    let mut order = deletion_order(parts);
    order.retain(|id| copies(parts).any(|part| part.snapshot == *id));
    order
}

/// Adds to each snapshot the bytes that deleting it frees, once those before it in `order` are gone.
fn freed_bytes<'a>(parts: &[Part], order: Vec<&'a str>) -> Vec<(&'a str, u64)> {
    let mut left = Vec::from_iter(copies(parts));
    let mut freed = Vec::new();
    for snapshot in order {
        let mut bytes = 0;
        while let Some(at) = left.iter().position(|part| part.snapshot == snapshot) {
            let part = left.remove(at);
            let older = left[..at].iter().rfind(|other| other.volume == part.volume);
            let newer = left[at..].iter().find(|other| other.volume == part.volume);
            let [older, own, newer] = [older.copied(), Some(part), newer.copied()]
                .map(|part| part.map(Part::copied_stamps).unwrap_or_default());

            // Only successive snapshots share a file, so together they take what each has and the next one lacks.
            let with_it = older.disk_bytes_not_in(&own) + own.disk_bytes_not_in(&newer);
            bytes += with_it.saturating_sub(older.disk_bytes_not_in(&newer));
        }
        freed.push((snapshot, bytes));
    }
    freed
}

/// Calls `give_up` with snapshots until enough bytes are freed. It returns whether it could give that one up.
fn give_up_in_order(
    freed: &[(&str, u64)],
    mut excess_bytes: u64,
    give_up: impl Fn(&str) -> io::Result<bool>,
) -> io::Result<()> {
    for (snapshot, bytes) in freed {
        if excess_bytes > 0 && give_up(snapshot)? {
            excess_bytes = excess_bytes.saturating_sub(*bytes);
        }
    }
    Ok(())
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
    /// The node's disk, as the decisions about snapshots see it.
    pub(crate) fn space_for_snapshots(&self) -> io::Result<Space> {
        // A node that has never had a volume lacks the directory.
        let mut space =
            Space::of(self.root.ancestors().find(|dir| dir.exists()).unwrap_or(&self.root))?;
        space.free_bytes += self.pools.returnable_bytes();
        Ok(space)
    }

    /// Protects the snapshots that must not make room for a capture.
    pub(super) fn pin_spared(&self, order: &Capture, parts: &[Part]) -> Vec<Pin> {
        let outranking = parts
            .iter()
            .filter(|part| part.record.is_manual && !order.is_manual && !part.is_trashed());
        let ids = outranking.map(|part| &part.snapshot).chain(&order.spared);
        ids.map(|id| self.pin(id)).collect()
    }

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
        let mut order = copies_in_order(&parts);
        order.retain(|snapshot| !self.is_pinned(snapshot));
        let old = freed_bytes(&parts, order);
        if old.iter().map(|(_, bytes)| bytes).sum::<u64>() >= missing {
            return give_up_in_order(&old, missing, |id| self.drop_snapshot(&parts, id, "space"));
        }

        let [copied, restored, free, missing] =
            [needed.copied_bytes, needed.disk_bytes, space.free_bytes, missing].map(rounded);
        refuse(format!(
            "the snapshot needs {copied} and restoring it {restored}, which would leave too little of the disk's free \
             {free}; free {missing} more"
        ))
    }

    /// Gives up the automatic snapshots that a new one has pushed out of the budget.
    pub(crate) fn enforce_snapshot_budget(&self, order: &Capture) -> io::Result<()> {
        let _spared = Vec::from_iter(order.spared.iter().map(|id| self.pin(id)));
        let now = Duration::from_millis(now_ms());
        self.limit_snapshots(budget(Space::of(&self.root)?), now)
    }

    /// Moves automatic snapshots to the trash until the rest of them take no more than `budget_bytes`, and deletes those
    /// of them that have been there for long enough. The newest stays. `now` counts from the Unix epoch.
    pub(super) fn limit_snapshots(&self, budget_bytes: u64, now: Duration) -> io::Result<()> {
        let mut parts = self.snapshot_parts()?;
        // `UNDO-12`: those that users take neither go nor count, so they push nothing out while the disk has space.
        parts.retain(|part| !part.record.is_manual);
        if parts.iter().map(|part| part.record.disk_bytes).sum::<u64>() <= budget_bytes {
            return Ok(());
        }

        let newest = parts.last().map(|part| part.snapshot.as_str());
        let (staying, deletable): (Vec<_>, Vec<_>) = copies_in_order(&parts)
            .into_iter()
            .partition(|snapshot| Some(*snapshot) == newest || self.is_pinned(snapshot));
        let deletable_count = deletable.len();
        let mut all = freed_bytes(&parts, [deletable, staying].concat());
        let used: u64 = all.iter().map(|(_, bytes)| bytes).sum();
        all.truncate(deletable_count);

        // `UNDO-12`: whoever may deploy can cause any number of these, so none goes at once.
        give_up_in_order(&all, used.saturating_sub(budget_bytes), |snapshot| {
            let part = parts.iter().find(|part| part.snapshot == snapshot);
            let mark = part.and_then(|part| fs::metadata(part.entry.join(TRASHED)).ok());
            match mark.map(|mark| mark.modified()).transpose()? {
                None => self.trash_snapshots(&[snapshot.to_owned()]).map(|()| true),
                Some(since) if UNIX_EPOCH + now < since + TRASH_TIME => Ok(true),
                Some(_) => self.drop_snapshot(&parts, snapshot, "budget"),
            }
        })
    }

    /// Deletes leftovers and what has expired, and then other snapshots while space is low. The times are those
    /// of [`Disks::empty_trash`].
    pub(crate) fn expire_snapshots(
        &self,
        (wall_ms, steady_ms): (u64, u64),
        mut is_space_low: impl FnMut() -> io::Result<bool>,
    ) -> io::Result<()> {
        let mut outcome = self.discard_snapshots(&[]);
        let parts = self.snapshot_parts()?;
        let has_expired = |part: &&Part| {
            let age_ms = wall_ms.saturating_sub(part.record.at_ms);
            u128::from(age_ms) >= AGE_MAX.as_millis() && steady_ms >= STEADY_MS
        };
        let mut expired =
            Vec::from_iter(parts.iter().filter(has_expired).map(|part| part.snapshot.as_str()));
        expired.dedup();
        for snapshot in &expired {
            outcome = outcome.and(self.drop_snapshot(&parts, snapshot, "expired").map(drop));
        }

        for snapshot in copies_in_order(&parts).into_iter().filter(|id| !expired.contains(id)) {
            if !is_space_low()? {
                break;
            }
            outcome = outcome.and(self.drop_snapshot(&parts, snapshot, "space").map(drop));
        }
        outcome
    }
}
