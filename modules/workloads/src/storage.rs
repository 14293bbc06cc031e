//! The kind of storage that a workload's volumes get, and which nodes can have it.

use std::collections::BTreeSet;

use palisade_contract::{Result, node::Node};
use palisade_instances::{
    upkeep::Storage,
    volumes::{self, VolumeRow},
};
use palisade_state::View;

use crate::spec::WorkloadSpec;

/// The kind of pool that the first of these specs with one asks for.
pub(crate) fn first_pool<'a>(specs: impl Iterator<Item = &'a WorkloadSpec>) -> Storage {
    specs.map(WorkloadSpec::storage).find(|storage| *storage != Storage::Plain).unwrap_or_default()
}

/// Why a node cannot keep a volume this way.
pub(crate) fn objection(storage: Storage, node: &Node) -> Option<String> {
    if storage.suits(node) {
        return None;
    }
    let (action, feature) = match storage {
        Storage::Instant => ("keep instant snapshots", "instant snapshots"),
        _ => ("take part in failover", "failover"),
    };
    Some(match node.capabilities().failover_lacks() {
        Some(lack) => format!("it cannot {action}, because {lack}"),
        None => format!("its agent does not offer {feature}"),
    })
}

/// The volumes of a spec's wanted instances that have a node.
pub(crate) fn placed_volumes(view: &View, spec: &WorkloadSpec) -> Result<Vec<VolumeRow>> {
    let mut names = BTreeSet::new();
    for volume in spec.volumes() {
        for number in 1..=spec.count {
            names.insert(volumes::name(&format!("{}-{number}", spec.name), &volume));
        }
    }

    let mut placed = Vec::new();
    for name in names {
        placed.extend(volumes::find(view, &spec.tenant, &name)?.filter(|row| row.node.is_some()));
    }
    Ok(placed)
}
