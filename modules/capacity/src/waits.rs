//! Why requests are pending. Equal requests share one row, so a changed reason costs one write however many wait.

use palisade_contract::{
    Result,
    ports::{Demand, Misfit},
};
use palisade_state::{Table, Versioned, View};
use serde::{Deserialize, Serialize};

use crate::{ledger::DemandRow, request};

/// Equal requests that fit on no node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Wait {
    /// The first of them.
    pub demand: Demand,
    pub count: u64,
    /// Wall-clock milliseconds since which the oldest has been pending.
    pub since_ms: u64,
    /// The revision at which the newest was made. The placer has not tried later ones yet.
    pub newest_rev: u64,
    pub lacks_capacity: bool,
    pub misfits: Vec<Misfit>,
}

/// By [`request::queue_key`].
pub(crate) const WAITS: Table<String, Wait> = Table::new("capacity_waits", &[]);

/// Why a pending request is not placed; `None` if the placer has not tried it.
pub(crate) fn reasons(view: &View, row: &Versioned<DemandRow>) -> Result<Option<Vec<Misfit>>> {
    if view.count(WAITS.name()) == 0 {
        return Ok(None);
    }
    let wait = WAITS.get(view, &request::queue_key(&row.value.demand)?)?.map(|wait| wait.value);
    Ok(wait.filter(|wait| row.stamp.created_rev <= wait.newest_rev).map(|wait| wait.misfits))
}
