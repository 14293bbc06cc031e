//! The join tokens that can still admit a machine, for the iam module, which suspends and keeps them.

use palisade_contract::{Result, suspension::Suspension};
use palisade_state::Tx;

use crate::{records::JOIN_TOKENS, token::is_used_up};

/// A join token that is not revoked, expired or used up.
#[derive(Clone, Debug)]
pub struct OpenJoinToken {
    /// Its ID.
    pub id: String,
    /// The tenant of its nodes. Empty for the cluster.
    pub tenant: String,
    /// The caller that has adopted it, or else its creator.
    pub owner: String,
    /// Set while it is suspended.
    pub suspended: Option<Suspension>,
}

impl OpenJoinToken {
    /// All of them.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn all(tx: &mut Tx) -> Result<Vec<Self>> {
        let now_ms = tx.view().clock().now_ms;
        let mut all = Vec::new();
        for (id, row) in tx.scan(&JOIN_TOKENS, &[])? {
            if row.revoked.is_none() && now_ms < row.expires_ms && !is_used_up(&row) {
                let owner = row.adopted_by.unwrap_or(row.created_by);
                all.push(Self { id, tenant: row.tenant, owner, suspended: row.suspended });
            }
        }
        Ok(all)
    }

    /// Stores its owner and its suspension.
    ///
    /// # Errors
    /// The record cannot be read or written.
    pub fn store(&self, tx: &mut Tx) -> Result<()> {
        let Some(mut row) = tx.get(&JOIN_TOKENS, &self.id)? else { return Ok(()) };
        row.adopted_by = (self.owner != row.created_by).then(|| self.owner.clone());
        row.suspended.clone_from(&self.suspended);
        Ok(tx.put(&JOIN_TOKENS, &self.id, &row)?)
    }
}
