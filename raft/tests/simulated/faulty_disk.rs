//! Failed, full, hung and slow disks: leadership moves if that helps, and only a failure stops a replica.

use std::time::Duration;

use palisade_raft::{Change, Why};
use palisade_state::{ReplicaId, Store, StoreError};

use super::{Cluster, eventually, now, simulate, world_sleep};
use crate::support::{holds, tuning, write};

/// Much longer than it takes a leader to notice a hung sync.
const HANG: Duration = Duration::from_secs(15);

#[test]
fn a_disk_that_fails_stops_its_replica_and_not_the_cluster() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        write(cluster.replica(1).as_ref(), "before", b"v").await.unwrap();
        let (leader, [other, _]) = cluster.roles().await;
        cluster.files(leader).fail_sync_in(0);
        let other = cluster.replica(other);
        let lost = write(other.as_ref(), "during", b"v").await;
        let fault = eventually("a fault", || cluster.replica(leader).fault()).await;
        assert!(fault.contains("/data/log") && fault.contains("check the disk"), "{fault}");
        let refused = write(cluster.replica(leader).as_ref(), "k", b"v").await;
        assert!(matches!(refused, Err(StoreError::Unavailable(_))), "{refused:?}");
        // Until it learns of a new leader it forwards to the stopped one, and the outcome may be unknown.
        let stopped = cluster.replica(leader).replica();
        eventually("another leader", || other.status().leader.filter(|leader| *leader != stopped))
            .await;
        write(other.as_ref(), "after", b"v").await.unwrap();
        let view = other.linearizable().await.unwrap();
        assert!(holds(&view, "before") && holds(&view, "after"));
        let is_there = holds(&view, "during");
        assert!(
            lost.is_err() || is_there,
            "acknowledged by a leader whose disk had failed, and lost"
        );
    });
}

#[test]
fn a_blocked_leader_with_a_full_disk_hands_over() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let (full, [other, _]) = cluster.roles().await;
        cluster.files(full).set_capacity(Some(cluster.files(full).used()));
        let other = cluster.replica(other);
        let old = cluster.replica(full).replica();
        eventually("another leader", || other.status().leader.filter(|new| *new != old)).await;
        write(other.as_ref(), "after", b"v").await.unwrap();
    });
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_and_comes_back() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let first = cluster.leader().await;
        write(cluster.replica(first).as_ref(), "before", b"v").await.unwrap();
        let recovers_at = now() + HANG;
        cluster.disk(first).stall(HANG);
        let others: Vec<_> =
            cluster.replicas().filter(|replica| replica.replica().0 != first).collect();
        // Trigger a sync. It does not matter whether the write is acknowledged.
        let _ = write(others[0].as_ref(), "during", b"v").await;
        eventually("another leads", || {
            others
                .iter()
                .all(|other| other.status().leader.is_some_and(|id| id.0 != first))
                .then_some(())
        })
        .await;
        write(others[0].as_ref(), "after", b"v").await.unwrap();
        assert_eq!(cluster.replica(first).fault(), None, "it waits for its disk");
        assert!(now() < recovers_at, "its disk still hangs");

        world_sleep(recovers_at - now()).await;
        let view = cluster.replica(first).linearizable().await.unwrap();
        assert!(holds(&view, "before") && holds(&view, "after"));
        cluster.same_state().await;
    });
}

#[test]
fn where_all_disks_stall_nobody_hands_over() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let leader = cluster.leader().await;
        let replica = cluster.replica(leader);
        write(replica.as_ref(), "before", b"v").await.unwrap();
        let term = replica.status().term;

        // Shorter than a hang that triggers a transfer. So this tests that a stall of all disks causes no election, not
        // `DISK-1`.
        for id in 1..=3 {
            cluster.disk(id).stall(Duration::from_millis(2_200));
        }
        write(replica.as_ref(), "during", b"v").await.unwrap();

        assert_eq!((replica.status().term, replica.is_leader()), (term, true), "DISK-1");
        assert!(holds(&replica.linearizable().await.unwrap(), "during"));
    });
}

#[test]
fn who_cannot_take_entries_is_not_given_leadership() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let (leader, to) = (cluster.leader().await, cluster.follower().await);
        let replica = cluster.replica(leader);
        let term = replica.status().term;
        cluster.disk(to).stall(HANG);
        write(replica.as_ref(), "with the third", b"v").await.unwrap();
        let asked = Change::TransferLeader { to: Some(ReplicaId(to)) };
        let refused = replica.manage(asked, false).await.unwrap_err();
        assert_eq!(refused.why, Why::NotHealthy, "{refused}");
        assert_eq!((replica.status().term, replica.is_leader()), (term, true));
        assert!(holds(&replica.linearizable().await.unwrap(), "with the third"));
    });
}

#[test]
fn slow_syncs_are_a_warning_and_no_reason_to_step_down() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let leader = cluster.leader().await;
        let term = cluster.replica(leader).status().term;
        cluster.disk(leader).set_sync((60_000, 60_000));
        let replica = cluster.replica(leader);
        let warning = {
            let mut n = 0;
            loop {
                write(replica.as_ref(), &n.to_string(), b"v").await.unwrap();
                n += 1;
                world_sleep(Duration::from_millis(60)).await;
                let found = replica
                    .status()
                    .warnings
                    .into_iter()
                    .find(|warning| warning.contains("log sync time"));
                if let Some(found) = found {
                    break found;
                }
                assert!(n < 200, "no warning");
            }
        };
        assert!(warning.contains("a third of the heartbeat interval is 33 ms"), "{warning}");
        assert_eq!((replica.status().term, replica.is_leader()), (term, true));
    });
}
