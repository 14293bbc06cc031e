//! Snapshots that do not fit on the disk are postponed. They never stop a replica or require a restart.

use std::path::Path;

use palisade_raft::{Tuning, disk::Files};
use palisade_state::{Store, StoreError};

use super::{Cluster, Replica, cluster::SNAPSHOTS, eventually, simulate};
use crate::support::{snapshot_up_to, tuning, write};

const MIB: u64 = 1 << 20;

async fn fill(replica: &Replica, round: &str) {
    for number in 0..80 {
        write(replica, &format!("{round}-{number}"), &[7; 100_000]).await.unwrap();
    }
}

async fn put_off(replica: &Replica, times: u64) {
    eventually("it is put off", || {
        assert_eq!(replica.fault(), None);
        (replica.metrics().snapshots_put_off() >= times).then_some(())
    })
    .await;
}

async fn taken(replica: &Replica, times: u64) {
    eventually("it is taken", || {
        assert_eq!(replica.fault(), None);
        (replica.metrics().snapshots_taken() >= times).then_some(())
    })
    .await;
}

#[test]
fn a_snapshot_that_does_not_fit_waits_across_restarts_until_it_does() {
    simulate(async || {
        let mut cluster = Cluster::formed(Tuning { snapshot_log_bytes: 7 * MIB, ..tuning() }).await;
        cluster.files(3).set_capacity(Some(20 * MIB));
        fill(&cluster.replica(3), "a").await;
        put_off(&cluster.replica(3), 2).await;
        assert_eq!(cluster.replica(3).metrics().snapshots_taken(), 0);
        assert_eq!(
            cluster.files(3).list(Path::new(SNAPSHOTS)).unwrap_or_default(),
            Vec::<String>::new()
        );

        cluster.stop(3).await;
        cluster.start(3).await;
        let (again, disk) = (cluster.replica(3), cluster.files(3));
        put_off(&again, 1).await;
        write(again.as_ref(), "it still serves", b"v").await.unwrap();
        disk.set_capacity(None);
        taken(&again, 1).await;
        assert_eq!(disk.list(Path::new(SNAPSHOTS)).unwrap().len(), 1);
    });
}

async fn assert_no_space_for_snapshot(replica: &Replica) {
    let postponed = replica.metrics().snapshots_put_off();
    let refused = replica.take_snapshot().await;

    assert!(matches!(refused, Err(StoreError::NoSpace(_))), "{refused:?}");
    assert_eq!(replica.metrics().snapshots_put_off(), postponed + 1);
    assert_eq!(replica.fault(), None);
}

async fn finds_out_while_writing(reserve_bytes: u64) {
    let mut tuning = tuning();
    tuning.log.reserve_bytes = reserve_bytes;
    let cluster = Cluster::formed(tuning).await;
    let (replica, disk) = (cluster.replica(2), cluster.files(2));
    replica.take_snapshot().await.unwrap();
    fill(&replica, "a").await;

    let used = disk.used();
    disk.set_capacity(Some(used + reserve_bytes + 3 * MIB));
    assert_no_space_for_snapshot(&replica).await;
    assert_eq!(disk.list(Path::new(SNAPSHOTS)).unwrap().len(), 1, "the one before");
    write(replica.as_ref(), "it still serves", b"v").await.unwrap();
    assert_no_space_for_snapshot(&replica).await;

    disk.set_capacity(None);
    replica.take_snapshot().await.unwrap();
    assert_eq!(replica.metrics().snapshots_taken(), 2);
}

#[test]
fn a_snapshot_that_has_outgrown_the_one_before_leaves_the_reserve_alone() {
    simulate(async || {
        finds_out_while_writing(MIB).await;
    });
}

#[test]
fn a_disk_that_is_full_in_the_middle_of_a_snapshot_is_no_fault() {
    simulate(async || {
        finds_out_while_writing(0).await;
    });
}

#[test]
fn a_leaders_snapshot_that_does_not_fit_is_refused_until_it_does() {
    simulate(async || {
        let mut cluster = Cluster::formed(Tuning { keep_entries: 5, ..tuning() }).await;
        write(cluster.replica(1).as_ref(), "before", b"v").await.unwrap();
        cluster.stop(3).await;
        for round in 0..2 {
            fill(&cluster.replica(1), &round.to_string()).await;
            let applied = cluster.replica(1).view().applied().index;
            for replica in cluster.replicas() {
                snapshot_up_to(&replica, applied).await;
                taken(&replica, round + 1).await;
            }
        }

        let disk = cluster.files(3);
        let used = disk.used();
        disk.set_capacity(Some(used + 5 * MIB));
        eventually("it is purged", || cluster.replica(1).purged_index()).await;
        cluster.start(3).await;
        let behind = cluster.replica(3);
        put_off(&behind, 1).await;
        assert!(
            !disk.list(Path::new(SNAPSHOTS)).unwrap().iter().any(|name| name.ends_with(".snap"))
        );
        disk.set_capacity(None);
        eventually("it is installed", || {
            assert_eq!(behind.fault(), None);
            (behind.metrics().snapshots_installed() > 0).then_some(())
        })
        .await;
        assert_eq!(behind.view().count("t"), 161);
    });
}

#[test]
fn after_a_restart_on_full_disks_reads_name_the_disks() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        for id in 1..=3 {
            cluster.stop(id).await;
        }
        for id in 1..=3 {
            let disk = cluster.files(id);
            disk.set_capacity(Some(disk.used() + MIB / 4));
            cluster.start(id).await;
        }

        super::world_sleep(tuning().patience).await;
        for replica in cluster.replicas() {
            let refused = replica.linearizable().await.map(drop);
            let Err(StoreError::DisksFull(disks)) = refused else { panic!("{refused:?}") };
            assert!((1..=3).all(|id| disks.contains(&format!("replica {id} has "))), "{disks}");
        }

        (1..=3).for_each(|id| cluster.files(id).set_capacity(None));
        super::world_sleep(tuning().patience).await;
        for replica in cluster.replicas() {
            replica.linearizable().await.unwrap();
        }
    });
}
