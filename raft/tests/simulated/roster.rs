//! The roster row of a replica whose leader failed before writing it.

use std::time::Duration;

use palisade_state::{
    ReplicaId, Store, Tx, Verdict,
    roster::{self, REPLICAS},
};

use super::{
    Cluster, Replica, eventually,
    membership::{enrol, joined, knock, votes},
    simulate,
};
use crate::support::{tuning, write};

/// Deletes a replica's roster row, as if the leader had died during its hello request.
async fn forget_that_it_came(cluster: &Cluster, id: u64) {
    let leader = cluster.replica(cluster.leader().await);
    eventually("its row", || REPLICAS.get(&leader.view(), &id).unwrap()).await;
    let mut tx = Tx::new(leader.view());
    tx.delete(&REPLICAS, &id).unwrap();
    let outcome = leader.propose(tx.build().unwrap().into()).await.unwrap();
    assert!(matches!(outcome.verdict, Some(Verdict::Applied(_))), "{outcome:?}");
}

fn has_row(replica: &Replica, id: u64) -> Option<()> {
    REPLICAS.get(&replica.view(), &id).unwrap().map(drop)
}

#[test]
fn a_voter_whose_joining_was_noted_by_nobody_is_not_forgotten() {
    simulate(async || {
        let mut tuning = tuning();
        // The default is a day. This is enough time to join.
        tuning.membership.enrolment_life = Duration::from_secs(15);
        let mut cluster = Cluster::formed(tuning).await;
        let id = joined(&mut cluster, "k4", None).await;
        votes(&cluster, id).await;
        forget_that_it_came(&cluster, id).await;
        let leader = cluster.replica(cluster.leader().await);
        eventually("MEMBER-5: it is noted", || has_row(&leader, id)).await;
        let (_, enrolment) = roster::enrolment(&leader.view(), ReplicaId(id)).unwrap().unwrap();
        let old = enrolment.at_ms + 20_000;
        eventually("the enrolment is old", || (leader.view().clock().now_ms > old).then_some(()))
            .await;
        assert!(!roster::is_removed(&leader.view(), ReplicaId(id)), "MEMBER-5");
        write(cluster.replica(id).as_ref(), "from it", b"v").await.unwrap();
        assert_eq!(cluster.replica(id).fault(), None);
    });
}

#[test]
fn a_hello_that_is_said_again_does_what_the_first_left_undone() {
    simulate(async || {
        let mut tuning = tuning();
        // Disable the leader's automatic reconciliation.
        tuning.membership.check = Duration::from_secs(600);
        let mut cluster = Cluster::formed(tuning).await;
        let id = enrol(&mut cluster, "k4", None).await;
        knock(&cluster, id).await;
        forget_that_it_came(&cluster, id).await;
        knock(&cluster, id).await;
        let leader = cluster.replica(cluster.leader().await);
        eventually("MEMBER-5: it is noted", || has_row(&leader, id)).await;
    });
}
