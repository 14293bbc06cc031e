//! A follower that is gone or stuck costs the leader a few attempts a second, and not a whole core.

use std::time::Duration;

use palisade_state::Store;

use super::{Cluster, Replica, eventually, now, simulate, world_sleep};
use crate::support::{tuning, write};

const AWAY: Duration = Duration::from_secs(3);
/// The backoff is at least 25 ms at first, and at least 250 ms from the fourth attempt. A few attempts are for the
/// other follower.
const ATTEMPTS_MAX: u64 = 25;

/// The leader's replication attempts during `over`.
async fn attempts(leader: &Replica, over: Duration) -> u64 {
    let before = leader.metrics().append_streams();
    world_sleep(over).await;
    leader.metrics().append_streams() - before
}

async fn caught_up(replica: &Replica, index: u64) -> Duration {
    let begun = now();
    eventually("it caught up", || (replica.view().applied().index >= index).then_some(())).await;
    now() - begun
}

#[test]
fn a_killed_follower_is_asked_a_few_times_a_second_and_catches_up_when_it_is_back() {
    simulate(async || {
        let mut cluster = Cluster::formed(tuning()).await;
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        let leader = cluster.replica(leader);
        cluster.kill(follower);
        write(leader.as_ref(), "meanwhile", b"v").await.unwrap();

        let tried = attempts(&leader, AWAY).await;
        assert!((3..=ATTEMPTS_MAX).contains(&tried), "{tried} attempts in {AWAY:?}");
        assert_eq!(leader.metrics().peers_lost(), 1, "it is told once");

        cluster.start(follower).await;
        let took = caught_up(&cluster.replica(follower), leader.view().applied().index).await;
        assert!(took < Duration::from_millis(1500), "{took:?} to catch up");
        let status = leader.status();
        assert_eq!(cluster.leader().await, status.leader.unwrap().0, "nobody stood for election");
    });
}

#[test]
fn a_follower_whose_disk_is_full_is_asked_a_few_times_a_second() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let leader = cluster.replica(cluster.leader().await);
        let full = cluster.follower().await;
        cluster.files(full).set_capacity(Some(cluster.files(full).used()));
        for number in 0..40 {
            write(leader.as_ref(), &format!("k{number}"), &[7; 100_000]).await.unwrap();
        }

        let tried = attempts(&leader, AWAY).await;
        assert!(tried <= ATTEMPTS_MAX, "{tried} attempts in {AWAY:?}");
        let behind = cluster.replica(full);
        assert!(behind.view().applied().index < leader.view().applied().index, "it is full");
        cluster.files(full).set_capacity(None);
        caught_up(&behind, leader.view().applied().index).await;
    });
}

#[test]
fn a_follower_that_has_stopped_is_asked_a_few_times_a_second() {
    simulate(async || {
        let cluster = Cluster::formed(tuning()).await;
        let leader = cluster.replica(cluster.leader().await);
        let broken = cluster.follower().await;
        cluster.files(broken).fail_sync_in(0);
        write(leader.as_ref(), "meanwhile", b"v").await.unwrap();
        eventually("a fault", || cluster.replica(broken).fault()).await;

        let tried = attempts(&leader, AWAY).await;
        assert!(tried <= ATTEMPTS_MAX, "{tried} attempts in {AWAY:?}");
    });
}
