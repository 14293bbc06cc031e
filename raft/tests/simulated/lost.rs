//! A replica whose data was rolled back causes no loss of leadership or of acknowledged writes.

use palisade_raft::disk::MemFiles;
use palisade_state::Store;

use super::{Cluster, eventually, simulate};
use crate::support::{holds, tuning, write};

#[test]
fn an_emptied_replica_makes_nobody_leader_who_lacks_what_was_acknowledged() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        cluster.stop(2).await;
        write(cluster.replica(1).as_ref(), "acknowledged", b"v").await.unwrap();
        cluster.stop(1).await;
        cluster.stop(3).await;

        cluster.replace_files(3, MemFiles::new());
        cluster.start(2).await;
        cluster.start(3).await;
        let (stale, emptied) = (cluster.replica(2), cluster.replica(3));
        emptied.form(&cluster.members()).await.ok();
        let why = eventually("it stops", || emptied.fault()).await;
        assert!(why.contains("ends at entry"), "{why}");
        assert!(!stale.is_leader());

        cluster.start(1).await;
        let first = cluster.replica(1);
        let view =
            eventually("the one that has it leads", || first.is_leader().then(|| first.view()))
                .await;
        assert!(holds(&view, "acknowledged"));
        assert_eq!((first.fault(), stale.fault()), (None, None));
    });
}

/// A long-delayed vote request must not be taken as the current end of a healthy replica's log.
#[test]
fn a_request_from_before_its_log_grew_does_not_end_a_sound_replica() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, [follower, _]) = cluster.roles().await;
        cluster.filters.rules().stale_votes = Some(0);
        cluster.stop(leader).await;
        eventually("both are refused", || {
            cluster.filters.rules().stale_votes.filter(|count| *count >= 8)
        })
        .await;

        cluster.filters.rules().stale_votes = None;
        cluster.leader().await;
        write(cluster.replica(follower).as_ref(), "after", b"v").await.unwrap();
        for replica in cluster.replicas() {
            assert_eq!(replica.fault(), None);
        }
    });
}
