//! Predicts what the loss of a node does to its instances. The planner decides when it happens.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use palisade_capacity::service::Pools;
use palisade_contract::{
    Context, NodeId, Result,
    node::Node,
    ports::Misfit,
    risks::{DataLoss, DataProtection, InstanceLoss, InstanceOutlook, full_name},
    standby::StandbyStatus,
};
use palisade_instances::volumes;
use palisade_node_config::volume_names::image_path;
use palisade_state::View;

use crate::{
    failover::standby_status,
    lookup::instances_of,
    records::{BY_NODE, INSTANCES, InstanceRow, WORKLOADS},
    spec::WorkloadSpec,
    versions,
};

/// Predicts the loss of one node after another, in the same view.
#[derive(Default)]
pub struct Forecast {
    /// By workload id, how many instances are healthy on all nodes.
    healthy: BTreeMap<String, usize>,
}

impl Forecast {
    /// The instances that stop with a node, by name. Their replacements compete for the other nodes.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn instances(
        &mut self,
        cx: &Context,
        view: &View,
        node: &Node,
    ) -> Result<Vec<InstanceLoss>> {
        let found = INSTANCES.by_index(view, BY_NODE, node.id.as_str())?;
        let mut rows: Vec<InstanceRow> = found.into_iter().map(|(_, row)| row.value).collect();
        rows.sort_by(|a, b| (&a.tenant, &a.name).cmp(&(&b.tenant, &b.name)));

        let mut staying = BTreeSet::from_iter(rows.iter().map(|row| row.id.clone()));
        let mut stopping = Vec::new();
        for row in rows.iter().filter(|row| row.is_live() && !row.has_finished()) {
            let Some(workload) = WORKLOADS.get(view, &row.workload.key())? else { continue };
            if row.ops.stopped || !workload.value.is_up() {
                continue;
            }
            let obstacle = obstacle(view, row, &workload.value.spec)?;
            if obstacle.is_none() {
                staying.remove(&row.id);
            }
            stopping.push((row, obstacle));
        }

        let mut destinations = cx.service::<dyn Pools>()?.destinations(cx, view, node, &staying)?;
        let mut losses = Vec::new();
        for (row, obstacle) in stopping {
            let here =
                rows.iter().filter(|other| other.workload == row.workload && other.is_serving());
            let mut loss = InstanceLoss::default();
            loss.name = full_name(&row.tenant, &row.name);
            loss.healthy_elsewhere = self.healthy(view, row)?.saturating_sub(here.count());
            loss.outlook = obstacle.unwrap_or(InstanceOutlook::NoCapacity);
            match destinations.remove(&row.id) {
                Some(Ok(to)) => {
                    loss.outlook = InstanceOutlook::Replaced;
                    loss.to = Some(to);
                }
                Some(Err(misfits)) => loss.misfits = misfits.iter().map(describe).collect(),
                None => {}
            }
            if let Some(standby) = common_standby(cx, view, row)? {
                loss.outlook = if standby.ready {
                    InstanceOutlook::Replaced
                } else {
                    InstanceOutlook::WaitsForPromotion
                };
                loss.to = Some(standby.node_name);
            }
            losses.push(loss);
        }
        Ok(losses)
    }

    fn healthy(&mut self, view: &View, member: &InstanceRow) -> Result<usize> {
        match self.healthy.entry(member.workload.key()) {
            Entry::Occupied(known) => Ok(*known.get()),
            Entry::Vacant(unknown) => {
                let rows = instances_of(view, &member.workload)?;
                Ok(*unknown.insert(rows.iter().filter(|row| row.is_serving()).count()))
            }
        }
    }
}

/// The standby that has a whole copy of all of an instance's volumes. It holds the capacity for the instance.
fn common_standby(cx: &Context, view: &View, row: &InstanceRow) -> Result<Option<StandbyStatus>> {
    let mut common: Option<StandbyStatus> = None;
    for volume in volumes::of(view, row)? {
        let Some(standby) = standby_status(cx, view, &volume)? else { return Ok(None) };
        if standby.lag_ms.is_none()
            || common.is_some_and(|other| other.node_name != standby.node_name)
        {
            return Ok(None);
        }
        common = Some(standby);
    }
    Ok(common)
}

fn describe(misfit: &Misfit) -> String {
    match misfit.node.as_str() {
        "*" => misfit.reason.clone(),
        node => format!("{node}: {}", misfit.reason),
    }
}

/// Why an instance gets no replacement, whatever capacity there is.
fn obstacle(
    view: &View,
    row: &InstanceRow,
    spec: &WorkloadSpec,
) -> Result<Option<InstanceOutlook>> {
    let version = versions::get(view, &row.workload, row.version)?;
    let own = version.as_ref().map_or(spec, |version| &version.spec);
    if row.named_volumes().next().is_some() || row.awaited_files(own, spec).is_some() {
        return Ok(Some(InstanceOutlook::WaitsForData));
    }
    let may_still_write = spec.awaits_remote_writer(own);
    if may_still_write || spec.is_per_node() || spec.replace_after_ms() == Some(u64::MAX) {
        return Ok(Some(InstanceOutlook::NotReplaced));
    }
    Ok(None)
}

/// By node, the data that instances keep outside volumes.
///
/// # Errors
/// A record cannot be read.
pub fn data_outside_volumes(view: &View) -> Result<BTreeMap<NodeId, Vec<DataLoss>>> {
    let mut by_node: BTreeMap<NodeId, Vec<DataLoss>> = BTreeMap::new();
    for (_, workload) in WORKLOADS.all(view)? {
        let spec = &workload.value.spec;
        let has_host_path = spec.task.written_host_path().is_some();
        if !has_host_path && !spec.task.container.keeps_image_volumes() {
            continue;
        }

        let is_opted_out = spec
            .backup
            .as_ref()
            .is_some_and(|backup| !backup.is_enabled() || !backup.volumes.is_empty());
        for row in instances_of(view, &workload.value.id)? {
            if !row.is_live() {
                continue;
            }
            let Some(node) = row.node() else { continue };
            let place = if row.keeps_loose_image_data(spec) {
                DataProtection::ImageVolume
            } else if has_host_path {
                DataProtection::HostPath
            } else {
                continue;
            };

            let mut data = DataLoss::default();
            data.name = full_name(&row.tenant, &row.name);
            data.protection = if is_opted_out { DataProtection::OptedOut } else { place };
            by_node.entry(node.clone()).or_default().push(data);
        }
    }
    Ok(by_node)
}

/// Each instance whose `VOLUME` data is in no backup because its spec lists `backup.volumes`, with the paths if known.
///
/// That list cannot name a `VOLUME`, so its author may not know that there is one.
///
/// # Errors
/// A record cannot be read.
pub fn unlisted_image_data(view: &View) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for (_, workload) in WORKLOADS.all(view)? {
        let spec = &workload.value.spec;
        if spec.backup.as_ref().is_none_or(|own| !own.is_enabled() || own.volumes.is_empty()) {
            continue;
        }

        for row in instances_of(view, &workload.value.id)? {
            if !row.is_live() || !row.keeps_image_data(spec) {
                continue;
            }
            let mut paths = Vec::from_iter(row.volumes.keys().filter_map(|name| image_path(name)));
            paths.extend(row.loose_image_paths().into_iter().map(str::to_owned));

            let name = full_name(&row.tenant, &row.name);
            names.push(if paths.is_empty() {
                name
            } else {
                format!("{name} ({})", paths.join(" "))
            });
        }
    }
    names.sort();
    Ok(names)
}
