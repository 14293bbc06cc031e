//! Membership changes that depend on certificates, addresses or marker files.

use std::{pin::pin, sync::Arc};

use futures::future::{Either, select};
use openraft::AsyncRuntime;
use palisade_raft::{
    Change, JoinError, Joining, ManageError, Managed, Replica, StartError, TokioRuntime, join,
};
use palisade_state::{ReplicaId, Store, port::MemberStatus, roster};

use crate::support::{Cluster, LIMIT, counter, eventually, holds, steady, write};

pub fn member(replica: &Replica<impl AsyncRuntime>, id: u64) -> Option<MemberStatus> {
    replica.status().members.into_iter().find(|member| member.id.0 == id)
}

pub fn voters(replica: &Replica<impl AsyncRuntime>) -> Vec<u64> {
    let members = replica.status().members.into_iter();
    members.filter(|member| member.voter).map(|member| member.id.0).collect()
}

pub fn remove(id: u64, force: bool) -> Change {
    Change::Remove { replica: ReplicaId(id), force }
}

pub async fn change(
    replica: &Replica<impl AsyncRuntime>,
    change: Change,
) -> Result<Managed, ManageError> {
    replica.manage(change, false).await
}

pub fn enrolment(key: &str, addr: &str, replaces: Option<u64>) -> Change {
    Change::Enrol {
        key: key.into(),
        peer_addr: addr.to_string(),
        api_addr: format!("api-{key}:1"),
        replaces: replaces.map(ReplicaId),
    }
}

/// The settings with which a replica joins.
fn joining(cluster: &Cluster, id: u64) -> Joining {
    let members = cluster.members().into_iter().filter(|member| member.id.0 != id).collect();
    Joining {
        rt: Arc::new(TokioRuntime::current().unwrap()),
        identity: cluster.identity(id),
        tls: cluster.issue(id),
        members,
        advertise: (String::new(), String::new()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_replica_says_so_and_never_starts_again() {
    let mut cluster = Cluster::formed(steady()).await;
    let (leader, gone) = (cluster.leader().await, cluster.follower().await);
    let done = change(&cluster.replica(gone), remove(gone, false)).await.unwrap();
    assert!(done.note.contains("2 voters remain, 0 of which may fail"), "{}", done.note);
    let removed = cluster.replica(gone);
    let told = eventually("it hears of it", || removed.fault()).await;
    assert!(told.contains("was removed from cluster"), "{told}");
    assert!(removed.is_barred());
    assert!(write(removed.as_ref(), "k", b"v").await.is_err(), "it does not serve");
    cluster.stop(gone).await;
    match cluster.try_start(gone).await {
        Err(StartError::Removed(told)) => assert!(told.contains("palisade cluster join"), "{told}"),
        other => panic!("{other:?}"),
    }
    let leader = cluster.replica(leader);
    assert!(roster::is_removed(&leader.view(), ReplicaId(gone)));
    write(leader.as_ref(), "after", b"v").await.unwrap();
    let again = change(&leader, remove(gone, false)).await.unwrap();
    assert!(
        again.note.contains("cannot be reused"),
        "removing twice is no mistake: {}",
        again.note
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_was_away_when_it_was_removed_hears_of_it_when_it_is_back() {
    let mut cluster = Cluster::formed(steady()).await;
    let (leader, gone) = (cluster.leader().await, cluster.follower().await);
    cluster.kill(gone);
    let leader = cluster.replica(leader);
    change(&leader, remove(gone, false)).await.unwrap();
    cluster.start(gone).await;
    let told = eventually("it hears of it", || cluster.replica(gone).fault()).await;
    assert!(told.contains("was removed"), "{told}");
    assert!(cluster.dir(gone).join("removed.json").exists(), "MEMBER-1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_moved_says_where_it_is() {
    let mut cluster = Cluster::formed(steady()).await;
    let moved = cluster.follower().await;
    cluster.stop(moved).await;
    let node = cluster.node_mut(moved);
    node.addr = palisade_test_support::address();
    node.neighbours.advertise = Some((node.addr.to_string(), "new-api:1".into()));
    let addr = node.addr.to_string();
    cluster.start(moved).await;
    for replica in cluster.replicas() {
        eventually("its record is new", || {
            let member = member(&replica, moved)?;
            (member.peer_addr == addr && member.api_addr == "new-api:1").then_some(())
        })
        .await;
    }
    write(cluster.replica(moved).as_ref(), "k", b"v").await.unwrap();
    let to = Change::TransferLeader { to: Some(ReplicaId(moved)) };
    let leader = cluster.replica(cluster.leader().await);
    change(&leader, to).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_all_moved_find_each_other_by_their_hints() {
    let mut cluster = Cluster::formed(steady()).await;
    write(cluster.replica(1).as_ref(), "before", b"v").await.unwrap();
    let old = cluster.members();
    for id in 1..=3 {
        cluster.kill(id);
    }
    for id in 1..=3 {
        cluster.node_mut(id).addr = palisade_test_support::address();
    }
    let hints = cluster.members();
    for id in 1..=3 {
        let node = cluster.node_mut(id);
        node.neighbours.hints.clone_from(&hints);
        node.neighbours.advertise = Some((node.addr.to_string(), format!("moved-{id}:1")));
        cluster.start(id).await;
    }
    let view = cluster.replica(2).linearizable().await;
    assert!(holds(&view.unwrap(), "before"), "ADDR-1");
    let all: Vec<_> = cluster.replicas().collect();
    eventually("all records are new", || {
        let moved = |replica: &Arc<Replica>| {
            let members = replica.status().members;
            members.iter().zip(&hints).all(|(m, hint)| {
                m.peer_addr == hint.peer_addr && m.api_addr == format!("moved-{}:1", m.id)
            })
        };
        all.iter().all(moved).then_some(())
    })
    .await;
    drop(all);
    // The recorded addresses are now correct, and the hints are stale.
    for id in 1..=3 {
        cluster.kill(id);
    }
    for id in 1..=3 {
        let node = cluster.node_mut(id);
        node.neighbours.hints.clone_from(&old);
        node.neighbours.advertise = None;
        cluster.start(id).await;
    }
    assert!(holds(&cluster.replica(3).linearizable().await.unwrap(), "before"), "ADDR-1");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_enrolled_replica_gets_the_secrets_and_joins() {
    let mut cluster = Cluster::formed(steady()).await;
    write(cluster.replica(1).as_ref(), "before", b"v").await.unwrap();
    let addr = palisade_test_support::address();
    let enrol = enrolment("k4", &addr.to_string(), None);
    let id = change(&cluster.replica(1), enrol).await.unwrap().replica.0;

    let secrets = tokio::time::timeout(LIMIT, join(joining(&cluster, id))).await.unwrap();
    assert_eq!(secrets.unwrap(), [("ca.key".to_owned(), b"secret".to_vec())]);

    cluster.add(id, addr);
    cluster.start(id).await;
    cluster.replica(id).join().await.unwrap();
    assert!(holds(&cluster.replica(id).view(), "before"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_with_an_unassigned_id_gets_no_secrets() {
    let cluster = Cluster::formed(steady()).await;
    write(cluster.replica(1).as_ref(), "k", b"v").await.unwrap();
    cluster.same_state().await;

    // Every replica would know an id below its applied index, so each rejects the call.
    let has_rejected = |replica: Arc<Replica>| {
        counter(&replica.metrics(), "palisade_raft_peers_refused_total") > 0
    };
    let rejected =
        eventually("all reject it", || cluster.replicas().all(has_rejected).then_some(()));
    if let Either::Left((joined, _)) =
        select(pin!(join(joining(&cluster, 4))), pin!(rejected)).await
    {
        panic!("it must keep waiting: {joined:?}");
    }

    // Only the leader can rule out a higher id.
    let refused = tokio::time::timeout(LIMIT, join(joining(&cluster, 999))).await.unwrap();
    assert!(matches!(refused, Err(JoinError::Refused { .. })), "{refused:?}");
}
