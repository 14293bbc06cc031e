//! Has the modules prepare the state of a new epoch.

use palisade_client::edge;
use palisade_contract::{Error, Result, restored::Trust};
use palisade_raft::offline::Reborn;
use palisade_state::View;

/// See [`palisade_modules::restored::prepare`].
pub(super) fn prepare(reborn: &mut Reborn, awaits_agents: bool) -> Result<()> {
    let (view, times) = (reborn.view(), (reborn.as_of_ms(), edge::wall_ms()));
    palisade_modules::restored::prepare(view, times, awaits_agents, &mut |tx| {
        reborn.commit(edge::wall_ms(), tx).map_err(Error::internal)?;
        Ok(reborn.view())
    })
}

/// See [`palisade_modules::restored::revoke`].
pub(super) fn revoke(reborn: &mut Reborn, backup: &View, trust: Trust<'_>) -> Result<Vec<String>> {
    let views = (backup, reborn.view());
    palisade_modules::restored::revoke(views, trust, edge::wall_ms(), &mut |tx| {
        reborn.commit(edge::wall_ms(), tx).map_err(Error::internal)?;
        Ok(reborn.view())
    })
}
