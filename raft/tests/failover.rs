//! A smoke test of a failover on real sockets and disks.

use palisade_raft::Cause;
use palisade_state::Store;

use crate::support::{Cluster, holds, steady, write};

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_is_noticed_by_its_closed_port_and_catches_up_later() {
    let mut cluster = Cluster::formed(steady()).await;
    let old = cluster.leader().await;
    write(cluster.replica(old).as_ref(), "before", b"v").await.unwrap();

    cluster.kill(old);
    let next = cluster.replica(cluster.leader().await);
    write(next.as_ref(), "after", b"v").await.unwrap();
    assert!(cluster.replicas().any(|replica| replica.metrics().elections(Cause::Refused) > 0));

    cluster.start(old).await;
    let view = cluster.replica(old).linearizable().await.unwrap();
    assert!(holds(&view, "before") && holds(&view, "after"));
    cluster.same_state().await;
}
