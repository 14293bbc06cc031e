//! Deletes kept logs that are too old or take too much space.
//!
//! # Invariants
//! - `KEEP-1` Space is always taken from the tenant that uses the most, and there from the workload that uses the most.
//!   So a tenant within its equal share of the budget loses nothing to another's output. Tasks lose the middles
//!   of their logs before any start, so a copy that prints a lot does not cost its neighbours theirs.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    io,
    os::unix::fs::MetadataExt,
    sync::Arc,
};

use palisade_history_wire::logs::{BUDGET_BYTES, RETENTION_SECONDS};
use serde_json::Value;

use super::archive::{Archive, Owner};
use crate::{
    driver::segments,
    system::{durable, if_found, lock},
};

/// What a removed instance's directory and record count as, which also limits their number.
const DIRECTORY_BYTES: u64 = 16 * 1024;
/// A shortage is left to unused uploads and images for so many sweeps.
const SHORT_SWEEPS: u32 = 3;
/// What a workload keeps on a full disk.
const QUIET_BYTES: u64 = 256 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limits {
    pub(super) retention_ms: u64,
    pub(super) budget_bytes: u64,
}

impl Limits {
    /// From the `telemetry` section of the node's spec.
    pub(super) fn of(section: &BTreeMap<String, Value>) -> Self {
        let number = |key| section.get(key).and_then(Value::as_u64);
        let seconds = number("logRetentionSeconds").unwrap_or(RETENTION_SECONDS);
        Self {
            retention_ms: seconds.saturating_mul(1000),
            budget_bytes: number("logBudgetBytes").unwrap_or(BUDGET_BYTES),
        }
    }
}

/// Something that can be deleted.
#[derive(Clone, Copy, Debug)]
struct Part {
    /// A file, or else the directory of a removed instance, which comes after all its files.
    segment: Option<u64>,
    bytes: u64,
    at_ms: u64,
}

/// Remembers the size of each log, so that a sweep reads only the directories that have changed.
pub(super) struct Sweeper {
    archive: Archive,
    /// The parts of each log, oldest first.
    measured: BTreeMap<String, VecDeque<Part>>,
    /// Whether each log was live when it was measured, and the inode of its newest file then.
    states: BTreeMap<String, (bool, u64)>,
    published: Option<u64>,
    /// The sweeps in a row that found the disk short of space.
    short_sweeps: u32,
}

/// The parts of one workload's logs, with the next to go last, and their size.
#[derive(Default)]
struct Share {
    bytes: u64,
    parts: Vec<(String, Part)>,
}

impl Sweeper {
    pub(super) fn new(archive: Archive) -> Self {
        Self {
            archive,
            measured: BTreeMap::new(),
            states: BTreeMap::new(),
            published: None,
            short_sweeps: 0,
        }
    }

    /// Continues after an error, and returns the first.
    pub(super) fn sweep(&mut self, limits: Limits, now_ms: u64) -> io::Result<()> {
        let mut outcome = self.publish(limits.budget_bytes);
        let mut owners = BTreeMap::new();
        for kept in self.archive.list() {
            outcome = outcome.and(self.refresh(&kept.id, kept.is_live));
            let is_old = |part: &Part| part.at_ms.saturating_add(limits.retention_ms) < now_ms;
            let parts = self.measured.get(&kept.id).into_iter().flatten();
            for part in parts.copied().take_while(is_old).collect::<Vec<_>>() {
                outcome = outcome.and(self.delete(&kept.id, part));
            }
            owners.insert(kept.id, kept.owner);
        }
        let total: u64 = self.measured.values().flatten().map(|part| part.bytes).sum();
        let shortage = segments::shortage(&self.archive.root)?;
        self.short_sweeps = if shortage > 0 { self.short_sweeps.saturating_add(1) } else { 0 };
        let shortage = if self.short_sweeps > SHORT_SWEEPS { shortage } else { 0 };
        let excess = total.saturating_sub(limits.budget_bytes).max(shortage);
        let spared_bytes = if total > limits.budget_bytes { 0 } else { QUIET_BYTES };
        outcome.and(if excess > 0 { self.free((excess, spared_bytes), &owners) } else { Ok(()) })
    }

    /// Writers read the budget, to keep to it while no agent runs.
    fn publish(&mut self, budget: u64) -> io::Result<()> {
        if self.published != Some(budget) {
            let path = self.archive.root.join(segments::BUDGET_FILE);
            durable::replace(&path, budget.to_string().as_bytes(), 0o600)?;
            self.published = Some(budget);
        }
        Ok(())
    }

    fn refresh(&mut self, id: &str, is_live: bool) -> io::Result<()> {
        self.archive.link_new_files(id)?;
        let state = (is_live, lock(&self.archive.entries).get(id).map_or(0, |entry| entry.inode));
        if self.states.get(id) == Some(&state) {
            return Ok(());
        }
        let dir = self.archive.root.join(id);
        let (mut parts, mut newest) = (VecDeque::new(), 0);
        for (number, _) in segments::list(&dir)? {
            let Some(file) = if_found(segments::path(&dir, number).metadata())? else { continue };
            // The instance still has this file under its own name, so deleting it would free nothing.
            if file.nlink() > 1 {
                self.measured.insert(id.to_owned(), parts);
                self.states.insert(id.to_owned(), state);
                return Ok(());
            }
            newest = newest.max(u64::try_from(file.mtime()).unwrap_or(0) * 1000);
            parts.push_back(Part { segment: Some(number), bytes: file.len(), at_ms: newest });
        }
        if !is_live {
            // The last file stays for the whole time after the removal, however long ago it was written.
            let at_ms = self.archive.record(id)?.removed_at_ms.unwrap_or(0).max(newest);
            let last = parts.pop_back().map_or(0, |last| last.bytes);
            parts.push_back(Part { segment: None, bytes: last + DIRECTORY_BYTES, at_ms });
        }
        self.measured.insert(id.to_owned(), parts);
        self.states.insert(id.to_owned(), state);
        Ok(())
    }

    /// Deletes a part of a log. Its directory is the last.
    fn delete(&mut self, id: &str, part: Part) -> io::Result<()> {
        let Some(number) = part.segment else {
            self.measured.remove(id);
            self.states.remove(id);
            return self.archive.delete(id);
        };
        segments::remove(&segments::path(&self.archive.root.join(id), number))?;
        if let Some(parts) = self.measured.get_mut(id) {
            parts.retain(|other| other.segment != part.segment);
        }
        Ok(())
    }

    /// `KEEP-1`
    fn free(
        &mut self,
        (mut excess, spared_bytes): (u64, u64),
        owners: &BTreeMap<String, Arc<Owner>>,
    ) -> io::Result<()> {
        let mut tenants: BTreeMap<&str, BTreeMap<&str, Share>> = BTreeMap::new();
        for (id, parts) in &self.measured {
            let Some(owner) = owners.get(id) else { continue };
            // A task is named `PIPELINE.STEP`, and many pipelines have a step of the same name.
            let pipeline =
                owner.name.split_once('.').filter(|_| !id.contains('.')).map(|parts| parts.0);
            let share = tenants
                .entry(&owner.tenant)
                .or_default()
                .entry(pipeline.unwrap_or(&owner.workload))
                .or_default();
            share.bytes += parts.iter().map(|part| part.bytes).sum::<u64>();
            share.parts.extend(parts.iter().rev().map(|part| (id.clone(), *part)));
        }
        for share in tenants.values_mut().flat_map(BTreeMap::values_mut) {
            share.parts.sort_by_key(|(id, part)| {
                let is_task = owners.get(id).is_some_and(|owner| owner.is_task);
                (is_task && part.segment.is_some_and(|number| number > 0), Reverse(part.at_ms))
            });
        }
        while excess > 0 {
            let used = |shares: &&mut BTreeMap<&str, Share>| -> u64 {
                shares.values().map(|share| share.bytes).sum()
            };
            let largest = tenants.values_mut().max_by_key(used);
            let share = largest.and_then(|shares| shares.values_mut().max_by_key(|one| one.bytes));
            let Some(share) = share else { break };
            let Some((id, part)) = share.parts.pop() else { break };
            // Giving up last night's small log would not help a disk that something else has filled.
            if share.bytes <= spared_bytes {
                share.bytes = 0;
                share.parts.clear();
                continue;
            }
            self.delete(&id, part)?;
            share.bytes -= part.bytes;
            excess = excess.saturating_sub(part.bytes);
        }
        Ok(())
    }
}
