//! A cluster whose replicas are of two releases: what may be proposed, when the format rises, who is refused.

use palisade_raft::{Build, StartError, Tuning};
use palisade_state::{
    Command, Store, StoreError,
    command::{Kind, Trim},
};

use super::{Cluster, eventually, simulate, world_sleep};
use crate::support::tuning;

/// The number of the kind that the newer release brings, in this rehearsal.
const TRIM: u32 = 8;

fn older() -> Build {
    Build { version: "1.0.0".into(), format_max: 1, newer: vec![] }
}

fn newer() -> Build {
    Build { version: "1.1.0".into(), format_max: 3, newer: vec![(TRIM, 3)] }
}

fn of(build: Build) -> Tuning {
    Tuning { build, ..tuning() }
}

fn trim() -> Command {
    Kind::Trim(Trim::default()).into()
}

async fn reported(cluster: &Cluster, asked: u64, id: u64, version: &str) {
    let replica = cluster.replica(asked);
    eventually("it reports its release", || {
        replica.view().replica(id).is_some_and(|row| row.version == version).then_some(())
    })
    .await;
}

#[test]
fn a_newer_kind_waits_for_the_last_member_and_the_older_release_for_nobody() {
    simulate(async || {
        let mut cluster = Cluster::formed(of(older())).await;
        for id in 1..=3 {
            reported(&cluster, 1, id, "1.0.0").await;
        }
        for id in 1..=2 {
            cluster.stop(id).await;
            cluster.tuning = of(newer());
            cluster.start(id).await;
            reported(&cluster, 3, id, "1.1.0").await;
        }
        // One of the newer ones leads.
        cluster.stop(3).await;
        cluster.leader().await;
        cluster.tuning = of(older());
        cluster.start(3).await;
        cluster.leader().await;
        let expected = ["1.1.0", "1.1.0", "1.0.0"].map(|version| Some(version.to_owned()));
        eventually("all are known for what they run", || {
            let status = cluster.replica(1).status();
            assert_eq!(status.format, 1, "{status:?}");
            status
                .members
                .into_iter()
                .map(|member| member.version)
                .eq(expected.clone())
                .then_some(())
        })
        .await;
        let refused = cluster.replica(1).propose(trim()).await;
        let Err(StoreError::Invalid(why)) = refused else { panic!("{refused:?}") };
        assert!(why.contains("needs format 3") && why.contains("at format 1"), "{why}");

        cluster.stop(3).await;
        cluster.tuning = of(newer());
        cluster.start(3).await;
        for replica in cluster.replicas() {
            eventually("the format rises", || (replica.view().format() == 3).then_some(())).await;
        }
        assert!(cluster.replica(1).propose(trim()).await.unwrap().is_applied());
        cluster.same_state().await;

        cluster.stop(3).await;
        cluster.tuning = of(older());
        let why = match cluster.try_start(3).await {
            Err(StartError::Consensus(why)) => why,
            Err(error) => panic!("{error}"),
            Ok(()) => eventually("it stops", || cluster.replica(3).fault()).await,
        };
        let supported = format!("up to {}", palisade_state::command::FORMAT_MAX);
        for part in ["format to 3", supported.as_str(), "runs 1.0.0", "runs 1.1.0"] {
            assert!(why.contains(part), "{part}: {why}");
        }
        assert!(cluster.replica(1).propose(trim()).await.unwrap().is_applied(), "the others go on");
    });
}

#[test]
fn an_idle_cluster_stays_idle() {
    simulate(async || {
        let cluster = Cluster::formed(of(older())).await;
        let leader = cluster.replica(cluster.leader().await);
        // Each replica still has to report that the event of the election is in its history.
        world_sleep(tuning().report * 2).await;
        let before = leader.status().last_index;

        world_sleep(tuning().report * 3).await;

        assert_eq!(leader.status().last_index, before);
    });
}
