//! The cluster's status: the leader's view, or without a quorum the view of the replicas that respond.

use std::time::Duration;

use palisade_client::{Address, Answer, BASE, Call, Client, ClientError, edge};
pub use palisade_contract::doctor::links::SILENT_MS;
use palisade_contract::doctor::links::{ReplicaHealth, Table};
use serde::Deserialize as _;
use serde_json::Value;

use crate::{
    commands::{
        links::{Examined, examine},
        survey::{ReplicaProbe, Survey, members, survey},
    },
    output::{self, Exit, Outcome, cell, number, text},
};

/// How long to keep waiting if a majority of voters runs. Longer than the 5 s that a replica takes to report that
/// it has no quorum.
const SLOW: Duration = Duration::from_secs(10);
/// The timeout of a request to one replica.
const LIMIT: Duration = Duration::from_secs(2);

/// A change of the voter set that is in progress.
pub(crate) struct Change {
    from: Vec<u64>,
    to: Vec<u64>,
}

/// Ids with commas between them.
pub(crate) fn listed(ids: &[u64]) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}

impl Change {
    /// The change that a status reports, if any.
    pub(crate) fn of(status: &Value) -> Option<Self> {
        let change = status.get("change").filter(|change| !change.is_null())?;
        let ids = |name: &str| {
            let ids = change.get(name).and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
            ids.iter().filter_map(Value::as_u64).collect()
        };
        Some(Self { from: ids("from"), to: ids("to") })
    }

    /// The union of the old and new voters.
    pub(crate) fn all(&self) -> Vec<u64> {
        let mut all = [self.from.as_slice(), self.to.as_slice()].concat();
        all.sort_unstable();
        all.dedup();
        all
    }
}

impl std::fmt::Display for Change {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let to = listed(&self.to);
        if self.from.is_empty() {
            return write!(f, "a voter change to {to}");
        }
        write!(f, "a voter change from {} to {to}", listed(&self.from))
    }
}

/// The responses that `cluster status` prints.
pub(super) struct Look {
    /// `cluster.status`, with its revision, and for each member whether it `answers`.
    pub status: Value,
    /// `cluster.shards`.
    pub shards: Value,
    /// `cluster.backups`, or null if it could not be read.
    pub backups: Value,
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

fn read(path: &str, local: bool) -> Call {
    let call = Call::get(format!("{BASE}{path}"));
    if local { call.local() } else { call }
}

fn with_revision(answer: Answer) -> Value {
    let mut status = answer.body;
    if let (Value::Object(status), Some(revision)) = (&mut status, answer.revision) {
        status.entry("revision").or_insert(revision.into());
    }
    status
}

/// `cluster.status`, as whichever replica answers knows it; with its revision.
pub async fn status(client: &Client, local: bool) -> Outcome<Value> {
    Ok(with_revision(client.call(read("/cluster", local)).await?))
}

/// The leader's id, if there is one.
pub fn leader(status: &Value) -> Option<u64> {
    status.get("leader").and_then(Value::as_u64)
}

/// Whether the status came from the leader itself.
fn is_of_leader(status: &Value) -> bool {
    leader(status).is_some() && leader(status) == status.get("replica").and_then(Value::as_u64)
}

/// Where operators reach the leader, if a status says so.
fn leader_address(status: &Value) -> Option<Address> {
    let leader = leader(status)?;
    let member = members(status).iter().find(|member| number(member, "/id") == leader)?;
    Address::parse(text(member, "/apiAddr")?).ok()
}

/// Reads `cluster.status` from the leader, which alone knows the followers' lag. Falls back to another replica's status
/// if the leader cannot be queried.
pub async fn of_leader(client: &Client) -> Outcome<Value> {
    let first = status(client, false).await?;
    if is_of_leader(&first) {
        return Ok(first);
    }
    let Some(place) = leader_address(&first) else { return Ok(first) };
    client.prefer(place.host_port());
    let asked = client.call_at(&place, &read("/cluster", false), LIMIT).await;
    Ok(asked.map_or(first, with_revision))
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
    mut status: Value,
    examined: Examined,
    local: bool,
) -> Outcome<Look> {
    let shards = client.call(read("/cluster/shards", local)).await?.body;
    let backups = client.call(read("/cluster/backups", local)).await;
    let backups = backups.map_or(Value::Null, |answer| answer.body);

    let Examined { seen, table } = examined;
    let seen = Some(&seen).filter(|seen| seen.best().is_some() && !is_of_leader(&status));
    note_answers(&mut status, seen, true);
    Ok(Look { status, shards, backups, table })
}

/// The local view of the most up-to-date replica, if any has responded.
async fn without_quorum(client: &Client, Examined { seen, table }: Examined) -> Option<Look> {
    let best = seen.best()?;
    let mut status = best.status()?.clone();
    let replica = cell(&status, "/replica");
    output::say(format!("no quorum: showing the local view of replica {replica}"));

    let ReplicaProbe { address, .. } = best;
    let ask = async |path: &str| {
        let asked = client.call_at(address, &read(path, true), LIMIT).await;
        asked.map_or(Value::Null, |answer| answer.body)
    };
    let (shards, backups) = (ask("/cluster/shards").await, ask("/cluster/backups").await);
    note_answers(&mut status, Some(&seen), false);
    Some(Look { status, shards, backups, table })
}

/// Sets each member's `answers`: its health, or else whether it responded to the survey; null if unknown.
/// Also records which members a voter change is waiting for.
fn note_answers(status: &mut Value, seen: Option<&Survey>, has_quorum: bool) {
    let cluster = cell(status, "/cluster");
    let replica = number(status, "/replica");
    let Some(Value::Array(members)) = status.get_mut("members") else { return };
    for member in members {
        let id = number(member, "/id");
        let health = match ReplicaHealth::deserialize(&member["health"]) {
            Ok(health) => health,
            // Release 0.7.0 gives only the silence, and only as the leader.
            Err(_) => ReplicaHealth::after_silence(member["lastAckMs"].as_u64()),
        };
        let answers = match (health, seen) {
            _ if id == replica => Some(true),
            // The survey is more recent than the last acknowledgement that a leader without a quorum received.
            (_, Some(seen)) if health == ReplicaHealth::Unknown || !has_quorum => {
                Some(seen.answered(&cluster, id))
            }
            (ReplicaHealth::Unknown, _) => None,
            _ => Some(health == ReplicaHealth::Responding),
        };
        if let Value::Object(member) = member {
            member.insert("answers".to_owned(), answers.into());
        }
    }
    let Some(change) = Change::of(status) else { return };
    let is_away = |id: &u64| {
        let of_it = self::members(status).iter().find(|member| number(member, "/id") == *id);
        of_it.and_then(|member| member.get("answers")?.as_bool()) == Some(false)
    };
    let away: Vec<u64> = change.all().into_iter().filter(is_away).collect();
    if let Some(Value::Object(change)) = status.get_mut("change") {
        change.insert("waitsFor".to_owned(), away.into());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::survey::tests::{seen, silent};
    use palisade_client::stub::{Stub, client, dead_address};

    fn bare_member(id: u64) -> Value {
        json!({"id": id, "voter": true, "leader": false, "apiAddr": "", "peerAddr": ""})
    }

    fn answers(status: &Value) -> Vec<Value> {
        members(status).iter().map(|member| member["answers"].clone()).collect()
    }

    #[test]
    fn members_that_do_not_respond_to_the_leader_are_marked() {
        let mut status = json!({"cluster": "c", "replica": 1, "leader": 1, "members": [
            {"id": 1}, {"id": 2, "lastAckMs": 12}, {"id": 3, "lastAckMs": 9_000}, {"id": 4}]});
        note_answers(&mut status, None, true);
        assert_eq!(answers(&status), [json!(true), json!(true), json!(false), Value::Null]);
    }

    #[test]
    fn a_follower_passes_on_the_health_that_the_leader_reports() {
        let mut status = json!({"cluster": "c", "replica": 2, "leader": 1, "members": [
            {"id": 1, "health": "responding"}, {"id": 2}, {"id": 3, "health": "unreachable"}]});
        note_answers(&mut status, None, true);
        assert_eq!(answers(&status), [json!(true), json!(true), json!(false)]);
    }

    #[test]
    fn without_a_leader_the_survey_decides_which_members_respond() {
        let all = Survey(vec![seen(1, "c", None, &[1, 2, 3]), seen(2, "c", None, &[]), silent(3)]);
        let mut status = all.0[0].status().unwrap().clone();
        note_answers(&mut status, Some(&all), false);
        assert_eq!(answers(&status), [json!(true), json!(true), json!(false)]);
    }

    #[test]
    fn a_voter_change_waits_for_its_unresponsive_voters() {
        let mut status = json!({"cluster": "c", "replica": 1, "leader": 1,
            "members": [{"id": 1}, {"id": 2, "lastAckMs": 9_000}, {"id": 3, "lastAckMs": 2}, {"id": 4, "lastAckMs": 9_000}],
            "change": {"from": [1, 2, 3], "to": [1, 3]}});
        note_answers(&mut status, None, true);
        assert_eq!(status["change"]["waitsFor"], json!([2]));
    }

    #[tokio::test]
    async fn a_replica_that_is_cut_off_is_not_asked_for_the_current_status() {
        let members = [1, 2].map(bare_member);
        let current = json!({"cluster": "c", "replica": 1, "leader": 1, "term": 2, "members": members,
            "links": [{"to": 2, "reach": "dropped", "heard": false}]});
        let stale =
            json!({"cluster": "c", "replica": 2, "leader": null, "term": 1, "members": members});
        let refused = json!({"code": "NO_QUORUM", "detail": "no quorum"});
        let leader = Stub::by_line(move |_| (200, current.clone()));
        let cut_off = Stub::by_line(move |line| {
            let is_local = line.contains("consistency=local");
            if is_local { (200, stale.clone()) } else { (503, refused.clone()) }
        });

        let mut client = client(vec![cut_off.address(), leader.address()], Duration::from_secs(30));
        let look = look(&mut client, Scope::Each).await.unwrap();
        assert_eq!(look.status["replica"], 1);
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
            if is_local { (200, local.clone()) } else { (503, refused.clone()) }
        });
        let mut client =
            client(vec![hung, stub.address(), dead_address()], Duration::from_secs(30));
        let begun = edge::now();
        let look = look(&mut client, Scope::Each).await.unwrap();
        assert!(edge::now() - begun < Duration::from_secs(10), "{:?}", edge::now() - begun);
        assert_eq!(look.status["replica"], 2);
        assert_eq!(answers(&look.status), [json!(true), json!(false)]);
    }
}
