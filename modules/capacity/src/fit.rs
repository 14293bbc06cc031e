//! What placement would do, without doing it.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Check, Code, Context, Error, InstanceId, Method, MethodContext, Problems, Result, Verb,
    node::{Node, NodePhase},
    ports::{Demand, Misfit},
};
use palisade_scheduler::{
    placement::{
        ALLOCATIONS_MAX,
        index::{Ended, Id, Index, Outside},
        strategy::load_ppm,
        summarised,
    },
    resources::Fits,
};
use palisade_state::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    Engine,
    ledger::NodeResources,
    pools::{
        self,
        gate::{Admitted, Gate},
    },
    request,
};

/// Runs `work` on a demand's pool and on the demand as the pool takes it.
fn with_pool<T>(
    (engine, cx, view): (&Engine, &Context, &View),
    demand: &Demand,
    work: impl FnOnce(&mut Index, &Admitted, Outside) -> Result<T>,
) -> Result<T> {
    let (limits, problems) = request::limits(demand);
    problems.into_result()?;
    let (mut mirror, mut empty) = (engine.mirror(view)?, Index::new(&demand.pool));
    let index =
        mirror.pools.get_mut(demand.pool.as_str()).map_or(&mut empty, |state| &mut state.index);
    let asked = request::of(demand, limits.need())?;
    crate::kept::Lifted::from(view, index, &asked.rules)?;
    let admitted = Gate::read(view, &demand.pool)?.admit(index, demand, &asked);
    let outside = request::outside(cx, view, &admitted.request)?;
    work(index, &admitted, outside)
}

fn ids(count: usize) -> Vec<Id> {
    (0..count).map(|number| format!("~{number}").into()).collect()
}

/// The nodes that so many copies would get, and why each other node is not chosen. Plugins are not asked.
pub(crate) fn dry_run(
    engine: &Engine,
    cx: &Context,
    view: &View,
    demand: &Demand,
    count: u32,
) -> Result<(Vec<String>, Vec<Misfit>)> {
    with_pool((engine, cx, view), demand, |index, admitted, outside| {
        let placed =
            index.place(&admitted.request, &outside, &ids(admitted.most.min(count as usize)));
        let slots: BTreeSet<usize> = placed.iter().map(|one| one.slot).collect();
        let name = |slot: usize| index.host(slot).machine.name.clone();
        let found = match placed.len() == count as usize {
            true => index.explain(&admitted.request, &outside),
            false => admitted.explain(index, &outside, placed.len()),
        };
        let reason = match demand.strategy.as_str() {
            "" | "auto" => {
                "fits, but another node has fewer instances of this workload or less load"
            }
            _ => "fits, but the strategy prefers other nodes",
        };
        let spare = found.fitting.into_iter().filter(|slot| !slots.contains(slot));
        let spare = spare.map(|slot| Misfit { node: name(slot), reason: reason.to_owned() });
        let mut misfits: Vec<Misfit> = found.misfits.into_iter().chain(spare).collect();
        misfits.sort();
        Ok((placed.iter().map(|one| name(one.slot)).collect(), misfits))
    })
}

/// Whether a node of its pool would take a demand if that node were empty.
pub(crate) fn ever(engine: &Engine, cx: &Context, view: &View, demand: &Demand) -> Result<bool> {
    with_pool((engine, cx, view), demand, |index, admitted, _| {
        let is_allowed = admitted.most > 0 || admitted.lacks_capacity;
        Ok(is_allowed && index.would_fit(&admitted.request, Ended::All))
    })
}

/// See [`crate::service::Pools::has_open_node`].
pub(crate) fn on_open_node(
    engine: &Engine,
    cx: &Context,
    view: &View,
    demand: &Demand,
) -> Result<bool> {
    with_pool((engine, cx, view), demand, |index, admitted, _| {
        let is_allowed = admitted.most > 0 || admitted.lacks_capacity;
        let mut request = admitted.request.clone();
        let machines = index.hosts().map(|(_, host)| &host.machine);
        let closed = machines.filter(|machine| !machine.ready || !machine.schedulable);
        request.ask.class.excludes.extend(closed.map(|machine| machine.name.clone()));
        Ok(is_allowed && index.would_fit(&request, Ended::Tasks))
    })
}

/// See [`crate::service::Pools::would_fit`].
pub(crate) fn on_empty(cx: &Context, view: &View, demand: &Demand, node: &Node) -> Result<u64> {
    let mut node = Node { phase: NodePhase::Ready, schedulable: true, ..node.clone() };
    let (gate, mut index) = (Gate::read(view, &demand.pool)?, Index::new(&demand.pool));
    let (offered, topology) = NodeResources::default().capacity(&node, &gate.pool.policy);
    // A machine that is rented for a pool is assumed to be set up for it.
    node.facts.drivers.extend(gate.needs.iter().cloned());
    let reserved = Engine::of(cx)?.reserved_on(view, &node)?;
    let machine = request::machine(&node, offered, NodeResources::default().offers(&node));
    index.set_host(node.id.as_str(), machine, node.facts, topology);
    index.set_reserved(node.id.as_str(), reserved);
    let request = request::of(demand, request::limits(demand).0.need())?;
    let mut admitted = gate.admit(&index, demand, &request);
    admitted.request.ask.class.strategy = Default::default();
    if request.ask.class.strategy.counts_nodes() {
        admitted.request.rules.limit = 0;
    }
    let most = index.host(0).fit(&admitted.request).capacity.min(ALLOCATIONS_MAX) as usize;
    let most = if admitted.lacks_capacity { most } else { most.min(admitted.most) };
    let outside = request::outside(cx, view, &admitted.request)?;
    Ok(index.place(&admitted.request, &outside, &ids(most)).len() as u64)
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct FitRequest {
    /// The pool.
    name: String,
    /// The resources of one instance by plugin, as in a workload spec.
    #[serde(default)]
    resources: BTreeMap<String, Value>,
    /// The driver. Default: `process`.
    #[serde(default)]
    driver: Option<String>,
    /// Fail unless so many instances fit. Default: 1.
    #[serde(default)]
    count: Option<u32>,
}

impl Check for FitRequest {
    fn check(&self, at: &str, problems: &mut Problems) {
        pools::check_name(&self.name, format!("{at}/name"), problems);
    }
}

/// How many instances of one size fit into a pool now.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct PoolFit {
    /// The pool.
    name: String,
    /// How many fit in all.
    total: u64,
    /// How many fit on each node that takes any.
    nodes: BTreeMap<String, u64>,
    /// The least busy of those nodes.
    most_idle: Option<String>,
    /// Why the other nodes take none.
    misfits: Vec<Misfit>,
}

pub(crate) fn method() -> Method {
    Method::read("pools", "fit", "compute:pools:read", |cx, view, input| {
        Box::pin(fit(cx, view, input))
    })
    .summary("Ask all resource plugins how many instances of a size fit into a pool.")
    .rest(Verb::Post, "/pools/{name}/fit")
    .on(pools::of_cluster("pool", "name"))
}

/// The priority with which `cpumem` nominates the most idle node.
const CPUMEM_PRIORITY: i64 = 100;

async fn fit(cx: MethodContext, view: View, input: FitRequest) -> Result<PoolFit> {
    let (engine, mut problems) = (Engine::of(&cx.context)?, Problems::default());
    request::check(&engine.manager, &input.resources, "/resources", &mut problems);
    problems.into_result()?;
    let demand = Demand {
        id: InstanceId::mint(&*cx.context.rt),
        group: String::new(),
        tenant: pools::find(&view, &input.name)?.map(|pool| pool.owner).unwrap_or_default(),
        pool: input.name,
        resources: input.resources,
        ports: vec![],
        labels: BTreeMap::new(),
        includes: vec![],
        excludes: vec![],
        driver: input.driver.unwrap_or_else(|| "process".to_owned()),
        strategy: String::new(),
        wake: Default::default(),
    };
    let (mut found, documents) =
        (count(&engine, &cx.context, &view, &demand, None)?, request::for_plugins(&demand));
    let refused = |reason: String| {
        Error::new(Code::Unavailable, reason)
            .hint("check the request, and the plugin on this replica")
    };
    if !documents.is_empty() {
        let names: Vec<String> = found.nodes.into_keys().collect();
        let (fits, _) = engine.fits(&view, &names, &documents, &[]).await?.map_err(refused)?;
        found = count(&engine, &cx.context, &view, &demand, Some(fits))?;
    }
    let name = &found.name;
    if found.nodes.is_empty() {
        let reasons =
            found.misfits.iter().map(|misfit| format!("{}: {}", misfit.node, misfit.reason));
        let detail = format!(
            "no node of pool {name} meets all requirements: {}",
            reasons.collect::<Vec<_>>().join("; ")
        );
        return Err(Error::new(Code::NoNodeFitsAll, detail));
    }
    if found.total < input.count.unwrap_or(1).into() {
        return Err(Error::new(
            Code::InsufficientCapacity,
            format!("pool {name} has capacity for {} instances", found.total),
        ));
    }
    let names: Vec<String> = found.nodes.keys().cloned().collect();
    let nominee = engine.manager.most_idle(&names, &documents).await.map_err(refused)?;
    let nominee = nominee.filter(|(_, priority)| *priority > CPUMEM_PRIORITY).map(|(node, _)| node);
    Ok(PoolFit { most_idle: nominee.or(found.most_idle), ..found })
}

fn count(
    engine: &Engine,
    cx: &Context,
    view: &View,
    demand: &Demand,
    fits: Option<Fits>,
) -> Result<PoolFit> {
    with_pool((engine, cx, view), demand, |index, admitted, outside| {
        let outside = Outside { fits, ..outside };
        let found = admitted.explain(index, &outside, 0);
        let hosts = || found.fitting.iter().map(|slot| index.host(*slot));
        let of_plugins =
            |name: &String| Some(outside.fits.as_ref()?.get(name)?.as_ref().ok()?.capacity);
        let nodes: BTreeMap<String, u64> = hosts()
            .map(|host| {
                let (name, own) = (&host.machine.name, host.fit(&admitted.request).capacity);
                (name.clone(), own.min(of_plugins(name).unwrap_or(u64::MAX)))
            })
            .collect();
        let idle = hosts().min_by_key(|host| load_ppm(&host.machine, Default::default()));
        Ok(PoolFit {
            name: demand.pool.clone(),
            total: nodes.values().sum::<u64>().min(admitted.most as u64),
            most_idle: idle.map(|host| host.machine.name.clone()),
            misfits: summarised(found.misfits.clone()),
            nodes,
        })
    })
}
