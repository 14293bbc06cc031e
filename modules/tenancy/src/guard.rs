//! Lets another module keep a tenant from being deleted without force.

use palisade_contract::Result;
use palisade_state::Tx;

/// A service of the module that rents machines.
pub trait RemovalGuard: Send + Sync {
    /// What deleting the tenant would destroy, such as `2 machines`.
    ///
    /// # Errors
    /// A record cannot be read.
    fn at_stake(&self, tx: &mut Tx, tenant: &str) -> Result<Option<String>>;
}
