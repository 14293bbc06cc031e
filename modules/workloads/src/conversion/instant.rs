//! Refuses a change of `snapshots` where the nodes lack btrfs, or the space to convert the volumes.

use std::collections::BTreeMap;

use palisade_contract::{Code, Context, Error, NodeId, Result};
use palisade_instances::{upkeep::Storage, volumes::VolumeRow};
use palisade_inventory::NodeQuestions;
use palisade_node_config::volumes::Pool;
use palisade_state::View;
use palisade_values::size::rounded;

use super::volumes_to_convert;
use crate::{
    plan::adopt::allows,
    relocation::disk,
    shared::stored,
    spec::WorkloadSpec,
    storage::{objection, placed_volumes},
};

/// The most nodes whose reasons a refusal gives.
const REASONS_MAX: usize = 5;
/// A node deletes snapshots while less than a tenth of its disk is free, or on a large disk, less than this.
const RESERVE_BYTES_MAX: u64 = 10 << 30;
const GIVE_BTRFS: &str = "give the node what it lacks, and restart its agent";

fn refusal(why: &str, fix: &str) -> Error {
    Error::new(Code::InvalidState, format!("cannot convert the volumes: {why}")).hint(fix)
}

/// Admits some specs together, because their volumes can share a disk. Only a change of the setting is checked, so that a
/// disk which has filled blocks no update.
pub(crate) fn admit(cx: &Context, view: &View, specs: &[&WorkloadSpec]) -> Result<()> {
    let mut by_node: BTreeMap<NodeId, BTreeMap<String, (VolumeRow, Storage)>> = BTreeMap::new();
    for spec in specs {
        let wanted = spec.needed_storage();
        let was_instant = stored(view, spec)?.is_some_and(|old| old.storage() == Storage::Instant);
        if was_instant == (wanted == Storage::Instant) || wanted.failover().is_some() {
            continue;
        }

        if wanted == Storage::Instant && placed_volumes(view, spec)?.is_empty() {
            require_any_node(cx, view, spec)?;
        }
        for volume in volumes_to_convert(view, spec)? {
            if let Some(node) = volume.node.clone() {
                by_node.entry(node).or_default().insert(volume.name.clone(), (volume, wanted));
            }
        }
    }

    for (id, volumes) in by_node {
        let Some(node) = cx.ports.nodes.get()?.find(view, id.as_str())? else { continue };
        if let Some(why) = volumes.values().find_map(|(_, wanted)| objection(*wanted, &node)) {
            return Err(refusal(&format!("node {}: {why}", node.name), GIVE_BTRFS));
        }

        let Some(disk) = disk(cx, view, &id)? else { continue };
        let sizes = volumes.values().map(|(volume, wanted)| converted_bytes(volume, *wanted));
        let needed = sizes.fold(0, u64::saturating_add);
        let reserve = RESERVE_BYTES_MAX.min(disk.size_bytes / 10);
        if needed.saturating_add(reserve) > disk.free_bytes {
            let [needed, reserve, free] = [needed, reserve, disk.free_bytes].map(rounded);
            let why = format!(
                "they need {needed} and {reserve} must stay free, but node {} has {free}",
                node.name
            );
            let fix = "enlarge its disk, or free space; `palisade volume ls -o wide` and `palisade volume ls --deleted` \
                       list copies that you can delete";
            return Err(refusal(&why, fix));
        }
    }
    Ok(())
}

/// The disk space that a converted volume takes, by its last measurement.
pub(super) fn converted_bytes(volume: &VolumeRow, wanted: Storage) -> u64 {
    let bytes = volume.upkeep.bytes.unwrap_or(0);
    if wanted == Storage::Plain { bytes } else { Pool::size_for(bytes) }
}

/// A workload that no node may take at all waits for one, as it does without the setting.
fn require_any_node(cx: &Context, view: &View, spec: &WorkloadSpec) -> Result<()> {
    let mut nodes = cx.ports.nodes.get()?.list(view)?;
    nodes.retain(|node| {
        let is_open = node.tenant.is_empty() || node.tenant == spec.tenant;
        is_open && node.is_member() && allows(spec, node)
    });
    nodes.sort_by(|a, b| a.name.cmp(&b.name));

    let mut reasons = Vec::new();
    for node in &nodes {
        let Some(why) = objection(Storage::Instant, node) else { return Ok(()) };
        reasons.push(format!("node {}: {why}", node.name));
    }
    reasons.truncate(REASONS_MAX);
    if reasons.is_empty() { Ok(()) } else { Err(refusal(&reasons.join("; "), GIVE_BTRFS)) }
}
