//! An interrupted snapshot transfer resumes instead of starting over.

use std::path::Path;

use palisade_raft::{
    Tuning,
    disk::Files,
    peer::{PeerError, wire},
};
use palisade_state::Store;

use super::{Cluster, cluster::SNAPSHOTS, eventually, filters::Through, simulate, world_sleep};
use crate::support::{snapshot_up_to, tuning, write};

const MIB: u64 = 1 << 20;

fn small() -> Tuning {
    Tuning { keep_entries: 5, ..tuning() }
}

/// A cluster whose third replica is down, and can catch up only through a snapshot of about 16 MiB.
async fn behind() -> Cluster {
    let mut cluster = Cluster::formed(small()).await;
    write(cluster.replica(1).as_ref(), "before", b"v").await.unwrap();
    cluster.stop(3).await;
    for round in 0..2 {
        for number in 0..80 {
            let key = format!("{round}-{number}");
            write(cluster.replica(1).as_ref(), &key, &[7; 100_000]).await.unwrap();
        }
        let applied = cluster.replica(1).view().applied().index;
        for replica in cluster.replicas() {
            snapshot_up_to(&replica, applied).await;
        }
    }
    // What is still in a log would be sent as entries, and no snapshot at all.
    let applied = cluster.replica(1).view().applied().index;
    for replica in cluster.replicas() {
        eventually("it is purged", || {
            (replica.purged_index() >= Some(applied.saturating_sub(20))).then_some(())
        })
        .await;
    }
    cluster
}

/// Asserts that the streams transfer the file once, each starting where the previous one ended.
fn assert_nothing_twice(streams: &[(u64, u64)]) {
    let mut end = 0;
    for (from, bytes) in streams {
        assert_eq!(*from, end, "{streams:?}");
        end += bytes;
    }
    assert!(end > 15 * MIB, "{streams:?}");
}

#[test]
fn a_stream_that_breaks_in_the_middle_is_gone_on_with_and_nothing_is_sent_twice() {
    simulate(async || {
        let mut cluster = behind().await;
        cluster.filters.rules().snapshot_cut = Some(5 * MIB);
        cluster.start(3).await;
        let behind = cluster.replica(3);
        eventually("it is installed", || {
            (behind.metrics().snapshots_installed() > 0).then_some(())
        })
        .await;
        assert_eq!(behind.view().count("t"), 161);
        let streams = cluster.filters.rules().snapshots.clone();
        assert!(streams.len() >= 3, "{streams:?}");
        assert_nothing_twice(&streams);
    });
}

#[test]
fn a_receiver_that_was_started_again_goes_on_with_whole_pieces() {
    simulate(async || {
        let mut cluster = behind().await;
        cluster.filters.rules().snapshot_cut = Some(5 * MIB);
        cluster.start(3).await;
        eventually("a second stream", || cluster.filters.rules().snapshots.get(1).copied()).await;
        cluster.filters.rules().through = Through::AllBut("snapshot");
        // The chunks in flight arrive.
        world_sleep(tuning().heartbeat).await;
        cluster.stop(3).await;
        let had = std::mem::take(&mut cluster.filters.rules().snapshots);
        let parts = cluster.files(3).list(Path::new(SNAPSHOTS)).unwrap();
        assert!(parts.iter().any(|name| name.ends_with(".part")), "{parts:?}");

        cluster.filters.rules().snapshot_cut = None;
        cluster.filters.rules().through = Through::All;
        cluster.start(3).await;
        let again = cluster.replica(3);
        eventually("it is installed", || (again.metrics().snapshots_installed() > 0).then_some(()))
            .await;
        assert_eq!(again.view().count("t"), 161);
        let after = cluster.filters.rules().snapshots.clone();
        let end: u64 = had.iter().map(|(_, bytes)| bytes).sum();
        let from = after[0].0;
        assert!(from <= end && end - from <= 3 * MIB, "it had {end} bytes and went on at {from}");
        let left = cluster.files(3).list(Path::new(SNAPSHOTS)).unwrap();
        assert!(left.iter().all(|name| name.ends_with(".snap")), "{left:?}");
    });
}

#[test]
fn a_whole_snapshot_without_room_for_its_name_waits_and_stops_nobody() {
    simulate(async || {
        let mut cluster = behind().await;
        cluster.files(3).no_room_for_names(Some(".snap"));
        cluster.start(3).await;
        let behind = cluster.replica(3);
        eventually("it waits", || (behind.metrics().snapshots_put_off() > 0).then_some(())).await;
        assert_eq!(behind.fault(), None);
        assert_eq!(behind.metrics().snapshots_installed(), 0);
        cluster.files(3).no_room_for_names(None);
        eventually("it is installed", || {
            assert_eq!(behind.fault(), None);
            (behind.metrics().snapshots_installed() > 0).then_some(())
        })
        .await;
        assert_eq!(behind.view().count("t"), 161);
    });
}

#[test]
fn a_snapshot_that_waits_for_its_name_outlives_its_sender_and_the_next_one() {
    simulate(async || {
        let mut cluster = behind().await;
        cluster.files(3).no_room_for_names(Some(".snap"));
        cluster.start(3).await;
        let behind = cluster.replica(3);
        eventually("it waits", || (behind.metrics().snapshots_put_off() > 0).then_some(())).await;
        let sender = cluster.replicas().find(|replica| replica.is_leader()).unwrap();
        cluster.stop(sender.replica().0).await;
        // The next sender has another snapshot, and would start by discarding the partial one.
        let last = Some(wire::LogId { term: 99, index: 9999 });
        let other = wire::SnapshotHead { vote: None, last, bytes: 1000, crc: 7 };
        let answer = behind.peer_api().snapshot_have(other).await;
        assert!(
            matches!(&answer, Err(PeerError::Failed(why)) if why.contains("another")),
            "{answer:?}"
        );
        cluster.files(3).no_room_for_names(None);
        eventually("it is installed", || {
            assert_eq!(behind.fault(), None);
            (behind.view().count("t") == 161).then_some(())
        })
        .await;
        let left = cluster.files(3).list(Path::new(SNAPSHOTS)).unwrap();
        assert!(left.iter().any(|name| name.ends_with(".snap")), "{left:?}");
    });
}
