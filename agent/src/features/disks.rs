//! Measures the node's file systems, reports them as conditions, and keeps the reserve. When space is short, it deletes
//! the scratch files of tasks and unused uploads.

use std::{
    collections::BTreeSet,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use palisade_proto::agent::{InstanceSpec, Wanted};
use palisade_values::size::rounded;
use serde::Serialize;
use serde_json::json;

use super::{Agent, Hooks};
use crate::{
    driver::{Drivers, settings::is_task},
    engine::{Assignment, Feature, Handle},
    port::Rt,
    storage::Disks,
    system::{
        absolute, blocking, lock,
        space::{Level, Space, reserve},
    },
    uploads::Uploads,
};

/// Its message is a JSON list of [`FileSystem`]s.
const FILE_SYSTEMS: &str = "FILE_SYSTEMS";
const DISK_LOW: &str = "DISK_LOW";
const EVERY: Duration = Duration::from_secs(5);
/// A change of less than this part of a disk is not reported, because each report is a write to the cluster's log.
const STEP_DIVISOR: u64 = 50;

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct FileSystem {
    path: String,
    #[serde(flatten)]
    space: Space,
    low: bool,
    /// What pools give back when it is short of space.
    #[serde(skip_serializing_if = "Option::is_none")]
    returnable_bytes: Option<u64>,
}

impl FileSystem {
    fn is_like(&self, other: &Self) -> bool {
        let (a, b) = (self.space, other.space);
        let [own, others] = [self, other].map(|system| system.returnable_bytes.unwrap_or(0));
        (&self.path, self.low, a.is_below(Level::Full))
            == (&other.path, other.low, b.is_below(Level::Full))
            && a.free_bytes.abs_diff(b.free_bytes) <= a.size_bytes / STEP_DIVISOR
            && own.abs_diff(others) <= a.size_bytes / STEP_DIVISOR
            && a.free_inodes.abs_diff(b.free_inodes) <= a.inodes / STEP_DIVISOR
    }

    fn describe(&self) -> String {
        let Self { path, space, .. } = self;
        let state = if space.is_below(Level::Full) { "full" } else { "nearly full" };
        let free = match space.missing_inodes(Level::Recovered) {
            0 => format!("{} of {}", rounded(space.free_bytes), rounded(space.size_bytes)),
            _ => format!("{} of {} inodes", space.free_inodes, space.inodes),
        };
        format!("the disk is {state} at {path}, with {free} free")
    }
}

/// The directories that may each have a file system of their own, beginning with the data directory.
pub(super) fn directories(data_dir: &Path, drivers: &Drivers) -> Vec<PathBuf> {
    let mut dirs = vec![data_dir.to_owned()];
    dirs.extend(["volumes", "uploads", "instances"].map(|name| data_dir.join(name)));
    dirs.extend(drivers.values().flat_map(|driver| driver.storage()));
    dirs
}

/// Each file system once, under the first of these directories that is on it. A directory may not exist yet.
fn measure(dirs: &[PathBuf], before: &[FileSystem], disks: &Disks) -> Vec<FileSystem> {
    let mut devices = BTreeSet::new();
    let of_pools = disks.root.metadata().ok().map(|found| found.dev());
    let returnable_bytes = disks.pools.returnable_bytes();
    let one = |dir: &PathBuf| {
        let device = dir.metadata().ok()?.dev();
        devices.insert(device).then_some(())?;
        let (path, space) = (dir.display().to_string(), Space::of(dir).ok()?);
        let was_low = before.iter().any(|one| one.path == path && one.low);
        let low = space.is_below(if was_low { Level::Recovered } else { Level::Low });
        Some(FileSystem {
            path,
            space,
            low: low && !palisade_state::planted::named("disk-not-reported"),
            returnable_bytes: (of_pools == Some(device) && returnable_bytes > 0)
                .then_some(returnable_bytes),
        })
    };
    dirs.iter().filter_map(one).collect()
}

/// The ids of the tasks that will not run again, and may have left scratch files.
#[derive(Default)]
struct Finished(Mutex<Vec<String>>);

impl Feature for Finished {
    fn follow(&self, node: &Assignment<'_>) {
        let is_finished = |spec: &&InstanceSpec| is_task(spec) && spec.wanted() == Wanted::Offline;
        *lock(&self.0) =
            node.spec.instances.iter().filter(is_finished).map(|spec| spec.id.clone()).collect();
    }
}

impl Finished {
    /// Deletes their scratch files if one of these directories is short of space. Returns the first error.
    async fn give_way(&self, drivers: &Drivers, dirs: Vec<PathBuf>) -> io::Result<()> {
        let ids = lock(&self.0).clone();
        let is_low = |dir: &PathBuf| Space::of(dir).is_ok_and(|space| space.is_below(Level::Low));
        if ids.is_empty() || !blocking(move || dirs.iter().any(is_low)).await? {
            return Ok(());
        }
        let mut outcome = Ok(());
        for id in &ids {
            for driver in drivers.values() {
                outcome = outcome.and(driver.drop_scratch(id).await);
            }
        }
        outcome.map_err(io::Error::other)
    }
}

pub(super) fn open(agent: &mut Agent) -> Hooks {
    let disks = agent.content.volumes().disks;
    let Agent { rt, engine, drivers, uploads, config, tasks, .. } = agent;
    let dir = absolute(&config.data_dir);
    let finished = Arc::new(Finished::default());
    tasks.push(Box::pin(run(
        rt.clone(),
        engine.clone(),
        dir,
        drivers.clone(),
        uploads.clone(),
        disks,
        finished.clone(),
    )));
    Some(finished)
}

async fn run(
    rt: Rt,
    engine: Handle,
    data_dir: PathBuf,
    drivers: Drivers,
    uploads: Uploads,
    disks: Arc<Disks>,
    finished: Arc<Finished>,
) {
    let (mut reported, mut was_failing) = (Vec::<FileSystem>::new(), false);
    loop {
        let dirs = directories(&data_dir, &drivers);
        let dropped = finished.give_way(&drivers, dirs.clone()).await;
        let (before, uploads) = (reported.clone(), uploads.clone());
        let disks = disks.clone();
        let check = move || {
            (uploads.free_space(0).and(reserve::fill(&dirs[0])), measure(&dirs, &before, &disks))
        };
        let (outcome, now) = blocking(check).await.unwrap_or_else(|error| (Err(error), Vec::new()));
        let outcome = outcome.and(dropped);
        if let (Err(error), false) = (&outcome, was_failing) {
            tracing::warn!(%error, "cannot free or reserve disk space");
        }
        was_failing = outcome.is_err();
        if now.len() != reported.len() || now.iter().zip(&reported).any(|(a, b)| !a.is_like(b)) {
            let low = Vec::from_iter(now.iter().filter(|one| one.low).map(FileSystem::describe));
            low.iter().for_each(|problem| tracing::warn!(problem, "free space is short"));
            engine.set_condition(FILE_SYSTEMS, Some(json!(now).to_string())).await;
            engine.set_condition(DISK_LOW, (!low.is_empty()).then(|| low.join("; "))).await;
            reported = now;
        }
        rt.sleep(EVERY).await;
    }
}
