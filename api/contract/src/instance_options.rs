//! Optional settings of an instance, in addition to its [`InstanceSpec`](crate::node::InstanceSpec).
//!
//! These types gain fields over time. Start from `default()` and set the fields that you need.

use serde::{Deserialize, Serialize};

/// Optional settings of one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct InstanceOptions {
    /// Settings of the `docker` driver.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<Container>,
    /// Volumes and host paths.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<Mount>,
}

/// Settings of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Container {
    /// The image reference.
    pub image: String,
}

/// A directory of the node that an instance can use. It has either `volume` or `host_path`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Mount {
    /// A named volume.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub volume: String,
    /// A path on the node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub host_path: String,
    /// Where the instance sees it.
    pub path: String,
    /// Whether the instance may only read it.
    pub read_only: bool,
}
