//! The event `instance.placed`, which says by which rule an instance got its node.

use palisade_contract::Result;
use palisade_instances::volumes::VOLUMES;
use palisade_state::{Tx, View};

use crate::{records::InstanceRow, spec::WorkloadSpec, store};

/// Publishes the event if this change gives the instance its node.
pub(super) fn announce(
    tx: &mut Tx,
    spec: &WorkloadSpec,
    before: &InstanceRow,
    after: &InstanceRow,
) -> Result<()> {
    if before.place.is_none() && after.place.is_some() {
        let mut seen = after.seen.clone();
        seen.message = reason(tx.view(), spec, before, after)?;
        store::publish(tx, "instance.placed", after, &seen);
    }
    Ok(())
}

fn reason(
    view: &View,
    spec: &WorkloadSpec,
    before: &InstanceRow,
    after: &InstanceRow,
) -> Result<String> {
    if spec.is_per_node() {
        return Ok("the workload has an instance on each node".to_owned());
    }
    for (name, id) in &after.volumes {
        if VOLUMES.get(view, id)?.is_some_and(|row| row.value.node.as_ref() == after.node()) {
            return Ok(format!("the volume {name} is there"));
        }
    }
    Ok(match (&before.bound_to, &before.replaces) {
        (Some(_), Some(_)) => "a move asked for this node".to_owned(),
        (Some(_), None) => "its predecessor ran there".to_owned(),
        (None, _) => by_strategy(spec),
    })
}

fn by_strategy(spec: &WorkloadSpec) -> String {
    let placement = &spec.placement;
    let choice = match placement.strategy.as_str() {
        "binpack" => "the most loaded node",
        "global" => "the node with the lowest usage",
        "drained" => "the node with the least free capacity",
        "each" | "fill" => "a node that lacks its share of instances",
        _ => "the node with the fewest instances of the workload",
    };

    let rules = [
        ("labels", !placement.labels.is_empty()),
        ("includes", !placement.includes.is_empty()),
        ("excludes", !placement.excludes.is_empty()),
        ("limit", placement.limit.is_some()),
        ("constraints", !placement.constraints.is_empty()),
        ("affinity", !placement.affinity.is_empty()),
        ("spread", !placement.spread.is_empty()),
    ];

    let rules: Vec<String> = rules
        .iter()
        .filter(|(_, is_set)| *is_set)
        .map(|(name, _)| format!("placement.{name}"))
        .collect();
    let subject_to =
        if rules.is_empty() { String::new() } else { format!(", subject to {}", rules.join(", ")) };
    format!("{choice} that had free capacity in pool {}{subject_to}", spec.pool)
}
