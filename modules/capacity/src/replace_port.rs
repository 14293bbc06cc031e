//! Gives an allocation another automatic port when a program that we do not manage uses its own.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{InstanceId, Result};
use palisade_state::Tx;

use crate::{
    Engine,
    ledger::{DEMANDS, DemandState, Ledger, on_node},
};

/// See [`palisade_contract::ports::Capacity::replace_port`].
pub(crate) fn replace(
    engine: &Engine,
    tx: &mut Tx,
    id: &InstanceId,
    taken: u16,
) -> Result<Option<BTreeMap<String, u16>>> {
    let Some(mut row) = tx.get(&DEMANDS, &id.key())? else { return Ok(None) };
    let DemandState::Placed { node, ports, .. } = &mut row.state else { return Ok(None) };
    let mut automatic = row.demand.ports.iter().filter(|request| request.fixed.is_none());
    let request = automatic.find(|request| ports.get(&request.name) == Some(&taken));
    let (Some(request), Some(found)) = (request, engine.nodes.find(tx.view(), node.as_str())?)
    else {
        return Ok(None);
    };
    let mut ledger = Ledger::read(tx, node.as_str())?;
    // Those of this transaction's own earlier calls are behind `port_next`.
    let mut given = BTreeSet::new();
    for other in on_node(tx.view(), node.as_str())? {
        if let DemandState::Placed { ports, .. } = other.state {
            given.extend(ports.into_values());
        }
    }
    given.extend(engine.reserved_on(tx.view(), &found)?.ports.keys().copied());
    let (first, last) = (found.facts.port_first, found.facts.port_last);
    let from = if (first..=last).contains(&ledger.port_next) { ledger.port_next } else { first };
    let Some(free) =
        (from..=last).chain(first..from).find(|port| *port > 0 && !given.contains(port))
    else {
        return Ok(None);
    };
    ports.insert(request.name.clone(), free);
    let ports = ports.clone();
    ledger.port_next = free.checked_add(1).unwrap_or(0);
    let node = node.clone();
    ledger.write(tx, node.as_str())?;
    tx.put(&DEMANDS, &id.key(), &row)?;
    Ok(Some(ports))
}
