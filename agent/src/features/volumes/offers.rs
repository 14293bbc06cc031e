//! Offers the control plane a volume for each `VOLUME` that a container has in the engine, if its spec asks for that.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use palisade_history_wire::TENANT_LABEL;
use palisade_node_config::{
    disks::{Label, OFFER_LABEL},
    instance::instance_of,
    volume_names::{self, Role},
};
use palisade_proto::agent::{InstanceSpec, NodeSpec};
use tokio::{sync::Notify, time::sleep};

use crate::{
    driver::{Drivers, EngineVolume, Problem, content::Volumes, settings::driver_name},
    system::lock,
};

const POLL: Duration = Duration::from_millis(500);
const RETRY: Duration = Duration::from_secs(10);

/// The main tasks that are to offer volumes.
#[derive(Default)]
pub(super) struct Offers {
    tasks: Mutex<Arc<Vec<InstanceSpec>>>,
    changed: Notify,
}

impl Offers {
    pub(super) fn follow(&self, node: &NodeSpec) {
        let asks = |task: &&InstanceSpec| {
            task.labels.contains_key(OFFER_LABEL) && instance_of(&task.id) == task.id
        };
        *lock(&self.tasks) = Arc::new(node.instances.iter().filter(asks).cloned().collect());
        self.changed.notify_one();
    }

    pub(super) async fn run(self: Arc<Self>, volumes: Volumes, drivers: Drivers) {
        // Only root can read all of a container's files.
        if !rustix::process::geteuid().is_root() {
            return;
        }

        // The id and the version of each task that has made its offers.
        let mut done = BTreeSet::new();
        loop {
            let tasks = lock(&self.tasks).clone();
            let (before, mut pause) = (std::mem::take(&mut done), None);
            for task in tasks.iter() {
                let key = (task.id.clone(), task.spec_version);
                let offered = if before.contains(&key) {
                    Ok(true)
                } else {
                    offer(&volumes, &drivers, task).await
                };
                match offered {
                    Ok(true) => _ = done.insert(key),
                    Ok(false) => pause = pause.or(Some(POLL)),
                    Err(problem) => {
                        tracing::warn!(instance = task.id, %problem, "cannot offer the VOLUME of an image");
                        pause = Some(RETRY);
                    }
                }
            }

            match pause {
                Some(pause) => sleep(pause).await,
                None => self.changed.notified().await,
            }
        }
    }
}

/// Returns false if the task has not run in this version yet.
async fn offer(volumes: &Volumes, drivers: &Drivers, task: &InstanceSpec) -> Result<bool, Problem> {
    let Some(driver) = drivers.get(&driver_name(task)) else { return Ok(true) };
    if driver.inspect(&task.id).await?.is_none_or(|run| run.spec_version != task.spec_version) {
        return Ok(false);
    }
    let Some(found) = driver.details(&task.id).await?.engine_volumes else { return Ok(false) };

    for volume in found {
        let is_held = task.mounts.iter().any(|mount| mount.path == volume.path);
        if !is_held && let Some(label) = label(task, &volume) {
            volumes.link(task, volume, label).await?;
        }
    }
    Ok(true)
}

fn label(task: &InstanceSpec, volume: &EngineVolume) -> Option<Label> {
    let name = volume_names::own(&task.name, &volume_names::of_image_path(&volume.path)?);
    let label = Label {
        name: Role::Offered.name(&name, task.labels.get(OFFER_LABEL)?),
        tenant: Some(task.labels.get(TENANT_LABEL).cloned().unwrap_or_default()),
        ..Default::default()
    };
    Some(label)
}
