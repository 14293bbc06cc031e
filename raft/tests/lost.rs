//! A data directory that was rolled back to an older copy is refused.

use palisade_raft::StartError;
use palisade_state::Store;

use crate::support::{Cluster, eventually, steady, write};

fn copy(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_copy_of_a_log_is_refused_and_the_leader_goes_on() {
    let mut cluster = Cluster::formed(steady()).await;
    let id = cluster.follower().await;
    write(cluster.replica(id).as_ref(), "before", b"v").await.unwrap();
    cluster.stop(id).await;
    let (dir, kept) = (cluster.dir(id), tempfile::tempdir().unwrap());
    copy(&dir, kept.path());
    cluster.start(id).await;
    let leader = cluster.replica(cluster.leader().await);
    for n in 0..20 {
        let outcome = write(leader.as_ref(), &format!("after-{n}"), b"v").await.unwrap();
        let follower = cluster.replica(id);
        eventually("it follows", || {
            (follower.view().applied().index >= outcome.revision).then_some(())
        })
        .await;
    }
    cluster.stop(id).await;
    std::fs::remove_dir_all(&dir).unwrap();
    copy(kept.path(), &dir);
    cluster.start(id).await;

    let term = leader.status().term;
    let replica = cluster.replica(id);
    let why = eventually("it stops", || replica.fault()).await;
    assert!(why.contains("ends at entry") && why.contains("cluster repair"), "{why}");
    write(leader.as_ref(), "the others go on", b"v").await.unwrap();
    assert_eq!((leader.fault(), leader.status().term), (None, term));
    drop(replica);
    cluster.stop(id).await;
    let again = cluster.try_start(id).await;
    assert!(matches!(again, Err(StartError::Lost(_))), "{again:?}");
}
