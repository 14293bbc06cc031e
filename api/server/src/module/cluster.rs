//! The cluster as its members see it.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use palisade_contract::{
    MethodContext, Nothing, Result,
    api::{
        ClusterMember, ClusterStatus, DiskShortage, PendingReplica, ReplicaLink, ReplicaLinks,
        ShardAssignments, ShardOwner, ShardsRequest, VoterChange, WorkerLease,
    },
    doctor::links::ReplicaHealth,
};
use palisade_state::{
    ReplicaId, Role, View,
    port::{self, PendingChange, PendingJoin},
    shard::SHARDS,
};

fn change(change: PendingChange) -> VoterChange {
    let ids = |ids: Vec<ReplicaId>| ids.into_iter().map(|id| id.0).collect();
    VoterChange { from: ids(change.from), to: ids(change.to) }
}

fn pending(join: PendingJoin) -> PendingReplica {
    let PendingJoin { id, peer_addr, api_addr, replaces, for_ms } = join;
    PendingReplica { id: id.0, peer_addr, api_addr, replaces: replaces.map(|id| id.0), for_ms }
}

pub(super) fn status(status: port::ClusterStatus) -> ClusterStatus {
    ClusterStatus {
        cluster: status.cluster,
        lineage: status.lineage,
        epoch: status.epoch,
        replica: status.replica.0,
        leader: status.leader.map(|leader| leader.0),
        term: status.term,
        last_index: status.last_index,
        committed_index: status.committed_index,
        applied_index: status.applied_index,
        snapshot_index: status.snapshot_index,
        state: status.state,
        members: status
            .members
            .into_iter()
            .map(|member| ClusterMember {
                health: Some(if member.leader || member.id == status.replica {
                    ReplicaHealth::Responding
                } else {
                    ReplicaHealth::after_silence(member.last_ack_ms.or(member.reported_silence_ms))
                }),
                id: member.id.0,
                peer_addr: member.peer_addr,
                api_addr: member.api_addr,
                voter: member.voter,
                leader: member.leader,
                matched_index: member.matched_index,
                lag: member.lag,
                last_ack_ms: member.last_ack_ms,
                drained: member.drained,
                phase: member.phase,
                version: member.version,
                format_max: member.format_max,
            })
            .collect(),
        fault: status.fault,
        format: status.format,
        warnings: status.warnings,
        no_space: status.no_space.map(|short| DiskShortage {
            path: short.path,
            free_bytes: short.free_bytes,
            needed_bytes: short.needed_bytes,
        }),
        pending: status.pending.into_iter().map(pending).collect(),
        change: status.change.map(change),
    }
}

pub(super) fn links(
    cx: MethodContext,
    _: View,
    _: Nothing,
) -> BoxFuture<'static, Result<ReplicaLinks>> {
    Box::pin(async move {
        let store = &cx.context.store;
        let tested = store.links().await.into_iter();
        let links = tested.map(|link| ReplicaLink {
            to: link.to.0,
            reach: link.reach,
            heard: link.is_heard,
        });
        Ok(ReplicaLinks { replica: store.replica().0, links: links.collect() })
    })
}

/// The number of the shard that a lease is for. `None` for a singleton.
fn shard_of(name: &str, role: Role) -> Option<usize> {
    let within = name.strip_prefix(role.lease_prefix()).unwrap_or(name);
    within.strip_prefix("shard:")?.parse().ok()
}

fn leases(view: &View) -> Vec<WorkerLease> {
    let mut all = Vec::from_iter(view.leases());
    all.sort_by_key(|(name, lease)| (lease.role, shard_of(name, lease.role)));
    let shown = all.into_iter().map(|(name, lease)| WorkerLease {
        name: name.to_string(),
        role: super::roles::name(lease.role).to_owned(),
        owner: lease.owner.to_string(),
        fence: lease.fence.to_string(),
    });
    shown.collect()
}

pub(super) fn shards(view: &View, request: &ShardsRequest) -> ShardAssignments {
    let mut owners: BTreeMap<(String, String), u64> = Default::default();
    let mut controllers = vec![None; SHARDS.into()];
    let mut singletons = BTreeMap::new();
    for (name, lease) in view.leases() {
        let role = super::roles::name(lease.role);
        let Some(shard) = shard_of(name, lease.role) else {
            singletons.insert(name.to_string(), lease.owner.to_string());
            continue;
        };
        *owners.entry((role.to_owned(), lease.owner.to_string())).or_default() += 1;
        if lease.role == Role::Controllers
            && let Some(cell) = controllers.get_mut(shard)
        {
            *cell = Some(lease.owner.to_string());
        }
    }
    let owners = owners.into_iter();
    ShardAssignments {
        total: SHARDS.into(),
        owners: owners.map(|((role, owner), shards)| ShardOwner { role, owner, shards }).collect(),
        controllers,
        singletons,
        leases: (request.leases == Some(true)).then(|| leases(view)),
    }
}
