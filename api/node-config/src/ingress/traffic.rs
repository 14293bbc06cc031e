//! What a router knows of its routes' recent requests. Replicas ask for it, and never store it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The upper bounds of the latency buckets, in seconds. One more bucket has the slower requests.
pub const LATENCY_BUCKETS: [f64; 12] =
    [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Which routes to describe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TrafficQuery {
    /// Keys of [`Table::backends`](super::Table::backends). Absent: all.
    pub backends: Option<BTreeSet<String>>,
    /// Fill in [`RouteSample::kept`].
    pub with_kept: bool,
}

/// The requests of one route on one node, in about the last five minutes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteSample {
    /// The tenant of its workload.
    pub tenant: String,
    /// The name of its workload.
    pub workload: String,
    /// Its host and path, or `tcp:<port>`.
    pub route: String,
    /// The length of the period.
    pub seconds: f64,
    /// The requests in each of the [`LATENCY_BUCKETS`], by the time to their response's headers.
    pub latencies: Vec<u64>,
    /// The requests that got a status of 500 or more.
    pub errors: u64,
    /// Its last failed and slow requests, which may be older than the period.
    pub kept: Vec<KeptRequest>,
}

/// A request that failed or was slow. It has no query, header or address, because those can be confidential.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct KeptRequest {
    /// When its response began, in Unix milliseconds.
    pub at_ms: u64,
    /// Its method.
    pub method: String,
    /// The start of its path.
    pub path: String,
    /// 499 if the client left before the response.
    pub status: u16,
    /// The time to its response's headers.
    pub duration_ms: u64,
    /// The id of the instance that responded, if one did.
    pub instance: Option<String>,
    /// Why the ingress responded itself.
    pub error: Option<String>,
}
