//! Stores the places that are kept for successors. [The planner](crate::plan::places) decides about them, unless a deploy
//! is taking them from one workload to another.
//!
//! # Invariants
//! - `HEIR-4` An allocation that outlives its instance has a row in `workload_places`, and is released with that row.

use palisade_capacity::{kept, service::Rules};
use palisade_contract::{Context, InstanceId, Result, WorkloadId, ports::Demand};
use palisade_jobs::Jobs;
use palisade_state::{Tx, View, planted};

use crate::{
    lookup::{by_name, instances_of},
    plan::BATCH_MAX,
    records::{
        BY_DEPLOY, INSTANCES, InstanceRow, KeptPlace, PLACES, Places, RECONCILE_KIND, TIMER_KIND,
        Transfer, WORKLOADS,
    },
    spec::WorkloadSpec,
};

/// How soon to check again whether a deploy has ended.
const DEPLOY_POLL_MS: u64 = 2000;

fn key(workload: &WorkloadId, allocation: &InstanceId) -> String {
    format!("{workload}/{allocation}")
}

fn allocation_in(key: &str) -> Option<InstanceId> {
    InstanceId::parse(key.split_once('/')?.1)
}

/// The places of a workload.
pub(crate) fn of(view: &View, workload: &WorkloadId) -> Result<Places> {
    let rows = PLACES.with_prefix(view, format!("{workload}/").as_bytes())?.into_iter();
    Ok(rows.filter_map(|(key, row)| Some((allocation_in(&key)?, row.value))).collect())
}

/// Whether the allocation of an instance that has ended stays for a successor. It then frees the ports that none needs.
pub(crate) fn outlives(tx: &mut Tx, row: &InstanceRow) -> Result<bool> {
    if tx.get(&PLACES, &key(&row.workload, &row.id))?.is_none() {
        return Ok(false);
    }

    let workload = WORKLOADS.get(tx.view(), &row.workload.key())?;
    let ports = workload.iter().flat_map(|workload| &workload.value.spec.ports);
    kept::free_ports(tx, &row.id, &Vec::from_iter(ports.filter_map(|port| port.port)))?;
    Ok(true)
}

/// Writes what has changed, and releases the places that are gone. Call it before the instances are written.
pub(crate) fn write(
    cx: &Context,
    tx: &mut Tx,
    workload: &WorkloadId,
    (before, after): (&Places, &Places),
) -> Result<()> {
    for id in before.keys().filter(|id| !after.contains_key(*id)) {
        tx.delete(&PLACES, &key(workload, id))?;
        // An instance that is still stopping releases its allocation when it has ended.
        if tx.get(&INSTANCES, &id.key())?.is_none_or(|row| row.has_finished()) {
            cx.ports.capacity.get()?.release(tx, id)?;
        }
    }
    for (id, place) in after.iter().filter(|(id, place)| before.get(*id) != Some(place)) {
        tx.put(&PLACES, &key(workload, id), place)?;
    }
    Ok(())
}

/// Lets a request that is only tried use the vacant places of a workload, as its next instance could.
pub(crate) fn lend(view: &View, workload: &WorkloadId, demand: &mut Demand) -> Result<()> {
    let ids = of(view, workload)?.into_keys().map(|id| id.key());
    let mut rules = Rules::of(demand)?;
    rules.inherits.extend(ids.filter(|id| view.row(INSTANCES.name(), id.as_bytes()).is_none()));
    rules.attach(demand);
    Ok(())
}

/// Keeps the places of a workload that a deploy removes, until [`take_places`] names `label` or the job ends.
///
/// # Errors
/// A record cannot be read or written.
pub fn keep_places(tx: &mut Tx, workload: &WorkloadId, job: &str, label: &str) -> Result<()> {
    let view = tx.view().clone();
    if planted::named("place-released") {
        return Ok(());
    }

    let mut places = of(&view, workload)?;
    for row in instances_of(&view, workload)? {
        if let Some(held) = row.place.as_ref().filter(|_| row.is_counted() && !row.has_finished()) {
            places.insert(row.id.clone(), KeptPlace::new(row.id.clone(), held.node_name.clone()));
        }
    }

    let transfer = Some(Transfer { job: job.to_owned(), label: label.to_owned() });
    for (id, place) in places.into_iter().take(BATCH_MAX) {
        let place = KeptPlace::new(place.left_by, place.node);
        tx.put(&PLACES, &key(workload, &id), &KeptPlace { transfer: transfer.clone(), ..place })?;
    }
    Ok(())
}

/// Gives the places that a job keeps under `label` to the workload of this spec. The one that left them must be gone.
///
/// # Errors
/// A record cannot be read or written.
pub fn take_places(tx: &mut Tx, spec: &WorkloadSpec, job: &str, label: &str) -> Result<()> {
    let Some(heir) = by_name(tx, &spec.tenant, &spec.name)? else { return Ok(()) };
    for (old_key, place) in tx.by_index(&PLACES, BY_DEPLOY, &format!("{job}/{label}"))? {
        let Some(id) = allocation_in(&old_key) else { continue };
        // Only the workload that has an instance keeps its allocation from being released.
        if tx.get(&INSTANCES, &id.key())?.is_none() {
            tx.delete(&PLACES, &old_key)?;
            tx.put(&PLACES, &key(&heir.value.id, &id), &KeptPlace { transfer: None, ..place })?;
            tx.enqueue(RECONCILE_KIND, heir.value.id.as_str())?;
        }
    }
    Ok(())
}

/// Releases the places of a workload, which may be gone, whose deploy has ended. Returns those that no deploy keeps.
pub(crate) fn end_transfers(cx: &Context, tx: &mut Tx, workload: &WorkloadId) -> Result<Places> {
    let (mut own, mut over) = (Places::new(), Places::new());
    for (id, place) in of(tx.view(), workload)? {
        match &place.transfer {
            None => _ = own.insert(id, place),
            Some(Transfer { job, .. }) if cx.service::<Jobs>()?.is_open(tx.view(), job)? => {
                tx.enqueue_after(TIMER_KIND, workload.as_str(), DEPLOY_POLL_MS)?;
            }
            Some(_) => _ = over.insert(id, place),
        }
    }
    write(cx, tx, workload, (&over, &Places::new()))?;
    Ok(own)
}
