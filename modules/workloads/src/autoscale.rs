//! What the autoscaler, which is in another module, reads and changes of a workload.
//!
//! It changes the count of the newest spec in place. That creates no version, so it neither pushes out the versions that a
//! rollback needs nor invalidates a deploy that waits for approval.

use palisade_contract::{Code, Context, InstanceId, NodeId, Result, WorkloadId};
use palisade_state::{Tx, View};
use serde_json::json;

use crate::{
    cache::Cache,
    lookup::instances_of,
    records::{
        AUTOSCALED, AUTOSCALING, InstanceRow, RECONCILE_KIND, RolloutRow, ScalingRow, WORKLOADS,
        WorkloadRow,
    },
    spec::AutoscaleSpec,
    tenancy, tenant_limits, versions,
};

/// The autoscaler's reconciler. Its keys are pools.
pub const KIND: &str = crate::records::AUTOSCALE_KIND;

/// A workload with `autoscale`.
#[derive(Clone, Debug)]
pub struct Autoscaled {
    /// Its id.
    pub id: WorkloadId,
    /// Its bounds and targets.
    pub rule: AutoscaleSpec,
    /// The desired number of instances.
    pub count: u32,
    /// It is not stopped.
    pub is_up: bool,
    /// The state of a rollout that is not complete: `in progress`, `paused`, `halted` or `waiting for promotion`.
    pub rollout: Option<&'static str>,
    /// The instances that are healthy and on a node.
    pub ready: Vec<Ready>,
    version: u64,
}

/// A healthy instance.
#[derive(Clone, Debug)]
pub struct Ready {
    /// Its id.
    pub id: InstanceId,
    /// Its node.
    pub node: NodeId,
    /// Its CPU request, or 0.
    pub cpu_request_milli: u64,
}

/// What the autoscaler has decided.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// The number of instances.
    pub count: u32,
    /// The measurements that led to it. It is recorded only in events, and with a change of the count.
    pub reason: String,
    /// What the autoscaler is doing. Each change of it is a write, so it has no measurements.
    pub message: String,
    /// The load needs more instances than are allowed.
    pub is_limited: bool,
}

/// The pools that have autoscaled workloads.
///
/// # Errors
/// A record cannot be read.
pub fn pools(view: &View) -> Result<Vec<String>> {
    let specs = WORKLOADS.all(view)?.into_iter().map(|(_, row)| row.value.spec);
    let pools = specs.filter(|spec| spec.autoscale.is_some()).map(|spec| spec.pool);
    Ok(Vec::from_iter(pools.collect::<std::collections::BTreeSet<_>>()))
}

/// The autoscaled workloads of a pool.
///
/// # Errors
/// A record cannot be read.
pub fn of_pool(cx: &Context, view: &View, pool: &str) -> Result<Vec<Autoscaled>> {
    let ready = |row: &InstanceRow| {
        let place = row.place.as_ref().filter(|_| row.is_ready())?;
        let cpu_request_milli = place.limits.cpu_request_milli;
        Some(Ready { id: row.id.clone(), node: place.node.clone(), cpu_request_milli })
    };

    let mut all = Vec::new();
    for (_, row) in WORKLOADS.by_index(view, AUTOSCALED, pool)? {
        let row = row.value;
        if row.removing {
            continue;
        }
        let Some(rule) = row.spec.autoscale.clone() else { continue };
        let rollout = versions::rollout(view, &row)?.and_then(|rollout| match rollout {
            RolloutRow { complete: true, .. } => None,
            RolloutRow { halt: Some(_), .. } => Some("halted"),
            RolloutRow { paused: true, .. } => Some("paused"),
            RolloutRow { promoted: false, .. } => Some("waiting for promotion"),
            _ => Some("in progress"),
        });
        all.push(Autoscaled {
            ready: Cache::of(cx).of_workload(view, &row.id)?.values().filter_map(ready).collect(),
            count: row.spec.count,
            is_up: row.is_up(),
            version: row.version,
            id: row.id,
            rule,
            rollout,
        });
    }
    Ok(all)
}

/// Carries out a decision as far as the tenant's quotas allow, and returns the workload's count. It writes nothing if
/// nothing has changed, or if a user has changed the workload since it was read.
///
/// # Errors
/// A record cannot be read or written.
pub fn apply(cx: &Context, tx: &mut Tx, seen: &Autoscaled, decision: &Decision) -> Result<u32> {
    let (key, from) = (seen.id.key(), seen.count);
    let is_same =
        |row: &WorkloadRow| (row.version, row.spec.count) == (seen.version, from) && !row.removing;
    let Some(mut row) = tx.get(&WORKLOADS, &key)?.filter(is_same) else { return Ok(from) };

    let before = tx.get(&AUTOSCALING, &key)?.unwrap_or_default();
    let message = decision.message.clone();
    let limited = decision.is_limited;
    let mut after = ScalingRow { message, limited, ..before.clone() };
    let mut to = from;
    if decision.count != from {
        let rows = instances_of(tx.view(), &row.id)?;
        let refusal;
        (to, refusal) = allowed(cx, tx.view(), (&row, &rows), decision.count)?;
        if let Some(refusal) = refusal {
            after.message = format!("cannot add instances: {refusal}");
            after.limited = true;
        }
        if to != from {
            row.spec.count = to;
            tenancy::ask(cx, tx, &row, &rows)?;
            tx.put(&WORKLOADS, &key, &row)?;
            tx.enqueue(RECONCILE_KIND, &key)?;
            after.last_change = format!("scaled from {from} to {to}: {}", decision.reason);
            after.changed_at_ms = tx.view().clock().wall_ms;
        }
    }

    let mut publish = |kind: &str, message: &str| {
        let data = json!({
            "workload": row.id, "name": row.spec.name, "from": from, "count": to, "message": message,
        });
        tx.publish(kind, &row.spec.tenant, row.subject(), &data);
    };
    if to != from {
        publish("workload.autoscaled", &after.last_change);
    }
    if after.limited && !before.limited {
        publish("workload.autoscale.limited", &format!("{}; {}", after.message, decision.reason));
    }
    if after != before {
        tx.put(&AUTOSCALING, &key, &after)?;
    }
    Ok(to)
}

/// The count nearest to `wanted` that the tenant may have, and why it may have no more.
fn allowed(
    cx: &Context,
    view: &View,
    (row, rows): (&WorkloadRow, &[InstanceRow]),
    wanted: u32,
) -> Result<(u32, Option<String>)> {
    let refusal = |count: u32| {
        let mut row = row.clone();
        row.spec.count = count;
        let asked = tenancy::ask(cx, &mut Tx::new(view.clone()), &row, rows);
        match asked.and_then(|()| tenant_limits::admit_volumes(view, &row.spec)) {
            Ok(()) => Ok(None),
            Err(error) if error.code == Code::QuotaExceeded => Ok(Some(error.detail)),
            Err(error) => Err(error),
        }
    };
    if wanted < row.spec.count {
        return Ok((wanted, None));
    }

    let mut most = row.spec.count;
    let mut refused = wanted + 1;
    let mut why = None;
    while most + 1 < refused {
        let count = most.midpoint(refused);
        match refusal(count)? {
            None => most = count,
            Some(detail) => (refused, why) = (count, Some(detail)),
        }
    }
    Ok((most, why))
}
