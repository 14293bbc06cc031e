//! Has the modules prepare the state of a new epoch.

use palisade_client::edge;
use palisade_contract::{Error, Result};
use palisade_raft::offline::Reborn;

/// See [`palisade_modules::restored::prepare`].
pub(super) fn prepare(reborn: &mut Reborn, awaits_agents: bool) -> Result<()> {
    let (view, times) = (reborn.view(), (reborn.as_of_ms(), edge::wall_ms()));
    palisade_modules::restored::prepare(view, times, awaits_agents, &mut |tx| {
        reborn.commit(edge::wall_ms(), tx).map_err(Error::internal)?;
        Ok(reborn.view())
    })
}
