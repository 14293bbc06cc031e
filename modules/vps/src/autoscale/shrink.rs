//! Returns machines whose nodes are underused or gone. Machines that were created by hand are never returned, and
//! neither are those that hold a volume or an instance's writable host path (`SAFE-3`).

use palisade_contract::{Context, Result};
use palisade_state::Tx;

use super::Scene;
use crate::{
    fleet::{Fleet, NodeLoad, needed},
    records::{MachineRow, Removal},
};

/// How long a node may be away before its machine is replaced.
const AWAY_MS: u64 = 900_000;
const BATCH: usize = 50;

/// Whether it is less than half full, and another node has capacity for all that it runs.
fn is_underused(node: &NodeLoad, scene: &Scene) -> bool {
    let has_room = |other: &NodeLoad| {
        other.id != node.id && other.is_open && other.size.minus(other.used).holds(node.used)
    };
    let is_light = node.used.cpu_milli * 2 < node.size.cpu_milli
        && node.used.memory_bytes * 2 < node.size.memory_bytes;
    node.is_open && (node.instances == 0 || is_light && scene.nodes.iter().any(has_room))
}

/// Draining a node whose instances fit nowhere else would rent its replacement, and then drain that in turn.
fn can_vacate(cx: &Context, tx: &Tx, node: Option<&NodeLoad>) -> Result<bool> {
    match node.filter(|node| node.instances > 0) {
        Some(node) => cx.service::<dyn Fleet>()?.can_vacate(cx, tx.view(), &node.id),
        None => Ok(true),
    }
}

pub(crate) fn shrink(cx: &Context, tx: &mut Tx, scene: &mut Scene, is_short: bool) -> Result<()> {
    let now_ms = scene.now_ms;
    let since = |scene: &Scene, row: &MachineRow| {
        scene
            .pool
            .underused
            .iter()
            .find(|(name, _)| *name == row.name)
            .map(|(_, since_ms)| *since_ms)
    };
    let light = scene
        .active()
        .filter(|row| scene.node_of(row).is_some_and(|node| is_underused(node, scene)));
    let underused =
        light.map(|row| (row.name.clone(), since(scene, row).unwrap_or(now_ms))).collect();
    scene.pool.underused = underused;

    // The emptiest first, and of those the dearest.
    let mut order: Vec<usize> = (0..scene.machines.len()).collect();
    let load =
        |index: usize| scene.node_of(&scene.machines[index]).map_or(0, |node| node.instances);
    let price = |index: usize| scene.machines[index].offer.price_per_hour.unwrap_or(0.0);
    order.sort_by(|a, b| load(*a).cmp(&load(*b)).then(price(*b).total_cmp(&price(*a))));
    let delay_ms = scene.pool.spec.scale_down_after_seconds * 1000;
    for index in order {
        let row = &scene.machines[index];
        let is_candidate =
            row.autoscaled && row.removal.is_none() && !row.lost && now_ms >= row.kept_until_ms;
        let (node, count) = (scene.node_of(row), scene.active().count());
        if !is_candidate || scene.actions.len() >= BATCH {
            continue;
        }
        let Some(id) = &row.node else { continue };
        let has_data = match node {
            Some(node) => node.has_data,
            None => cx.service::<dyn Fleet>()?.has_data(cx, tx.view(), id)?,
        };
        if has_data {
            continue;
        }
        let is_away = node.is_none_or(|node| {
            node.away_since_ms.is_some_and(|since| now_ms > since.max(row.joined_ms) + AWAY_MS)
        });
        // Instances move off one node at a time, and not onto a node that was given up in this same decision.
        let is_draining = scene.machines.iter().any(|row| row.removal == Some(Removal::Drain));
        let may_drain = !is_draining || node.is_some_and(|node| node.instances == 0);
        let is_due = since(scene, row).is_some_and(|since_ms| now_ms >= since_ms + delay_ms);
        let is_spare = is_due && !is_short && count > scene.pool.spec.min as usize;
        let (how, why) = match () {
            () if is_away => (Removal::Delete, "its node is gone"),
            () if !may_drain => continue,
            () if count > scene.pool.spec.max as usize => {
                (Removal::Drain, "the pool is above its maximum")
            }
            () if is_spare && can_vacate(cx, tx, node)? => {
                (Removal::Drain, "its node is underused")
            }
            () => continue,
        };
        if is_away || needed(cx, tx.view(), id, &scene.machines)?.is_none() {
            scene.remove(tx, index, how, why)?;
        }
    }
    Ok(())
}
