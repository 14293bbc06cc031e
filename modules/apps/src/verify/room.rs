//! Decides whether the nodes with an app's volumes have memory and disk to spare for a test.

use std::collections::BTreeSet;

use palisade_contract::{Context, Result, access::UsageSource};
use palisade_state::{Tx, View};
use palisade_workloads::apps;

use crate::{admit::own_workload, records::AppRow};

/// A test starts if it leaves so much of a node's memory and disk free.
const START_PERCENT: u64 = 15;
/// It ends once less is free.
const END_PERCENT: u64 = 7;
/// A larger disk needs no larger reserve.
const DISK_BYTES_MAX: u64 = 100 << 30;

/// Says what is short. `copy_bytes` is the size of a test that has yet to start, which needs as much memory as the app.
pub(super) async fn shortage(
    cx: &Context,
    view: &View,
    app: &AppRow,
    copy_bytes: Option<u64>,
) -> Result<Option<String>> {
    let volumes = app.data_volumes(view)?;
    let ids = BTreeSet::from_iter(volumes.into_iter().filter_map(|volume| volume.node));
    let (copied, percent) = match copy_bytes {
        Some(_) => (instance_ids(cx, view, app)?, START_PERCENT),
        None => (Vec::new(), END_PERCENT),
    };

    let nodes = cx.ports.nodes.get()?;
    for (id, report) in
        cx.service::<dyn UsageSource>()?.usage(view.clone(), Vec::from_iter(ids)).await
    {
        let Some(node) = nodes.find(view, id.as_str())? else { continue };
        let (name, total) = (&node.name, node.facts.memory_bytes);
        let report = match report {
            Ok(report) => report,
            Err(why) => {
                return Ok(Some(format!("node {name} has not reported its free memory: {why}")));
            }
        };

        let needed: u64 =
            copied.iter().filter_map(|id| report.instances.get(id)?.memory_bytes).sum();
        if total.saturating_sub(report.node.memory_bytes.unwrap_or(total))
            < needed + total / 100 * percent
        {
            return Ok(Some(format!("node {name} has too little free memory")));
        }
        for disk in nodes.file_systems(view, &id)? {
            if disk.low
                || disk.free_bytes
                    < copy_bytes.unwrap_or(0) + disk.size_bytes.min(DISK_BYTES_MAX) / 100 * percent
            {
                return Ok(Some(format!("node {name} has too little free space in {}", disk.path)));
            }
        }
    }
    Ok(None)
}

fn instance_ids(cx: &Context, view: &View, app: &AppRow) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for member in &app.members {
        if let Some(workload) =
            own_workload(&mut Tx::new(view.clone()), &app.tenant, &app.name, &member.name)?
        {
            ids.extend(
                apps::instances(cx, view, &workload.id, usize::MAX)?
                    .iter()
                    .map(|instance| instance.id.key()),
            );
        }
    }
    Ok(ids)
}
