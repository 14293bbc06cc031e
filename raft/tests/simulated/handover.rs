//! Leadership transfers: on request, and when the leader stops, is drained or is removed.

use std::time::Duration;

use palisade_raft::{Cause, Change, Why};
use palisade_state::{ReplicaId, Store};

use super::{
    Cluster, Replica, eventually,
    filters::Through,
    membership::{enrol, joined, knock, why},
    now, simulate, spawn, world_sleep,
};
use crate::{
    membership::{change, member, remove, voters},
    support::{holds, tuning, write},
};

const RECONNECT: Duration = Duration::from_millis(250);

fn transfer(to: Option<u64>) -> Change {
    Change::TransferLeader { to: to.map(ReplicaId) }
}

/// Restarts a follower after it has been down for long enough to count as unresponsive. The leader reaches it again
/// only after `RECONNECT`.
async fn restart_after_outage(cluster: &mut Cluster, id: u64) {
    let leader = cluster.replica(cluster.leader().await);
    cluster.kill(id);
    write(leader.as_ref(), "meanwhile", b"v").await.unwrap();
    world_sleep(tuning().membership.answer_within * 2).await;

    cluster.start(id).await;
    let net = cluster.net.clone();
    net.cut(leader.replica().0, id);
    spawn(async move {
        world_sleep(RECONNECT).await;
        net.mend_all();
    });
}

/// Drains a replica, so that it is no candidate for leadership.
async fn drain(cluster: &Cluster, id: u64) {
    let drain = Change::Drain { replica: ReplicaId(id), undo: false };
    change(&cluster.replica(id), drain).await.unwrap();
}

/// Stops the leader, and returns the replica that led by the time it had stopped.
async fn successor_at_shutdown(leader: &Replica) -> Option<u64> {
    leader.shutdown().await;
    leader.status().leader.filter(|id| *id != leader.replica()).map(|id| id.0)
}

#[test]
fn leadership_goes_where_it_is_sent_and_nowhere_else() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (_, [follower, third]) = cluster.roles().await;
        let done = change(&cluster.replica(third), transfer(Some(follower))).await.unwrap();
        assert_eq!(done.replica, ReplicaId(follower));
        assert_eq!(cluster.leader().await, follower);
        let done = change(&cluster.replica(follower), transfer(None)).await.unwrap();
        assert_ne!(done.replica, ReplicaId(follower));
        assert_eq!(cluster.leader().await, done.replica.0);

        let replica = cluster.replica(third);
        assert_eq!(why(&replica, transfer(Some(99))).await, Why::UnknownReplica);
        let learner = enrol(&mut cluster, "k4", None).await;
        assert_eq!(why(&replica, transfer(Some(learner))).await, Why::NotAVoter);
        knock(&cluster, learner).await;
        assert_eq!(why(&replica, transfer(Some(learner))).await, Why::NotAVoter);

        let (leader, [dead, _]) = cluster.roles().await;
        cluster.kill(dead);
        assert_eq!(why(&cluster.replica(leader), transfer(Some(dead))).await, Why::NotHealthy);
        assert_eq!(cluster.leader().await, leader);
    });
}

#[test]
fn a_transfer_waits_for_its_target_to_reconnect() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, [target, _]) = cluster.roles().await;
        restart_after_outage(&mut cluster, target).await;

        change(&cluster.replica(leader), transfer(Some(target))).await.unwrap();

        assert_eq!(cluster.leader().await, target);
    });
}

#[test]
fn a_transfer_without_a_target_waits_for_a_candidate_to_reconnect() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, [drained, candidate]) = cluster.roles().await;
        drain(&cluster, drained).await;
        restart_after_outage(&mut cluster, candidate).await;

        change(&cluster.replica(leader), transfer(None)).await.unwrap();

        assert_eq!(cluster.leader().await, candidate);
    });
}

#[test]
fn a_drain_waits_for_the_last_candidate_to_reconnect() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, [drained, candidate]) = cluster.roles().await;
        drain(&cluster, drained).await;
        restart_after_outage(&mut cluster, candidate).await;

        drain(&cluster, leader).await;

        assert_eq!(cluster.leader().await, candidate);
    });
}

#[test]
fn a_removal_waits_for_a_required_voter_to_reconnect() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, followers) = cluster.roles().await;
        restart_after_outage(&mut cluster, followers[0]).await;

        change(&cluster.replica(leader), remove(leader, false)).await.unwrap();

        assert_eq!(voters(&cluster.replica(followers[1])), followers);
    });
}

#[test]
fn a_transfer_is_announced_again_if_its_connection_fails() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let (leader, [_, target]) = cluster.roles().await;
        let term = cluster.replica(leader).status().term;
        let filters = cluster.filters.clone();
        filters.rules().through = Through::AllBut("transfer");
        spawn(async move {
            world_sleep(tuning().heartbeat * 2).await;
            filters.rules().through = Through::All;
        });

        change(&cluster.replica(leader), transfer(Some(target))).await.unwrap();

        assert_eq!(cluster.leader().await, target);
        assert_eq!(cluster.replica(target).status().term, term + 1);
    });
}

#[test]
fn a_leader_that_is_deposed_during_a_transfer_passes_the_request_on() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let (old, followers) = cluster.roles().await;
        for follower in followers {
            cluster.net.cut(old, follower);
        }
        let replica = cluster.replica(old);
        let request = spawn(async move { change(&replica, transfer(None)).await });

        eventually("another leader", || {
            cluster.replica(old).status().leader.filter(|id| id.0 != old)
        })
        .await;
        cluster.net.mend_all();

        let done = request.await.unwrap().unwrap();
        assert_eq!(cluster.leader().await, done.replica.0);
    });
}

#[test]
fn a_transfer_that_nobody_takes_does_not_end_leadership() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let leader = cluster.replica(cluster.leader().await);
        write(leader.as_ref(), "before", b"v").await.unwrap();
        let term = leader.status().term;
        cluster.filters.rules().candidate = Some(leader.replica().0);
        let to = cluster.replica(cluster.follower().await);
        let asked = Change::TransferLeader { to: Some(to.replica()) };
        let refused = leader.manage(asked, false).await.unwrap_err();
        assert!(refused.detail.contains("did not become the leader in time"), "{refused}");
        eventually("it leads again", || {
            (leader.is_leader() && leader.status().term > term).then_some(())
        })
        .await;
        write(leader.as_ref(), "after", b"v").await.unwrap();
        let view = to.linearizable().await.unwrap();
        assert!(holds(&view, "before") && holds(&view, "after"));
    });
}

#[test]
fn a_stopping_leader_hands_over_first() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let leader = cluster.leader().await;
        let term = cluster.replica(leader).status().term;
        let others =
            Vec::from_iter((1..=3).filter(|id| *id != leader).map(|id| cluster.replica(id)));
        let alarms = || -> u64 {
            let all = others.iter().map(|replica| replica.metrics());
            all.map(|metrics| metrics.elections(Cause::Refused) + metrics.elections(Cause::Silence))
                .sum()
        };

        cluster.stop(leader).await;
        let next = cluster.leader().await;
        assert_ne!(next, leader);
        assert!(cluster.replica(next).status().term > term);
        assert_eq!(alarms(), 0, "no alarm");
        write(cluster.replica(next).as_ref(), "after", b"v").await.unwrap();
    });
}

#[test]
fn a_stopping_leader_does_not_hand_over_to_a_voter_that_just_died() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, [dead, living]) = cluster.roles().await;
        world_sleep(tuning().heartbeat).await;
        cluster.kill(dead);
        let begun = now();

        assert_eq!(successor_at_shutdown(&cluster.replica(leader)).await, Some(living));
        assert!(now() - begun < tuning().silence.unwrap(), "no failure detector was needed");
    });
}

#[test]
fn a_stopping_leader_waits_for_its_successor_to_reconnect() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, [drained, candidate]) = cluster.roles().await;
        drain(&cluster, drained).await;
        restart_after_outage(&mut cluster, candidate).await;

        assert_eq!(successor_at_shutdown(&cluster.replica(leader)).await, Some(candidate));
    });
}

#[test]
fn the_leader_is_replaced_by_handing_over_first() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let old = cluster.leader().await;
        let id = joined(&mut cluster, "k4", Some(old)).await;
        let other = if old == 1 { 2 } else { 1 };
        let other = cluster.replica(other);
        eventually("it is replaced", || {
            let now = voters(&other);
            (now.contains(&id) && !now.contains(&old)).then_some(())
        })
        .await;
        eventually("it hears of it", || cluster.replica(old).fault()).await;
        write(other.as_ref(), "after", b"v").await.unwrap();
    });
}

#[test]
fn the_leader_removes_itself_by_handing_over_first() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let old = cluster.leader().await;
        let dry = cluster.replica(old).manage(remove(old, false), true).await.unwrap();
        assert!(dry.note.contains("would be removed"), "{}", dry.note);
        assert!(cluster.replica(old).is_leader(), "a dry run does nothing");
        change(&cluster.replica(old), remove(old, false)).await.unwrap();
        eventually("it hears of it", || cluster.replica(old).fault()).await;
        let others = (1..=3).filter(|id| *id != old).collect::<Vec<_>>();
        let other = cluster.replica(others[0]);
        write(other.as_ref(), "after", b"v").await.unwrap();
        assert_eq!(voters(&other), others);
    });
}

#[test]
fn a_drained_replica_does_not_lead() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let old = cluster.leader().await;
        let drain = |id, undo| Change::Drain { replica: ReplicaId(id), undo };
        change(&cluster.replica(old), drain(old, false)).await.unwrap();
        let replica = cluster.replica(old);
        eventually("another leads", || (!replica.is_leader()).then_some(())).await;
        let new = cluster.leader().await;
        assert!(member(&replica, old).unwrap().drained);
        let to_old = Change::TransferLeader { to: Some(ReplicaId(old)) };
        assert_eq!(why(&replica, to_old.clone()).await, Why::Drained);
        let third = (1..=3).find(|id| *id != old && *id != new).unwrap();
        change(&replica, drain(third, false)).await.unwrap();
        assert_eq!(why(&replica, drain(new, false)).await, Why::AtRisk, "no replica would be left");
        change(&replica, drain(old, true)).await.unwrap();
        change(&replica, to_old).await.unwrap();
        assert_eq!(cluster.leader().await, old);
    });
}
