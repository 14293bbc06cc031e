use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use palisade_raft::{Cause, Replica, Tuning};
use palisade_state::Store;

use crate::support::{Cluster, eventually, holds, steady, tuning, write};

/// Writes keys until told to stop, and returns those that were acknowledged.
async fn keep_writing(replica: Arc<Replica>, name: String, stop: Arc<AtomicBool>) -> Vec<String> {
    let mut acknowledged = vec![];
    let mut number = 0;
    while !stop.load(Ordering::SeqCst) {
        let key = format!("{name}-{number}");
        number += 1;
        match write(replica.as_ref(), &key, &[7; 100]).await {
            Ok(outcome) if outcome.is_applied() => acknowledged.push(key),
            _ => {}
        }
    }
    acknowledged
}

async fn fail_over(tuning: Tuning) -> (Cluster, Duration) {
    let mut cluster = Cluster::formed(tuning).await;
    let leader = cluster.leader().await;
    let term = cluster.replica(leader).status().term;
    let stop = Arc::new(AtomicBool::new(false));
    let survivors: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let writers: Vec<_> = survivors
        .iter()
        .flat_map(|id| (0..4).map(move |n| (*id, n)))
        .map(|(id, n)| {
            let name = format!("w{id}.{n}");
            tokio::spawn(keep_writing(cluster.replica(id), name, stop.clone()))
        })
        .collect();
    eventually("writes flow", || (cluster.replica(leader).view().count("t") > 200).then_some(()))
        .await;
    let killed = Instant::now();
    cluster.kill(leader);
    let next = cluster.leader().await;
    write(cluster.replica(next).as_ref(), "after", b"v").await.unwrap();
    let took = killed.elapsed();
    stop.store(true, Ordering::SeqCst);
    let mut acknowledged = vec!["after".to_owned()];
    for writer in writers {
        acknowledged.extend(writer.await.unwrap());
    }
    assert!(cluster.replica(next).status().term > term, "a new leader has a new term");
    for replica in cluster.replicas() {
        let view = replica.linearizable().await.unwrap();
        let lost: Vec<_> = acknowledged.iter().filter(|key| !holds(&view, key)).collect();
        assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    }
    (cluster, took)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_is_replaced_at_once_and_no_acknowledged_write_is_lost() {
    let (cluster, took) = fail_over(steady(tuning())).await;
    let noticed: u64 = cluster.replicas().map(|r| r.metrics().elections(Cause::Refused)).sum();
    assert!(noticed >= 1, "the refusing port was noticed");
    println!("replaced in {took:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_port_the_silence_is_noticed() {
    let tuning = Tuning { refused_means_gone: false, ..tuning() };
    let (cluster, took) = fail_over(tuning).await;
    let noticed: u64 = cluster.replicas().map(|r| r.metrics().elections(Cause::Silence)).sum();
    assert!(noticed >= 1, "the silence was noticed");
    println!("replaced in {took:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_cluster_raises_no_alarm() {
    let cluster = Cluster::formed(tuning()).await;
    cluster.leader().await;
    let alarms_and_term = |replica: Arc<Replica>| {
        let metrics = replica.metrics();
        let alarms = metrics.elections(Cause::Refused) + metrics.elections(Cause::Silence);
        (alarms, replica.status().term)
    };
    let observe = || cluster.replicas().map(alarms_and_term).collect::<Vec<_>>();
    // A stalled leader causes a valid alarm. If idleness caused alarms, they would repeat every 400 ms.
    let (mut last, mut since) = (observe(), Instant::now());
    eventually("two seconds without an alarm or an election", || {
        let now = observe();
        if now != last {
            (last, since) = (now, Instant::now());
        }
        (since.elapsed() > Duration::from_secs(2)).then_some(())
    })
    .await;
    for replica in cluster.replicas() {
        assert_eq!(replica.metrics().elections(Cause::Refused), 0, "a stall closes no port");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_leader_hands_over_first() {
    let mut cluster = Cluster::formed(steady(tuning())).await;
    let leader = cluster.leader().await;
    let term = cluster.replica(leader).status().term;
    let others = Vec::from_iter((1..=3).filter(|id| *id != leader).map(|id| cluster.replica(id)));
    let alarms = || -> u64 {
        let all = others.iter().map(|replica| replica.metrics());
        all.map(|one| one.elections(Cause::Refused) + one.elections(Cause::Silence)).sum()
    };
    // A busy machine can cause an election while the cluster forms.
    let before = alarms();
    cluster.stop(leader).await;
    let next = cluster.leader().await;
    assert_ne!(next, leader);
    assert!(cluster.replica(next).status().term > term);
    assert_eq!(alarms(), before, "no alarm");
    write(cluster.replica(next).as_ref(), "after", b"v").await.unwrap();
}
