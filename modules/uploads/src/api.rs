//! The methods that the CLI and the console call, with their requests and responses.

use palisade_contract::{
    Verb,
    endpoint::{Endpoint, Page},
};

pub use crate::{
    builds::{BuilderNode, Builders, FindBuilders, FinishedBuild},
    methods::{
        BeginUpload, GetPlatforms, ListUploads, OneUpload, Platforms, RemoveUpload, UploadRecord,
        UploadState,
    },
};

/// `uploads.begin`.
pub static BEGIN_UPLOAD: Endpoint<BeginUpload, UploadRecord> =
    Endpoint::new("uploads.begin", Verb::Put, "/uploads/{digest}");

/// `uploads.builders`.
pub static FIND_BUILDERS: Endpoint<FindBuilders, Builders> =
    Endpoint::new("uploads.builders", Verb::Get, "/uploads/builders");

/// `uploads.complete`.
pub static COMPLETE_UPLOAD: Endpoint<OneUpload, UploadRecord> =
    Endpoint::new("uploads.complete", Verb::Post, "/uploads/{digest}/complete");

/// `uploads.get`.
pub static GET_UPLOAD: Endpoint<OneUpload, UploadRecord> =
    Endpoint::new("uploads.get", Verb::Get, "/uploads/{digest}");

/// `uploads.list`.
pub static LIST_UPLOADS: Endpoint<ListUploads, Page<UploadRecord>> =
    Endpoint::new("uploads.list", Verb::Get, "/uploads");

/// `uploads.platforms`.
pub static GET_PLATFORMS: Endpoint<GetPlatforms, Platforms> =
    Endpoint::new("uploads.platforms", Verb::Get, "/uploads/platforms");

/// `uploads.remove`.
pub static REMOVE_UPLOAD: Endpoint<RemoveUpload, UploadRecord> =
    Endpoint::new("uploads.remove", Verb::Delete, "/uploads/{digest}");

impl UploadRecord {
    /// Whether a connected node has all of it.
    pub fn is_on_a_node(&self) -> bool {
        matches!(self.state.known(), Some(UploadState::Ready | UploadState::Copying))
    }

    /// Whether it is on a node, and will not be deleted before a deploy uses it.
    pub fn is_in_use(&self) -> bool {
        self.is_on_a_node() && !self.unused && !self.spare
    }
}
