//! A replica's metrics that belong to no module: consensus, disk, certificates, the work queue and the process.

use std::{collections::BTreeMap, convert::Infallible, fmt, io, path::Path, sync::Arc};

use palisade_api::pki::{Live, not_after_ms};
use palisade_capacity::plugins;
use palisade_contract::Context;
use palisade_metrics::{Collectors, Samples, process};
use palisade_raft::Replica;
use palisade_state::{
    Rt, Store, View,
    port::{ClusterStatus, MemberStatus},
};
use prometheus_client::{collector::Collector, encoding::DescriptorEncoder, registry::Registry};

use crate::replica::dir::ReplicaDir;

/// A follower that has been silent for longer does not count towards the quorum.
const SILENCE_MAX_MS: u64 = 10_000;

/// Runs the collectors at each scrape.
struct AtScrape {
    collectors: Arc<Collectors>,
    replica: Arc<Replica>,
    rt: Rt,
}

impl fmt::Debug for AtScrape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("collectors")
    }
}

impl Collector for AtScrape {
    fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
        let Self { collectors, replica, rt } = self;
        let status = replica.status();
        let is_leader = replica.is_leader() && hears_quorum(&status.members);
        let mut samples = collectors.collect(replica.view(), rt.wall_ms(), is_leader);
        process::build_info(&mut samples, "replica", env!("CARGO_PKG_VERSION"));
        consensus(&status, is_leader, &mut samples);
        samples.encode(encoder)
    }
}

/// Everything that `/metrics` shows, except the API's own counters and [`add_certificates`].
pub(super) fn registry(
    cx: &Context,
    modules: &palisade_contract::Registry,
    replica: &Arc<Replica>,
    dir: &ReplicaDir,
) -> Registry {
    let collectors: Arc<Collectors> = cx.optional_service().unwrap_or_default();
    collectors.replica("process", |_, samples| process::collect(samples));
    let data = dir.data();
    collectors.replica("disk", move |_, samples| disk(&data, samples));
    let reconcilers = modules.modules().iter().flat_map(|module| module.reconcilers());
    let kinds: Vec<&str> = reconcilers.map(|reconciler| reconciler.name()).collect();
    collectors.cluster("queue", move |scrape, samples| {
        queue(&kinds, &scrape.view, samples);
        Ok::<_, Infallible>(())
    });
    let mut registry = Registry::default();
    replica.metrics().register(&mut registry);
    plugins::register_metrics(cx, &mut registry);
    let (replica, rt) = (replica.clone(), cx.rt.clone());
    registry.register_collector(Box::new(AtScrape { collectors, replica, rt }));
    registry
}

/// Adds the expiry of the certificates that the replica serves with.
pub(super) fn add_certificates(cx: &Context, live: Arc<Live>) {
    let Some(collectors) = cx.optional_service::<Collectors>() else { return };
    collectors.replica("certificates", move |_, samples| {
        let material = live.material();
        let own = material.identity.chain.first().ok_or("the replica has no certificate")?;
        for (name, help, certificate) in [
            (
                "palisade_replica_certificate_expiry_timestamp_seconds",
                "When this replica's certificate expires, in Unix seconds.",
                own,
            ),
            (
                "palisade_ca_certificate_expiry_timestamp_seconds",
                "When the cluster's CA expires, in Unix seconds.",
                material.authority.cert_der(),
            ),
        ] {
            let ends_ms = not_after_ms(certificate).map_err(|_| "cannot parse a certificate")?;
            samples.gauge(name, help).set(ends_ms as f64 / 1000.0);
        }
        Ok::<_, &str>(())
    });
}

/// A leader that has lost its majority keeps its role, but commits nothing, and its state may be stale.
fn hears_quorum(members: &[MemberStatus]) -> bool {
    let voters = || members.iter().filter(|member| member.voter);
    let heard =
        voters().filter(|one| one.leader || one.last_ack_ms.is_some_and(|ms| ms <= SILENCE_MAX_MS));
    heard.count() * 2 > voters().count()
}

fn consensus(status: &ClusterStatus, is_leader: bool, samples: &mut Samples) {
    let id = status.replica.to_string();
    let info = samples.gauge("palisade_replica_info", "This replica's ID. Always 1.");
    info.add(&[("replica", &id)], 1.0);
    let voters = status.members.iter().filter(|member| member.voter).count() as u64;
    let lag = status.committed_index.saturating_sub(status.applied_index);
    let has_leader = is_leader || status.leader.is_some_and(|leader| leader != status.replica);
    let is_full = status.no_space.is_some();
    for (name, help, value) in [
        ("palisade_raft_is_leader", "Whether this replica leads a quorum.", is_leader.into()),
        ("palisade_raft_has_leader", "Whether this replica knows a leader.", has_leader.into()),
        ("palisade_raft_term", "The current term.", status.term),
        ("palisade_raft_voters", "Voting members.", voters),
        ("palisade_raft_committed_index", "The last committed entry.", status.committed_index),
        ("palisade_raft_applied_index", "The last applied entry.", status.applied_index),
        ("palisade_raft_apply_lag_entries", "Committed entries that are not applied yet.", lag),
        ("palisade_disk_full", "Whether the disk is too full to accept writes.", is_full.into()),
    ] {
        samples.gauge(name, help).set(value as f64);
    }
    let peers = || status.members.iter().filter(|peer| peer.id != status.replica);
    let help = "Entries that a follower is behind the leader.";
    let metric = samples.gauge("palisade_raft_peer_lag_entries", help);
    for (peer, lag) in peers().filter_map(|peer| Some((peer.id, peer.lag?))) {
        metric.add(&[("peer", &peer.to_string())], lag as f64);
    }
    let help = "Time since a follower last responded to the leader.";
    let metric = samples.gauge("palisade_raft_peer_silence_seconds", help);
    for (peer, ms) in peers().filter_map(|peer| Some((peer.id, peer.last_ack_ms?))) {
        metric.add(&[("peer", &peer.to_string())], ms as f64 / 1000.0);
    }
}

fn disk(data: &Path, samples: &mut Samples) -> io::Result<()> {
    let stat = rustix::fs::statvfs(data)?;
    let bytes = |blocks: u64| blocks as f64 * stat.f_frsize as f64;
    samples
        .gauge("palisade_disk_free_bytes", "Available space on the replica's data disk.")
        .set(bytes(stat.f_bavail));
    samples
        .gauge("palisade_disk_size_bytes", "Size of the replica's data disk.")
        .set(bytes(stat.f_blocks));
    Ok(())
}

/// The work queue of one reconciler.
#[derive(Default)]
struct Backlog {
    due: u64,
    failing: u64,
    oldest_ms: u64,
}

fn queue(kinds: &[&'static str], view: &View, samples: &mut Samples) {
    let now_ms = view.clock().now_ms;
    let mut all = BTreeMap::<&str, Backlog>::new();
    for kind in kinds {
        let backlog = all.entry(*kind).or_default();
        for (_, row) in view.work_of(kind, "") {
            backlog.due += u64::from(row.due_ms <= now_ms);
            backlog.failing += u64::from(row.attempts > 0);
            backlog.oldest_ms = backlog.oldest_ms.max(now_ms.saturating_sub(row.due_ms));
        }
    }
    let mut gauge = |name, help, value: fn(&Backlog) -> f64| {
        let metric = samples.gauge(name, help);
        all.iter().for_each(|(kind, backlog)| metric.add(&[("reconciler", kind)], value(backlog)));
    };
    gauge("palisade_queue_depth", "Work items that are due or running.", |one| one.due as f64);
    gauge("palisade_queue_failing", "Work items whose last run failed.", |one| one.failing as f64);
    gauge("palisade_queue_oldest_age_seconds", "How long the oldest item has been due.", |one| {
        one.oldest_ms as f64 / 1000.0
    });
}

#[cfg(test)]
mod tests {
    use palisade_state::{Tx, command::Kind, memory::MemoryStore};

    use super::*;

    #[test]
    fn a_leader_without_a_majority_does_not_count() {
        let hears = |followers: &[(bool, Option<u64>)]| {
            let member = |leader: bool, (voter, ms): (bool, Option<u64>)| {
                let fields = serde_json::json!({
                    "id": 1, "peerAddr": "", "apiAddr": "", "voter": voter, "leader": leader, "lastAckMs": ms,
                });
                serde_json::from_value::<MemberStatus>(fields).unwrap()
            };
            let mut members = vec![member(true, (true, None))];
            members.extend(followers.iter().map(|one| member(false, *one)));
            hears_quorum(&members)
        };
        assert!(hears(&[]));
        assert!(hears(&[(true, Some(50)), (true, Some(60_000))]));
        assert!(!hears(&[(true, None), (true, Some(60_000))]));
        assert!(!hears(&[(true, Some(60_000)), (false, Some(50))]), "a learner has no vote");
    }

    #[test]
    fn work_that_waits_for_its_time_is_no_backlog() {
        let store = MemoryStore::default();
        let mut tx = Tx::new(store.view());
        for (key, delay_ms) in [("now", 0), ("soon", 1000), ("later", 60_000)] {
            tx.enqueue_after("busy", key, delay_ms).unwrap();
        }
        store.apply(Kind::Txn(tx.build().unwrap()).into()).unwrap();
        store.advance(5000);
        let mut samples = Samples::default();
        queue(&["busy", "idle"], &store.view(), &mut samples);
        let both = |name| ["busy", "idle"].map(|kind| samples.value(name, &[("reconciler", kind)]));
        assert_eq!(both("palisade_queue_depth"), [Some(2.0), Some(0.0)]);
        assert_eq!(both("palisade_queue_oldest_age_seconds"), [Some(5.0), Some(0.0)]);
    }
}
