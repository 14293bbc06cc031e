//! Authenticates nodes by their keys.

use palisade_contract::{Code, Error, NodeId, Result, pki::Leaf};
use palisade_state::{Tx, View};

use super::Core;

fn revoked() -> Error {
    Error::new(Code::Unauthenticated, "the certificate's key was revoked").hint(
        "remove the node with `palisade node rm`, stop its agent, and run `palisade agent join` with a \
         new token; its volumes are kept",
    )
}

impl Core {
    /// Checks that this key belongs to the node and is not revoked.
    pub(super) fn authenticate(&self, view: &View, node: &NodeId, key: &str) -> Result<()> {
        self.context.ports.nodes.get()?.authenticate(view, node, key)?;
        self.check_key(view, key)
    }

    /// Accepts a key that a node got after the backup from which the cluster was restored. A trusted CA must have issued
    /// `leaf`, and the caller must have proven its key.
    pub(super) async fn recover_key(&self, node: &NodeId, leaf: &Leaf) -> Result<()> {
        let build = |tx: &mut Tx| self.context.ports.nodes.get()?.recover_key(tx, node, leaf);
        let mut trial = Tx::new(self.context.store.view());
        build(&mut trial)?;
        if !trial.is_empty() {
            self.check_key(trial.view(), &leaf.key)?;
            self.context.commit(build).await?;
        }
        Ok(())
    }

    /// `PKI-3`
    pub(super) fn check_key(&self, view: &View, key: &str) -> Result<()> {
        let Some(certificates) = self.context.ports.certificates.filled() else { return Ok(()) };
        if certificates.is_revoked(view, key)? { Err(revoked()) } else { Ok(()) }
    }

    /// Like [`Core::check_key`], for several keys and read through the transaction.
    pub(super) fn check_keys_in(&self, tx: &mut Tx, keys: [&str; 2]) -> Result<()> {
        let Some(certificates) = self.context.ports.certificates.filled() else { return Ok(()) };
        for key in keys {
            if certificates.is_revoked_in(tx, key)? {
                return Err(revoked());
            }
        }
        Ok(())
    }
}
