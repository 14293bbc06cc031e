//! Has the modules prepare the state of a new epoch.

use std::collections::BTreeMap;

use palisade_client::edge;
use palisade_contract::{Error, Result, rebuild::Rebuild, restored::Trust};
use palisade_raft::offline::Reborn;
use palisade_state::View;

/// The machines that take the place of all of a cluster's nodes.
pub(crate) struct NewMachines {
    pub hostnames: Vec<String>,
    /// See [`Rebuild::rehearsal_users`].
    pub rehearsal_users: Option<BTreeMap<String, String>>,
}

/// See [`palisade_builtin::restored::prepare`].
pub(super) fn prepare(reborn: &mut Reborn, awaits_agents: bool) -> Result<()> {
    let (view, times) = (reborn.view(), (reborn.as_of_ms(), edge::wall_ms()));
    palisade_builtin::restored::prepare(view, times, awaits_agents, &mut |tx| {
        reborn.commit(edge::wall_ms(), tx).map_err(Error::internal)?;
        Ok(reborn.view())
    })
}

/// See [`palisade_builtin::restored::revoke`].
pub(super) fn revoke(reborn: &mut Reborn, backup: &View, trust: Trust<'_>) -> Result<Vec<String>> {
    let views = (backup, reborn.view());
    palisade_builtin::restored::revoke(views, trust, edge::wall_ms(), &mut |tx| {
        reborn.commit(edge::wall_ms(), tx).map_err(Error::internal)?;
        Ok(reborn.view())
    })
}

/// See [`palisade_builtin::restored::rebuild`].
pub(super) fn rebuild(
    reborn: &mut Reborn,
    epoch: u64,
    machines: &NewMachines,
) -> Result<Vec<String>> {
    let mut rebuild = Rebuild::default();
    rebuild.epoch = epoch;
    rebuild.as_of_ms = reborn.as_of_ms();
    rebuild.rehearsal_users.clone_from(&machines.rehearsal_users);

    palisade_builtin::restored::rebuild(reborn.view(), rebuild, &machines.hostnames, &mut |tx| {
        reborn.commit(edge::wall_ms(), tx).map_err(Error::internal)?;
        Ok(reborn.view())
    })
}
