//! Taking, sending and keeping snapshots, and starting with damaged ones.

use std::path::{Path, PathBuf};

use palisade_raft::{StartError, Tuning, disk::Files};
use palisade_state::Store;

use super::{Cluster, cluster::SNAPSHOTS, eventually, simulate};
use crate::support::{snapshot_up_to, tuning, write};

fn small() -> Tuning {
    Tuning { keep_entries: 5, ..tuning() }
}

/// Writes, then takes a snapshot of all that was written.
async fn write_and_snapshot(cluster: &Cluster, id: u64, round: u64) {
    let replica = cluster.replica(id);
    for number in 0..60 {
        let key = format!("r{round}-{number}");
        write(replica.as_ref(), &key, &[3; 500]).await.unwrap();
    }
    let applied = replica.view().applied().index;
    snapshot_up_to(&replica, applied).await;
}

#[test]
fn a_follower_that_missed_what_was_purged_gets_a_snapshot() {
    simulate(async || {
        let mut cluster = Cluster::formed(small()).await;
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        cluster.kill(follower);
        let had = cluster.replica(leader).status().applied_index;
        for round in 0..2 {
            write_and_snapshot(&cluster, leader, round).await;
        }
        eventually("it is purged", || {
            (cluster.replica(leader).purged_index().unwrap_or(0) > had).then_some(())
        })
        .await;
        cluster.start(follower).await;
        eventually("it is installed", || {
            (cluster.replica(follower).metrics().snapshots_installed() > 0).then_some(())
        })
        .await;
        write(cluster.replica(follower).as_ref(), "after", b"v").await.unwrap();
        let view = cluster.replica(follower).linearizable().await.unwrap();
        assert_eq!(view.count("t"), 121);
        cluster.same_state().await;

        cluster.kill(follower);
        cluster.start(follower).await;
        assert!(
            cluster.replica(follower).view().count("t") >= 120,
            "it starts from what it installed"
        );
        cluster.same_state().await;
    });
}

#[test]
fn the_newest_two_are_kept_and_a_restart_uses_them() {
    simulate(async || {
        let mut cluster = Cluster::formed(small()).await;
        let id = cluster.follower().await;
        for round in 0..3 {
            write_and_snapshot(&cluster, id, round).await;
        }
        assert_eq!(files(&cluster, id, "snap").len(), 2);
        cluster.kill(id);
        cluster.start(id).await;
        cluster.same_state().await;
        assert_eq!(cluster.replica(id).metrics().snapshots_installed(), 0);
    });
}

#[test]
fn a_damaged_newest_snapshot_falls_back_to_the_one_before() {
    simulate(async || {
        let mut cluster = Cluster::formed(small()).await;
        let id = cluster.follower().await;
        for round in 0..3 {
            write_and_snapshot(&cluster, id, round).await;
        }
        cluster.kill(id);
        damage_newest(&cluster, id);
        cluster.start(id).await;
        cluster.same_state().await;
        assert_eq!(
            cluster.replica(id).metrics().snapshots_installed(),
            0,
            "its own log was enough"
        );
    });
}

#[test]
fn a_damaged_snapshot_does_not_push_out_a_good_one() {
    simulate(async || {
        let mut cluster = Cluster::formed(small()).await;
        let id = cluster.follower().await;
        for round in 0..3 {
            write_and_snapshot(&cluster, id, round).await;
        }
        let mut damaged = vec![];
        for round in 3..6 {
            cluster.kill(id);
            damaged.push(format!("{}.bad", damage_newest(&cluster, id).display()));
            cluster.start(id).await;
            assert_eq!(files(&cluster, id, "snap").len(), 1, "the good one");
            write_and_snapshot(&cluster, id, round).await;
            assert_eq!(files(&cluster, id, "snap").len(), 2, "two good ones");
        }
        cluster.same_state().await;
        assert_eq!(
            cluster.replica(id).metrics().snapshots_installed(),
            0,
            "its own data was enough"
        );
        let mut aside: Vec<String> =
            files(&cluster, id, "bad").iter().map(|path| path.display().to_string()).collect();
        aside.sort_by_key(|path| damaged.iter().position(|name| name == path));
        assert_eq!(aside, damaged[1..], "the newest two are there to be looked at");
    });
}

#[test]
fn with_all_snapshots_damaged_a_replica_says_which_and_where() {
    simulate(async || {
        let mut cluster = Cluster::formed(small()).await;
        let id = cluster.follower().await;
        for round in 0..3 {
            write_and_snapshot(&cluster, id, round).await;
        }
        cluster.kill(id);
        let snapshots = files(&cluster, id, "snap");
        snapshots.iter().for_each(|path| damage(&cluster, id, path));
        let error = cluster.try_start(id).await.unwrap_err();
        assert!(matches!(error, StartError::Gap { .. }), "{error}");
        let text = error.to_string();
        assert!(
            text.contains(snapshots[0].to_str().unwrap()) && text.contains("at byte"),
            "{text}"
        );
    });
}

#[test]
fn a_snapshot_is_taken_when_the_log_has_grown() {
    simulate(async || {
        let tuning = Tuning { snapshot_log_bytes: 200 << 10, ..small() };
        let cluster = Cluster::formed(tuning).await;
        let replica = cluster.replica(1);
        for number in 0..40 {
            write(replica.as_ref(), &format!("k{number}"), &[1; 10_000]).await.unwrap();
        }
        for replica in cluster.replicas() {
            eventually("its own snapshot", || {
                (replica.metrics().snapshots_taken() > 0).then_some(())
            })
            .await;
        }
        cluster.same_state().await;
    });
}

fn index_of(path: &Path) -> u64 {
    let name = path.file_stem().unwrap().to_str().unwrap();
    name.split('-').next().unwrap().parse().unwrap()
}

/// The files with this extension in a replica's snapshot directory.
fn files(cluster: &Cluster, id: u64, extension: &str) -> Vec<PathBuf> {
    let dir = Path::new(SNAPSHOTS);
    let names = cluster.files(id).list(dir).unwrap();
    names.iter().filter(|name| name.ends_with(extension)).map(|name| dir.join(name)).collect()
}

fn damage(cluster: &Cluster, id: u64, path: &Path) {
    let files = cluster.files(id);
    let middle = files.read(path).unwrap().len() / 2;
    files.flip_bit(path, middle as u64, 6).unwrap();
}

/// Damages a replica's newest snapshot, and returns its path.
fn damage_newest(cluster: &Cluster, id: u64) -> PathBuf {
    let newest = files(cluster, id, "snap").into_iter().max_by_key(|path| index_of(path)).unwrap();
    damage(cluster, id, &newest);
    newest
}
