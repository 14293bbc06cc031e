//! Connects this module to the placer, the nodes, drains and the CA.

use std::{sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use palisade_capacity::{
    moves::Mover,
    pools::Pool,
    service::{Amount, Pools, Scaling},
};
use palisade_contract::{
    Code, Context, Error, NodeId, Result,
    node::{HostFacts, Node, NodePhase},
};
use palisade_drain::{DrainOptions, Drains};
use palisade_inventory::NodeQuestions;
use palisade_jobs::{JobRecord, JobState, Jobs};
use palisade_node_config::{Capabilities, driver::DriverCapability};
use palisade_provider::Offer;
use palisade_state::{Tx, View};

use crate::{
    KIND,
    fleet::{Drain, Fleet, Need, NodeLoad, Size},
    records::POOLS,
    spec::{Flavor, PoolSpec},
};

struct Cluster;

pub(crate) fn start(cx: &Context) -> Result<()> {
    // A test provides its own.
    if cx.optional_service::<dyn Fleet>().is_some() {
        return Ok(());
    }
    cx.service::<dyn Pools>()?.subscribe(KIND);
    cx.provide::<dyn Scaling>(Arc::new(Cluster))?;
    cx.provide::<dyn Fleet>(Arc::new(Cluster))
}

fn size(amount: Amount) -> Size {
    Size { cpu_milli: amount.cpu_milli, memory_bytes: amount.memory_bytes }
}

/// Whether a drain would wait for something other than capacity, such as a disruption budget, and keep the node
/// cordoned until its deadline.
pub(crate) fn has_blocked_instance(cx: &Context, view: &View, node: &NodeId) -> Result<bool> {
    let mover = cx.service::<dyn Mover>()?;
    for occupant in mover.occupants(view, node)? {
        if !occupant.per_node && mover.preview(cx, view, &occupant.id)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The node that a machine would become. It is assumed to have the driver that is asked for.
fn imagined(cx: &Context, pool: &PoolSpec, flavor: &Flavor, offer: &Offer, driver: &str) -> Node {
    let Size { cpu_milli, memory_bytes } = Size::of(offer);
    let threads = u32::try_from(offer.vcpu).unwrap_or(u32::MAX);
    // Its agent is assumed to offer all that the request needs.
    let mut drivers: Vec<String> = driver.split('+').map(str::to_owned).collect();
    let name = driver.split(['.', '+']).next().unwrap_or_default();
    drivers.extend(DriverCapability::ALL.iter().map(|capability| capability.entry(name)));
    let offer_of =
        |(name, count): (&String, &u64)| Capabilities::resource_offer(name, &(*count).into());
    drivers.extend(flavor.resources.iter().map(offer_of));
    let facts = HostFacts {
        threads,
        cores: threads,
        memory_bytes: offer.memory_bytes,
        offered_cpu_milli: cpu_milli,
        offered_memory_bytes: memory_bytes,
        drivers,
        port_first: 20_000,
        port_last: 29_999,
        labels: flavor.labels.clone(),
        ..HostFacts::default()
    };
    Node {
        id: NodeId::mint(&*cx.rt),
        name: format!("{}-new", pool.name),
        pool: pool.name.clone(),
        tenant: pool.tenant.clone(),
        labels: flavor.labels.clone(),
        phase: NodePhase::Ready,
        schedulable: true,
        session: None,
        disconnected_at_ms: None,
        facts,
        keys: vec![],
        joined_at_ms: 0,
        agent_version: String::new(),
    }
}

impl Scaling for Cluster {
    fn can_grow(&self, view: &View, pool: &str) -> Result<bool> {
        let found = POOLS.get(view, &pool.to_owned())?.map(|row| row.value);
        Ok(found.is_some_and(|row| row.spec.autoscale && row.blocked.is_empty()))
    }

    fn explain(&self, view: &View, pool: &str) -> Result<Option<String>> {
        let found = POOLS.get(view, &pool.to_owned())?.map(|row| row.value);
        Ok(found.filter(|row| row.spec.autoscale).map(|row| {
            let last = if row.decision.is_empty() { "nothing to do so far" } else { &row.decision };
            if row.blocked.is_empty() {
                last.to_owned()
            } else {
                format!("{last}; cannot grow: {}", row.blocked)
            }
        }))
    }
}

impl Fleet for Cluster {
    fn ensure_pool(&self, cx: &Context, tx: &mut Tx, spec: &PoolSpec) -> Result<()> {
        let pools = cx.service::<dyn Pools>()?;
        match pools.pool(tx.view(), &spec.name)? {
            Some(pool) if pool.owner == spec.tenant => Ok(()),
            Some(_) => {
                let detail = format!("node pool {} has another owner", spec.name);
                Err(Error::new(Code::Conflict, detail).hint("use the same owner, or another name"))
            }
            None => {
                let mut pool = Pool::new(&spec.name);
                pool.owner.clone_from(&spec.tenant);
                pools.put(cx, tx, &pool)
            }
        }
    }

    fn pending(
        &self,
        cx: &Context,
        view: &View,
        pool: &PoolSpec,
        choices: &[(Flavor, Offer)],
    ) -> Result<Vec<Need>> {
        let (pools, mut needs) = (cx.service::<dyn Pools>()?, vec![]);
        for pending in pools.pending(view, &pool.name)? {
            if pending.awaits_node(cx, view)? {
                continue;
            }
            let (demand, count) = (&pending.demand, pending.count);
            let mut need = Need {
                group: demand.group.clone(),
                size: size(pending.need),
                count,
                ..Need::default()
            };
            for (flavor, offer) in choices {
                let node = imagined(cx, pool, flavor, offer, &demand.driver);
                // An offer without a size would be read as "all of the machine".
                let copies =
                    if offer.vcpu == 0 { 0 } else { pools.would_fit(cx, view, demand, &node)? };
                need.fits.extend((copies > 0).then(|| (flavor.name.clone(), copies)));
            }
            needs.push(need);
        }
        Ok(needs)
    }

    fn nodes(&self, cx: &Context, view: &View, pool: &str) -> Result<Vec<NodeLoad>> {
        let (pools, with_volumes) =
            (cx.service::<dyn Pools>()?, palisade_workloads::nodes_with_volumes(view)?);
        let (mover, with_files) =
            (cx.service::<dyn Mover>()?, palisade_workloads::nodes_with_host_data(view)?);
        let with_trash = palisade_workloads::nodes_with_trash(view)?;
        let load = |node: Node| {
            let usage = pools.usage(view, &node.id)?;
            let occupants = mover.occupants(view, &node.id)?;
            let per_node = occupants.iter().filter(|one| one.per_node).count() as u64;
            Ok(NodeLoad {
                is_open: node.can_take_work(),
                away_since_ms: (!node.can_be_asked()).then(|| node.away_since_ms().unwrap_or(0)),
                size: size(usage.offered),
                used: size(usage.used),
                instances: usage.allocations.saturating_sub(per_node),
                has_data: with_volumes.contains(&node.id)
                    || with_trash.contains(&node.id)
                    || with_files.contains(&node.name)
                    || occupants.iter().any(|one| one.has_volume),
                id: node.id,
            })
        };
        let all = cx.ports.nodes.get()?.list(view)?.into_iter();
        all.filter(|node| node.pool == pool && node.is_member()).map(load).collect()
    }

    fn has_data(&self, cx: &Context, view: &View, node: &NodeId) -> Result<bool> {
        let occupants = cx.service::<dyn Mover>()?.occupants(view, node)?;
        let name = cx.ports.nodes.get()?.find(view, node.as_str())?.map(|node| node.name);
        Ok(occupants.iter().any(|one| one.has_volume)
            || palisade_workloads::nodes_with_host_data(view)?.contains(&name.unwrap_or_default())
            || palisade_workloads::nodes_with_volumes(view)?.contains(node))
    }

    fn can_vacate(&self, cx: &Context, view: &View, node: &NodeId) -> Result<bool> {
        let Some(node) = cx.ports.nodes.get()?.find(view, node.as_str())? else { return Ok(true) };
        if has_blocked_instance(cx, view, &node.id)? {
            return Ok(false);
        }
        let occupants = cx.service::<dyn Mover>()?.occupants(view, &node.id)?.into_iter();
        let per_node = occupants.filter(|one| one.per_node).map(|one| one.id).collect();
        cx.service::<dyn Pools>()?.fits_elsewhere(cx, view, &node, &per_node)
    }

    fn start_drain(
        &self,
        cx: &Context,
        tx: &mut Tx,
        node: &NodeId,
        limit: Duration,
        wake: &str,
    ) -> Result<Option<String>> {
        let found = cx.ports.nodes.get()?.find_in(tx, node.as_str())?;
        let Some(node) = found.filter(Node::is_member) else {
            return Ok(None);
        };
        if cx.ports.nodes.get()?.is_given_up(tx.view(), &node)? {
            return Ok(None);
        }
        let mut options = DrainOptions::default();
        (options.deadline, options.wake) = (limit, Some((KIND.to_owned(), wake.to_owned())));
        Ok(Some(cx.service::<Drains>()?.start(cx, tx, &node, options)?.id))
    }

    fn drain(&self, cx: &Context, tx: &mut Tx, node: &NodeId, id: &str) -> Result<Drain> {
        Ok(match cx.service::<Jobs>()?.get(tx.view(), id)? {
            Some(job) if job.state == JobState::Done => {
                match cx.ports.nodes.get()?.find_in(tx, node.as_str())? {
                    Some(node) if node.schedulable => {
                        Drain::Failed(format!("node {} was uncordoned", node.name))
                    }
                    _ => Drain::Done,
                }
            }
            Some(job) if !job.is_finished() => Drain::Running(job.message),
            Some(JobRecord { cancelled_by: Some(by), .. }) => {
                Drain::Failed(format!("job {id} was cancelled by {by}"))
            }
            Some(job) => Drain::Failed(format!("job {id} did not succeed: {}", job.error)),
            None => Drain::Failed(format!("job {id} no longer exists")),
        })
    }

    fn pins(&self, cx: &Context, view: &View) -> Result<Vec<String>> {
        let authorities = cx.ports.certificates.get()?.authorities(view)?;
        let keys = authorities
            .iter()
            .flat_map(|all| all.trusted())
            .filter_map(|key| hex::decode(key).ok());
        Ok(keys.map(|key| format!("sha256/{}", STANDARD.encode(key))).collect())
    }
}
