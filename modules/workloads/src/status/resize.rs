//! Whether instances have the CPU and memory that they were resized to. A resize begins no new run, so only the message
//! of an instance tells: the control plane marks it, and its agent's report on the new spec replaces the mark.

use palisade_contract::{NodeId, Result, node::NodeStatus, node_spec};
use palisade_instances::{NodeSpecs, Seen};
use palisade_node_config::released_text::{Remark, Resize};
use palisade_state::View;

use crate::records::{InstanceRow, Phase};

const MARK: Remark<'static> = Remark::Resize(Resize::Awaited);

pub(crate) fn is_awaited(seen: &Seen) -> bool {
    seen.remarks().resize == Some(Resize::Awaited)
}

/// Why the newest resize has failed.
pub(crate) fn failure(seen: &Seen) -> Option<Remark<'_>> {
    seen.remarks().resize.filter(|resize| matches!(resize, Resize::Failed(_))).map(Remark::Resize)
}

/// Whether a report is about a spec that has the sizes of these instances.
pub(crate) fn is_covered<'a>(
    view: &View,
    (node, status): (&NodeId, &NodeStatus),
    rows: impl Iterator<Item = &'a InstanceRow>,
) -> Result<bool> {
    let specs = NodeSpecs::new(view);
    let mut awaited = rows.filter(|row| is_awaited(&row.seen));
    if status.generation < specs.generation(node)? {
        return Ok(false);
    } else if specs.is_settled(node) {
        return Ok(true);
    }

    let sent = node_spec::read(view, node.as_str())?.unwrap_or_default().spec.instances;
    Ok(awaited.all(|row| {
        let both = sent.get(&row.id).zip(row.place.as_ref());
        both.is_none_or(|(sent, place)| sent.resources == place.limits)
    }))
}

/// The phase of a workload that would otherwise be running.
pub(crate) fn phase(live: &[&InstanceRow]) -> Option<(Phase, String)> {
    let ready = || live.iter().filter(|row| row.is_ready());
    if let Some(row) = ready().find(|row| is_awaited(&row.seen)) {
        return Some((Phase::Progressing, format!("{} is {MARK}", row.name)));
    }
    let (row, why) = ready().find_map(|row| Some((row, failure(&row.seen)?)))?;
    Some((Phase::Degraded, format!("{} {why}; a restart applies the new size", row.name)))
}
