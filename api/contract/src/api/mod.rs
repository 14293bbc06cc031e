//! The server's own methods that clients call with their types. They are here because no client links the server.

mod backups;
mod cluster;
mod records;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::{backups::*, cluster::*, records::*};
use crate::{Endpoint, Finding, Nothing, Verb, risks::RiskReport};

/// Gets the cluster's members and its leader.
pub static GET_CLUSTER: Endpoint<Nothing, ClusterStatus> =
    Endpoint::new("cluster.status", Verb::Get, "/cluster");

/// Tests the responding replica's link to each other member.
pub static TEST_LINKS: Endpoint<Nothing, ReplicaLinks> =
    Endpoint::new("cluster.links", Verb::Get, "/cluster/links");

/// Gets the owners of shards and other leases.
pub static GET_SHARDS: Endpoint<ShardsRequest, ShardAssignments> =
    Endpoint::new("cluster.shards", Verb::Get, "/cluster/shards");

/// Gets the CA certificates and their pins.
pub static GET_TRUST: Endpoint<Nothing, TrustBundle> =
    Endpoint::new("cluster.trust", Verb::Get, "/cluster/trust");

/// Gets what the loss of each machine would cost.
pub static GET_RISKS: Endpoint<Nothing, RiskReport> =
    Endpoint::new("cluster.risks", Verb::Get, "/cluster/risks");

/// Gets the status of the scheduled backups of the cluster's state.
pub static GET_BACKUPS: Endpoint<Nothing, BackupStatus> =
    Endpoint::new("cluster.backups", Verb::Get, "/cluster/backups");

/// Gets the version of the responding replica.
pub static GET_VERSION: Endpoint<Nothing, ServerVersion> =
    Endpoint::new("system.version", Verb::Get, "/version");

/// Runs the health checks of all modules.
pub static SELF_CHECK: Endpoint<Nothing, DoctorReport> =
    Endpoint::new("system.selfCheck", Verb::Get, "/self-check");

/// Lists events in commit order.
pub static LIST_EVENTS: Endpoint<ListRecords, NumberedPage<EventRecord>> =
    Endpoint::new("events.list", Verb::Get, "/events");

/// Lists audit records in order.
pub static LIST_AUDIT: Endpoint<ListRecords, NumberedPage<AuditEntry>> =
    Endpoint::new("audit.list", Verb::Get, "/audit");

/// Verifies the part of the audit chain that the replica retains.
pub static VERIFY_AUDIT: Endpoint<Nothing, AuditVerification> =
    Endpoint::new("audit.verify", Verb::Get, "/audit/verify");

/// The CA certificates and pins that a client needs to trust this cluster.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TrustBundle {
    /// The ID that the cluster keeps through restores.
    pub lineage: String,
    /// The cluster's name.
    pub cluster: String,
    /// Pins of the CA key, as `sha256/<base64>`. During a rotation there are two, the issuing CA's
    /// first.
    pub pins: Vec<String>,
    /// The CA certificates, in PEM.
    pub ca_pem: String,
}

/// The version of the responding replica.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ServerVersion {
    /// Its release.
    pub version: String,
    /// Its replica ID.
    pub replica: u64,
    /// The newest data format that it can read.
    pub entry_format: u32,
}

/// The findings of all health checks.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DoctorReport {
    /// Whether no finding has the severity `error`.
    pub ok: bool,
    /// The findings.
    pub findings: Vec<Finding>,
}
