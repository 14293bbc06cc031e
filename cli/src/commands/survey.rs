//! Queries the local status of all replicas concurrently. It needs no quorum, and each request has its own timeout.

use futures::future::join_all;
use palisade_client::{Address, Client, ClientError};
use palisade_contract::api::ClusterMember;

use super::cluster::view::{Status, status_at};

/// The maximum number of rounds that query newly discovered members.
const ROUNDS_MAX: usize = 3;

/// The result of querying one replica.
#[derive(Debug)]
pub(crate) struct ReplicaProbe {
    /// The address that was queried.
    pub address: Address,
    /// Whether the address was configured in the client, rather than discovered from another replica.
    pub is_given: bool,
    /// Its `cluster.status`.
    pub said: Result<Status, ClientError>,
}

/// The results from all queried replicas.
#[derive(Debug, Default)]
pub(crate) struct Survey(pub Vec<ReplicaProbe>);

/// Asks the client's replicas, and whichever members they name.
pub(crate) async fn survey(client: &Client) -> Survey {
    let mut survey = Survey(ask(client, client.addresses().to_vec(), true).await);
    for _ in 0..ROUNDS_MAX {
        let named = survey.not_asked();
        if named.is_empty() {
            break;
        }
        survey.0.extend(ask(client, named, false).await);
    }
    survey
}

async fn ask(client: &Client, addresses: Vec<Address>, is_given: bool) -> Vec<ReplicaProbe> {
    let one = async |address: Address| {
        let said = status_at(client, &address, true).await;
        ReplicaProbe { address, is_given, said }
    };
    join_all(addresses.into_iter().map(one)).await
}

fn members(status: Option<&Status>) -> &[ClusterMember] {
    status.map_or(&[], |status| &status.members)
}

/// Ranks a status by freshness: term, then leadership, then commit index, then last index.
fn worth(status: &Status) -> (u64, bool, u64, u64) {
    (status.term, status.state == "leader", status.committed_index, status.last_index)
}

impl ReplicaProbe {
    /// Which replica answered.
    pub(crate) fn replica(&self) -> Option<u64> {
        Some(self.status()?.replica)
    }

    /// The replica's status, if it responded.
    pub fn status(&self) -> Option<&Status> {
        self.said.as_ref().ok()
    }

    /// The cluster that it belongs to.
    pub fn cluster(&self) -> Option<&str> {
        Some(&self.status()?.cluster)
    }
}

impl Survey {
    /// The distinct clusters of the replicas that responded.
    pub fn clusters(&self) -> Vec<&str> {
        let mut clusters: Vec<&str> = self.0.iter().filter_map(ReplicaProbe::cluster).collect();
        clusters.sort_unstable();
        clusters.dedup();
        clusters
    }

    /// The most up-to-date replica of a cluster.
    pub(crate) fn best_of(&self, cluster: &str) -> Option<&ReplicaProbe> {
        let of_it = self.0.iter().filter(|seen| seen.cluster() == Some(cluster));
        of_it.max_by_key(|seen| seen.status().map(worth))
    }

    /// The most up-to-date replica that responded.
    pub(crate) fn best(&self) -> Option<&ReplicaProbe> {
        let answered = self.0.iter().filter(|seen| seen.status().is_some());
        answered.max_by_key(|seen| {
            // Terms restart in each epoch, so compare epochs first.
            let epoch = seen.status().map(|status| status.epoch);
            (epoch, seen.status().map(worth))
        })
    }

    /// The statuses of one cluster's replicas.
    fn of<'a>(&'a self, cluster: &'a str) -> impl Iterator<Item = &'a Status> + 'a {
        let of_it = self.0.iter().filter(move |seen| seen.cluster() == Some(cluster));
        of_it.filter_map(ReplicaProbe::status)
    }

    /// Whether a member of a cluster responded.
    pub fn answered(&self, cluster: &str, id: u64) -> bool {
        self.of(cluster).any(|status| status.replica == id)
    }

    /// Members that responded at an address other than their recorded one: id, recorded address and actual address.
    pub(crate) fn answered_elsewhere(&self) -> Vec<(u64, Address, &Address)> {
        let mut found = vec![];
        let best = self.best().and_then(ReplicaProbe::status);
        for member in members(best) {
            let id = member.id;
            let Ok(recorded) = Address::parse(&member.api_addr) else { continue };
            let was_asked = |seen: &&ReplicaProbe| seen.address.host_port() == recorded.host_port();
            let of_it = best.map(|best| best.cluster.as_str());
            let answers =
                |seen: &&ReplicaProbe| seen.replica() == Some(id) && seen.cluster() == of_it;
            if self.0.iter().any(|seen| was_asked(&seen)) {
                continue;
            }
            if let Some(seen) = self.0.iter().find(answers) {
                found.push((id, recorded, &seen.address));
            }
        }
        found
    }

    /// The member addresses not queried yet, according to each cluster's most up-to-date replica.
    pub(crate) fn not_asked(&self) -> Vec<Address> {
        let mut named: Vec<Address> = vec![];
        for cluster in self.clusters() {
            let best = self.best_of(cluster).and_then(ReplicaProbe::status);
            // Skip members that already responded at another address.
            let silent = |member: &&ClusterMember| !self.answered(cluster, member.id);
            let places = members(best).iter().filter(silent);
            for address in places.filter_map(|member| Address::parse(&member.api_addr).ok()) {
                let is_known = self.0.iter().any(|s| s.address.host_port() == address.host_port());
                if !is_known && !named.contains(&address) {
                    named.push(address);
                }
            }
        }
        named
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use palisade_client::typed;
    use palisade_contract::api::{ClusterStatus, GET_CLUSTER};
    use serde_json::json;

    use super::*;
    use crate::samples::complete;

    /// Replica `id` at port 7400 + `id` of a cluster of these members.
    pub(crate) fn seen(
        id: u64,
        cluster: &str,
        leader: Option<u64>,
        members: &[u64],
    ) -> ReplicaProbe {
        let member = |id: &u64| {
            json!({"id": id, "voter": true, "leader": leader == Some(*id),
                "apiAddr": format!("127.0.0.1:{}", 7400 + id), "peerAddr": format!("127.0.0.1:{}", 7410 + id)})
        };
        let status = json!({
            "replica": id, "cluster": cluster, "leader": leader, "term": 3, "committedIndex": 10 + id,
            "state": if leader == Some(id) { "leader" } else { "follower" },
            "members": members.iter().map(member).collect::<Vec<_>>(),
        });
        ReplicaProbe {
            address: address(id),
            is_given: true,
            said: typed::read(GET_CLUSTER, complete::<ClusterStatus>(status)),
        }
    }

    pub(crate) fn address(id: u64) -> Address {
        Address::parse(&format!("127.0.0.1:{}", 7400 + id)).unwrap()
    }

    pub(crate) fn silent(id: u64) -> ReplicaProbe {
        let error =
            ClientError::Unreachable { address: address(id).to_string(), reason: "refused".into() };
        ReplicaProbe { address: address(id), is_given: true, said: Err(error) }
    }

    #[test]
    fn the_leader_ranks_highest_and_supplies_unqueried_members() {
        let survey = Survey(vec![
            seen(1, "c", Some(2), &[1, 2, 3]),
            seen(2, "c", Some(2), &[1, 2, 9]),
            silent(3),
        ]);
        assert_eq!(survey.best().unwrap().address, address(2));
        assert_eq!(survey.not_asked(), [address(9)]);
        assert!(survey.answered("c", 1) && !survey.answered("c", 3) && !survey.answered("d", 1));
    }

    #[test]
    fn a_member_reached_by_an_alias_is_reported_with_its_recorded_address() {
        let mut named = seen(1, "c", Some(1), &[1, 2]);
        named.address = Address::parse("replica-1.example:7401").unwrap();
        let survey = Survey(vec![named, seen(2, "c", Some(1), &[1, 2])]);
        let found = survey.answered_elsewhere();
        assert_eq!(found, [(1, address(1), &survey.0[0].address)]);
        let survey = Survey(vec![seen(1, "c", Some(1), &[1, 2]), seen(2, "c", Some(1), &[1, 2])]);
        assert!(survey.answered_elsewhere().is_empty());
    }
}
