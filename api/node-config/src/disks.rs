//! What a volume's directory says about itself, and how agents report that. See `docs/internals/volumes.md`.

use std::{cmp::Ordering, collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

pub use crate::volume_names::plain_name;
use crate::volume_names::{Role, is_aside};

/// The key in a node's `hostConfig` with the [`Label`]s that its agent must write, by volume id.
pub const LABELS_KEY: &str = "volumeLabels";
/// The label of an instance that must not start, with the reason. One that runs already keeps running.
pub const WAIT_LABEL: &str = "palisade.volumeWait";
/// The label of an instance with the [`Report::incarnation`] of the last reports of its volumes. If that is not its
/// agent's own, the spec is from before the control plane saw the disk as it is now.
pub const CHECKED_LABEL: &str = "palisade.volumeChecked";
/// The label of an instance whose agent is to offer each `VOLUME` of its image as a volume. It has the id of the first
/// instance with that data, which comes back in the volume's name.
pub const OFFER_LABEL: &str = "palisade.offerImageVolumes";
/// How long a start waits for the control plane to check a disk. It is longer than the start of a replica.
pub const CHECK_WAIT: Duration = Duration::from_secs(10);
/// The code of an instance that does not start, because it may get old data or none.
pub const AWAITED: &str = "VOLUME_AWAITED";
/// The label of an instance that is offline only for a backup, a restart or an update.
/// An agent without a control plane starts it again.
pub const PAUSED_LABEL: &str = "palisade.paused";
/// The code of a deletion that names another generation than the disk has.
pub const CHANGED: &str = "VOLUME_CHANGED";
/// The most volumes in one [`Report`].
pub const PAGE_MAX: usize = 100;
/// A page ends early once it lists this many snapshots, so that it stays below the size that replicas accept.
const PAGE_SNAPSHOTS_MAX: usize = 8000;
/// The longest list of generations.
pub const GENERATIONS_MAX: usize = 12;
/// The longest list of [first users](Disk::first_users). Further ones are replaced.
pub const FIRST_USERS_MAX: usize = 32;
/// How many generations a copy inherits. It keeps them for ever, so it can always be compared with its source.
const INHERITED: usize = 4;

/// Whose data a directory holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Label {
    /// The volume's name. It has a `~` if the directory is a copy, or was replaced by one.
    pub name: String,
    /// Its tenant; empty for the cluster. Absent if that is not known, as in a directory of release 0.3.0.
    pub tenant: Option<String>,
    /// Identifies its data through moves and restores.
    pub lineage: String,
    /// Its tenant was removed, so a later tenant of that name must not get it.
    pub is_orphan: bool,
}

/// The description of a volume's directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Disk {
    /// Whose it is.
    pub label: Label,
    /// The app of its last user.
    pub app: String,
    /// A random id for each start of a writer and each checkpoint, the newest last. Empty in a copy that is not
    /// completely filled.
    pub generations: Vec<String>,
    /// How many generations were added, also those that have left the list. Descriptions that 0.4.0 stored lack this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generation_count: Option<u64>,
    /// If it was made of a file that containers wrote to: the ids of the tasks that had that file.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub first_users: Vec<String>,
    /// If it is in the trash: since when and until when, in milliseconds of the node's wall clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trash_ms: Option<(u64, u64)>,
    /// In a report: the volume has a [pool](crate::volumes::Pool).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_pool: bool,
    /// In a report: that pool keeps the volume's snapshots, and has no standby.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_instant: bool,
    /// In a report: that pool may hold writes that it never sent as a primary. The generations do not describe them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_unsent: bool,
    /// The ids of the last snapshots that the agent deleted on its own, because of their age or for space.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dropped_snapshots: Vec<String>,
    /// In a report: the ids of all its snapshots, including those that are being captured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<Vec<String>>,
}

impl Disk {
    /// The newest generation, or an empty text.
    #[must_use]
    pub fn generation(&self) -> &str {
        self.generations.last().map_or("", String::as_str)
    }

    /// Records that a writer starts, or may have written since the last generation.
    pub fn add_generation(&mut self, random: u64) {
        self.generation_count = Some(self.generation_count.unwrap_or(0).saturating_add(1));
        self.generations.push(format!("{:012x}", random >> 16));
        if self.generations.len() > GENERATIONS_MAX {
            self.generations.remove(INHERITED);
        }
    }

    /// Records that a move takes its last pass, and returns the generations of the copy. From here on, the copy may be
    /// the newer one, whatever becomes of this node or of the cluster's records.
    pub fn hand_over(&mut self) -> Vec<String> {
        self.label.name = Role::HandedOver.name(&self.label.name, "");
        self.generations[self.generations.len().saturating_sub(INHERITED)..].to_vec()
    }

    /// Whether it says that it is the volume which instances get.
    #[must_use]
    pub fn is_current(&self) -> bool {
        let Label { name, tenant, is_orphan, .. } = &self.label;
        tenant.is_some() && !is_orphan && !name.is_empty() && !is_aside(name)
    }

    /// Whether it says that another copy has taken its place.
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        matches!(Role::of(&self.label.name), Role::Replaced | Role::HandedOver)
    }

    /// Whether it says that it is the standby of another copy.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        Role::of(&self.label.name) == Role::Standby
    }

    /// Whether it lists the newest generation of `other`.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.generations.iter().any(|generation| generation == other.generation())
    }

    /// Whether it lacks writes that the same directory had `earlier`, even if it has been written again since.
    #[must_use]
    pub fn has_gone_back_from(&self, earlier: &Self) -> bool {
        if earlier.generations.is_empty() || self.covers(earlier) {
            return false;
        }

        // A generation also leaves the list once this many have followed it.
        let followers = GENERATIONS_MAX - INHERITED;
        let recent = self.generations.iter().skip(INHERITED);
        let new = recent.filter(|&generation| !earlier.generations.contains(generation)).count();
        let has_counted_them = earlier.generation_count.is_none_or(|before| {
            self.generation_count.unwrap_or(0).saturating_sub(before) >= followers as u64
        });
        new < followers || !has_counted_them
    }

    /// `Greater` if it has all that was written to `other`, and more. `None` if each has writes that the other lacks.
    #[must_use]
    pub fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self.covers(other), other.covers(self)) {
            (true, true) => Some(Ordering::Equal),
            (true, false) => Some(Ordering::Greater),
            (false, true) => Some(Ordering::Less),
            (false, false) => None,
        }
    }
}

/// The payload of the command `volume.delete`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Removal {
    /// The volume's id.
    pub volume: String,
    /// The newest generation that the cluster knows, if it knows any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generation: Option<String>,
    /// Delete it at once, also from the trash.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub purge: bool,
}

impl Removal {
    /// Whether the volume was written after what the cluster knows of it, in which case it must stay.
    #[must_use]
    pub fn is_stale(&self, disk: &Disk) -> bool {
        self.generation.as_ref().is_some_and(|known| known != disk.generation())
    }
}

/// Some of a node's volumes. A session begins with a complete list in pages, and continues with what changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// By volume id.
    pub disks: BTreeMap<String, Disk>,
    /// Why each of these volumes no longer exists: `requested`, `expired` or `space`.
    pub gone: BTreeMap<String, String>,
    /// In a page of the complete list, the last id of the page before; empty in the first.
    pub after: Option<String>,
    /// It is the last page of the complete list.
    pub is_last: bool,
    /// Random for each start of the agent. It comes back in [`CHECKED_LABEL`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub incarnation: String,
}

impl Report {
    /// The pages of a complete list. There is at least one.
    #[must_use]
    pub fn pages(disks: BTreeMap<String, Disk>) -> Vec<Self> {
        let (mut pages, mut rest) = (Vec::<Self>::new(), disks.into_iter());
        while pages.last().is_none_or(|page| !page.is_last) {
            let after = pages.last().and_then(|page| page.disks.keys().next_back().cloned());
            let (mut disks, mut snapshot_count) = (BTreeMap::new(), 0);
            while disks.len() < PAGE_MAX
                && snapshot_count < PAGE_SNAPSHOTS_MAX
                && let Some((id, disk)) = rest.next()
            {
                snapshot_count += disk.snapshots.as_ref().map_or(0, Vec::len);
                disks.insert(id, disk);
            }
            pages.push(Self {
                disks,
                after: Some(after.unwrap_or_default()),
                is_last: rest.len() == 0,
                ..Self::default()
            });
        }
        pages
    }

    /// Whether it is the page that would list this volume, and does not.
    #[must_use]
    pub fn lacks(&self, id: &String) -> bool {
        self.after.as_ref().is_some_and(|after| id > after)
            && (self.is_last || self.disks.keys().next_back().is_some_and(|last| id < last))
            && !self.disks.contains_key(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_stays_comparable_with_its_source_however_often_it_restarts() {
        let mut source = Disk::default();
        (1..30).for_each(|n| source.add_generation(n << 16));
        let mut copy = Disk { generations: source.hand_over(), ..Disk::default() };
        assert_eq!(copy.compare(&source), Some(Ordering::Equal));
        (30..90).for_each(|n| copy.add_generation(n << 16));
        assert_eq!(copy.generations.len(), GENERATIONS_MAX);
        assert_eq!(copy.compare(&source), Some(Ordering::Greater));
        assert_eq!(source.compare(&copy), Some(Ordering::Less));
        source.add_generation(90 << 16);
        assert_eq!(copy.compare(&source), None);
    }

    fn after(disk: &Disk, starts: std::ops::Range<u64>) -> Disk {
        let mut later = disk.clone();
        starts.for_each(|start| later.add_generation(start << 16));
        later
    }

    #[test]
    fn only_an_image_has_gone_back_however_many_starts_were_not_reported() {
        let uncounted = |disk: &Disk| Disk { generation_count: None, ..disk.clone() };
        for before in 1..20 {
            for since in 1..20 {
                let image = after(&Disk::default(), 0..before);
                let newest = after(&image, before..before + since);

                assert!(!newest.has_gone_back_from(&image));
                assert!(!newest.has_gone_back_from(&uncounted(&image)));
                assert!(!uncounted(&newest).has_gone_back_from(&uncounted(&image)));

                assert!(image.has_gone_back_from(&newest), "VOL-15");
                assert!(uncounted(&image).has_gone_back_from(&newest));
                assert!(after(&image, 100..108).has_gone_back_from(&newest));
            }
        }
    }

    #[test]
    fn exactly_one_page_lacks_each_absent_volume() {
        for count in [0, PAGE_MAX, 2 * PAGE_MAX + 1] {
            let disks = (0..count).map(|n| (format!("{:04}", 2 * n + 1), Disk::default()));
            let pages = Report::pages(disks.collect());
            for n in 0..=2 * count {
                let lacking = pages.iter().filter(|page| page.lacks(&format!("{n:04}")));
                assert_eq!(lacking.count(), usize::from(n % 2 == 0), "{n} of {count}");
            }
        }
    }
}
