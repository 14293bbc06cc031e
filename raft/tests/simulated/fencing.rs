//! Fences across elections, and the logical clock.

use palisade_state::{
    Command, Fence, Store, Txn, Verdict,
    command::{FenceCheck, Kind, Role, WorkerBeat, Write},
};

use super::{Cluster, eventually, now, simulate, world_sleep};
use crate::support::{holds, tuning};

const LEASE: &str = "singleton:test";

fn beat() -> Command {
    let singletons = vec!["test".into()];
    Kind::WorkerBeat(WorkerBeat {
        worker: "w".into(),
        incarnation: 7,
        role: Role::Controllers.into(),
        singletons,
        draining: false,
        sharded: false,
    })
    .into()
}

fn fenced(key: &str, fence: Fence) -> Command {
    let check = FenceCheck {
        lease: LEASE.into(),
        worker: "w".into(),
        incarnation: 7,
        fence: Some(fence.into()),
    };
    let write = Write { table: "t".into(), key: key.into(), value: Some(b"v".to_vec()) };
    Txn { fence: Some(check), writes: vec![write], ..Txn::default() }.into()
}

async fn fence(cluster: &Cluster, id: u64) -> Fence {
    let view = cluster.replica(id).linearizable().await.unwrap();
    view.lease(LEASE).unwrap().fence
}

#[test]
fn an_election_fences_what_its_predecessors_holders_still_write() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let leader = cluster.leader().await;
        let survivor = cluster.follower().await;
        let replica = cluster.replica(survivor);
        assert!(replica.propose(beat()).await.unwrap().is_applied());
        let first = fence(&cluster, survivor).await;
        assert!(replica.propose(fenced("before", first)).await.unwrap().is_applied());

        cluster.kill(leader);
        cluster.leader().await;
        let refused = replica.propose(fenced("stale", first)).await.unwrap();
        assert!(matches!(refused.verdict, Some(Verdict::Fenced(_))), "{refused:?}");
        assert!(!holds(&replica.linearizable().await.unwrap(), "stale"));

        assert!(replica.propose(beat()).await.unwrap().is_applied());
        let second = fence(&cluster, survivor).await;
        assert!(second > first, "{second} after {first}");
        assert!(replica.propose(fenced("after", second)).await.unwrap().is_applied());
        cluster.same_state().await;
    });
}

#[test]
fn time_passes_only_while_something_waits_for_it() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let replica = cluster.replica(1);
        let idle = replica.linearizable().await.unwrap().applied().index;
        world_sleep(tuning().tick * 8).await;
        let still = replica.linearizable().await.unwrap().applied().index;
        assert_eq!(idle, still, "an idle cluster writes nothing");
        // Start before the entry gets its timestamp, so that the real interval contains the logical one.
        let begun = now();
        replica.propose(beat()).await.unwrap();
        let from = replica.linearizable().await.unwrap().clock().now_ms;
        let passed = eventually("time passes", || {
            let passed = replica.view().clock().now_ms - from;
            (passed > 3000).then_some(passed)
        })
        .await;
        let real = u64::try_from((now() - begun).as_millis()).unwrap();
        assert!(passed <= real + 100, "{passed} ms on the logical clock in {real} ms");
    });
}
