//! A volume as the API returns it.

use std::collections::BTreeMap;

use palisade_contract::{
    Context, NodeId, Open, Result, Warnings,
    node::{Node, NodePhase},
    standby::StandbyStatus,
    time::rfc3339,
};
use palisade_instances::{
    gate,
    upkeep::VolumeJobs,
    volumes::{Backing, Directory},
};
use palisade_node_config::volume_names::{Role, plain_name};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::VolumeRow;
use crate::{
    failover::standby_status,
    membership::Apps,
    records::{BY_NAME, INSTANCES},
};

/// The state of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "VolumeState")]
pub enum VolumePhase {
    /// An instance holds it, whether that runs or not.
    Attached,
    /// No instance holds it. The next one with its instance's name gets it.
    Detached,
    /// Its node is lost or was removed.
    Unavailable,
    /// It is being deleted.
    Deleting,
    /// A node has it, and the records lacked it. Nothing has used it since.
    Found,
    /// It is in its node's trash.
    Deleted,
}

/// A named volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "VolumeRecord")]
pub struct VolumeStatus {
    /// Its id. Its files are in `volumes/<id>/data` in the agent's data directory.
    pub id: String,
    /// `<instance>.<volume>`, such as `db-1.data`. If it is shared, `<app>_<volume>`, such as `shop_uploads`.
    pub name: String,
    /// Its tenant; empty for the cluster's own.
    pub tenant: String,
    /// The name of the instance that it belongs to; empty if it is shared.
    pub instance: String,
    /// Its node's id; absent until its instance is first placed.
    pub node: Option<NodeId>,
    /// Its node's name.
    pub node_name: String,
    /// Its state.
    #[serde(rename = "state")]
    pub phase: Open<VolumePhase>,
    /// What is wrong or what it waits for, if anything.
    pub message: String,
    /// An instance has run with it, so a seed no longer fills it.
    pub used: bool,
    /// The bytes that it took on its node when it was last measured.
    pub bytes: Option<u64>,
    /// The id of its newest backup.
    pub last_backup: Option<String>,
    /// When that was made.
    pub last_backup_at: Option<String>,
    /// When its schedule starts the next backup.
    pub next_backup_at: Option<String>,
    /// A scheduled backup is more than an hour overdue.
    pub backup_late: bool,
    /// Its standby, if it fails over.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyStatus>,
    /// It is the standby of another volume.
    #[serde(skip)]
    pub is_standby: bool,
    /// The job that is backing it up, moving it or filling it.
    pub job: Option<String>,
    /// When it is deleted, if it is what a move has left behind, or when it leaves the trash.
    pub expires_at: Option<String>,
    /// When it entered the trash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deleted_at: Option<String>,
    /// If another copy has replaced it and nothing works on it: the ids of its app's snapshots that it holds a part of.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<String>,
    /// In the response to its deletion: what the caller should know, such as that its app is locked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Warnings,
    /// When it was created.
    pub created_at: String,
    /// The revision of its record.
    pub revision: u64,
}

/// Fills in [`VolumeStatus::snapshots`]. It remembers what it has read, because an app can have many copies.
#[derive(Default)]
pub(crate) struct HeldSnapshots(BTreeMap<String, Vec<String>>);

impl HeldSnapshots {
    pub(crate) fn add_to(
        &mut self,
        cx: &Context,
        view: &View,
        mut volume: VolumeStatus,
    ) -> Result<VolumeStatus> {
        let is_idle = volume.phase == VolumePhase::Detached && volume.job.is_none();
        if is_idle
            && Role::of(&volume.name) == Role::Replaced
            && let Some(apps) = cx.optional_service::<dyn Apps>()
        {
            if !self.0.contains_key(&volume.id) {
                let name = plain_name(&volume.name);
                self.0.extend(apps.snapshots_by_copy(cx, view, &volume.tenant, name)?);
            }
            volume.snapshots = self.0.remove(&volume.id).unwrap_or_default();
        }
        Ok(volume)
    }
}

pub(super) fn node_of(cx: &Context, view: &View, volume: &VolumeRow) -> Result<Option<Node>> {
    let Some(id) = &volume.node else { return Ok(None) };
    cx.ports.nodes.get()?.find(view, id.as_str())
}

/// What a job is doing with a volume, or what went wrong last.
fn activity(volume: &VolumeRow, wall_ms: u64) -> String {
    let upkeep = &volume.upkeep;
    let late = if upkeep.is_backup_late(wall_ms) { "its backup is late" } else { "" };
    let conversion_failure = volume.conversion().failure();
    match volume.expiry().map(|expiry| expiry.wall_ms) {
        _ if volume.job().is_some() => volume.progress().text.clone(),
        _ if matches!(volume.directory(), Directory::Missing(_)) => {
            "its directory is missing or in the trash; see `palisade doctor`".to_owned()
        }
        _ if volume.awaits_owner() && !volume.is_aside() => {
            "the records lacked it; the next instance that asks for its name gets it".to_owned()
        }
        Some(at_ms) if volume.backing() == Backing::Link => format!(
            "an earlier instance's data; listed until {}, and then left to the engine",
            rfc3339(at_ms / 1000 * 1000).replace(".000", "")
        ),
        Some(at_ms) if at_ms < wall_ms => {
            "left by a move; kept while the moved volume is unavailable".to_owned()
        }
        Some(at_ms) => format!(
            "left by a move; deleted at {}",
            rfc3339(at_ms / 1000 * 1000).replace(".000", "")
        ),
        None if volume.is_standby() => format!("the standby of {}", volume.plain_name()),
        None if volume.is_unsent() => {
            "has writes that its standby lacked when that took over; see `palisade doctor`"
                .to_owned()
        }
        None if !volume.is_aside() && conversion_failure.is_some() => {
            format!("it was not converted: {}", conversion_failure.unwrap_or_default())
        }
        None if volume.is_aside() => {
            "a copy that nothing mounts; see `palisade volume switch`".to_owned()
        }
        None => Vec::from_iter([late, &upkeep.failure].into_iter().filter(|part| !part.is_empty()))
            .join("; "),
    }
}

/// What a user most needs to know about a volume whose node is there.
fn most_urgent(cx: &Context, view: &View, volume: &VolumeRow) -> Result<String> {
    if let Some(why) = gate::explain(view, volume)? {
        return Ok(why);
    }
    let activity = activity(volume, view.clock().wall_ms);
    match cx.optional_service::<dyn VolumeJobs>() {
        Some(jobs) if activity.is_empty() => {
            Ok(jobs.empty_notice(cx, view, volume)?.unwrap_or_default())
        }
        _ => Ok(activity),
    }
}

/// Adds to a volume's message why its standby is not ready.
fn with_standby(message: String, standby: Option<&StandbyStatus>) -> String {
    match standby.map(|standby| &standby.message).filter(|why| !why.is_empty()) {
        Some(why) if message.is_empty() => why.clone(),
        Some(why) => format!("{message}; {why}"),
        None => message,
    }
}

pub(crate) fn record(
    cx: &Context,
    view: &View,
    volume: VolumeRow,
    revision: u64,
) -> Result<VolumeStatus> {
    let named = INSTANCES.by_index(view, BY_NAME, volume.instance())?;
    let is_held = volume.claimed_by.is_some()
        || !volume.users.is_empty()
        || named.iter().any(|(_, row)| volume.is_held_by(&row.value));
    let node_phase = node_of(cx, view, &volume)?.map_or(NodePhase::Retired, |node| node.phase);
    let node = &volume.node_name;
    let wall_ms = view.clock().wall_ms;
    let activity = most_urgent(cx, view, &volume)?;

    let (phase, message) = match (&volume.deletion, node_phase) {
        (Some(_), NodePhase::Lost) => (
            VolumePhase::Deleting,
            format!(
                "waits for lost node {node}; if it is gone for good, run `palisade node rm --force {node}`"
            ),
        ),
        (Some(deletion), _) => (VolumePhase::Deleting, deletion.error.clone()),
        (None, NodePhase::Lost | NodePhase::Retired)
            if volume.node.is_some() && volume.advice().is_some() =>
        {
            (VolumePhase::Unavailable, activity)
        }
        (None, NodePhase::Lost) => (VolumePhase::Unavailable, format!("node {node} is lost")),
        (None, NodePhase::Retired) if volume.node.is_some() => {
            (VolumePhase::Unavailable, format!("node {node} was removed"))
        }
        (None, _) if is_held => (VolumePhase::Attached, activity),
        (None, _) if volume.awaits_owner() => (VolumePhase::Found, activity),
        (None, _) => (VolumePhase::Detached, activity),
    };

    let upkeep = &volume.upkeep;
    let standby = standby_status(cx, view, &volume)?;
    Ok(VolumeStatus {
        phase: phase.into(),
        deleted_at: None,
        snapshots: Vec::new(),
        warnings: Warnings::default(),
        is_standby: volume.is_standby(),
        bytes: upkeep.bytes,
        last_backup: upkeep.last_backup.as_ref().map(|backup| backup.id.clone()),
        last_backup_at: upkeep.last_backup.as_ref().map(|backup| rfc3339(backup.at_ms)),
        next_backup_at: upkeep.next_backup_ms.map(rfc3339),
        backup_late: upkeep.is_backup_late(wall_ms),
        job: volume.job().map(str::to_owned),
        expires_at: volume.expiry().map(|expiry| rfc3339(expiry.wall_ms)),
        instance: volume.instance().to_owned(),
        id: volume.id,
        name: volume.name,
        tenant: volume.tenant,
        node: volume.node,
        node_name: volume.node_name,
        message: with_standby(message, standby.as_ref()),
        standby,
        used: volume.used,
        created_at: rfc3339(volume.created_at_ms),
        revision,
    })
}
