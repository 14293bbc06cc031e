//! Questions about CPU, memory, network, restarts and requests.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The id of the series of the whole machine.
pub const NODE: &str = "node";

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// The time between two samples.
pub const SAMPLE_MS: u64 = 10_000;

/// How long a node keeps usage.
pub const RETENTION_MS: u64 = 7 * 24 * HOUR_MS;

/// The steps in which a node keeps usage, finest first, each with how long it is kept.
pub const TIERS: [(u64, u64); 3] =
    [(SAMPLE_MS, 3 * HOUR_MS), (MINUTE_MS, 24 * HOUR_MS), (10 * MINUTE_MS, RETENTION_MS)];

/// Which usage to return.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Query {
    /// Instance ids, or [`NODE`].
    pub ids: Vec<String>,
    /// The start of the first step, in Unix milliseconds.
    pub since_ms: u64,
    /// No step starts after this.
    pub until_ms: u64,
    /// A multiple of the step of a tier. The coarsest such tier is read.
    pub step_ms: u64,
}

/// What one node knows of one id. An ingress node also knows the requests of instances on other nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Series {
    /// One of [`Query::ids`].
    pub id: String,
    /// The steps that have samples, oldest first.
    pub steps: Vec<Step>,
}

/// Usage during one step. A field is absent if it was not measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Step {
    /// Its start, in Unix milliseconds by the node's clock.
    pub at_ms: u64,
    /// The part of the step in which the instance ran, from 0 to 1. CPU, memory and network are averages over that part.
    pub share: f64,
    /// Thousandths of a CPU thread.
    pub cpu_milli: Option<u64>,
    /// Memory in use.
    pub memory_bytes: Option<u64>,
    /// The most memory in use.
    pub memory_peak_bytes: Option<u64>,
    /// Received from the network.
    pub received_bytes_per_second: Option<u64>,
    /// Sent to the network.
    pub sent_bytes_per_second: Option<u64>,
    /// How often a process was restarted.
    pub restarts: u64,
    /// Requests that this node's ingress sent, as an average over the whole step.
    pub requests_per_second: Option<f64>,
}

/// Averages over a node's last few samples. They depend on neither its wall clock nor its disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Load {
    /// Thousandths of a CPU thread, for each instance that was asked for and runs here.
    pub cpu_milli: BTreeMap<String, u64>,
    /// Requests from this node's ingress, for each instance that was asked for and is one of its targets. Absent if the
    /// node has no ingress, or could not read its counters.
    pub requests_per_second: Option<BTreeMap<String, f64>>,
}
