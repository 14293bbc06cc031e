//! The members of the control plane, their links and their leases.

use std::collections::BTreeMap;

use palisade_state::port::Reach;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Check, doctor::links::ReplicaHealth};

/// A replica that is a member of the cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterMember {
    /// The replica ID.
    pub id: u64,
    /// The `host:port` at which other replicas reach it.
    pub peer_addr: String,
    /// The `host:port` at which clients and agents reach it.
    pub api_addr: String,
    /// Whether it votes in elections.
    pub voter: bool,
    /// Whether it is the leader.
    pub leader: bool,
    /// The last log entry that it is known to have.
    pub matched_index: Option<u64>,
    /// How many log entries it is behind the leader.
    pub lag: Option<u64>,
    /// Milliseconds since it last responded to the leader.
    pub last_ack_ms: Option<u64>,
    /// Whether it responds to the leader. Every voter reports this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<ReplicaHealth>,
    /// Whether the replica is drained: it takes no leadership, leases or agents.
    pub drained: bool,
    /// Join progress of a replica that is not yet a voter. Only the leader reports it.
    pub phase: Option<String>,
    /// The release that the replica last reported.
    pub version: Option<String>,
    /// The newest data format that the replica last reported it can read.
    pub format_max: Option<u32>,
}

impl ClusterMember {
    /// Its health. If that is not reported, it follows from the silence.
    #[must_use]
    pub fn health(&self) -> ReplicaHealth {
        match self.health {
            Some(health) => health,
            None if self.leader => ReplicaHealth::Responding,
            None => ReplicaHealth::after_silence(self.last_ack_ms),
        }
    }
}

/// The cluster status as seen by the responding replica.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    /// The cluster's name.
    pub cluster: String,
    /// The ID that the cluster keeps through restores.
    pub lineage: String,
    /// Increases with each restore or recovery.
    pub epoch: u64,
    /// The responding replica.
    pub replica: u64,
    /// The leader, if one is known.
    pub leader: Option<u64>,
    /// The current Raft term.
    pub term: u64,
    /// The index of the last log entry.
    pub last_index: u64,
    /// The index of the last committed entry.
    pub committed_index: u64,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The last entry that the newest snapshot covers.
    pub snapshot_index: Option<u64>,
    /// The responding replica's role in Raft.
    pub state: String,
    /// The members.
    pub members: Vec<ClusterMember>,
    /// Why the responding replica does not serve.
    pub fault: Option<String>,
    /// The format in which the Raft log is written. Every member can read it.
    pub format: u32,
    /// Warnings about the responding replica that do not stop it from serving.
    pub warnings: Vec<String>,
    /// Present if the responding replica's disk is nearly full. Writes are rejected while it is the
    /// leader.
    pub no_space: Option<DiskShortage>,
    /// Replicas that are enrolled but have not joined yet.
    pub pending: Vec<PendingReplica>,
    /// A membership change in progress, which waits for unresponsive members.
    pub change: Option<VoterChange>,
}

/// A disk with less free space than required.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DiskShortage {
    /// A directory on the disk.
    pub path: String,
    /// The free space.
    pub free_bytes: u64,
    /// The free space that is required.
    pub needed_bytes: u64,
}

/// A replica that is enrolled but has not joined yet.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PendingReplica {
    /// The replica ID.
    pub id: u64,
    /// The `host:port` at which other replicas reach it.
    pub peer_addr: String,
    /// The `host:port` at which clients and agents reach it.
    pub api_addr: String,
    /// The member that it replaces.
    pub replaces: Option<u64>,
    /// Milliseconds since enrolment, by the cluster clock.
    pub for_ms: u64,
}

/// A change of voters that is in progress.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VoterChange {
    /// The voters before the change. Empty once the change is committed.
    pub from: Vec<u64>,
    /// The voters after the change.
    pub to: Vec<u64>,
}

/// The responding replica's links to the other members.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaLinks {
    /// The responding replica.
    pub replica: u64,
    /// One link for each other member.
    pub links: Vec<ReplicaLink>,
}

/// The result of calling a member on a new connection.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaLink {
    /// The member that was called.
    pub to: u64,
    /// `ok`; `refused` or `dropped` if no connection opens; `stalled` or `rejected` if one opens, but a call times out or
    /// fails; `losesLarge` if only small calls succeed.
    #[schemars(with = "String")]
    pub reach: Reach,
    /// Whether that member sent anything during the test, on any connection.
    pub heard: bool,
}

/// The number of shards that a replica's worker holds in a role.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ShardOwner {
    /// The role of the worker.
    pub role: String,
    /// The worker, which is named after its replica.
    pub owner: String,
    /// The number of shards.
    pub shards: u64,
}

/// The right of one worker to act on a shard, or to run a singleton.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WorkerLease {
    /// The name of the lease.
    pub name: String,
    /// The role of the worker.
    pub role: String,
    /// The worker, which is named after its replica.
    pub owner: String,
    /// `EPOCH.TERM.INDEX` of the log entry that granted the lease. It grows with each new owner, and a write under an
    /// older fence is rejected.
    pub fence: String,
}

/// What to include.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ShardsRequest {
    /// Also list each lease with its owner and fence.
    pub leases: Option<bool>,
}

impl Check for ShardsRequest {}

/// The owners of shards and other leases.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ShardAssignments {
    /// Number of shards in each role.
    pub total: u64,
    /// How many shards each worker has in each role.
    pub owners: Vec<ShardOwner>,
    /// The owner of each controller shard, by shard number. Null if the shard has no owner.
    pub controllers: Vec<Option<String>>,
    /// Other leases and their owners.
    pub singletons: BTreeMap<String, String>,
    /// Every lease, by role and shard number. Present only if it was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leases: Option<Vec<WorkerLease>>,
}
