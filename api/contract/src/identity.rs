//! Workload identity: signed tokens with which instances prove to outside systems who they are.

use palisade_state::View;

use crate::{Context, NodeId, Result, SecretBytes};

/// The path of the OpenID discovery document, below the issuer and on each replica.
pub const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";

/// The path of the public keys, below the issuer and on each replica.
pub const JWKS_PATH: &str = "/.well-known/jwks.json";

/// A token that an agent asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenWanted {
    /// The id of an instance, or of one of its init tasks or sidecars.
    pub task: String,
    /// The version of the instance's spec that the agent has.
    pub spec_version: u64,
    /// The token's name in that spec.
    pub name: String,
}

impl TokenWanted {
    /// The token `name` of a task.
    #[must_use]
    pub fn new(task: String, spec_version: u64, name: String) -> Self {
        Self { task, spec_version, name }
    }
}

/// Issues tokens. The identity module provides it.
pub trait TokenIssuer: Send + Sync {
    /// Checks that a spec may ask for tokens.
    ///
    /// # Errors
    /// `INVALID_STATE` if workload identity is not enabled.
    fn admit(&self, view: &View) -> Result<()>;

    /// The JSON document at [`DISCOVERY_PATH`] or [`JWKS_PATH`]. Anyone may read them.
    ///
    /// # Errors
    /// `NOT_FOUND` for another path, or if workload identity is not enabled.
    fn document(&self, view: &View, path: &str) -> Result<String>;

    /// Signs each token that the spec of `node` asks for, and refuses each other one. This takes milliseconds of CPU
    /// time for each token.
    ///
    /// # Errors
    /// No token can be signed now.
    fn issue(
        &self,
        cx: &Context,
        view: &View,
        node: &NodeId,
        wanted: &[TokenWanted],
    ) -> Result<Vec<Result<SecretBytes>>>;
}
