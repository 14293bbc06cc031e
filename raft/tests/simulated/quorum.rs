//! Reads and writes with and without a quorum.

use std::time::Duration;

use futures::future::join_all;
use palisade_raft::{Tuning, peer::wire};
use palisade_state::{
    Store, StoreError,
    command::{Kind, Tick},
};

use super::{Cluster, eventually, filters::Through, now, simulate, spawn, world_sleep};
use crate::support::{holds, put, tuning, write};

#[test]
fn without_a_quorum_callers_are_told_in_time() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let survivor = cluster.follower().await;
        for id in (1..=3).filter(|id| *id != survivor) {
            cluster.kill(id);
        }
        let replica = cluster.replica(survivor);
        let begun = now();
        let read = replica.linearizable().await.map(|_| ());
        assert!(matches!(read, Err(StoreError::NoQuorum { .. })), "{read:?}");
        let wrote = write(replica.as_ref(), "k", b"v").await;
        assert!(now() - begun < (tuning().patience + tuning().heartbeat) * 2, "told in time");
        // If the broken connection to the leader is not detected yet, the outcome is unknown.
        assert!(
            matches!(wrote, Err(StoreError::NoQuorum { .. } | StoreError::Unknown)),
            "{wrote:?}"
        );
    });
}

#[test]
fn a_leader_without_followers_does_not_serve_reads() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let leader = cluster.leader().await;
        for id in (1..=3).filter(|id| *id != leader) {
            cluster.kill(id);
        }
        let read = cluster.replica(leader).linearizable().await.map(|_| ());
        assert!(matches!(read, Err(StoreError::NoQuorum { .. })), "{read:?}");
        let wrote = write(cluster.replica(leader).as_ref(), "k", b"v").await;
        assert!(
            matches!(wrote, Err(StoreError::NoQuorum { .. } | StoreError::Unknown)),
            "{wrote:?}"
        );
    });
}

#[test]
fn readers_share_rounds_and_see_what_was_written_before() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        for round in 0..20 {
            let key = format!("k{round}");
            write(cluster.replica(leader).as_ref(), &key, b"v").await.unwrap();
            let replica = cluster.replica(follower);
            let views = join_all((0..50).map(|_| replica.linearizable())).await;
            assert!(
                views.into_iter().all(|view| holds(&view.unwrap(), &key)),
                "a stale read of {key}"
            );
        }
        let (rounds, reads) = cluster.replica(follower).metrics().reads();
        assert!(reads >= 1000, "{reads}");
        assert!(rounds * 5 < reads, "{rounds} rounds for {reads} reads");
    });
}

#[test]
fn what_is_too_large_is_refused_before_it_is_proposed() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        for replica in cluster.replicas() {
            let refused = replica.propose(put("k", &vec![0; 2 << 20])).await;
            assert!(matches!(refused, Err(StoreError::TooLarge(_))), "{refused:?}");
        }
    });
}

#[test]
fn what_may_have_been_applied_is_not_called_refused_later() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let id = cluster.leader().await;
        for other in (1..=3).filter(|other| *other != id) {
            cluster.kill(other);
        }
        let leader = cluster.replica(id);
        let before = leader.status().last_index;
        // It is retried automatically, and the second attempt finds a stopping replica.
        let proposing = {
            let leader = leader.clone();
            spawn(async move { leader.propose(Kind::Tick(Tick {}).into()).await })
        };
        eventually("it is in the log", || (leader.status().last_index > before).then_some(()))
            .await;
        leader.shutdown().await;
        let answer = proposing.await.unwrap();
        assert!(matches!(answer, Err(StoreError::Unknown)), "{answer:?}");
    });
}

#[test]
fn a_leader_that_nobody_answers_says_so() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, followers) = cluster.roles().await;
        for id in followers {
            cluster.kill(id);
        }
        // Proposals accepted during its lease get no response.
        world_sleep(tuning().election_max * 4).await;

        let command = prost::Message::encode_to_vec(&put("k", b"v")).into();
        let request = wire::ProposeRequest { id: 7, command };
        let reply = cluster.replica(leader).peer_api().propose(request).await.unwrap();

        let Some(wire::propose_reply::Result::Refusal(refused)) = reply.result else {
            panic!("{reply:?}")
        };
        assert_eq!(refused.why(), wire::refusal::Why::NoQuorum);
        assert!(refused.detail.parse::<u64>().unwrap() >= 3000, "{}", refused.detail);
    });
}

/// `READ-2`: the followers that sent those replies may since have elected another leader, which has acknowledged
/// writes.
#[test]
fn replies_that_were_given_before_a_read_do_not_confirm_it() {
    simulate(async || {
        const SETTLE: Duration = Duration::from_millis(10);

        let cluster = Cluster::formed(Tuning { silence: None, ..tuning() }).await;
        let leader = cluster.replica(cluster.leader().await);
        world_sleep(SETTLE).await;

        cluster.filters.rules().held_replies = Some(vec![]);
        let writer = leader.clone();
        spawn(async move { write(writer.as_ref(), "k", b"v").await });
        let replies = eventually("both have replied", || {
            cluster
                .filters
                .rules()
                .held_replies
                .as_mut()
                .filter(|held| held.len() >= 2)
                .map(std::mem::take)
        })
        .await;

        cluster.filters.rules().through = Through::Nothing;
        let reading = spawn(async move { leader.linearizable().await.map(drop) });
        for reply in replies {
            world_sleep(SETTLE).await;
            drop(reply);
        }
        let read = reading.await.unwrap();
        assert!(
            matches!(read, Err(StoreError::NoQuorum { .. })),
            "nobody has answered since: {read:?}"
        );
    });
}

#[test]
fn a_survivor_names_no_dead_leader() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, [survivor, other]) = cluster.roles().await;
        cluster.kill(leader);
        cluster.kill(other);

        world_sleep(tuning().election_max * 2).await;
        let status = cluster.replica(survivor).status();
        assert_eq!(status.leader, None);
        assert!(status.members.iter().all(|member| !member.leader), "{status:?}");
    });
}

#[test]
fn each_new_leader_publishes_one_event() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let first = cluster.leader().await;
        cluster.kill(first);
        let second = cluster.leader().await;

        world_sleep(Duration::from_secs(10)).await;
        let view = cluster.replica(second).view();
        let elected = view.events(1).filter(|(_, event)| event.kind.as_ref() == "replica.elected");
        let subjects = Vec::from_iter(elected.map(|(_, event)| event.subject.to_string()));
        assert_eq!(subjects, [format!("replica/{first}"), format!("replica/{second}")]);
    });
}
