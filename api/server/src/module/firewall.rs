//! What the self-check says about a replica that runs, but that its peers cannot call.

use palisade_contract::{Finding, Severity};
use palisade_state::{ReplicaId, Store, port::ClusterStatus};

const FIX: &str = "it is running: let the other replicas through the firewall to its peer port";

/// The finding of a replica that is behind a firewall itself.
pub(super) fn own_finding(store: &dyn Store, status: &ClusterStatus) -> Option<Finding> {
    let replica = status.replica;
    store.is_firewalled(replica).then(|| Finding {
        check: "cluster.fault".to_owned(),
        severity: Severity::Error,
        message: format!(
            "replica {replica} is not serving: the other replicas cannot connect to it"
        ),
        fix: FIX.to_owned(),
        count: None,
    })
}

/// What to do about a member that does not respond to the leader.
pub(super) fn fix_for_silence(store: &dyn Store, member: ReplicaId) -> &'static str {
    if store.is_firewalled(member) {
        FIX
    } else {
        "start it, or fix the network between the replicas"
    }
}
