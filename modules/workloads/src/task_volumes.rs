//! The volumes of batch tasks: who still needs them, and how a workspace is created, moved and deleted.
#![expect(
    clippy::missing_errors_doc,
    reason = "each function fails if a record cannot be read or written"
)]

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use palisade_contract::{Context, InstanceId, NodeId, Result, scope};
use palisade_instances::{
    disks::DISKS,
    upkeep::VolumeJobs,
    volumes::{self, BY_NAME, Deletion, VOLUMES, VolumeRow},
};
use palisade_inventory::NodeQuestions;
use palisade_jobs::process;
use palisade_node_config::volume_names::{self, is_workspace};
use palisade_state::{Tx, View};

pub use crate::remaining_tasks::{RemainingTask, RemainingTasks};
use crate::{
    relocation::Group,
    volumes::{delete, users::purge_deleted},
};

/// A volume that keeps a job's remaining tasks on one node.
#[derive(Clone, Debug)]
pub struct NeededVolume {
    job: String,
    volume: VolumeRow,
}

impl NeededVolume {
    /// Those on a node.
    pub fn on(cx: &Context, view: &View, node: &NodeId) -> Result<Vec<Self>> {
        let mut by_tenant = BTreeMap::<String, Vec<VolumeRow>>::new();
        for (_, row) in VOLUMES.all(view)? {
            let volume = row.value;
            if volume.node.as_ref() == Some(node) && volume.deletion.is_none() && !volume.is_aside()
            {
                by_tenant.entry(volume.tenant.clone()).or_default().push(volume);
            }
        }

        let mut needed = Vec::new();
        for (tenant, volumes) in by_tenant {
            let tasks = RemainingTask::all(cx, view, &tenant)?;
            for volume in volumes {
                if let Some(task) = tasks.iter().find(|task| task.mounts(&volume)) {
                    needed.push(Self { job: task.job.clone(), volume });
                }
            }
        }
        Ok(needed)
    }

    /// Whether a drain moves it without being asked to. A workspace is a part of its run, and not data that a user keeps.
    /// Only a user repeats a move that has failed.
    #[must_use]
    pub fn moves_by_itself(&self) -> bool {
        is_workspace(&self.volume.name) && self.volume.upkeep.failure.is_empty()
    }

    /// Whether one of these tasks holds it.
    #[must_use]
    pub fn is_held_by(&self, tasks: &BTreeSet<InstanceId>) -> bool {
        self.volume.users.iter().chain(&self.volume.claimed_by).any(|id| tasks.contains(id))
    }

    /// Whether a job, such as a move, works on it.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.volume.job().is_some()
    }

    /// Says who needs it, and how it leaves its node.
    #[must_use]
    pub fn advice(&self) -> String {
        let VolumeRow { name, tenant, .. } = &self.volume;
        if let Some(job) = self.volume.job() {
            format!("{self}, on which job {job} is working")
        } else if self.moves_by_itself() {
            format!("{self}, which moves when no task runs with it")
        } else {
            format!(
                "{self}; run `palisade volume move {name} --tenant {}`, or drain with --move-volumes",
                scope::label(tenant)
            )
        }
    }

    /// Starts its move to a node that suits the tasks. Returns why it cannot move, if it cannot.
    pub fn start_move(&self, cx: &Context, tx: &mut Tx) -> Result<Option<String>> {
        let volume = &self.volume;
        let Some(jobs) = cx.optional_service::<dyn VolumeJobs>() else {
            return Ok(Some("this binary has no volumes module".to_owned()));
        };
        let group = Group::of(tx.view(), &volume.tenant, [volume.name.clone()])?;
        let started = group.destination(cx, tx.view())?.and_then(|node| {
            tx.attempt(|tx| jobs.start_move(cx, tx, volume, &node.id)).map_err(|error| error.detail)
        });
        Ok(started.err())
    }
}

impl fmt::Display for NeededVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "job {} needs volume {}", self.job, self.volume.name)
    }
}

/// Takes volumes from the tasks that wait for a node, so that a job can work on them. On a cordoned node, each would
/// wait for the other for ever. Returns whether any task gave way.
pub fn release_waiting(cx: &Context, tx: &mut Tx, volumes: &[VolumeRow]) -> Result<bool> {
    let holders = volumes.iter().flat_map(|volume| volume.users.iter().chain(&volume.claimed_by));
    let why = "its volume is being backed up or moved";
    process::interrupt_unplaced(cx, tx, &holders.cloned().collect(), why)
}

/// Creates the record of a workspace. Its first task gives it a node.
pub fn create_workspace(cx: &Context, tx: &mut Tx, tenant: &str, name: &str) -> Result<()> {
    if !exists(tx, tenant, name)? {
        let volume = VolumeRow::new(cx, tx.view(), tenant, name.to_owned());
        tx.put(&VOLUMES, &volume.id, &volume)?;
    }
    Ok(())
}

/// Whether there is a volume of this name that is not being deleted.
pub fn exists(tx: &mut Tx, tenant: &str, name: &str) -> Result<bool> {
    Ok(volumes::find_in(tx, tenant, name)?.is_some())
}

/// Whether a task or an instance may have written to the volume of this name.
pub fn may_have_data(tx: &mut Tx, tenant: &str, name: &str) -> Result<bool> {
    let volume = volumes::find_in(tx, tenant, name)?;
    Ok(volume.is_some_and(|volume| volume.used || volume.maybe_used || !volume.users.is_empty()))
}

/// Moves a workspace to the trash, and purges the copies that its moves have left. Returns false, and deletes nothing,
/// while a job works on it: a drain would fail together with its move.
pub fn delete_workspace(tx: &mut Tx, tenant: &str, name: &str) -> Result<bool> {
    let view = tx.view().clone();
    let mut all = Vec::from_iter(volumes::find_in(tx, tenant, name)?);
    for found in VOLUMES.in_order_of(&view, BY_NAME, name) {
        let copy = found?.1.value;
        if copy.plain_name() != name {
            break;
        }
        if copy.tenant == tenant && copy.expiry().is_some() {
            all.push(copy);
        }
    }
    if all.iter().any(|volume| volume.job().is_some()) {
        return Ok(false);
    }

    for volume in all {
        let how = Deletion { is_automatic: true, purges: volume.is_aside(), ..Deletion::default() };
        delete::by_id(tx, &volume.id, how)?;
    }
    Ok(true)
}

/// Purges the deleted workspaces of a pipeline, except for the latest `kept`. Returns false while one has yet to reach the
/// trash of a node that is connected.
pub fn trim_deleted_workspaces(
    cx: &Context,
    tx: &mut Tx,
    tenant: &str,
    pipeline: &str,
    kept: usize,
) -> Result<bool> {
    let view = tx.view().clone();
    let prefix = volume_names::workspace(pipeline, "");
    let mut deleted = Vec::new();
    for found in DISKS.in_order_of(&view, BY_NAME, &prefix) {
        let row = found?.1.value;
        if !row.name.starts_with(&prefix) {
            break;
        }
        if row.tenant == tenant && row.is_deleted_original() && is_workspace(&row.name) {
            deleted.push(row);
        }
    }
    deleted.sort_by_key(|row| Reverse(row.disk.trash_ms));
    for row in deleted.iter().skip(kept) {
        purge_deleted(cx, tx, &row.id)?;
    }

    for found in VOLUMES.in_order_of(&view, BY_NAME, &prefix) {
        let volume = found?.1.value;
        if !volume.name.starts_with(&prefix) {
            break;
        }
        let node = cx.ports.nodes.get()?.find(&view, &volume.node_name)?;
        if volume.tenant == tenant
            && volume.deletion.is_some()
            && node.is_some_and(|node| node.can_be_asked())
        {
            return Ok(false);
        }
    }
    Ok(true)
}
