//! Waiting for a revision: it does not exist yet, this replica is behind, or there is no quorum to tell.

use palisade_state::{Store, StoreError};

use super::{Cluster, eventually, filters::Through, simulate};
use crate::support::{tuning, write};

#[test]
fn a_revision_that_nobody_has_is_said_to_be_so() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let revision = write(cluster.replica(1).as_ref(), "k", b"v").await.unwrap().revision;
        for replica in cluster.replicas() {
            assert!(replica.at_revision(revision).await.is_ok());
            let refused = replica.at_revision(revision + 1_000_000).await;
            let Err(StoreError::NotReached { revision: asked, current }) = refused else {
                panic!("{refused:?}")
            };
            assert_eq!(asked, revision + 1_000_000);
            assert!((revision..revision + 100).contains(&current), "{current}");
        }
    });
}

#[test]
fn without_a_quorum_nobody_knows() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let revision = write(cluster.replica(1).as_ref(), "k", b"v").await.unwrap().revision;
        cluster.filters.rules().through = Through::Nothing;
        let follower = cluster.replicas().find(|replica| !replica.is_leader()).unwrap();
        let refused = follower.at_revision(revision + 1_000_000).await;
        assert!(matches!(refused, Err(StoreError::NoQuorum { .. })), "{refused:?}");
    });
}

#[test]
fn a_replica_that_lags_says_that_it_lags() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        write(cluster.replica(1).as_ref(), "before", b"v").await.unwrap();
        let (leader, [behind, _]) = cluster.roles().await;
        // Entries sent to it wait for disk space.
        cluster.files(behind).set_capacity(Some(cluster.files(behind).used()));
        let revision = write(cluster.replica(leader).as_ref(), "k", b"v").await.unwrap().revision;
        let refused = cluster.replica(behind).linearizable().await.map(|view| view.applied());
        let Err(StoreError::Behind { revision: index, applied, .. }) = refused else {
            panic!("{refused:?}")
        };
        assert!(index >= revision && applied < revision, "{index} {applied} {revision}");
        let refused =
            cluster.replica(behind).at_revision(revision).await.map(|view| view.applied());
        assert!(matches!(refused, Err(StoreError::Behind { .. })), "{refused:?}");
        cluster.files(behind).set_capacity(None);
        eventually("it catches up", || {
            (cluster.replica(behind).view().applied().index >= revision).then_some(())
        })
        .await;
    });
}
