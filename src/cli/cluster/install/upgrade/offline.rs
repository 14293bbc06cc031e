//! The replicas and nodes that an upgrade leaves out, because their machines are off.

use std::collections::BTreeSet;

use palisade_contract::{api::ClusterStatus, doctor::links::ReplicaHealth};

use crate::cli::cluster::install::records::Node;

/// Their ids.
#[derive(Default)]
pub(super) struct Offline {
    pub replicas: BTreeSet<u64>,
    pub nodes: BTreeSet<String>,
}

impl Offline {
    /// Those that the cluster does not hear from, by the leader's status.
    pub fn of(status: &ClusterStatus, nodes: &[Node]) -> Self {
        let mut offline = Self::default();
        for member in &status.members {
            let is_silent = member.health() != ReplicaHealth::Responding;
            if is_silent && status.leader != Some(member.id) {
                offline.replicas.insert(member.id);
            }
        }

        for node in nodes.iter().filter(|node| node.problem().is_some()) {
            offline.nodes.insert(node.id.clone());
        }
        offline
    }

    /// The leader's status without these replicas.
    pub(crate) fn omit_from(&self, mut status: ClusterStatus) -> ClusterStatus {
        status.members.retain(|member| !self.replicas.contains(&member.id));
        status
    }

    pub fn names(&self, nodes: &[Node]) -> Vec<String> {
        let replicas = self.replicas.iter().map(|id| format!("replica/{id}"));
        let nodes = nodes.iter().filter(|node| self.nodes.contains(&node.id));
        replicas.chain(nodes.map(|node| format!("node/{}", node.name))).collect()
    }
}

#[cfg(test)]
mod tests {
    use palisade_cli::commands::cluster::upgrade::next_replica;
    use palisade_contract::api::ClusterMember;

    use super::*;

    #[test]
    fn a_replica_that_was_off_is_left_out_and_one_that_fails_later_halts_the_upgrade() {
        let member = |id, last_ack_ms| {
            let version = Some("0.5.0".to_owned());
            ClusterMember {
                id,
                voter: true,
                version,
                last_ack_ms,
                lag: Some(0),
                ..Default::default()
            }
        };
        let members = vec![member(1, None), member(2, None), member(3, Some(5))];
        let mut status =
            ClusterStatus { replica: 1, leader: Some(1), members, ..Default::default() };
        assert!(next_replica(&status, "0.6.0").is_err());

        let offline = Offline::of(&status, &[]);
        assert_eq!(offline.names(&[]), ["replica/2"]);
        assert_eq!(next_replica(&offline.omit_from(status.clone()), "0.6.0").unwrap(), Some(3));

        status.members[2] = member(3, Some(60_000));
        assert!(next_replica(&offline.omit_from(status), "0.6.0").is_err());
    }
}
