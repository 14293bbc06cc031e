//! Links that lose large messages, and slow links and disks that must not be taken for them.

use std::time::Duration;

use palisade_raft::{Change, Tuning, Why};
use palisade_state::{
    ReplicaId, Store,
    command::{Kind, Role, WorkerBeat},
};

use super::{Cluster, eventually, filters::SlowLink, now, simulate, spawn, world_sleep};
use crate::support::{holds, snapshot_up_to, tuning, write};

/// The size of a value that no hole passes.
const LARGE_BYTES: usize = 30_000;

/// A value that does not compress.
fn value(cluster: &Cluster, bytes: usize) -> Vec<u8> {
    (0..bytes / 8).flat_map(|_| cluster.net.nodes.random().to_le_bytes()).collect()
}

fn open_holes(cluster: &Cluster, senders: &[u64], receivers: &[u64]) {
    for from in senders {
        for to in receivers {
            cluster.net.open_mtu_hole(*from, *to);
        }
    }
}

/// Starts a large write, which may never complete.
fn start_large_write(cluster: &Cluster, through: u64) {
    let replica = cluster.replica(through);
    let large = value(cluster, LARGE_BYTES);
    spawn(async move { write(replica.as_ref(), "lost", &large).await });
}

async fn transfer(cluster: &Cluster, through: u64, to: Option<u64>) -> u64 {
    let change = Change::TransferLeader { to: to.map(ReplicaId) };
    cluster.replica(through).manage(change, false).await.unwrap().replica.0
}

async fn five_led_by_the_first() -> Cluster {
    let mut cluster = Cluster::unformed(tuning()).await;
    for id in [4, 5] {
        cluster.add(id, &format!("peer-{id}:1"));
        cluster.start(id).await;
    }
    cluster.form().await;
    transfer(&cluster, 1, Some(1)).await;
    cluster
}

/// Whether a worker on this replica can ask for leases.
async fn beats(cluster: &Cluster, id: u64) -> bool {
    let role = Role::Controllers.into();
    let beat = WorkerBeat {
        worker: id.to_string(),
        incarnation: 1,
        role,
        sharded: true,
        ..Default::default()
    };
    cluster.replica(id).propose(Kind::WorkerBeat(beat).into()).await.is_ok()
}

fn term(cluster: &Cluster) -> u64 {
    cluster.replicas().map(|replica| replica.status().term).max().unwrap()
}

#[test]
fn a_leader_whose_large_messages_are_lost_steps_down_each_time() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let (old, others) = cluster.roles().await;
        for _ in 0..3 {
            let before = term(&cluster);
            open_holes(&cluster, &[old], &others);
            cluster.assert_each_serves(&others, &value(&cluster, LARGE_BYTES)).await;

            world_sleep(Duration::from_secs(20)).await;
            assert_eq!(term(&cluster), before + 1, "one election is enough");

            cluster.net.mend_all();
            world_sleep(Duration::from_secs(5)).await;
            assert_eq!(transfer(&cluster, old, Some(old)).await, old);
            assert_eq!(cluster.leader().await, old);
        }
    });
}

#[test]
fn a_leader_that_large_writes_do_not_reach_steps_down() {
    for is_both_ways in [false, true] {
        simulate(async || {
            let cluster = Cluster::formed(tuning()).await;
            let (old, others) = cluster.roles().await;
            let before = term(&cluster);
            open_holes(&cluster, &others, &[old]);
            if is_both_ways {
                open_holes(&cluster, &[old], &others);
            }

            // Only one follower writes, so the other's connection to the leader keeps working.
            cluster.assert_each_serves(&others[..1], &value(&cluster, LARGE_BYTES)).await;
            cluster.assert_each_serves(&others, &value(&cluster, LARGE_BYTES)).await;

            world_sleep(Duration::from_secs(30)).await;
            assert_eq!(term(&cluster), before + 1);
            assert!(!cluster.replicas().any(|replica| replica.is_firewalled(ReplicaId(old))));
        });
    }
}

#[test]
fn leadership_skips_a_voter_behind_the_same_hole_although_it_has_the_longest_log() {
    simulate(async || {
        let cluster = five_led_by_the_first().await;
        let before = term(&cluster);

        open_holes(&cluster, &[1, 2], &[3, 4, 5]);
        cluster.assert_each_serves(&[3, 4, 5], &value(&cluster, LARGE_BYTES)).await;
        assert_eq!(term(&cluster), before + 1);
    });
}

#[test]
fn followers_whose_large_messages_are_lost_take_no_leases_until_the_hole_closes() {
    simulate(async || {
        let cluster = five_led_by_the_first().await;
        assert!(beats(&cluster, 4).await && beats(&cluster, 5).await);
        open_holes(&cluster, &[4, 5], &[1, 2, 3]);
        start_large_write(&cluster, 4);

        // The blocked connection has been replaced by then, so small writes pass again.
        world_sleep(Duration::from_secs(30)).await;
        write(cluster.replica(4).as_ref(), "small", b"v").await.unwrap();
        assert!(!beats(&cluster, 4).await, "WALL-3");
        assert!(!beats(&cluster, 5).await, "WALL-3: it would inherit the large write");
        assert!(beats(&cluster, 2).await);

        cluster.net.mend_all();
        assert!(beats(&cluster, 4).await && beats(&cluster, 5).await);
    });
}

#[test]
fn a_follower_that_restarts_behind_a_hole_takes_no_leases() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, [behind, other]) = cluster.roles().await;
        open_holes(&cluster, &[behind], &[leader, other]);
        cluster.stop(behind).await;
        cluster.start(behind).await;

        write(cluster.replica(behind).as_ref(), "small", b"v").await.unwrap();
        assert!(!beats(&cluster, behind).await, "WALL-3");
    });
}

#[test]
fn a_hole_to_one_follower_moves_nothing_and_a_transfer_to_it_names_the_mtu() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let (leader, [behind, other]) = cluster.roles().await;
        let before = term(&cluster);
        open_holes(&cluster, &[leader], &[behind]);
        cluster.assert_each_serves(&[leader, other], &value(&cluster, LARGE_BYTES)).await;

        let change = Change::TransferLeader { to: Some(ReplicaId(behind)) };
        let refused = cluster.replica(other).manage(change, false).await.unwrap_err();
        assert_eq!(refused.why, Why::NotHealthy, "{refused}");
        assert!(refused.detail.contains("check the MTU"), "{refused}");

        world_sleep(Duration::from_secs(30)).await;
        assert_eq!(term(&cluster), before);
    });
}

#[test]
fn with_a_hole_in_every_link_the_leader_warns_and_stays() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let leader = cluster.leader().await;
        let before = term(&cluster);
        open_holes(&cluster, &[1, 2, 3], &[1, 2, 3]);

        for _ in 0..30 {
            (1..=3).for_each(|id| start_large_write(&cluster, id));
            world_sleep(Duration::from_secs(4)).await;
        }
        assert_eq!(term(&cluster), before, "DISK-2");
        let warnings = cluster.replica(leader).status().warnings;
        assert!(warnings.iter().any(|text| text.starts_with("writes are blocked")), "{warnings:?}");
    });
}

#[test]
fn a_transfer_works_behind_a_hole() {
    // With a hole in every link, the leader does not step down by itself.
    for is_everywhere in [false, true] {
        for target in [Some(0), Some(1), None] {
            simulate(async || {
                let cluster = Cluster::formed(tuning()).await;
                let (old, others) = cluster.roles().await;
                let senders = if is_everywhere { vec![1, 2, 3] } else { vec![old] };
                open_holes(&cluster, &senders, &others);
                start_large_write(&cluster, old);
                world_sleep(Duration::from_secs(1)).await;

                let to = target.map(|nth: usize| others[nth]);
                let new = transfer(&cluster, others[0], to).await;
                assert!(others.contains(&new) && to.is_none_or(|to| to == new), "{to:?}: {new}");
                cluster.assert_each_serves(&others, b"v").await;
                assert_eq!(cluster.replica(new).status().leader, Some(ReplicaId(new)));
            });
        }
    }
}

#[test]
fn no_transfer_goes_to_a_replica_behind_a_hole() {
    for is_outwards in [false, true] {
        simulate(async || {
            let cluster = Cluster::formed(tuning()).await;
            let (leader, [behind, other]) = cluster.roles().await;
            if is_outwards {
                open_holes(&cluster, &[behind], &[leader, other]);
            } else {
                open_holes(&cluster, &[leader, other], &[behind]);
            }

            let change = Change::TransferLeader { to: Some(ReplicaId(behind)) };
            let refused = cluster.replica(leader).manage(change, false).await.unwrap_err();
            assert!(refused.detail.contains("check the MTU"), "{refused}");
            assert_eq!(transfer(&cluster, leader, None).await, other);
        });
    }
}

#[test]
fn a_backlog_on_a_slow_link_drains() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let leader = cluster.replica(cluster.leader().await);
        let queue = Duration::from_millis(100);
        cluster.filters.rules().slow_link = Some(SlowLink { caller: leader.replica().0, queue });

        // A request has two of these, and takes over a second to arrive.
        for number in 0..10 {
            let writer = leader.clone();
            let large = value(&cluster, 500_000);
            spawn(async move { write(writer.as_ref(), &number.to_string(), &large).await });
        }
        world_sleep(Duration::from_secs(10)).await;
        assert!((0..10).all(|number| holds(&leader.view(), &number.to_string())));
    });
}

#[test]
fn followers_with_slow_disks_are_no_hole() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let (leader, others) = cluster.roles().await;
        let before = term(&cluster);
        others.iter().for_each(|id| cluster.disk(*id).stall(Duration::from_secs(15)));
        start_large_write(&cluster, leader);

        world_sleep(Duration::from_secs(20)).await;
        assert!(holds(&cluster.replica(leader).view(), "lost"));
        assert_eq!(term(&cluster), before, "DISK-2");
    });
}

#[test]
fn a_backlog_on_a_slow_link_is_no_hole() {
    // A probe passes, has too little time left for its large message, or does not even connect.
    for queue_ms in [100, 700, 1_200] {
        simulate(async || {
            let cluster = Cluster::formed(tuning()).await;
            let leader = cluster.replica(cluster.leader().await);
            let before = term(&cluster);
            let queue = Duration::from_millis(queue_ms);
            cluster.filters.rules().slow_link =
                Some(SlowLink { caller: leader.replica().0, queue });

            for number in 0..30 {
                let writer = leader.clone();
                let large = value(&cluster, 500_000);
                spawn(async move { write(writer.as_ref(), &number.to_string(), &large).await });
            }
            world_sleep(Duration::from_secs(8)).await;
            let status = leader.status();
            assert!(status.committed_index < status.last_index, "there is a backlog");

            cluster.filters.rules().slow_link = None;
            write(leader.as_ref(), "after", b"v").await.unwrap();
            assert_eq!(term(&cluster), before, "DISK-2");
        });
    }
}

#[test]
fn a_snapshot_on_a_slow_link_is_no_hole() {
    simulate(async || {
        let mut cluster = Cluster::formed(Tuning { keep_entries: 5, ..tuning() }).await;
        let (id, [behind, other]) = cluster.roles().await;
        let leader = cluster.replica(id);
        cluster.kill(behind);
        let had = leader.status().applied_index;
        for round in 0..2 {
            for number in 0..20 {
                let key = format!("{round}-{number}");
                write(leader.as_ref(), &key, &value(&cluster, 300_000)).await.unwrap();
            }
            snapshot_up_to(&leader, leader.view().applied().index).await;
        }
        eventually("it is purged", || leader.purged_index().filter(|index| *index > had)).await;

        // With the other follower's disk stalled, nothing commits until the snapshot has arrived.
        let before = term(&cluster);
        let queue = Duration::from_millis(100);
        cluster.filters.rules().slow_link = Some(SlowLink { caller: id, queue });
        cluster.disk(other).stall(Duration::from_secs(60));
        cluster.start(behind).await;
        let begun = now();
        start_large_write(&cluster, id);

        eventually("it commits", || holds(&leader.view(), "lost").then_some(())).await;
        assert!(now() - begun > tuning().election_max * 10, "{:?}", now() - begun);
        assert_eq!(cluster.replica(behind).metrics().snapshots_installed(), 1);
        assert_eq!(term(&cluster), before, "DISK-2");
    });
}
