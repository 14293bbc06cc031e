//! The snapshots of volumes on a simulated machine: their capture, their pause, and the volumes that they fill.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use palisade_agent::driver::Problem;
use palisade_node_config::snapshots::{Capture, Captured, Stage};
use palisade_proto::agent::InstanceSpec;

use super::{
    super::{nodes::now, runtime::world_sleep},
    disks::Directory,
    driver::Rig,
    machine::Machine,
};

const POLL: Duration = Duration::from_millis(20);
/// No order may allow a longer pause.
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// What a volume's directory holds. The product never sees this.
#[derive(Clone, Debug, Default)]
pub(crate) struct Files {
    /// The release of its last writer.
    pub(super) release: String,
    /// The capture from which it was filled, if any.
    pub(super) filled_from: Option<String>,
    /// By id.
    pub(super) snapshots: BTreeMap<String, Image>,
}

/// A volume's part of a snapshot.
#[derive(Clone, Debug)]
pub(super) struct Image {
    release: String,
    /// Writers are always busy, so the volume was like this only during the pause.
    pub(super) pause: Range<Duration>,
}

/// A capture that is under way. It ends with its agent, and so does its pause.
pub(crate) struct Unfinished {
    volumes: Vec<String>,
    /// From its start to its time limit.
    pause: Option<Range<Duration>>,
}

fn interrupted() -> Problem {
    Problem::new("INVALID_STATE", "the capture was interrupted")
}

fn missing(volume: &str) -> Problem {
    Problem::new("VOLUME_MISSING", format!("the node lacks that data of {volume}"))
}

impl Machine {
    /// The ids of the volumes whose writers are paused.
    pub(super) fn paused_volumes(&self) -> Vec<String> {
        let is_paused =
            |capture: &&Unfinished| capture.pause.as_ref().is_some_and(|pause| now() < pause.end);
        self.state()
            .captures
            .values()
            .filter(is_paused)
            .flat_map(|capture| capture.volumes.clone())
            .collect()
    }

    /// A pause holds back the starts with its volumes.
    pub(super) async fn await_unpaused(&self, spec: &InstanceSpec) {
        while spec.mounts.iter().any(|mount| self.paused_volumes().contains(&mount.volume)) {
            world_sleep(POLL).await;
        }
    }

    pub(super) fn files(&self, volume: &str) -> Option<Files> {
        let state = self.state();
        let directory = state.volumes.get(volume)?;
        directory.disk.trash_ms.is_none().then(|| directory.files.clone())
    }

    /// The release that last wrote to a volume before this snapshot, or else until now.
    pub(super) fn release_in(
        &self,
        volume: &str,
        snapshot: Option<&String>,
    ) -> Result<String, Problem> {
        let mut files = self.files(volume).ok_or_else(|| missing(volume))?;
        Ok(match snapshot {
            Some(id) => files.snapshots.remove(id).ok_or_else(|| missing(volume))?.release,
            None => files.release,
        })
    }

    /// Gives a new volume the files of a release, as they were in this snapshot.
    pub(super) fn create_filled(
        &self,
        volume: &str,
        release: String,
        filled_from: Option<String>,
    ) -> Result<(), Problem> {
        let state = &mut *self.state();
        let Directory { disk, files, .. } = state.volumes.entry(volume.to_owned()).or_default();
        if disk.is_current() || disk.is_replaced() {
            return Err(Problem::new("INVALID_STATE", "the volume has been used"));
        }
        *files = Files { release, filled_from, snapshots: BTreeMap::new() };
        disk.generations.clear();
        disk.add_generation(state.random.next());
        Ok(())
    }

    pub(super) fn require_space(&self) -> Result<(), Problem> {
        if self.state().is_full {
            return Err(Problem::new("NO_SPACE", "the disk is full"));
        }
        Ok(())
    }
}

impl Rig {
    /// Carries out one stage, unless that has happened already. The last stage has a result.
    pub(super) fn capture(&self, order: &Capture) -> Result<Option<Captured>, Problem> {
        let Capture { snapshot, stage, volumes, .. } = order;
        self.fleet
            .nodes
            .tell(|| format!("{}: stage {stage:?} of snapshot {snapshot}", self.machine.name));
        if let Some(captured) = self.captured(order)? {
            return Ok(Some(captured));
        }

        match stage {
            Stage::Copy => {
                self.machine.require_space()?;
                let capture = Unfinished { volumes: volumes.clone(), pause: None };
                self.machine.state().captures.entry(snapshot.clone()).or_insert(capture);
            }
            Stage::Pause => self.pause_writers(order)?,
            Stage::Finish => self.finish_capture(order)?,
            Stage::PauseAndFinish => {
                self.pause_writers(order)?;
                self.finish_capture(order)?;
            }
        }
        self.captured(order)
    }

    fn captured(&self, order: &Capture) -> Result<Option<Captured>, Problem> {
        let mut captured = Captured::default();
        for volume in &order.volumes {
            let files = self.machine.files(volume).ok_or_else(|| missing(volume))?;
            let Some(Image { pause, .. }) = files.snapshots.get(&order.snapshot) else {
                return Ok(None);
            };
            captured.bytes.push(0);
            captured.pause_ms = u64::try_from(pause.end.saturating_sub(pause.start).as_millis())
                .unwrap_or(u64::MAX);
        }
        Ok(Some(captured))
    }

    fn pause_writers(&self, order: &Capture) -> Result<(), Problem> {
        let limit = Duration::from_millis(order.pause_ms_max);
        if limit > PAUSE_MAX {
            self.breach(
                "UNDO-3",
                format!("snapshot {} may pause its writers for {limit:?}", order.snapshot),
            );
        }

        let mut state = self.machine.state();
        let capture = state.captures.get_mut(&order.snapshot).ok_or_else(interrupted)?;
        capture.pause.get_or_insert(now()..now() + limit);
        Ok(())
    }

    fn finish_capture(&self, order: &Capture) -> Result<(), Problem> {
        let capture = self.machine.state().captures.remove(&order.snapshot);
        let pause = capture.and_then(|capture| capture.pause).ok_or_else(interrupted)?;
        if now() >= pause.end {
            return Err(Problem::new("IO_ERROR", "the pause has reached its time limit"));
        }
        self.machine.require_space()?;

        let mut state = self.machine.state();
        for volume in &order.volumes {
            let files = &mut state.volumes.get_mut(volume).ok_or_else(|| missing(volume))?.files;
            let image = Image { release: files.release.clone(), pause: pause.start..now() };
            files.snapshots.insert(order.snapshot.clone(), image);
        }
        Ok(())
    }

    /// Fills a new volume from a snapshot of `source`, or from `source` itself.
    pub(super) fn fill(
        &self,
        (volume, source): (&str, &str),
        snapshot: Option<&String>,
    ) -> Result<(), Problem> {
        self.machine.require_space()?;
        let release = self.machine.release_in(source, snapshot)?;
        self.fleet.nodes.tell(|| {
            format!("{}: filling {volume} from {source} at {snapshot:?}", self.machine.name)
        });
        self.machine.create_filled(volume, release, snapshot.cloned())
    }

    pub(super) fn discard(&self, snapshots: &[String]) {
        self.fleet.nodes.tell(|| format!("{}: discarding {snapshots:?}", self.machine.name));
        let mut state = self.machine.state();
        state.captures.retain(|id, _| !snapshots.contains(id));
        for directory in state.volumes.values_mut() {
            directory.files.snapshots.retain(|id, _| !snapshots.contains(id));
        }
    }
}
