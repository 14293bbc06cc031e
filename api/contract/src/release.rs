//! The one question that a new feature asks during an upgrade.

use palisade_state::View;
pub use palisade_values::release::Gate;
use palisade_values::release::is_older;

/// Whether every replica has reported the gate's release, or a later one. Until then, an older one could drop a new
/// feature's data or fail its jobs, so the feature waits or is refused.
///
/// For a node, ask [`Node::supports`](crate::node::Node::supports) about the capability of that release.
#[must_use]
pub fn cluster_runs(view: &View, gate: Gate) -> bool {
    view.replicas().all(|(_, row)| !is_older(&row.version, gate.version()))
}

#[cfg(test)]
mod tests {
    use palisade_state::{
        Store,
        command::{Kind, ReplicaReport},
        memory::MemoryStore,
    };
    use palisade_values::release::{OLDEST, PRESENT};

    use super::*;

    #[test]
    fn a_gate_opens_once_the_last_replica_runs_its_release() {
        for &gate in Gate::ALL {
            let store = MemoryStore::default();
            let report = |replica: u64, version: &str| {
                let version = version.to_owned();
                let report =
                    ReplicaReport { replica, format_max: 1, version, ..Default::default() };
                store.apply(Kind::Report(report).into()).unwrap();
            };

            report(1, PRESENT);
            report(2, OLDEST);
            assert!(!cluster_runs(&store.view(), gate));

            report(2, gate.version());
            assert!(cluster_runs(&store.view(), gate));
        }
    }
}
