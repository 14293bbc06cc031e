//! Proposes moves that even out a pool, and starts them on request.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use palisade_contract::{
    Check, Context, Finding, InstanceId, Method, MethodContext, NodeId, Problems, Result, Severity,
    Verb,
    risks::{abridged, full_name},
};
use palisade_scheduler::placement::{
    index::{Holding, Id, Index},
    rules::Rules,
    strategy::load_ppm,
};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    Engine, api,
    ledger::{DEMANDS, DemandRow},
    moves::{Move, Mover, Progress},
    pools::{self, gate::Gate},
    request,
};

/// Instances that one call considers: those that share a node with most of their workload, on the fullest nodes.
const CONSIDERED_MAX: usize = 500;
/// A move for load alone must gain so many millionths of a node.
const LOAD_GAIN_PPM: u64 = 200_000;

/// What to even out.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RebalanceRequest {
    /// The pool. Default: `default`.
    #[serde(default)]
    pub pool: Option<String>,
    /// The most moves to propose, from 1 to 200. Default: 20.
    #[serde(default)]
    #[schemars(range(min = 1, max = 200))]
    pub max_moves: Option<u32>,
}

impl Check for RebalanceRequest {
    fn check(&self, at: &str, problems: &mut Problems) {
        self.pool.iter().for_each(|pool| pools::check_name(pool, format!("{at}/pool"), problems));
    }
}

/// Moves that even out a pool.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RebalancePlan {
    /// The pool.
    pub name: String,
    /// The moves.
    pub moves: Vec<PlannedMove>,
}

/// The move of one instance.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlannedMove {
    /// The instance's ID.
    pub id: InstanceId,
    /// The instance's name.
    pub instance: String,
    /// Its tenant.
    pub tenant: String,
    /// Its node.
    pub from: String,
    /// The node for its replacement.
    pub to: String,
    /// What the move improves.
    pub reason: String,
    /// Whether it is needed to meet the workload's `placement.spread`.
    pub meets_spread: bool,
}

pub(crate) fn methods() -> Vec<Method> {
    let plan = |cx: &MethodContext, view: &View, input| plan(&cx.context, view, &input);
    vec![
        api::PLAN_REBALANCE.query("compute:capacity:read", plan)
            .summary("Propose moves that even out a pool. Nothing is changed.")
            .on(pools::of_cluster("pool", "pool")),
        Method::mutation("rebalance", "run", "compute:capacity:write", run)
            .summary("Start the moves that even out a pool. Each replacement starts before its instance stops.")
            .rest(Verb::Post, "/rebalance")
            .on(pools::of_cluster("pool", "pool")),
    ]
}

fn run(cx: &MethodContext, tx: &mut Tx, input: RebalanceRequest) -> Result<RebalancePlan> {
    let plan = plan(&cx.context, tx.view(), &input)?;
    for one in &plan.moves {
        let request =
            Move { reason: "rebalance".to_owned(), to: Some(one.to.clone()), ..Move::default() };
        cx.context.service::<dyn Mover>()?.request(tx, &one.id, &request)?;
    }
    Ok(plan)
}

fn plan(cx: &Context, view: &View, input: &RebalanceRequest) -> Result<RebalancePlan> {
    let name = input.pool.clone().unwrap_or_else(|| "default".to_owned());
    let (engine, gate) = (Engine::of(cx)?, Gate::read(view, &name)?);
    let (mut mirror, mut moves) = (engine.mirror(view)?, Vec::new());
    if let Some((state, mover)) =
        mirror.pools.get_mut(name.as_str()).zip(cx.optional_service::<dyn Mover>())
    {
        let index = &mut state.index;
        let mut all = Vec::new();
        for (slot, host) in index.hosts().filter(|(_, host)| host.machine.ready) {
            let load = load_ppm(&host.machine, Default::default());
            let plain = host.held.iter().filter(|(_, held)| is_movable(held));
            all.extend(plain.map(|(id, held)| {
                (Reverse((index.copies(&held.group, slot, 0), load)), slot, id.clone())
            }));
        }
        all.sort();
        // If one copy of a group is well placed on a node, so are the others.
        let mut settled = BTreeSet::new();
        for (_, slot, id) in all {
            let Some(group) = index.host(slot).held.get(&id).map(|held| held.group.clone()) else {
                continue;
            };
            if moves.len() + settled.len() >= CONSIDERED_MAX
                || moves.len() >= input.max_moves.unwrap_or(20) as usize
            {
                break;
            }
            if !settled.contains(&(slot, group.clone())) {
                match consider((cx, view, &*mover), (&gate, index), slot, &id)? {
                    Some(one) => moves.push(one),
                    None => _ = settled.insert((slot, group)),
                }
            }
        }
    }
    Ok(RebalancePlan { name, moves })
}

/// The allocations whose workloads have a `spread`: one for each pool, workload and node.
#[derive(Default)]
pub(crate) struct Spread(BTreeMap<String, BTreeMap<(String, String), InstanceId>>);

impl Spread {
    pub fn add(&mut self, node: &NodeId, rows: &[DemandRow]) -> Result<()> {
        for DemandRow { demand, .. } in rows {
            if !Rules::of(demand)?.spread.is_empty() {
                let of_pool = self.0.entry(demand.pool.clone()).or_default();
                of_pool.insert((demand.group.clone(), node.key()), demand.id.clone());
            }
        }
        Ok(())
    }

    /// A finding for each pool in which a rebalance would meet a `spread` again.
    pub fn findings(&self, cx: &Context, view: &View) -> Result<Vec<Finding>> {
        let Some(mover) = cx.optional_service::<dyn Mover>() else { return Ok(Vec::new()) };
        let (engine, mut findings) = (Engine::of(cx)?, Vec::new());
        for (pool, allocations) in &self.0 {
            let (gate, mut mirror) = (Gate::read(view, pool)?, engine.mirror(view)?);
            let Some(state) = mirror.pools.get_mut(pool.as_str()) else { continue };
            let index = &mut state.index;

            let ready = index.hosts().filter(|(_, host)| host.machine.ready);
            let slots = BTreeMap::from_iter(ready.map(|(slot, host)| (host.id.to_string(), slot)));
            let mut bunched = Vec::new();
            for ((_, node), id) in allocations.iter().take(CONSIDERED_MAX) {
                let ready = slots.get(node).copied();
                let id = Id::from(id.as_str());
                let Some(slot) =
                    ready.filter(|slot| index.host(*slot).held.get(&id).is_some_and(is_movable))
                else {
                    continue;
                };
                let mark = index.mark();
                match consider((cx, view, &*mover), (&gate, index), slot, &id)? {
                    Some(one) if one.meets_spread => {
                        bunched.push(full_name(&one.tenant, &one.instance))
                    }
                    _ => index.roll_back_to(mark),
                }
            }
            if !bunched.is_empty() {
                findings.push(Finding {
                    check: "workloads.bunched".to_owned(),
                    severity: Severity::Warning,
                    message: format!(
                        "instances share a failure domain, although their workload's `spread` could be met: {}",
                        abridged(&bunched)
                    ),
                    fix: format!("run `palisade rebalance run --pool {pool}`"),
                    count: Some(bunched.len() as u64),
                });
            }
        }
        Ok(findings)
    }
}

fn is_movable(held: &Holding) -> bool {
    !held.has_plugins && !held.preempted
}

/// Moves an allocation tentatively if placing it again finds a clearly better node.
fn consider(
    (cx, view, mover): (&Context, &View, &dyn Mover),
    (gate, index): (&Gate, &mut Index),
    slot: usize,
    id: &Id,
) -> Result<Option<PlannedMove>> {
    let Some(row) = DEMANDS.get(view, &id.to_string())?.map(|row| row.value) else {
        return Ok(None);
    };
    let occupants = NodeId::parse(&index.host(slot).id).map(|node| mover.occupants(view, &node));
    let occupant = occupants.transpose()?.into_iter().flatten().find(|one| one.id == row.demand.id);
    let Some(occupant) = occupant.filter(|one| !one.has_volume && !one.per_node) else {
        return Ok(None);
    };
    let mut request =
        gate.admit(index, &row.demand, &request::of(&row.demand, row.amount())?).request;
    if !request.ask.class.strategy.ranks()
        || mover.progress(cx, view, &occupant.id)? != Progress::Staying
    {
        return Ok(None);
    }
    request.rules.replaces = false;
    let (outside, mark) = (request::outside(cx, view, &request)?, index.mark());
    index.lift(slot, id);
    let (here, lifted) = (index.merit(&request, &outside, slot), index.mark());
    let best = index.place(&request, &outside, std::slice::from_ref(id)).pop().map(|one| one.slot);
    index.roll_back_to(lifted);
    let there = best
        .filter(|best| *best != slot)
        .and_then(|best| Some((best, index.merit(&request, &outside, best)?)));
    let meets_spread =
        here.as_ref().zip(there.as_ref()).is_some_and(|((now, _), (_, (then, _)))| then.1 < now.1);
    let reason = there.and_then(|(_, (balance, score))| match here {
        None => Some("its node no longer suits it"),
        Some((now, _)) if balance.0 < now.0 => Some("meets more of its preferences"),
        Some((now, _)) if balance < now => Some("spreads its workload more evenly"),
        Some((_, now)) => {
            (now.saturating_sub(score) >= LOAD_GAIN_PPM).then_some("improves the load of the nodes")
        }
    });
    let (Some((to, _)), Some(reason)) = (there, reason) else {
        index.roll_back_to(mark);
        return Ok(None);
    };
    index.place(&request, &outside, std::slice::from_ref(id));
    let [from, to] = [slot, to].map(|slot| index.host(slot).machine.name.clone());
    Ok(Some(PlannedMove {
        id: occupant.id,
        instance: occupant.name,
        tenant: occupant.tenant,
        from,
        to,
        reason: reason.to_owned(),
        meets_spread,
    }))
}
