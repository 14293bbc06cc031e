//! A replica that can call its peers, but that they cannot call, or whose responses it does not get.

use std::time::Duration;

use palisade_chaos_runtime::firewall::Firewall;
use palisade_state::{ReplicaId, Store};

use super::{Cluster, eventually, now, simulate, world_sleep};
use crate::support::{agreed_leader, holds, tuning, write};

fn put_behind(cluster: &Cluster, firewall: Firewall, replica: u64, callers: &[u64]) {
    for caller in callers {
        cluster.net.set_firewall(*caller, replica, firewall);
    }
}

async fn leader_among(cluster: &Cluster, ids: [u64; 2]) -> u64 {
    eventually("a new leader", || agreed_leader(ids.iter().map(|id| cluster.replica(*id)))).await
}

#[test]
fn a_leader_that_nobody_can_call_gives_way_and_returns_as_a_follower() {
    for firewall in [Firewall::Drops, Firewall::Refuses] {
        simulate(async || {
            let cluster = Cluster::formed(tuning()).await;
            let (old, others) = cluster.roles().await;
            let begun = now();
            put_behind(&cluster, firewall, old, &others);

            let new = leader_among(&cluster, others).await;
            write(cluster.replica(new).as_ref(), "during", b"v").await.unwrap();
            assert!(now() - begun < Duration::from_secs(5), "WALL-1: {:?}", now() - begun);

            let term = cluster.replica(new).status().term;
            world_sleep(Duration::from_secs(60)).await;
            assert_eq!(cluster.replica(new).status().term, term, "WALL-1");
            assert!(cluster.replicas().all(|replica| replica.is_firewalled(ReplicaId(old))));
            assert_eq!(cluster.replica(old).status().leader, None);
            write(cluster.replica(old).as_ref(), "behind", b"v").await.unwrap_err();

            cluster.net.mend_all();
            write(cluster.replica(old).as_ref(), "after", b"v").await.unwrap();
            assert_eq!(cluster.leader().await, new);
        });
    }
}

#[test]
fn a_restarted_follower_serves_although_its_leader_accepts_no_new_connection() {
    for firewall in [Firewall::DropsNew, Firewall::RefusesNew] {
        simulate(async || {
            let mut cluster = Cluster::formed(tuning()).await;
            let (old, others) = cluster.roles().await;
            cluster.assert_each_serves(&others, b"before").await;
            put_behind(&cluster, firewall, old, &others);

            world_sleep(Duration::from_secs(5)).await;
            assert_eq!(cluster.leader().await, old, "the open connections still work");

            cluster.stop(others[0]).await;
            cluster.start(others[0]).await;
            cluster.assert_each_serves(&others, b"after").await;

            let new = leader_among(&cluster, others).await;
            let term = cluster.replica(new).status().term;
            world_sleep(Duration::from_secs(60)).await;
            assert_eq!(cluster.replica(new).status().term, term, "WALL-1");
        });
    }
}

#[test]
fn a_leader_behind_a_firewall_stays_if_the_others_cannot_do_without_it() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, [alive, dead]) = cluster.roles().await;
        cluster.kill(dead);
        put_behind(&cluster, Firewall::Drops, leader, &[alive]);

        world_sleep(Duration::from_secs(30)).await;
        write(cluster.replica(leader).as_ref(), "k", b"v").await.unwrap();
    });
}

#[test]
fn a_leader_that_only_one_follower_cannot_call_stays() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let (leader, [one, _]) = cluster.roles().await;
        put_behind(&cluster, Firewall::Drops, leader, &[one]);

        world_sleep(Duration::from_secs(30)).await;
        assert_eq!(cluster.leader().await, leader);
    });
}

#[test]
fn a_replica_behind_a_firewall_does_not_stand_when_its_leader_falls_silent() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let (leader, [behind, other]) = cluster.roles().await;
        put_behind(&cluster, Firewall::Drops, behind, &[leader, other]);
        let replica = cluster.replica(behind);
        eventually("it knows", || replica.is_firewalled(ReplicaId(behind)).then_some(())).await;

        // This counts the requests for votes. Its detector still suspects the leader twice a second.
        cluster.filters.rules().stale_votes = Some(0);
        world_sleep(Duration::from_secs(10)).await;
        assert_eq!(cluster.filters.rules().stale_votes, Some(0), "WALL-1");
    });
}

#[test]
fn a_leader_that_hears_nobody_is_replaced_although_its_heartbeats_arrive() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let (old, others) = cluster.roles().await;
        let begun = now();
        others.iter().for_each(|other| cluster.net.cut(*other, old));

        let new = leader_among(&cluster, others).await;
        write(cluster.replica(new).as_ref(), "k", b"v").await.unwrap();
        assert!(now() - begun < Duration::from_secs(5), "WALL-2: {:?}", now() - begun);
    });
}

#[test]
fn a_follower_that_hears_no_leader_forwards_no_write() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let (leader, [deaf, _]) = cluster.roles().await;
        cluster.net.cut(leader, deaf);

        world_sleep(tuning().election_max * 2).await;
        write(cluster.replica(deaf).as_ref(), "k", b"v").await.unwrap_err();
        assert!(!holds(&cluster.replica(leader).view(), "k"));
    });
}

#[test]
fn a_follower_knows_from_its_leader_whether_a_replica_that_it_cannot_call_runs() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, [asked, behind]) = cluster.roles().await;
        put_behind(&cluster, Firewall::RefusesNew, behind, &[leader, asked]);
        let is_heard = async |cluster: &Cluster| {
            let links = Store::links(cluster.replica(asked).as_ref()).await;
            links.iter().find(|link| link.to.0 == behind).unwrap().is_heard
        };
        assert!(is_heard(&cluster).await);

        cluster.kill(behind);
        world_sleep(Duration::from_millis(10)).await;
        assert!(!is_heard(&cluster).await);
    });
}
