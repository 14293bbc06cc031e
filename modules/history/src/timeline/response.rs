//! The response of `GET /timeline`.

use palisade_contract::Open;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a timeline is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "TimelineKind")]
pub enum Kind {
    /// A workload.
    Workload,
    /// An instance.
    Instance,
    /// A node.
    Node,
}

impl Kind {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Workload => "workload",
            Self::Instance => "instance",
            Self::Node => "node",
        }
    }
}

/// What happened to a workload, an instance or a node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Timeline {
    /// What it is.
    pub kind: Open<Kind>,
    /// Its name.
    pub name: String,
    /// Its tenant.
    pub tenant: String,
    /// Its present state, in a sentence.
    pub summary: String,
    /// The sentences of the summary that name a volume which lacks space.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shortages: Vec<String>,
    /// The most recent failure, in a sentence. Its entry has the details.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<String>,
    /// The start of the period, in RFC 3339.
    pub since: String,
    /// What happened, oldest first.
    pub entries: Vec<Entry>,
    /// The parts that are missing, each in a sentence that says why.
    pub missing: Vec<String>,
}

/// How much attention an entry deserves.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "TimelineLevel")]
pub enum Level {
    /// It is normal.
    #[default]
    Info,
    /// It may need attention.
    Warning,
    /// Something has failed.
    Error,
}

/// One thing that happened, or several of the same kind.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "TimelineEntry")]
pub struct Entry {
    /// When it happened, in RFC 3339. If it was repeated, the last time.
    pub at: String,
    /// How many times it happened.
    pub count: u64,
    /// If it was repeated, the first time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_at: Option<String>,
    /// How much attention it deserves.
    pub level: Open<Level>,
    /// The kind of its event, such as `workload.updated`, or `instance.exited` for an exit that a node reported.
    pub kind: String,
    /// What happened, in complete sentences.
    pub text: String,
    /// The name of the instance that it concerns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The name of the node that it concerns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The last log lines before an exit. Needs `compute:instances:logs`.
    pub lines: Vec<String>,
}
