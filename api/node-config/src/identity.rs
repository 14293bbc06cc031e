//! Workload identity: who a task is, and which tokens it asks for.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Where a container finds its tokens. The whole directory is mounted, so that a file can be replaced atomically.
pub const CONTAINER_DIR: &str = "/run/palisade/identity";

/// Where a process finds its tokens, relative to its instance directory.
pub const PROCESS_DIR: &str = ".identity";

/// The variable that holds the absolute path of a task's token directory.
pub const DIR_VARIABLE: &str = "PALISADE_IDENTITY_DIR";

/// The longest lifetime of a token, in seconds.
pub const TTL_SECONDS_MAX: u64 = 24 * 60 * 60;

/// The most tokens in one request of an agent.
pub const REQUEST_TOKENS_MAX: usize = 64;

/// The identity of one task. Replicas take a token's claims from here, never from the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Identity {
    /// Its tenant; empty: the cluster.
    pub tenant: String,
    /// The name of its workload, or of its step in a job.
    pub name: String,
    /// It is a batch task, not an instance of a workload.
    pub is_batch: bool,
    /// Its tokens, by the names of their files.
    pub tokens: BTreeMap<String, Token>,
}

/// One token that a task asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Token {
    /// Its `aud` claim.
    pub audience: String,
    /// Its lifetime.
    pub ttl_seconds: u64,
    /// A variable that gets the path of its file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub env: Option<String>,
}
