//! Decides when routers hold a workload's requests.
//!
//! # Invariants
//! - `ING-12` When the cluster takes out the last serving instance in order to replace it, the same update of the table
//!   tells routers to hold its requests. With `ING-1`, they know that before the instance stops.

use palisade_contract::{Result, node::Wanted};
use palisade_state::{Tx, View, planted};
use palisade_workloads::{
    routing::{Outlook, RoutedWorkload},
    spec::WorkloadSpec,
};
use serde::{Deserialize, Serialize};

use crate::{
    backends::KIND,
    records::{BACKENDS, BackendRow, scoped},
};

/// How long after its drain a job may take to stop a workload. Then it serves again, because the job may be gone.
const STOP_WITHIN_MS: u64 = 60_000;

/// A job stops a whole workload, and will start it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Interruption {
    /// The workload's version before the stop. The stop and the start each create another.
    version: u64,
    /// The logical time after which the job no longer waits for open requests.
    drain_until_ms: u64,
}

/// How far a workload has been drained for an [`Interruption`].
pub(crate) enum Drain {
    /// The routers' table still has its instances.
    Requested,
    /// The routers have been told.
    Published,
    /// There is nothing to wait for, or no time left.
    Over,
}

/// Begins an interruption, unless it has begun.
pub(crate) fn interrupt(tx: &mut Tx, spec: &WorkloadSpec, version: u64) -> Result<Drain> {
    let key = scoped(&spec.tenant, &spec.name);
    let now_ms = tx.view().clock().now_ms;
    let Some(mut row) = tx.get(&BACKENDS, &key)? else { return Ok(Drain::Over) };

    Ok(match row.interruption.filter(|begun| begun.version == version) {
        Some(begun) if now_ms >= begun.drain_until_ms => Drain::Over,
        Some(_) if row.backend.targets.is_empty() => Drain::Published,
        Some(_) => Drain::Requested,
        None => {
            let drain_until_ms = now_ms.saturating_add(spec.stop_delay_ms());
            row.interruption = Some(Interruption { version, drain_until_ms });
            tx.put(&BACKENDS, &key, &row)?;
            tx.enqueue(KIND, &key)?;
            Drain::Requested
        }
    })
}

pub(crate) fn end_interruption(tx: &mut Tx, spec: &WorkloadSpec) -> Result<()> {
    let key = scoped(&spec.tenant, &spec.name);
    if let Some(mut row) = tx.get(&BACKENDS, &key)?
        && row.interruption.take().is_some()
    {
        tx.put(&BACKENDS, &key, &row)?;
        tx.enqueue(KIND, &key)?;
    }
    Ok(())
}

/// Keeps an interruption in the new row while it lasts. Until the workload is stopped, its instances count as draining.
/// Returns whether they do, which ends with time alone.
pub(crate) fn carry_interruption(
    view: &View,
    before: Option<&BackendRow>,
    workload: &mut RoutedWorkload,
    row: &mut BackendRow,
) -> bool {
    let Some(begun) = before.and_then(|before| before.interruption) else { return false };
    let is_stopped = workload.spec.wanted != Wanted::Up;
    let is_draining = !is_stopped
        && workload.version == begun.version
        && view.clock().now_ms < begun.drain_until_ms.saturating_add(STOP_WITHIN_MS);

    if is_stopped || is_draining {
        row.interruption = Some(begun);
    }
    if is_draining {
        workload.draining.extend(workload.targets.drain(..).map(|target| target.id));
        workload.is_healthy = false;
    }
    is_draining
}

/// Whether routers hold the requests of a workload that has no instance which accepts connections.
///
/// A hold begins only for a workload that was serving, and does not begin again once a failure has ended it.
pub(crate) fn is_held(workload: &RoutedWorkload, before: &BackendRow, row: &BackendRow) -> bool {
    if planted::named("requests-not-held") {
        return false;
    }
    let was_held = before.backend.is_held;
    let was_serving = before.reached.as_ref().is_some_and(|reached| !reached.is_empty());

    match workload.outlook {
        _ if row.interruption.is_some() => was_held || was_serving,
        _ if workload.spec.wanted != Wanted::Up => false,
        Outlook::TakenOut => was_held || was_serving,
        Outlook::Starting => was_held,
        Outlook::Down => false,
    }
}
