//! Removes volumes. A removed volume is renamed to `volumes/deleted-<milliseconds>-<id>`, which needs no free space.
//! All functions block.
//!
//! # Invariants
//! - `VOL-10` Only [`Disks::purge`] deletes a volume's files: on request, when they have been in the trash for long
//!   enough, when space is short, or if the agent never finished filling the volume.
//! - `VOL-11` A volume that was written after the generation which a request names is not removed.

use std::{fs, io, os::unix::fs::DirBuilderExt, sync::MutexGuard};

use palisade_node_config::{
    disks::{CHANGED, Disk, Removal},
    volume_names::is_workspace,
};

use super::{
    disks::{Changes, Disks, PREFIX, describe},
    pools::Record,
};
use crate::system::{
    Problem,
    files::io_problem,
    if_found, lock,
    space::{Level, Space},
};

const DELETED: &str = "deleted-";
/// What the name of a directory begins with while its files are deleted, so that half a volume is never undeleted.
const PURGING: &str = "purging-";
/// For this long, a volume is purged only from a full disk, so that a mistake can still be undone.
const RECENT_MS: u64 = 3_600_000;
/// The longest that the trash keeps the workspace of a run.
const WORKSPACE_KEEP_MS: u64 = 24 * 3_600_000;
/// Nothing expires for this long after a start or a jump of the clock: the clock may be wrong, and while the node was
/// off, nobody could undelete.
pub(super) const STEADY_MS: u64 = 6 * 3_600_000;

/// When a directory entered the trash, and its volume's id.
pub(crate) fn parse(name: &str) -> Option<(u64, &str)> {
    let (at_ms, id) = name.strip_prefix(DELETED)?.split_once('-')?;
    Some((at_ms.parse().ok()?, id))
}

/// A volume in the trash.
struct Trashed<'a> {
    id: &'a str,
    /// When it got there.
    at_ms: u64,
    has_expired: bool,
    /// Another node has its data.
    is_spare: bool,
    /// Below this level of free space, it goes early.
    level: Level,
}

impl Disks {
    /// `VOL-10`
    fn purge(&self, changes: MutexGuard<'_, Changes>, name: &str) -> io::Result<()> {
        let doomed = format!("{PURGING}{}", name.trim_start_matches(PURGING));
        let renamed = self.storage(name).rename(&self.pools, &doomed);
        drop(changes);
        let _purging = lock(&self.purging);
        let dir = self.root.join(doomed);
        match if_found(renamed.and_then(|()| fs::remove_dir_all(&dir))) {
            // An agent without root cannot delete the files of a container's user.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                let why =
                    format!("its files belong to another user; delete {} as root", dir.display());
                Err(io::Error::new(error.kind(), why))
            }
            removed => removed.map(drop),
        }
    }

    /// Moves a volume that nothing runs with to the trash, or purges it.
    pub(crate) fn remove(&self, request: &Removal, wall_ms: u64) -> Result<(), Problem> {
        let mut changes = self.lock();
        let id = &request.volume;
        let fail = |error| io_problem(&format!("cannot delete volume {id}"), &error);
        self.note(&mut changes, id, "requested");
        let Some(name) = self.locate(id).map_err(fail)? else {
            // A repeated request must not succeed while the files of a failed one remain.
            let is_left = |name: &String| {
                name.strip_prefix(PURGING)
                    .is_some_and(|old| parse(old).map_or(old, |(_, id)| id) == id)
            };
            return match self.names().map_err(fail)?.into_iter().find(is_left) {
                Some(name) => self.purge(changes, &name).map_err(fail),
                None => Ok(()),
            };
        };
        let found = self.read(&name).map_err(fail)?.map(|(_, disk)| disk);
        // `VOL-11`
        if found.as_ref().is_some_and(|disk| request.is_stale(disk)) {
            return Err(Problem::new(CHANGED, "it was written after the node's last report"));
        }
        // Unsent writes must not expire with the live data beside them. Without any, they are what the request is about.
        let home = self.root.join(&name);
        let has_unsent = !Record::read(&home).map_err(fail)?.unsent.is_empty();
        if !request.purge && has_unsent && home.join("data").try_exists().map_err(fail)? {
            let why = format!(
                "{} also has writes that were left behind by a failover; `palisade volume rm {id} --purge` deletes them too",
                home.display()
            );
            return Err(Problem::new("VOLUME_IN_USE", why));
        }
        // An agent of an earlier release may have finished the copy without describing it.
        let is_unfinished = found.is_some_and(|disk| disk.generations.is_empty())
            && !has_unsent
            && !home.join("user.json").try_exists().map_err(fail)?;
        if request.purge || is_unfinished || !id.starts_with(PREFIX) {
            self.purge(changes, &name).map_err(fail)
        } else if name == *id {
            self.storage(id).rename(&self.pools, &format!("{DELETED}{wall_ms}-{id}")).map_err(fail)
        } else {
            Ok(())
        }
    }

    /// Creates the directory of a locked volume that no instance has had. `afresh` discards an earlier attempt's files.
    pub(crate) fn begin_filling(&self, id: &str, afresh: bool) -> io::Result<()> {
        let dir = self.root.join(id);
        let label = describe(&dir, id)?.label;
        if afresh {
            self.purge(self.lock(), id)?;
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        self.change(id, |disk| (disk.label, disk.generations) = (label, Vec::new()))
    }

    /// Takes a volume out of the trash, unless that has happened already.
    pub(crate) fn undelete(&self, id: &str) -> Result<(), Problem> {
        let mut changes = self.lock();
        let fail = |error| io_problem(&format!("cannot undelete volume {id}"), &error);
        self.note(&mut changes, id, "");
        let gone = || Problem::new("NOT_FOUND", "the volume is no longer in the trash");
        let name = self.locate(id).map_err(fail)?.ok_or_else(gone)?;
        if name != id {
            self.storage(&name).rename(&self.pools, id).map_err(fail)?;
        }
        self.storage(id).mount(&self.pools).map_err(fail)
    }

    /// Whether the node's disk, or a pool that needs more of it, is below a level.
    pub(crate) fn is_space_short(&self, level: Level) -> io::Result<bool> {
        Ok(Space::of(&self.root)?.is_below(level) || self.pools.is_any_starved(level))
    }

    /// How long the trash keeps a volume.
    pub(super) fn keep_ms_of(&self, disk: &Disk) -> u64 {
        if is_workspace(&disk.label.name) {
            self.keep_ms.min(WORKSPACE_KEEP_MS)
        } else {
            self.keep_ms
        }
    }

    /// The directory of this name, if it is in the trash.
    fn trashed<'a>(&self, name: &'a str, (wall_ms, steady_ms): (u64, u64)) -> Option<Trashed<'a>> {
        let (at_ms, id) = parse(name)?;
        // One without a readable description counts as a volume of the usual kind.
        let disk = describe(&self.root.join(name), id).unwrap_or_default();
        let keep_ms = self.keep_ms_of(&disk);
        let level = if is_workspace(&disk.label.name) {
            Level::Low
        } else if wall_ms.abs_diff(at_ms) < RECENT_MS {
            Level::Full
        } else {
            Level::Trash
        };
        Some(Trashed {
            id,
            at_ms,
            has_expired: at_ms.saturating_add(keep_ms) <= wall_ms
                && steady_ms >= keep_ms.min(STEADY_MS),
            is_spare: disk.is_replaced() || disk.is_standby(),
            level,
        })
    }

    /// Purges what has expired, and while space is short, workspaces, spare copies and then the oldest. `times` is the
    /// Unix time, and how long the agent has run since its start or the last jump of the clock.
    pub(crate) fn empty_trash(
        &self,
        times: (u64, u64),
        mut is_space_short: impl FnMut(Level) -> io::Result<bool>,
    ) -> io::Result<()> {
        let names = self.names()?;
        let mut all = Vec::from_iter(names.iter().map(|name| (name, self.trashed(name, times))));
        all.sort_by_key(|(_, trashed)| {
            trashed
                .as_ref()
                .map(|one| (!one.has_expired, one.level != Level::Low, !one.is_spare, one.at_ms))
        });

        let mut ended = Ok(());
        for (name, trashed) in all {
            let mut changes = self.lock();
            if let Some(Trashed { id, has_expired, level, .. }) = trashed {
                if !has_expired && !is_space_short(level)? {
                    continue;
                }
                let reason = if has_expired { "expired" } else { "space" };
                tracing::info!(volume = id, reason, "purging a deleted volume");
                self.note(&mut changes, id, reason);
            } else if !name.starts_with(PURGING) {
                continue;
            }
            // One that cannot be deleted must not keep the others.
            ended = ended.and(self.purge(changes, name));
        }
        ended
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Directories as release 0.3.0 left them.
    fn disks(ids: &[&str]) -> (tempfile::TempDir, Disks) {
        let dir = tempfile::tempdir().unwrap();
        for id in ids {
            fs::create_dir_all(dir.path().join(id).join("data/rows")).unwrap();
            fs::write(dir.path().join(id).join("user.json"), r#"{"volume": "db-1.data"}"#).unwrap();
        }
        let disks = Disks::new(dir.path().into());
        (dir, disks)
    }

    fn remove(disks: &Disks, request: Value, wall_ms: u64) -> Result<(), Problem> {
        disks.remove(&serde_json::from_value(request).unwrap(), wall_ms)
    }

    #[test]
    fn a_stale_request_removes_nothing_and_any_other_can_be_undone() {
        let (dir, disks) = disks(&["vol_a"]);
        let known = disks.report_all().unwrap()[0].disks["vol_a"].clone();
        assert_eq!((known.label.name.as_str(), &known.label.tenant), ("db-1.data", &None));
        assert_eq!(disks.report_changes().unwrap(), None, "an idle node reports nothing");
        disks.change("vol_a", |disk| disk.add_generation(1)).unwrap();
        let stale = json!({"volume": "vol_a", "generation": known.generation(), "purge": true});
        assert_eq!(remove(&disks, stale, 1).unwrap_err().code, CHANGED, "VOL-11");
        for _ in 0..2 {
            remove(&disks, json!({"volume": "vol_a"}), 7).unwrap();
        }
        assert_eq!(disks.names().unwrap(), ["deleted-7-vol_a"]);
        (0..2).for_each(|_| disks.undelete("vol_a").unwrap());
        assert!(dir.path().join("vol_a/data/rows").exists());
    }

    #[test]
    fn the_trash_loses_what_has_expired_and_then_the_oldest_until_there_is_space() {
        let (_dir, disks) = disks(&["vol_a", "vol_b", "vol_c", "vol_live", "purging-vol_x"]);
        for (id, at_ms) in [("vol_a", 100), ("vol_b", 20), ("vol_c", 3)] {
            remove(&disks, json!({"volume": id}), at_ms).unwrap();
        }
        let mut is_short = true;
        disks.empty_trash((u64::MAX, STEADY_MS - 1), |_| Ok(false)).unwrap();
        disks.empty_trash((RECENT_MS, 0), |level| Ok(level != Level::Full)).unwrap();
        assert_eq!(
            disks.names().unwrap().len(),
            4,
            "a wrong clock or a new deletion loses nothing"
        );
        disks
            .empty_trash((disks.keep_ms + 3, STEADY_MS), |_| Ok(std::mem::take(&mut is_short)))
            .unwrap();
        let report = disks.report_changes().unwrap().unwrap();
        assert_eq!(json!(report.gone), json!({"vol_b": "space", "vol_c": "expired"}));
        disks.empty_trash((0, 0), |_| Ok(true)).unwrap();
        assert_eq!(disks.names().unwrap(), ["vol_live"]);
    }

    #[test]
    fn unsent_writes_enter_the_trash_only_if_they_are_the_volumes_data() {
        let (dir, disks) = disks(&["vol_a"]);
        fs::write(dir.path().join("vol_a/pool.json"), r#"{"unsent": {"vol_b": {}}}"#).unwrap();
        let refusal = remove(&disks, json!({"volume": "vol_a"}), 1).unwrap_err();
        assert_eq!(refusal.code, "VOLUME_IN_USE");

        fs::rename(dir.path().join("vol_a/data"), dir.path().join("vol_a/demoted")).unwrap();
        // Without a common round, it looks like an unfinished copy.
        fs::remove_file(dir.path().join("vol_a/user.json")).unwrap();
        disks.change("vol_a", |disk| disk.generations.clear()).unwrap();
        remove(&disks, json!({"volume": "vol_a"}), 1).unwrap();
        assert_eq!(disks.names().unwrap(), ["deleted-1-vol_a"]);
    }

    #[test]
    fn a_spare_copy_makes_space_before_a_volume_that_was_deleted_earlier() {
        for suffix in ["~old-b", "~standby-b"] {
            let (_dir, disks) = disks(&["vol_a", "vol_b"]);
            disks.change("vol_b", |disk| disk.label.name.push_str(suffix)).unwrap();
            for (id, at_ms) in [("vol_a", 1), ("vol_b", 2)] {
                remove(&disks, json!({"volume": id}), at_ms).unwrap();
            }
            let mut is_short = true;
            disks.empty_trash((3, 0), |_| Ok(std::mem::take(&mut is_short))).unwrap();
            assert_eq!(disks.names().unwrap(), ["deleted-1-vol_a"]);
        }
    }

    #[test]
    fn a_workspace_is_kept_for_a_day_and_gives_way_to_a_low_disk() {
        for (wall_ms, is_low) in [(3, true), (WORKSPACE_KEEP_MS + 2, false)] {
            let (_dir, disks) = disks(&["vol_a", "vol_b"]);
            let job = format!("jb_{}", "0".repeat(26));
            let name = palisade_node_config::volume_names::workspace("etl", &job);
            disks.change("vol_b", |disk| disk.label.name = name).unwrap();
            for (id, at_ms) in [("vol_a", 1), ("vol_b", 2)] {
                remove(&disks, json!({"volume": id}), at_ms).unwrap();
            }
            disks.empty_trash((WORKSPACE_KEEP_MS, STEADY_MS), |_| Ok(false)).unwrap();
            assert_eq!(disks.names().unwrap().len(), 2);

            disks
                .empty_trash((wall_ms, STEADY_MS), |level| Ok(is_low && level == Level::Low))
                .unwrap();
            assert_eq!(disks.names().unwrap(), ["deleted-1-vol_a"]);
        }
    }

    #[test]
    fn a_repeated_purge_deletes_what_the_first_has_left() {
        let (_dir, disks) = disks(&["purging-vol_a", "purging-deleted-7-vol_b", "purging-vol_c"]);
        for id in ["vol_a", "vol_b"] {
            remove(&disks, json!({"volume": id, "purge": true}), 9).unwrap();
        }
        assert_eq!(disks.names().unwrap(), ["purging-vol_c"]);
    }

    #[test]
    fn only_an_unfinished_copy_skips_the_trash() {
        let (dir, disks) = disks(&[]);
        for id in ["vol_half", "vol_whole"] {
            disks.begin_filling(id, true).unwrap();
            fs::create_dir(dir.path().join(id).join("data")).unwrap();
        }
        disks.filled("vol_whole", Vec::new()).unwrap();
        for id in ["vol_half", "vol_whole"] {
            remove(&disks, json!({"volume": id}), 1).unwrap();
        }
        assert_eq!(disks.names().unwrap(), ["deleted-1-vol_whole"]);
    }
}
