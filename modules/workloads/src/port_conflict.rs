//! An instance whose automatic port is used by another program gets another port.

use palisade_contract::{
    Context, Result,
    node::{InstancePhase, InstanceStatus},
};
use palisade_state::Tx;

use crate::records::{INSTANCES, InstanceRow, Seen};

/// After so many ports in a row, the conflict is reported as a failure.
const CHANGES_MAX: u32 = 32;

/// The port that an agent could not use. Agents of every release name it first in their message.
fn taken_port(status: &InstanceStatus) -> Option<u16> {
    let words = status.message.split("port ").skip(1).filter(|_| status.code == "PORT_IN_USE");
    words
        .filter_map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next())
        .find_map(|number| number.parse().ok())
}

/// Handles a report of a port conflict. Returns false if the report is to be recorded as it is.
pub(crate) fn resolve(
    cx: &Context,
    tx: &mut Tx,
    row: &InstanceRow,
    status: &InstanceStatus,
) -> Result<bool> {
    let (Some(taken), Some(place)) = (taken_port(status), &row.place) else { return Ok(false) };
    if !place.ports.values().any(|port| *port == taken) {
        // The agent has not seen the new port yet.
        return Ok(row.port_changes.is_some());
    }
    let changes = row.port_changes.unwrap_or(0);
    if changes >= CHANGES_MAX {
        return Ok(false);
    }
    let Some(ports) = cx.ports.capacity.get()?.replace_port(tx, &row.id, taken)? else {
        return Ok(false);
    };
    let mut row = row.clone();
    row.place = row.place.map(|place| crate::records::Place { ports, ..place });
    row.generation += 1;
    row.port_changes = Some(changes + 1);
    let message = format!("port {taken} is used by another program; trying another port");
    row.seen =
        Seen { phase: InstancePhase::Pending, pid: 0, message, code: String::new(), ..row.seen };
    crate::invalidate_all(tx, std::slice::from_ref(&row))?;
    tx.enqueue(crate::RECONCILE_KIND, row.workload.as_str())?;
    tx.put(&INSTANCES, &row.id.key(), &row)?;
    Ok(true)
}
