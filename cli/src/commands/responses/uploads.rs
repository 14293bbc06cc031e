//! The parts of the API's responses that sending and restoring uploads decides by.

use serde::Deserialize;

use super::{DeployRecord, Volume, document::Source};

/// An upload. The default stands for one that does not exist.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(in crate::commands) struct UploadRecord {
    pub digest: String,
    pub name: String,
    pub tenant: String,
    pub created_at: String,
    pub state: UploadState,
    pub bytes: u64,
    /// The connected nodes that have it.
    pub nodes: Vec<String>,
    /// What is wrong with its copies. Empty if nothing is.
    pub message: String,
    unused: bool,
    spare: bool,
    /// The digests of the inputs from which nodes have built it.
    pub built_from: Vec<String>,
    /// How much space the node has for it.
    pub bytes_max: Option<u64>,
    pub quota_left: Option<u64>,
    /// The replicas know of bases.
    pub takes_base: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::commands) enum UploadState {
    Copying,
    Ready,
    /// No connected node has all of it, or only a later release knows the state.
    #[default]
    #[serde(other)]
    Other,
}

impl UploadRecord {
    pub(crate) fn is_on_a_node(&self) -> bool {
        matches!(self.state, UploadState::Ready | UploadState::Copying)
    }

    /// Whether it is on a node, and will not be deleted before a deploy uses it.
    pub(crate) fn is_in_use(&self) -> bool {
        self.is_on_a_node() && !self.unused && !self.spare
    }
}

/// The response of `uploads.platforms`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands) struct Platforms {
    pub architectures: Vec<String>,
}

/// The response of `uploads.builders`.
#[derive(Deserialize)]
pub(in crate::commands) struct Builders {
    pub nodes: Vec<BuilderNode>,
}

#[derive(Deserialize)]
pub(in crate::commands) struct BuilderNode {
    pub id: String,
    pub name: String,
}

/// The app whose volumes get the files of directories. The default stands for one that does not exist.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::commands) struct ReceivingApp {
    pub name: String,
    pub tenant: Option<String>,
    pub source: Option<Source>,
    /// The newest is first.
    pub history: Vec<DeployRecord>,
    pub volumes: Vec<Volume>,
}
