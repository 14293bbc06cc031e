//! Functions of earlier releases, from before a volume could have a pool without a standby.

use palisade_contract::{Result, ports::Demand};
use palisade_state::Tx;

use crate::{
    upkeep::{Failover, Storage},
    volumes::{VolumeRow, choose_storage, require_storage},
};

impl VolumeRow {
    /// Whether its directory is of the wrong kind for this setting.
    #[deprecated(note = "use `is_kept_as`")]
    #[must_use]
    pub fn needs_conversion(&self, wanted: Option<Failover>) -> bool {
        self.upkeep.failover.is_some() != wanted.is_some()
    }
}

/// Makes those of a new instance's volumes fail over that have no directory yet, and narrows its request to match.
///
/// # Errors
/// A record cannot be read or written.
#[deprecated(note = "use `choose_storage`")]
pub fn enable_failover<'a>(
    tx: &mut Tx,
    ids: impl Iterator<Item = &'a String>,
    failover: Failover,
    demand: &mut Demand,
) -> Result<()> {
    choose_storage(tx, ids, Storage::Paired(failover), demand)
}

/// Narrows a request to the nodes that can hold a volume which fails over.
#[deprecated(note = "use `require_storage`")]
pub fn require_failover(demand: &mut Demand) {
    require_storage(demand, Storage::Paired(Failover::default()));
}
