//! Answers the planner's questions from a view of the state. Each node, version and job is read once.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    rc::Rc,
    sync::Arc,
};

use palisade_capacity::{
    service::Pools,
    succession::{self, Successor, Unplaced},
};
use palisade_contract::{
    Code, Context, InstanceId, NodeId, Result, WorkloadId,
    node::Node,
    ports::{Allocation, Demand, Misfit},
    tenants::{Amounts, Charging},
};
use palisade_instances::{
    NodeSpecs, Place, State, gate,
    upkeep::VolumeJobs,
    volumes::{self, VolumeRow},
};
use palisade_inventory::NodeQuestions;
use palisade_jobs::Jobs;
use palisade_state::{Tx, View};

use crate::{
    adoption::Adoption,
    cache::Cache,
    outage,
    plan::{Cluster, JobEnd, realloc::Reallocations, slots::Slots},
    records::{InstanceRow, Rows, WorkloadRow},
    relocation::Group,
    routing::{self, Reachability, Routing},
    spec::WorkloadSpec,
    versions,
};

type Memo<K, V> = RefCell<BTreeMap<K, V>>;

/// Why an instance with these volumes fits nowhere. If their node was removed, it names the commands that choose.
fn explain_by_volumes(
    cluster: &dyn Cluster,
    held: &[VolumeRow],
    misfits: Vec<Misfit>,
) -> Result<Vec<Misfit>> {
    let mut stranded = Vec::new();
    for volume in held.iter().filter(|volume| volume.node.is_some()) {
        // Placement goes by name, so a machine that has joined again has the volume.
        if cluster.node(&volume.node_name)?.is_none_or(|node| !node.may_hold_data()) {
            stranded.push(volume.clone());
        }
    }

    let Some(first) = stranded.first() else { return Ok(volumes::explain(held, misfits)) };
    let reason = format!(
        "holds volume {}, but was removed; {}",
        first.name,
        gate::choices_when_stranded(&stranded)
    );
    Ok(vec![Misfit { node: first.node_name.clone(), reason }])
}

fn remembered<K: Ord, V: Clone>(
    memo: &Memo<K, V>,
    key: K,
    read: impl FnOnce() -> Result<V>,
) -> Result<V> {
    Ok(match memo.borrow_mut().entry(key) {
        Entry::Occupied(known) => known.get().clone(),
        Entry::Vacant(unknown) => unknown.insert(read()?).clone(),
    })
}

pub(crate) struct Snapshot<'a> {
    pub cx: &'a Context,
    pub view: View,
    cache: Arc<Cache>,
    specs: NodeSpecs,
    nodes: Memo<String, Option<Rc<Node>>>,
    versions: Memo<(WorkloadId, u64), Option<Rc<WorkloadSpec>>>,
    jobs: Memo<String, Option<JobEnd>>,
    reached: Memo<WorkloadId, Option<Rc<Reachability>>>,
    /// By the newest version and that of the instance.
    delays: Memo<(WorkloadId, u64, u64), u64>,
    /// By pool and second of disconnection.
    outages: Memo<(String, Option<u64>), bool>,
}

impl<'a> Snapshot<'a> {
    pub fn new(cx: &'a Context, view: &View) -> Self {
        let (cache, specs) = (Cache::of(cx), NodeSpecs::new(view));
        let (nodes, versions, jobs, reached, delays, outages) = Default::default();
        Self {
            cx,
            view: view.clone(),
            cache,
            specs,
            nodes,
            versions,
            jobs,
            reached,
            delays,
            outages,
        }
    }

    /// The workload with its number of nodes filled in, if it has `mode: perNode`.
    pub fn sized<'r>(
        &self,
        workload: &WorkloadRow,
        rows: impl IntoIterator<Item = &'r InstanceRow>,
    ) -> Result<WorkloadRow> {
        self.fill_size(workload.clone(), rows)
    }

    /// As [`Self::sized`], without a copy of the spec.
    pub fn fill_size<'r>(
        &self,
        workload: WorkloadRow,
        rows: impl IntoIterator<Item = &'r InstanceRow>,
    ) -> Result<WorkloadRow> {
        let nodes = Slots::of(self, &workload.spec)?.map(|slots| slots.count(rows));
        Ok(WorkloadRow { nodes, ..workload })
    }
}

impl Cluster for Snapshot<'_> {
    fn new_id(&self) -> InstanceId {
        InstanceId::mint(&*self.cx.rt)
    }

    fn node(&self, id_or_name: &str) -> Result<Option<Rc<Node>>> {
        let read = || Ok(self.cx.ports.nodes.get()?.find(&self.view, id_or_name)?.map(Rc::new));
        remembered(&self.nodes, id_or_name.to_owned(), read)
    }

    fn nodes(&self) -> Result<Arc<Vec<Node>>> {
        self.cache.nodes(self.cx, &self.view)
    }

    fn is_stuck(&self, node: &Node) -> Result<bool> {
        Ok(node.needs_recovery()
            && self.cx.ports.nodes.get()?.problem(&self.view, &node.id)?.is_some())
    }

    fn grace_ends_at(&self, node: &Node) -> Result<Option<u64>> {
        self.cx.ports.nodes.get()?.grace_ends_at(&self.view, &node.id)
    }

    fn engine_down_since(&self, node: &NodeId) -> Result<Option<u64>> {
        self.cx.ports.nodes.get()?.engine_down_since(&self.view, node)
    }

    fn is_in_outage(&self, node: &Node) -> Result<bool> {
        let key = (node.pool.clone(), node.away_since_ms().map(|ms| ms / 1000));
        let read = || outage::includes(self.cx, &self.view, node);
        Ok(node.schedulable && remembered(&self.outages, key, read)?)
    }

    fn is_sent(&self, row: &InstanceRow) -> Result<bool> {
        self.specs.holds(row)
    }

    fn was_never_sent(&self, row: &InstanceRow) -> Result<Option<bool>> {
        self.specs.was_never_sent(row)
    }

    fn routed_ports(&self, workload: &WorkloadRow, version: u64) -> Result<Vec<u16>> {
        let (_, spec) = versions::routes_source(&self.view, workload, version)?;
        let dropped = spec.routes.iter().filter(|old| {
            old.move_to.is_empty() && workload.spec.routes.iter().all(|new| new.tcp != old.tcp)
        });
        Ok(dropped.filter_map(|route| route.tcp).collect())
    }

    fn stop_delay_ms(&self, workload: &WorkloadRow, version: u64) -> Result<u64> {
        let read = || versions::stop_delay_ms(&self.view, workload, version);
        remembered(&self.delays, (workload.id.clone(), workload.version, version), read)
    }

    fn is_drained(&self, workload: &WorkloadRow, id: &InstanceId) -> Result<bool> {
        routing::is_drained(self.cx, &self.view, &workload.spec, id)
    }

    fn reachability(&self, workload: &WorkloadRow) -> Result<Option<Rc<Reachability>>> {
        remembered(&self.reached, workload.id.clone(), || {
            let Some(routing) = self.cx.optional_service::<dyn Routing>() else { return Ok(None) };
            Ok(routing.reachability(self.cx, &self.view, &workload.spec)?.map(Rc::new))
        })
    }

    fn version(&self, workload: &WorkloadRow, version: u64) -> Result<Option<Rc<WorkloadSpec>>> {
        remembered(&self.versions, (workload.id.clone(), version), || {
            // The view does not have a version that is only being applied.
            if version == workload.version {
                return Ok(Some(Rc::new(workload.spec.clone())));
            }
            Ok(versions::get(&self.view, &workload.id, version)?.map(|row| Rc::new(row.spec)))
        })
    }

    fn place(&self, rows: &Rows, id: &InstanceId) -> Result<Option<Place>> {
        let Some(allocation) = self.cache.allocation(self.cx, &self.view, rows, id)? else {
            return Ok(None);
        };
        let name_of = |id: &NodeId| Ok(self.node(id.as_str())?.map(|node| node.name.clone()));
        palisade_instances::place(&self.view, &self.specs, allocation, name_of)
    }

    fn is_allocated(&self, id: &InstanceId) -> Result<bool> {
        let allocation = self.cx.ports.capacity.get()?.allocation(&self.view, id)?;
        Ok(matches!(allocation, Some(Allocation::Placed { .. })))
    }

    fn misfits(&self, row: &InstanceRow) -> Result<Vec<Misfit>> {
        if row.state != State::Pending {
            return Ok(Vec::new());
        }
        let allocation = self.cx.ports.capacity.get()?.allocation(&self.view, &row.id)?;
        let Some(Allocation::Pending { misfits }) = allocation else { return Ok(Vec::new()) };

        let is_only_bound = row.volumes.is_empty() && row.replaces.is_none();
        let node = match &row.bound_to {
            Some(node) if is_only_bound && !misfits.is_empty() => node,
            _ => return explain_by_volumes(self, &volumes::of(&self.view, row)?, misfits),
        };

        // The other nodes are ruled out only because it is bound to this one.
        let own = misfits.into_iter().find(|misfit| misfit.node == *node);
        let why = own.map_or("see `palisade node ls`".to_owned(), |own| own.reason);
        let version = versions::get(&self.view, &row.workload, row.version)?;
        let reason = match version
            .as_ref()
            .and_then(|version| version.spec.task.written_host_path())
        {
            Some(path) => format!("holds its files in {path}, but cannot take the instance: {why}"),
            None => why,
        };
        Ok(vec![Misfit { node: node.clone(), reason }])
    }

    fn try_place(&self, demand: &Demand) -> Result<(Option<String>, Vec<Misfit>)> {
        let mut demand = demand.clone();
        if let Some(workload) = WorkloadId::parse(&demand.group) {
            crate::places::lend(&self.view, &workload, &mut demand)?;
        }
        let (nodes, misfits) =
            self.cx.ports.capacity.get()?.dry_run(self.cx, &self.view, &demand, 1)?;
        Ok((nodes.into_iter().next(), misfits))
    }

    fn count_fitting(&self, demand: &Demand, most: usize) -> Result<usize> {
        let most = u32::try_from(most).unwrap_or(u32::MAX);
        let capacity = self.cx.ports.capacity.get()?;
        let (nodes, _) = capacity.dry_run(self.cx, &self.view, demand, most)?;
        Ok(nodes.len())
    }

    fn first_unplaced(
        &self,
        released: &[InstanceId],
        successors: &[Successor],
    ) -> Result<Option<Unplaced>> {
        succession::first_unplaced(self.cx, &self.view, released, successors)
    }

    fn ports_of_app(&self, workload: &WorkloadRow, row: &InstanceRow) -> Result<Vec<u16>> {
        let mut ports = Vec::new();
        let Some((app, node)) = workload.spec.app.as_ref().zip(row.node()) else {
            return Ok(ports);
        };

        let on_node = self.cache.on_node(&self.view, node)?;
        for other in on_node.values() {
            if other.tenant == row.tenant
                && other.workload != workload.id
                && other.workload_name.starts_with(&app.name)
                && let Some(place) = &other.place
                && let Some(version) = versions::get(&self.view, &other.workload, other.version)?
                && version.spec.app.as_ref().is_some_and(|member| member.name == app.name)
            {
                ports.extend(place.ports.values().copied());
                ports.extend(version.spec.routes.iter().filter_map(|route| route.tcp));
            }
        }
        Ok(ports)
    }

    fn resizable(&self, demands: &[Demand]) -> Result<BTreeSet<InstanceId>> {
        self.cx.service::<dyn Pools>()?.resizable(&self.view, demands)
    }

    fn can_reallocate(&self) -> bool {
        self.has_jobs() && palisade_capacity::realloc::is_available(&self.view)
    }

    fn reallocations(&self, workload: &WorkloadRow) -> Result<Reallocations> {
        palisade_capacity::realloc::of_group(
            &self.view,
            workload.id.as_str(),
            &workload.spec.resources,
        )
    }

    fn plugin_misfit(&self, row: &InstanceRow) -> Result<Option<String>> {
        palisade_capacity::realloc::misfit(&self.view, row.workload.as_str(), &row.id)
    }

    fn volume(&self, tenant: &str, name: &str) -> Result<Option<VolumeRow>> {
        volumes::find(&self.view, tenant, name)
    }

    fn image_volumes(&self, tenant: &str, workload: &str) -> Result<Vec<VolumeRow>> {
        crate::image_volumes::of_workload(&self.view, tenant, workload)
    }

    fn awaits_adoption(&self, spec: &WorkloadSpec, row: &InstanceRow) -> Result<Option<VolumeRow>> {
        Ok(Adoption::of_instance(&self.view, spec, row)?.pop().map(|adoption| adoption.source))
    }

    fn is_losing_volume(&self, row: &InstanceRow) -> Result<bool> {
        Ok(volumes::of(&self.view, row)?.iter().any(|volume| {
            volume.deletion.is_some()
                || volume.is_aside()
                || volume.upkeep.displaced.contains(&row.id)
        }))
    }

    fn moves_volumes(&self) -> bool {
        self.cx.optional_service::<dyn VolumeJobs>().is_some()
    }

    fn destination(
        &self,
        workload: &WorkloadRow,
        volume: &VolumeRow,
    ) -> Result<Result<Node, String>> {
        let names = [volume.name.clone()].into();
        let group = Group::with(&self.view, &volume.tenant, names, Some(workload))?;
        match group.anchor() {
            Some(why) => Ok(Err(why)),
            None => group.destination(self.cx, &self.view),
        }
    }

    fn has_jobs(&self) -> bool {
        self.cx.optional_service::<Jobs>().is_some()
    }

    fn job_end(&self, id: &str) -> Result<Option<JobEnd>> {
        remembered(&self.jobs, id.to_owned(), || {
            let jobs = self.cx.service::<Jobs>()?;
            if jobs.is_open(&self.view, id)? {
                return Ok(None);
            }
            let Some(job) = jobs.get(&self.view, id)? else { return Ok(Some(JobEnd::default())) };
            let failure = match &job.cancelled_by {
                _ if !job.error.is_empty() => {
                    Some(palisade_contract::released_text::job_failure(&job.error, id))
                }
                by => by.as_ref().map(|by| format!("job {id} was cancelled by {by}")),
            };
            Ok(Some(JobEnd { failure, template: job.template }))
        })
    }

    fn quota_refusal(&self, workload: &WorkloadRow, amounts: Amounts) -> Result<Option<String>> {
        let mut trial = Tx::new(self.view.clone());
        let tenant = &workload.spec.tenant;
        match self.cx.ports.charge(
            &mut trial,
            tenant,
            &workload.subject(),
            amounts,
            Charging::Asked,
        ) {
            Err(error) if error.code == Code::QuotaExceeded => Ok(Some(error.detail)),
            other => other.map(|()| None),
        }
    }
}
