//! The cluster's servers: which replicas and nodes share a machine, and which of them are down.

use palisade_contract::{
    Context, Result,
    host::{host_of, names_machine},
    node::{HostFacts, Node},
};
use palisade_inventory::NodeQuestions;
use palisade_state::{View, port::MemberStatus};

/// A replica that has not responded to the leader for this long is down.
const SILENT_MS: u64 = 10_000;

pub(super) struct Replica {
    pub id: u64,
    pub host: String,
    pub is_voter: bool,
    pub is_up: bool,
}

impl Replica {
    pub fn new(id: u64, address: &str, is_voter: bool) -> Self {
        Self { id, host: host_of(address).to_owned(), is_voter, is_up: true }
    }

    /// All members, as the replica that runs this sees them.
    pub fn all(cx: &Context, view: &View) -> Vec<Self> {
        let status = cx.store.status();
        let is_up = |member: &MemberStatus| match member.last_ack_ms {
            _ if member.id == status.replica || cx.store.is_firewalled(member.id) => true,
            Some(silence_ms) => silence_ms <= SILENT_MS,
            // Only the leader hears the others. One that is drained, or does not vote, may run no worker.
            None => {
                member.leader
                    || member.drained
                    || !member.voter
                    || view.worker_lives(&member.id.to_string())
            }
        };
        let replica = |member: &MemberStatus| Self {
            is_up: is_up(member),
            ..Self::new(member.id.0, &member.peer_addr, member.voter)
        };
        status.members.iter().map(replica).collect()
    }

    pub(crate) fn runs_on(&self, machine: &HostFacts) -> bool {
        names_machine(&self.host, machine)
    }
}

/// The nodes that belong to the cluster, by name.
pub(super) fn nodes(cx: &Context, view: &View) -> Result<Vec<Node>> {
    let mut nodes = cx.ports.nodes.get()?.list(view)?;
    nodes.retain(NodeQuestions::is_member);
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(nodes)
}

/// What is on the servers that are down. A server is not down while any replica or agent on it runs.
pub(super) struct Down<'a> {
    pub nodes: Vec<&'a Node>,
    pub replicas: Vec<&'a Replica>,
}

impl<'a> Down<'a> {
    pub fn among(nodes: &'a [Node], replicas: &'a [Replica]) -> Self {
        let has_live_replica = |node: &Node| {
            replicas.iter().any(|replica| replica.is_up && replica.runs_on(&node.facts))
        };
        let has_live_part = |replica: &Replica| {
            nodes.iter().any(|node| node.can_be_asked() && replica.runs_on(&node.facts))
                || replicas.iter().any(|other| other.is_up && other.host == replica.host)
        };
        Self {
            nodes: nodes
                .iter()
                .filter(|node| !node.is_presumed_running() && !has_live_replica(node))
                .collect(),
            replicas: replicas.iter().filter(|replica| !has_live_part(replica)).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_is_on_the_node_with_its_address_or_host_name() {
        let facts =
            HostFacts { hostname: "a".into(), address: "fd00::1".into(), ..HostFacts::default() };
        for (address, wanted) in
            [("[fd00::1]:1", true), ("a.test:1", true), ("ab.test:1", false), ("10.0.0.1:1", false)]
        {
            assert_eq!(Replica::new(1, address, true).runs_on(&facts), wanted, "{address}");
        }
    }
}
