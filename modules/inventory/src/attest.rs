//! The `attestor` extension: a module's own check of a machine that joins.

use std::sync::Arc;

use palisade_contract::{Code, Error, Registry, Result, node::Node};
use palisade_state::Tx;

/// The kind of an [`Attestor`].
pub(crate) const ATTESTOR_EXTENSION: &str = "attestor";

/// Decides whether a machine with a valid join token may become a node. Every attestor must accept it.
pub trait Attestor: Send + Sync {
    /// Checks the node that the join would create. Its facts are what the agent reports about itself. This runs inside
    /// the join's transaction, so it must not block.
    ///
    /// # Errors
    /// The reason for a refusal, which the agent prints. The token stays unused.
    fn attest(&self, tx: &mut Tx, token_id: &str, node: &Node) -> std::result::Result<(), String>;
}

/// The registered attestors with their ids.
#[derive(Default)]
pub(crate) struct Attestors(Vec<(&'static str, Arc<dyn Attestor>)>);

impl Attestors {
    /// A module may register this kind with a trait of its own; such extensions are not ours to call.
    pub(crate) fn of(registry: &Registry) -> Self {
        let all = registry.extensions().into_iter().filter(|one| one.kind == ATTESTOR_EXTENSION);
        Self(all.filter_map(|one| one.registered()).map(|one| (one.id, one.code)).collect())
    }

    pub(crate) fn check(&self, tx: &mut Tx, token_id: &str, node: &Node) -> Result<()> {
        self.0.iter().try_for_each(|(id, attestor)| {
            attestor.attest(tx, token_id, node).map_err(|reason| {
                let detail = format!("the attestor {id} refused this machine: {reason}");
                Error::new(Code::Unauthenticated, detail)
            })
        })
    }
}
