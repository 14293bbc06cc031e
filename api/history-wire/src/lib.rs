//! What replicas ask agents about the past, and the responses. Logs and usage stay on the node that produced them.
//!
//! A replica opens a tunnel for the transfer [`TRANSFER`] and sends one [`Question`] as JSON. The agent responds with lines
//! of JSON, and ends with `eof` or an error. Readers ignore fields that they do not know.

pub mod logs;
pub mod shipping;
pub mod usage;

pub mod traffic {
    //! Questions about the requests of routes.

    pub use palisade_node_config::ingress::{LATENCY_BUCKETS, RouteSample, TrafficQuery};
}

use serde::{Deserialize, Serialize};

/// The transfer of a tunnel that carries a [`Question`].
pub const TRANSFER: &str = "history";

/// The label that holds an instance's tenant, if it has one.
pub const TENANT_LABEL: &str = "palisade.tenant";

/// The label that holds an instance's app, if it has one.
pub const APP_LABEL: &str = "palisade.app";

/// What a replica asks. The replica has checked that its caller may see every instance that is named.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Question {
    /// Log lines, merged by time. The response is a sequence of [`logs::Item`].
    Logs(logs::Query),
    /// The runs of these instances. The response has one [`logs::Runs`] for each of their tasks that the node knows.
    Runs(Vec<String>),
    /// Usage over time. The response has one [`usage::Series`] for each id that has samples.
    Usage(usage::Query),
    /// The recent load of these instances. The response is one [`usage::Load`].
    Load(Vec<String>),
    /// The recent requests through the node's ingress. The response has one [`traffic::RouteSample`] for each route that
    /// has had any.
    Traffic(traffic::TrafficQuery),
    /// Which tags have moved in the node's engine. It has pairs of a tag and the digest that runs under it. The response
    /// has a pair of the tag and its new digest for each that has moved.
    MovedTags(Vec<(String, String)>),
    /// What Docker Compose has of an app in the node's engine. The response has each [`palisade_node_config::compose::Project`].
    ComposeProjects(palisade_node_config::compose::Search),
    /// Which of these sources of take-overs still exist, and which volumes the engine has. The response is one
    /// [`palisade_node_config::compose::Leftovers`].
    ComposeLeftovers(Vec<String>),
}
