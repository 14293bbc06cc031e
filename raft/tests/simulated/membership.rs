//! Growing and shrinking a cluster.

use std::time::Duration;

use palisade_raft::{Change, Tuning, Why, peer::wire};
use palisade_state::{ReplicaId, Store, port::PendingJoin, roster};

use super::{Cluster, Replica, eventually, simulate, spawn, world_sleep};
use crate::{
    membership::{change, enrolment, member, remove, voters},
    support::{holds, tuning, write},
};

/// The default is ten minutes, whose heartbeats take too long to simulate.
fn short_learner_timeout() -> Tuning {
    let mut tuning = tuning();
    tuning.membership.learner_timeout = Duration::from_secs(20);
    tuning
}

pub async fn why(replica: &Replica, asked: Change) -> Why {
    change(replica, asked).await.expect_err("it is refused").why
}

fn asks(from: u64, change: wire::manage_request::Change) -> wire::ManageRequest {
    wire::ManageRequest { from, dry_run: false, change: Some(change) }
}

/// Sends the hello request of a joining replica to `member`.
async fn hello(member: &Replica, from: u64) -> Result<(), wire::manage_refusal::Why> {
    let request = asks(from, wire::manage_request::Change::Hello(wire::Hello::default()));
    match member.peer_api().manage(request).await.unwrap().result.unwrap() {
        wire::manage_reply::Result::Managed(_) => Ok(()),
        wire::manage_reply::Result::Refusal(refusal) => Err(refusal.why()),
    }
}

/// Makes an enrolled replica a learner, as `palisade_raft::join` does over TLS.
pub async fn knock(cluster: &Cluster, id: u64) {
    hello(&cluster.replica(cluster.leader().await), id).await.unwrap();
}

/// Enrols a replica; it does not run yet.
pub async fn enrol(cluster: &mut Cluster, key: &str, replaces: Option<u64>) -> u64 {
    let addr = format!("peer-{key}:1");
    let via = cluster.replicas().next().unwrap();
    let id = change(&via, enrolment(key, &addr, replaces)).await.unwrap().replica.0;
    cluster.add(id, &addr);
    id
}

/// Enrols and starts a replica.
pub async fn joined(cluster: &mut Cluster, key: &str, replaces: Option<u64>) -> u64 {
    let id = enrol(cluster, key, replaces).await;
    knock(cluster, id).await;
    cluster.start(id).await;
    cluster.replica(id).join().await.unwrap();
    id
}

pub async fn votes(cluster: &Cluster, id: u64) {
    let replicas: Vec<_> = cluster.replicas().collect();
    eventually("it votes", || {
        replicas.iter().all(|replica| voters(replica).contains(&id)).then_some(())
    })
    .await;
}

fn events(replica: &Replica, id: u64) -> Vec<String> {
    let view = replica.view();
    let subject = format!("replica/{id}");
    view.events(0)
        .filter(|(_, event)| *event.subject == subject)
        .map(|(_, event)| event.kind.to_string())
        .collect()
}

#[test]
fn a_replica_joins_as_a_learner_and_votes_once_it_has_caught_up() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        write(cluster.replica(1).as_ref(), "before", b"v").await.unwrap();
        let id = joined(&mut cluster, "k4", None).await;
        assert!(id > 3, "its id is a log index: {id}");
        assert!(holds(&cluster.replica(id).view(), "before"));
        votes(&cluster, id).await;
        write(cluster.replica(id).as_ref(), "from-it", b"v").await.unwrap();
        let leader = cluster.replica(cluster.leader().await);
        eventually("it is told", || (events(&leader, id).len() == 2).then_some(())).await;
        assert_eq!(events(&leader, id), ["replica.joining", "replica.promoted"]);
        drop(leader);

        // The membership comes from the log, whatever a replica was started with.
        for id in [1, 2, 3, id] {
            cluster.kill(id);
        }
        for id in [1, 2, 3, id] {
            cluster.start(id).await;
        }
        cluster.leader().await;
        assert!(holds(&cluster.replica(id).linearizable().await.unwrap(), "from-it"));
        assert_eq!(voters(&cluster.replica(1)), [1, 2, 3, id]);
        cluster.same_state().await;
    });
}

#[test]
fn a_key_is_enrolled_once_and_no_two_keys_get_one_id() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let replicas: Vec<_> = cluster.replicas().collect();
        let enrolling = (0..6).map(|number| {
            let replica = replicas[number % 3].clone();
            let asked =
                enrolment(&format!("k{}", number / 2), &format!("joining-{number}:1"), None);
            async move { (number / 2, change(&replica, asked).await.unwrap().replica) }
        });
        let mut given = futures::future::join_all(enrolling).await;
        given.sort();
        given.dedup();
        assert_eq!(given.len(), 3, "the same key, the same id: {given:?}");
        let mut ids: Vec<_> = given.iter().map(|(_, id)| id).collect();
        ids.sort();
        ids.dedup();
        assert_eq!(ids.len(), 3, "ROSTER-1: {given:?}");
    });
}

/// Waits until `id` is the only pending join.
async fn shown_as_pending(replica: &Replica, id: ReplicaId) -> PendingJoin {
    eventually("it is shown", || match replica.status().pending.as_slice() {
        [only] if only.id == id => Some(only.clone()),
        _ => None,
    })
    .await
}

#[test]
fn who_may_join_is_shown_and_keeps_its_addresses_for_itself() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let leader = cluster.replica(cluster.leader().await);
        let addr = "joining:1";
        let id = change(&leader, enrolment("k4", addr, Some(3))).await.unwrap().replica;
        let pending = shown_as_pending(&leader, id).await;
        assert_eq!(pending.replaces, Some(ReplicaId(3)));
        assert_eq!(pending.peer_addr, addr);

        let refused = change(&leader, enrolment("k5", addr, None)).await.unwrap_err();
        assert_eq!(refused.why, Why::Address);
        assert!(refused.detail.contains(&format!("cluster remove {id}`")), "{refused}");
        let again = change(&leader, enrolment("k4", addr, Some(3))).await.unwrap();
        assert_eq!(again.replica, id, "the same key");

        // Another replica replaces it.
        let instead = enrolment("k5", addr, Some(id.0));
        let dry = leader.manage(instead.clone(), true).await.unwrap();
        assert!(
            dry.note.contains(&format!("to replace replica {id}, which never joined")),
            "{}",
            dry.note
        );
        let other = change(&leader, instead).await.unwrap().replica;
        let pending = shown_as_pending(&leader, other).await;
        assert_eq!(pending.replaces, Some(ReplicaId(3)), "in the place of the same member");
        assert!(roster::is_removed(&leader.view(), id));

        cluster.add(other.0, addr);
        knock(&cluster, other.0).await;
        eventually("it has come", || leader.status().pending.is_empty().then_some(())).await;
    });
}

#[test]
fn a_change_that_waits_for_a_dead_replica_is_shown_until_it_is_back() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, dead) = (cluster.leader().await, cluster.follower().await);
        let living = (1..=3).find(|id| *id != leader && *id != dead).unwrap();
        let replica = cluster.replica(leader);
        assert_eq!(replica.status().change, None);
        cluster.kill(dead);
        let forced = spawn({
            let replica = replica.clone();
            async move { change(&replica, remove(living, true)).await }
        });
        let shown = eventually("it is shown", || replica.status().change).await;
        let ids = |ids: Vec<ReplicaId>| ids.into_iter().map(|id| id.0).collect::<Vec<_>>();
        assert_eq!(shown.from, [], "a change of one voter needs only a majority of the new voters");
        let mut left = vec![leader, dead];
        left.sort_unstable();
        assert_eq!(ids(shown.to), left);

        cluster.start(dead).await;
        drop(forced.await.unwrap());
        eventually("it is over", || {
            let status = cluster.replica(dead).status();
            (status.change.is_none() && status.members.len() == 2).then_some(())
        })
        .await;
    });
}

#[test]
fn a_learner_that_stalls_is_given_up_while_another_joins() {
    simulate(async || {
        let mut cluster = Cluster::formed(short_learner_timeout()).await;
        let stalled = enrol(&mut cluster, "stalled", None).await;
        // It sends a hello request and then never runs.
        knock(&cluster, stalled).await;
        let leader = cluster.replica(cluster.leader().await);
        eventually("a learner", || member(&leader, stalled).filter(|m| !m.voter)).await;
        let other = joined(&mut cluster, "other", None).await;
        votes(&cluster, other).await;

        assert!(member(&leader, stalled).is_some(), "it still has time");
        eventually("it is given up", || member(&leader, stalled).is_none().then_some(())).await;
        eventually("it is told", || {
            events(&leader, stalled).contains(&"replica.stalled".to_owned()).then_some(())
        })
        .await;
        // It starts after all, and learns that it was dropped.
        cluster.start(stalled).await;
        let told = eventually("it hears of it", || cluster.replica(stalled).fault()).await;
        assert!(told.contains("no progress"), "{told}");
    });
}

/// A learner never campaigns, so it is never rejected and has to ask.
#[test]
fn a_learner_that_was_given_up_while_it_was_away_hears_of_it_when_it_is_back() {
    simulate(async || {
        let mut cluster = Cluster::formed(short_learner_timeout()).await;
        let away = joined(&mut cluster, "away", None).await;
        let leader = cluster.replica(cluster.leader().await);
        write(leader.as_ref(), "heard", b"v").await.unwrap();
        eventually("it follows", || holds(&cluster.replica(away).view(), "heard").then_some(()))
            .await;
        cluster.kill(away);
        eventually("it is given up", || member(&leader, away).is_none().then_some(())).await;
        cluster.start(away).await;
        let told = eventually("it hears of it", || cluster.replica(away).fault()).await;
        assert!(told.contains("no progress"), "{told}");
    });
}

/// A deposed leader may not know of an enrolment, so it must not reject the replica permanently.
#[test]
fn nobody_is_refused_for_good_by_a_leader_that_cannot_know_all() {
    simulate(async || {
        use wire::manage_refusal::Why::{NotLeader, UnknownReplica};
        const STRANGER: u64 = 99;

        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, followers) = cluster.roles().await;
        for id in followers {
            cluster.kill(id);
        }
        assert_eq!(hello(&cluster.replica(leader), STRANGER).await, Err(NotLeader));

        for id in followers {
            cluster.start(id).await;
        }
        cluster.replica(followers[0]).linearizable().await.unwrap();
        let leader = cluster.replica(cluster.leader().await);
        assert_eq!(hello(&leader, STRANGER).await, Err(UnknownReplica));
    });
}

#[test]
fn a_dead_replica_is_replaced_in_one_step() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, dead) = (cluster.leader().await, cluster.follower().await);
        cluster.kill(dead);
        let id = joined(&mut cluster, "k4", Some(dead)).await;
        votes(&cluster, id).await;
        let leader = cluster.replica(leader);
        eventually("the dead one is out", || (!voters(&leader).contains(&dead)).then_some(()))
            .await;
        assert_eq!(voters(&leader).len(), 3);
        eventually("it is marked", || {
            roster::is_removed(&leader.view(), ReplicaId(dead)).then_some(())
        })
        .await;
        write(leader.as_ref(), "after", b"v").await.unwrap();
    });
}

#[test]
fn what_puts_the_quorum_at_risk_is_refused_without_force() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, dead) = (cluster.leader().await, cluster.follower().await);
        let living = (1..=3).find(|id| *id != leader && *id != dead).unwrap();
        cluster.kill(dead);
        let replica = cluster.replica(leader);
        // Immediately: a response from a moment ago must not count (`MEMBER-8`).
        let refused = change(&replica, remove(living, false)).await.unwrap_err();
        assert_eq!(refused.why, Why::AtRisk);
        assert!(refused.detail.contains("only 1 would respond, but 2 are required"), "{refused}");
        assert!(refused.detail.contains("--force"), "{refused}");
        assert_eq!(voters(&replica).len(), 3, "nothing was changed");
        assert_eq!(why(&replica, remove(99, false)).await, Why::UnknownReplica);

        change(&replica, remove(dead, false)).await.unwrap();
        let refused = change(&replica, remove(living, false)).await.unwrap_err();
        assert!(refused.detail.contains("one voter would remain"), "{refused}");
        change(&replica, remove(living, true)).await.unwrap();
        assert_eq!(why(&replica, remove(leader, true)).await, Why::LastVoter);
        write(replica.as_ref(), "alone", b"v").await.unwrap();
    });
}

/// `MEMBER-8`, for a replica that has been silent, so that the leader waits for it.
#[test]
fn a_response_that_outlives_its_sender_does_not_count() {
    simulate(async || {
        // Only some of these leave a request waiting for its response.
        for extra_ms in [100, 250, 400, 550] {
            let mut cluster = Cluster::formed(tuning()).await;
            let (leader, [dead, living]) = cluster.roles().await;
            cluster.net.cut(dead, leader);
            world_sleep(tuning().membership.answer_within + Duration::from_millis(extra_ms)).await;
            cluster.kill(dead);

            let replica = cluster.replica(leader);
            let removal = spawn(async move { replica.manage(remove(living, false), true).await });
            world_sleep(Duration::from_millis(150)).await;
            cluster.net.mend(dead, leader);

            let refused = removal.await.unwrap().expect_err("the removal is refused");
            assert_eq!(refused.why, Why::AtRisk);
            cluster.kill(leader);
            cluster.kill(living);
        }
    });
}

#[test]
fn an_address_is_set_for_a_replica_and_never_twice() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let replica = cluster.replica(1);
        let set = |id, peer: &str, api: &str| Change::SetAddress {
            replica: ReplicaId(id),
            peer_addr: peer.into(),
            api_addr: api.into(),
        };
        change(&replica, set(2, "", "elsewhere:2")).await.unwrap();
        eventually("it is noted", || {
            (member(&replica, 2)?.api_addr == "elsewhere:2").then_some(())
        })
        .await;
        let taken = member(&replica, 3).unwrap().peer_addr;
        assert_eq!(why(&replica, set(2, &taken, "")).await, Why::Address);
        assert_eq!(why(&replica, set(42, "a:1", "")).await, Why::UnknownReplica);
        for anywhere in ["0.0.0.0:1", "[::]:1"] {
            assert_eq!(why(&replica, set(2, anywhere, "")).await, Why::Address);
        }
    });
}

#[test]
fn members_are_changed_by_members_and_bid_farewell_by_voters() {
    simulate(async || {
        use wire::manage_request::Change as Asked;
        let cluster = Cluster::formed(tuning()).await;
        let leader = cluster.replica(cluster.leader().await);
        let enrol = Change::Enrol {
            key: "k4".into(),
            peer_addr: "4".into(),
            api_addr: "api-4:1".into(),
            replaces: None,
        };
        // It has a certificate, and is no member yet.
        let stranger = leader.manage(enrol, false).await.unwrap().replica.0;
        let ask = |to: u64, from: u64, asked: Asked| {
            cluster.replica(to).peer_api().manage(asks(from, asked))
        };
        let (me, other) = (leader.replica().0, if leader.replica().0 == 1 { 2 } else { 1 });
        let changes = [
            Asked::Remove(wire::RemoveReplica { replica: other, force: true }),
            Asked::Drain(wire::DrainReplica { replica: other, undo: false }),
            Asked::TransferLeader(wire::TransferLeader { to: other }),
            Asked::Enrol(wire::EnrolReplica::default()),
        ];
        for asked in changes {
            let refused = ask(me, stranger, asked.clone()).await.unwrap_err().to_string();
            assert!(refused.contains("is not a member"), "MEMBER-7: {asked:?}: {refused}");
        }
        let farewell = || Asked::Farewell(wire::Farewell { why: "lies".into() });
        for to in [me, other] {
            let refused = ask(to, stranger, farewell()).await.unwrap_err().to_string();
            assert!(refused.contains("is not a voter"), "MEMBER-7: {refused}");
        }
        assert!(cluster.replicas().all(|replica| replica.fault().is_none()));
        let drain = Asked::Drain(wire::DrainReplica { replica: other, undo: false });
        ask(me, other, drain).await.unwrap();
        ask(me, stranger, Asked::Hello(wire::Hello::default())).await.unwrap();
        ask(other, me, farewell()).await.unwrap();
        assert!(cluster.replicas().any(|replica| replica.is_barred()), "it is the leader's word");
    });
}
