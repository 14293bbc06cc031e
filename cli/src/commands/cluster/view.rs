//! The cluster's status: the leader's view, or without a quorum the view of the replicas that respond.

use std::{collections::BTreeMap, time::Duration};

use palisade_client::{
    Address, Answer, Call, Client, ClientError, edge,
    typed::{self, Record, Request},
};
use palisade_contract::{
    Endpoint, Nothing,
    api::{
        BackupStatus, ClusterStatus, GET_BACKUPS, GET_CLUSTER, GET_SHARDS, ShardAssignments,
        VoterChange,
    },
    doctor::links::{ReplicaHealth, Table},
};
use serde_json::Value;

use crate::{
    commands::{
        links::{Examined, examine},
        survey::{Survey, survey},
    },
    output::{self, Exit, Outcome},
};

/// How long to keep waiting if a majority of voters runs. Longer than the 5 s that a replica takes to report that
/// it has no quorum.
const SLOW: Duration = Duration::from_secs(10);
/// The timeout of a request to one replica.
const LIMIT: Duration = Duration::from_secs(2);

/// A replica's `cluster.status`. Its JSON also has the `revision` of the response.
pub type Status = Record<ClusterStatus>;

/// Ids with commas between them.
pub(crate) fn listed(ids: &[u64]) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}

/// A change of the voters, for a message.
pub(crate) fn described(change: &VoterChange) -> String {
    let to = listed(&change.to);
    if change.from.is_empty() {
        return format!("a voter change to {to}");
    }
    format!("a voter change from {} to {to}", listed(&change.from))
}

/// Whether each member responds, by its id. A member is missing if that is unknown.
pub(super) type Answers = BTreeMap<u64, bool>;

/// The responses that `cluster status` prints.
pub(super) struct Look {
    pub status: Status,
    pub answers: Answers,
    pub shards: Option<Record<ShardAssignments>>,
    pub backups: Option<Record<BackupStatus>>,
    /// Who reaches whom. Empty if the replicas were not probed.
    pub table: Table,
}

/// Which replicas `cluster status` asks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The first that responds, for its local state.
    Local,
    /// Whichever responds. The client cannot connect to the replicas' own addresses.
    Any,
    /// Each one, also for its links.
    Each,
}

/// A read with no input.
fn read<I: Default, O>(
    endpoint: Endpoint<I, O>,
    local: bool,
) -> Result<Request<I, O>, ClientError> {
    Ok(Request::new(endpoint, &I::default())?.with(|call| if local { call.local() } else { call }))
}

/// Reads one replica's local state, which needs no quorum.
pub(crate) async fn local_at<I: Default, O>(
    client: &Client,
    address: &Address,
    endpoint: Endpoint<I, O>,
) -> Result<Record<O>, ClientError> {
    typed::read(endpoint, client.call_at(address, &read(endpoint, true)?.call, LIMIT).await?.body)
}

fn status_call(local: bool) -> Result<Call, ClientError> {
    Ok(read::<Nothing, _>(GET_CLUSTER, local)?.call)
}

fn with_revision(answer: Answer) -> Result<Status, ClientError> {
    let mut status = typed::read(GET_CLUSTER, answer.body)?;
    if let (Value::Object(status), Some(revision)) = (&mut status.body, answer.revision) {
        status.entry("revision").or_insert(revision.into());
    }
    Ok(status)
}

/// The status as whichever replica answers knows it.
pub async fn status(client: &Client, local: bool) -> Outcome<Status> {
    Ok(with_revision(client.call(status_call(local)?).await?)?)
}

/// The status of the replica at an address.
pub(crate) async fn status_at(
    client: &Client,
    address: &Address,
    local: bool,
) -> Result<Status, ClientError> {
    with_revision(client.call_at(address, &status_call(local)?, LIMIT).await?)
}

/// Whether the status came from the leader itself.
fn is_of_leader(status: &ClusterStatus) -> bool {
    status.leader == Some(status.replica)
}

/// Where operators reach the leader, if a status says so.
fn leader_address(status: &ClusterStatus) -> Option<Address> {
    let member = status.members.iter().find(|member| Some(member.id) == status.leader)?;
    Address::parse(&member.api_addr).ok()
}

/// Reads `cluster.status` from the leader, which alone knows the followers' lag. Falls back to another replica's status
/// if the leader cannot be queried.
pub async fn of_leader(client: &Client) -> Outcome<Status> {
    let first = status(client, false).await?;
    if is_of_leader(&first) {
        return Ok(first);
    }
    let Some(place) = leader_address(&first) else { return Ok(first) };
    client.prefer(place.host_port());
    Ok(status_at(client, &place, false).await.unwrap_or(first))
}

/// The status, the shards and the backups; as one replica sees them when there is no quorum.
pub(super) async fn look(client: &mut Client, scope: Scope) -> Outcome<Look> {
    if scope == Scope::Local {
        let status = status(client, true).await?;
        return with_the_rest(client, status, Examined::default(), true).await;
    }
    let mut examined =
        if scope == Scope::Each { examine(client).await } else { Examined::default() };

    let asked = if examined.ready().is_some() {
        Some(status(client, false).await)
    } else if examined.seen.best().is_none() {
        // The cluster may only be starting.
        Some(of_leader(client).await)
    } else if examined.table.majority_runs() {
        edge::within(SLOW, of_leader(client)).await
    } else {
        None
    };

    match asked {
        Some(Ok(status)) => {
            examined.table.has_served = true;
            with_the_rest(client, status, examined, false).await
        }
        Some(Err(failure)) if failure.exit == Exit::Unavailable => {
            examined.seen = survey(client).await;
            without_quorum(client, examined).await.ok_or(failure)
        }
        Some(Err(failure)) => Err(failure),
        None => Ok(without_quorum(client, examined).await.ok_or(ClientError::NoAddress)?),
    }
}

async fn with_the_rest(
    client: &Client,
    status: Status,
    examined: Examined,
    local: bool,
) -> Outcome<Look> {
    let shards = Some(client.request(read(GET_SHARDS, local)?).await?);
    let backups = client.request(read(GET_BACKUPS, local)?).await.ok();

    let Examined { seen, table } = examined;
    let seen = Some(&seen).filter(|seen| seen.best().is_some() && !is_of_leader(&status));
    Ok(Look { answers: answers(&status, seen, true), status, shards, backups, table })
}

/// The local view of the most up-to-date replica, if any has responded.
async fn without_quorum(client: &Client, Examined { seen, table }: Examined) -> Option<Look> {
    let best = seen.best()?;
    let status = best.status()?.clone();
    output::say(format!("no quorum: showing the local view of replica {}", status.replica));

    let shards = local_at(client, &best.address, GET_SHARDS).await.ok();
    let backups = local_at(client, &best.address, GET_BACKUPS).await.ok();
    Some(Look { answers: answers(&status, Some(&seen), false), status, shards, backups, table })
}

/// Each member's health, or else whether it responded to the survey.
fn answers(status: &ClusterStatus, seen: Option<&Survey>, has_quorum: bool) -> Answers {
    let mut answers = Answers::new();
    for member in &status.members {
        let responds = match (member.health(), seen) {
            _ if member.id == status.replica => true,
            // The survey is more recent than the last acknowledgement that a leader without a quorum received.
            (health, Some(seen)) if health == ReplicaHealth::Unknown || !has_quorum => {
                seen.answered(&status.cluster, member.id)
            }
            (ReplicaHealth::Unknown, _) => continue,
            (health, _) => health == ReplicaHealth::Responding,
        };
        answers.insert(member.id, responds);
    }
    answers
}

/// The old and new voters that do not respond.
pub(super) fn waits_for(change: &VoterChange, answers: &Answers) -> Vec<u64> {
    let silent = answers.iter().filter(|(_, responds)| !**responds).map(|(id, _)| *id);
    silent.filter(|id| change.from.contains(id) || change.to.contains(id)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        commands::survey::tests::{seen, silent},
        samples::{complete, sample},
    };
    use palisade_client::stub::{Stub, client, dead_address};

    fn bare_member(id: u64) -> Value {
        json!({"id": id, "voter": true, "leader": false, "apiAddr": "", "peerAddr": ""})
    }

    #[test]
    fn members_that_do_not_respond_to_the_leader_are_marked() {
        let status = sample(json!({"replica": 1, "leader": 1, "members": [
            {"id": 1}, {"id": 2, "lastAckMs": 12}, {"id": 3, "lastAckMs": 9_000}, {"id": 4}]}));
        assert_eq!(answers(&status, None, true), [(1, true), (2, true), (3, false)].into());
    }

    #[test]
    fn a_follower_passes_on_the_health_that_the_leader_reports() {
        let status = sample(json!({"replica": 2, "leader": 1, "members": [
            {"id": 1, "health": "responding"}, {"id": 2}, {"id": 3, "health": "unreachable"}]}));
        assert_eq!(answers(&status, None, true), [(1, true), (2, true), (3, false)].into());
    }

    #[test]
    fn without_a_leader_the_survey_decides_which_members_respond() {
        let all = Survey(vec![seen(1, "c", None, &[1, 2, 3]), seen(2, "c", None, &[]), silent(3)]);
        let answers = answers(all.0[0].status().unwrap(), Some(&all), false);
        assert_eq!(answers, [(1, true), (2, true), (3, false)].into());
    }

    #[test]
    fn a_voter_change_waits_for_its_unresponsive_voters() {
        let answers = [(1, true), (2, false), (3, true), (4, false)].into();
        assert_eq!(waits_for(&VoterChange { from: vec![1, 2, 3], to: vec![1, 3] }, &answers), [2]);
    }

    #[tokio::test]
    async fn a_replica_that_is_cut_off_is_not_asked_for_the_current_status() {
        let members = [1, 2].map(bare_member);
        let current = json!({"cluster": "c", "replica": 1, "leader": 1, "term": 2, "members": members,
            "links": [{"to": 2, "reach": "dropped", "heard": false}]});
        let stale =
            json!({"cluster": "c", "replica": 2, "leader": null, "term": 1, "members": members});
        let refused = json!({"code": "NO_QUORUM", "detail": "no quorum"});
        let leader = Stub::by_line(move |_| {
            (200, complete::<ShardAssignments>(complete::<ClusterStatus>(current.clone())))
        });
        let cut_off = Stub::by_line(move |line| {
            let is_local = line.contains("consistency=local");
            if is_local {
                (200, complete::<ClusterStatus>(stale.clone()))
            } else {
                (503, refused.clone())
            }
        });

        let mut client = client(vec![cut_off.address(), leader.address()], Duration::from_secs(30));
        let look = look(&mut client, Scope::Each).await.unwrap();
        assert_eq!(look.status.replica, 1);
        let links = Vec::from_iter(look.table.links().map(|(from, link)| (from, link.to.0)));
        assert_eq!(links, [(1, 2)]);
        let needs_no_quorum =
            |line: &str| line.contains("consistency=local") || line.contains("/readyz");
        assert!(cut_off.seen().iter().all(|request| needs_no_quorum(&request.line)));
    }

    #[tokio::test]
    async fn a_hung_replica_delays_status_without_quorum_only_briefly() {
        // Accepts connections but never responds, like a stopped process.
        let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let hung = Address::plain(hung.local_addr().unwrap().port());
        let local = json!({"cluster": "c", "replica": 2, "leader": null, "members": [bare_member(2), bare_member(3)]});
        let refused = json!({"code": "NO_QUORUM", "detail": "no"});
        let stub = Stub::by_line(move |line| {
            let is_local = line.contains("consistency=local");
            if is_local {
                (200, complete::<ClusterStatus>(local.clone()))
            } else {
                (503, refused.clone())
            }
        });
        let mut client =
            client(vec![hung, stub.address(), dead_address()], Duration::from_secs(30));
        let begun = edge::now();
        let look = look(&mut client, Scope::Each).await.unwrap();
        assert!(edge::now() - begun < Duration::from_secs(10), "{:?}", edge::now() - begun);
        assert_eq!(look.status.replica, 2);
        assert_eq!(look.answers, [(2, true), (3, false)].into());
    }
}
