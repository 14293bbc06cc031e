//! The snapshots and restores of the app that the operator keeps for them.
//!
//! `UNDO-1`: a snapshot shows one moment. `UNDO-2`: the specs and all volumes change together, and no other deploy's
//! code runs with them. The operator checks `UNDO-3` after each job. `whole`: a restore of backups gives all volumes
//! one moment, which is not before the last backup that has succeeded.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use palisade_node_config::{volume_names::is_aside, wire::PULL_ONLY};
use palisade_state::{Store, View};

use super::{
    super::{
        Fleet,
        operator::is_of_snapshot_app,
        programs::variable,
        rows::{self, text},
    },
    Process, RELEASE, names,
};

const VOLUMES: &str = "workload_volumes";

/// A snapshot to which the operator can return.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) id: String,
    /// The release that served when it was taken.
    pub(crate) release: String,
    /// Otherwise it consists of the volumes that a restore has set aside.
    pub(crate) is_captured: bool,
    /// If the cluster chooses among backups, the ids of the snapshots that it may choose. The release then stays.
    pub(crate) backups: Option<Vec<String>>,
}

#[derive(Default)]
pub(crate) struct Restores {
    /// The releases that may run with the present volumes. Nothing is checked while there is none.
    pub(crate) releases: BTreeSet<String>,
    /// What the operator has asked for, until the app has switched to it.
    pub(crate) target: Option<Target>,
    /// The ids of the present volumes, by name.
    volumes: BTreeMap<String, String>,
    /// The last log index that was checked.
    index: u64,
    /// The state of the table of volumes then.
    table: (u64, usize),
}

fn have_common_moment(pauses: &[Range<Duration>]) -> bool {
    pauses.iter().map(|pause| pause.start).max() <= pauses.iter().map(|pause| pause.end).min()
}

fn live_volumes(view: &View) -> BTreeMap<String, String> {
    let all = rows::all(view, VOLUMES).into_iter();
    all.map(|(id, row)| (text(&row, "/name").to_owned(), id))
        .filter(|(name, _)| is_of_snapshot_app(name) && !is_aside(name))
        .collect()
}

impl Fleet {
    /// One release serves. From now on, only a restore may change the app's volumes.
    pub(crate) fn follow_app(&self, release: &str) {
        self.checks().restores.releases = BTreeSet::from([release.to_owned()]);
        if let Some((_, replica)) = self.newest_replica() {
            self.follow_restores(&replica.view());
        }
    }

    /// Checks a captured snapshot that the cluster lists.
    pub(crate) fn check_moment(&self, id: &str) {
        let mut pauses = Vec::new();
        for machine in self.machines() {
            let state = machine.state();
            let images =
                state.volumes.values().filter_map(|directory| directory.files.snapshots.get(id));
            pauses.extend(images.map(|image| image.pause.clone()));
        }

        let volumes = self.checks().restores.volumes.len();
        self.eyes.verify("UNDO-1", pauses.len() == volumes && have_common_moment(&pauses), || {
            format!("snapshot {id} does not have {volumes} volumes at one moment: they were paused at {pauses:?}")
        });
    }

    /// Checks the first state in which any volume has been replaced.
    pub(crate) fn follow_restores(&self, view: &View) {
        let (before, after) = {
            let restores = &mut self.checks().restores;
            if restores.releases.is_empty() || view.applied().index <= restores.index {
                return;
            }
            restores.index = view.applied().index;
            let table = rows::newest(view, &[VOLUMES]);
            if std::mem::replace(&mut restores.table, table) == table {
                return;
            }
            let after = live_volumes(view);
            (std::mem::replace(&mut restores.volumes, after.clone()), after)
        };
        let unchanged = before.iter().filter(|(name, id)| after.get(*name) == Some(id)).count();
        if unchanged == before.len() {
            return;
        }

        let target = self.checks().restores.target.take();
        let is_whole = unchanged == 0 && before.keys().eq(after.keys());
        self.eyes.verify("UNDO-2", is_whole && target.is_some(), || {
            format!("the volumes {before:?} became {after:?}, and the operator wanted {target:?}")
        });
        if let Some(target) = target {
            self.nodes.tell(|| format!("the app has switched to {target:?}"));
            self.check_switch(view, &target, &after);
            self.checks().restores.releases = BTreeSet::from([target.release]);
        }
    }

    fn check_switch(&self, view: &View, target: &Target, volumes: &BTreeMap<String, String>) {
        let Target { id, release, .. } = target;
        for (_, workload) in rows::all(view, "workloads") {
            let (name, found) =
                (text(&workload, "/spec/name"), &workload["spec"]["task"]["env"][RELEASE]);
            self.eyes.verify("UNDO-2", found == release || !is_of_snapshot_app(name), || {
                format!("the volumes have snapshot {id} of release {release}, but {name} has release {found}")
            });
        }

        match &target.backups {
            Some(allowed) => self.check_backups(allowed, volumes),
            None => self.check_data(target, volumes),
        }

        self.observe();
        let mut running = self.processes();
        running.retain(is_checked);
        self.eyes.verify("UNDO-2", running.is_empty(), || {
            format!("the app switched to snapshot {id} while these ran: {}", names(&running))
        });
    }

    fn check_data(&self, target: &Target, volumes: &BTreeMap<String, String>) {
        let Target { id, release, is_captured, .. } = target;
        for (name, volume) in volumes {
            let files = self.machines().find_map(|machine| machine.files(volume));
            let is_right = files.as_ref().is_some_and(|files| {
                files.release == *release && files.filled_from.as_ref() == is_captured.then_some(id)
            });
            self.eyes.verify("UNDO-2", is_right, || {
                format!("{name} should have snapshot {id} of release {release}, but has {files:?}")
            });
        }
    }

    fn check_backups(&self, allowed: &[String], volumes: &BTreeMap<String, String>) {
        let moment =
            |volume: &str| self.machines().find_map(|machine| machine.files(volume))?.filled_from;
        let moments = BTreeMap::from_iter(volumes.iter().map(|(name, id)| (name, moment(id))));
        let have_all = |id: &String| moments.values().all(|moment| moment.as_ref() == Some(id));
        self.eyes.verify("whole", allowed.iter().any(have_all), || {
            format!("all volumes should have the same one of the backups {allowed:?}, but have {moments:?}")
        });
    }

    /// Checks a process that has just started.
    pub(super) fn check_release(&self, new: &Process) {
        let Restores { releases, volumes, .. } = &self.checks().restores;
        if volumes.is_empty() || !is_checked(new) {
            return;
        }

        let release = variable(&new.spec, RELEASE);
        self.eyes.verify("UNDO-2", releases.contains(release), || {
            format!("{new} runs release {release} with the data of {releases:?}")
        });
        for mount in &new.spec.mounts {
            self.eyes.verify("UNDO-2", volumes.values().any(|id| *id == mount.volume), || {
                format!(
                    "{new} got {}, which is not the present {}",
                    mount.volume, mount.volume_name
                )
            });
        }
    }
}

/// An instance without volumes is given up with its lost node, and any instance with its removed node. Nothing can stop
/// it until that returns. The pull of an image runs none of the app's code.
fn is_checked(process: &Process) -> bool {
    let is_out_of_reach =
        process.was_removed || (process.is_abandoned && process.spec.mounts.is_empty());
    is_of_snapshot_app(&process.spec.workload)
        && !is_out_of_reach
        && process.spec.driver != PULL_ONLY
}

#[cfg(test)]
mod tests {
    use palisade_proto::agent::InstanceSpec;

    use super::*;

    #[test]
    fn a_switch_need_not_wait_for_a_writer_whose_node_was_removed() {
        let mut spec = InstanceSpec { workload: "album-db".to_owned(), ..InstanceSpec::default() };
        spec.mounts.push(Default::default());
        let lost = Process { spec: spec.into(), is_abandoned: true, ..Process::default() };
        assert!(is_checked(&lost));
        assert!(!is_checked(&Process { was_removed: true, ..lost }));
    }

    #[test]
    fn pauses_show_one_moment_only_if_all_overlap() {
        let pause = |start, end| Duration::from_millis(start)..Duration::from_millis(end);
        assert!(have_common_moment(&[pause(1, 5), pause(4, 9), pause(4, 4)]));
        assert!(!have_common_moment(&[pause(1, 5), pause(4, 9), pause(6, 7)]));
        assert!(!have_common_moment(&[pause(1, 1), pause(2, 2)]));
    }
}
