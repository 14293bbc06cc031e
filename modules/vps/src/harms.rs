//! The harm of deleting a machine, or of turning it off.

use palisade_contract::{
    Context, NodeId, Result,
    harms::{Harm, HarmCheck, HarmKind},
};
use palisade_inventory::LabelGuard;
use palisade_state::{Changes, Tx, View};

use crate::records::{MACHINES, MachineRow};

pub(crate) fn checks() -> Vec<HarmCheck> {
    vec![HarmCheck::new(MACHINES.name(), find)]
}

fn find(cx: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    let mut harms = Vec::new();
    for change in changes.of(&MACHINES)? {
        let (Some(before), Some(after)) = (change.before, change.after) else { continue };
        let Some(node) = after.node.as_ref().filter(|_| !after.lost) else { continue };

        let is_removed = before.removal.is_none() && after.removal.is_some();
        // A machine that the provider reports as off is a fact.
        let is_turned_off = after.power.is_some()
            && after.power != before.power
            && after.is_off()
            && !before.is_off();
        if is_removed {
            harms.extend(deleted_volumes(tx.view(), &after, node)?);
        }
        if is_removed || is_turned_off {
            harms.extend(needed_node(cx, tx, &after, node)?);
        }
    }
    Ok(harms)
}

fn deleted_volumes(view: &View, machine: &MachineRow, node: &NodeId) -> Result<Option<Harm>> {
    let Some(volumes) = palisade_workloads::volumes_lost_with(view, node, &machine.tenant)? else {
        return Ok(None);
    };
    let name = &machine.name;
    let fate = if machine.adoption.is_some() { "leave the cluster" } else { "be deleted" };
    let message = format!("machine {name} holds {volumes}, which would {fate} with it");
    let harm = Harm::new(HarmKind::DeleteData, format!("machine/{name}"), message);
    Ok(Some(harm.hint("move them first, or delete them with `palisade volume rm`")))
}

fn needed_node(
    cx: &Context,
    tx: &mut Tx,
    machine: &MachineRow,
    node: &NodeId,
) -> Result<Option<Harm>> {
    let Some(guard) = cx.optional_service::<dyn LabelGuard>() else { return Ok(None) };
    let machines = Vec::from_iter(MACHINES.all(tx.view())?.into_iter().map(|(_, row)| row.value));
    let Some(why) = guard.needs_in(cx, tx, node, &crate::fleet::going(&machines))? else {
        return Ok(None);
    };
    let name = &machine.name;
    let message = format!("machine {name} {why}");
    let harm = Harm::new(HarmKind::StopIngress, format!("machine/{name}"), message);
    Ok(Some(harm.hint("first let another node take over")))
}

/// Tells the ingress which nodes are about to go with their machines.
pub(crate) struct Departures;

impl palisade_inventory::Departures for Departures {
    fn is_going(&self, tx: &mut Tx, node: &NodeId) -> Result<bool> {
        let machines = MACHINES.all(tx.view())?;
        let found = machines.iter().find(|(_, row)| row.value.node.as_ref() == Some(node));
        let Some((key, _)) = found else { return Ok(false) };
        Ok(tx.get(&MACHINES, key)?.is_none_or(|row| row.removal.is_some() || row.is_off()))
    }
}
