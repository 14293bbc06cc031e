//! The methods that read and write pools.

use std::collections::BTreeSet;

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Open, Result, Verb,
    method::Records,
    ports::Misfit,
    removal::{Removable, refuse_if_needed},
    time::rfc3339,
};
use palisade_scheduler::placement::{
    Amount,
    counted::{self, Counts},
    index::Host,
    order::Rule,
    share::WHOLE,
};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    POOLS, Policy, Pool, Sharing, of_cluster, of_tenant, offers, replacement::Replacement,
    reservations,
};
use crate::{
    Engine, PLACER_KIND, api,
    mirror::PoolState,
    queue, request,
    service::{Groups, Pools},
};

/// A pool with its totals.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PoolRecord {
    /// The name.
    pub name: String,
    /// The tenant that owns it. Empty for the cluster.
    pub owner: String,
    /// The kind of machine.
    pub class: String,
    /// Who may run in it.
    pub sharing: Open<Sharing>,
    /// Its policy.
    pub policy: Policy,
    /// The number of nodes.
    pub nodes: u64,
    /// The CPU, memory and counted resources of its nodes.
    pub capacity: Value,
    /// What is allocated of them.
    pub used: Value,
    /// The number of requests that are not placed.
    pub pending: u64,
    /// The tenants that hold or wait for its capacity, by name.
    #[serde(default)]
    pub shares: Vec<TenantShare>,
    /// What autoscaling last did, and what keeps the pool from growing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscaling: Option<String>,
    /// The revision of the record. It is 0 for a pool that has no record, and in the response to a change.
    pub revision: u64,
}

/// How much of a pool a tenant has.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TenantShare {
    /// The tenant. Empty for work without one.
    pub tenant: String,
    /// The largest fraction that it holds of any resource of the pool. A task without requests counts as one CPU.
    pub share: f64,
    /// Its weight. The tenant with the smallest share divided by its weight is next.
    pub weight: u32,
}

pub(crate) fn shares(
    view: &View,
    pool: Option<&PoolState>,
    only: Option<&String>,
) -> Result<Vec<TenantShare>> {
    let Some(pool) = pool else { return Ok(Vec::new()) };
    let scale = pool.scale(view)?;
    let tenants = scale.weights.iter().filter(|(name, _)| only.is_none_or(|own| **own == ***name));
    let shares = tenants.map(|(name, weight)| {
        let parts = pool.index.held().tenants.of(name).share(&scale.total, 1);
        let share = (parts as f64 / WHOLE as f64 * 1e4).round() / 1e4;
        TenantShare { tenant: name.to_string(), share, weight: *weight }
    });
    Ok(shares.collect())
}

/// Input of `pools.list`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListPools {
    /// Return only the pools that this tenant owns.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// Names a pool.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "PoolSelector")]
pub struct OnePool {
    /// The name.
    pub name: String,
    /// The tenant that must own it.
    #[serde(default)]
    pub tenant: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RemovePool {
    /// The name.
    name: String,
    /// Remove it even if workloads, jobs, schedules or a provider pool use it.
    #[serde(default)]
    force: bool,
}

/// Input of `pools.pending`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListPending {
    /// The pool.
    pub name: String,
    /// Return only this tenant's requests.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// Equal requests that fit on no node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PendingRequests {
    /// The ID of one of them.
    pub id: String,
    /// The ID of their workload or job.
    pub group: String,
    /// The name of their workload. Null for a job's tasks.
    pub workload: Option<String>,
    /// Their tenant.
    pub tenant: String,
    /// How many there are.
    pub count: u64,
    /// The CPU, memory and counted resources of each.
    pub request: Value,
    /// Since when the oldest has been pending.
    pub since: String,
    /// Whether a node would take them if it had capacity.
    pub waits_for_capacity: bool,
    /// The place of the oldest in the pool's queue, from 1. Null if no node can take them.
    pub position: Option<u64>,
    /// The rule by which another request is ahead of them. Null if none is.
    pub rule: Option<Open<Rule>>,
    /// Whether no node would take them, even if it were in service and empty.
    #[serde(default)]
    pub never_fits: bool,
    /// Their tenant's share of the pool, as in the pool's `shares`.
    pub share: Option<f64>,
    /// Their tenant's weight.
    pub weight: Option<u32>,
    /// Why nodes rejected them.
    pub misfits: Vec<Misfit>,
}

impl Check for ListPools {}
impl Check for OnePool {}
impl Check for RemovePool {}
impl Check for ListPending {}

pub(super) fn methods() -> Vec<Method> {
    let (read, write) = ("compute:pools:read", "compute:pools:write");
    vec![
        api::LIST_POOLS.listing(read, list).summary("List pools.").on(of_tenant("pool", "name")),
        api::GET_POOL.query(read, get).summary("Get a pool.").on(of_tenant("pool", "name")),
        api::LIST_PENDING
            .listing(read, pending)
            .summary("List the requests that fit on no node of a pool, with the reasons.")
            .on(of_tenant("pool", "name")),
        Method::mutation("pools", "apply", write, apply)
            .summary("Create a pool, or replace its settings.")
            .rest(Verb::Put, "/pools/{name}")
            .on(of_cluster("pool", "name")),
        Method::mutation("pools", "remove", write, remove)
            .summary(
                "Remove a pool's record. Its nodes stay, as a shared pool with the default policy.",
            )
            .rest(Verb::Delete, "/pools/{name}")
            .on(of_cluster("pool", "name")),
    ]
}

/// With the totals of the nodes that `tenant` may know of.
fn record(
    cx: &MethodContext,
    view: &View,
    pool: Pool,
    tenant: Option<&String>,
    revision: u64,
) -> Result<PoolRecord> {
    let engine = Engine::of(&cx.context)?;
    let mirror = engine.mirror(view)?;
    let state = mirror.pools.get(pool.name.as_str());
    let (mut nodes, mut capacity, mut used) = (0, Amount::default(), Amount::default());
    let (mut offered, mut held) = (Counts::new(), Counts::new());
    let is_known = |owner: &String| owner.is_empty() || tenant.is_none_or(|own| own == owner);
    let hosts = state.into_iter().flat_map(|state| state.index.hosts()).map(|(_, host)| host);
    for Host { machine, taken, .. } in hosts.filter(|host| is_known(&host.machine.tenant)) {
        for (name, offer) in &machine.offers {
            counted::raise(&mut offered, name, offer.count());
        }
        for (name, units) in taken.units() {
            counted::raise(&mut held, name, units.len() as u64);
        }
        (nodes, capacity, used) =
            (nodes + 1, capacity.plus(machine.offered), used.plus(machine.used));
    }
    let queues = state.into_iter().flat_map(|state| state.queues.values());
    let own = queues.filter(|queue| tenant.is_none_or(|own| *own == queue.demand.tenant));
    let pending = own.map(|queue| queue.ids.len() as u64).sum();
    let shares = shares(view, state, tenant)?;
    let Pool { name, owner, class, sharing, policy } = pool;
    let (capacity, used) = (counted::shown(capacity, &offered), counted::shown(used, &held));
    let scaling = cx.context.optional_service::<dyn crate::service::Scaling>();
    let scaling = scaling.filter(|_| tenant.is_none_or(|own| *own == owner));
    let autoscaling = scaling.map(|one| one.explain(view, &name)).transpose()?.flatten();
    Ok(PoolRecord {
        name,
        owner,
        class,
        sharing: sharing.into(),
        policy,
        nodes,
        capacity,
        used,
        pending,
        shares,
        autoscaling,
        revision,
    })
}

fn lookup(
    cx: &MethodContext,
    view: &View,
    name: &str,
    tenant: Option<&String>,
) -> Result<Option<PoolRecord>> {
    let stored = POOLS.get(view, &name.to_owned())?;
    let (pool, revision) =
        stored.map_or_else(|| (Pool::new(name), 0), |row| (row.value, row.stamp.modified_rev));
    if tenant.is_some_and(|tenant| *tenant != pool.owner) {
        return Ok(None);
    }
    let found = record(cx, view, pool, tenant, revision)?;
    Ok((revision > 0 || found.nodes > 0).then_some(found))
}

fn list<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    input: ListPools,
    after: &str,
) -> Result<Records<'a, PoolRecord>> {
    let engine = Engine::of(&cx.context)?;
    let mut names: BTreeSet<String> =
        engine.mirror(view)?.pools.keys().map(ToString::to_string).collect();
    names.retain(|name| name.as_str() > after);
    let found = move |name: String| lookup(cx, view, &name, input.tenant.as_ref()).transpose();
    Ok(Box::new(names.into_iter().filter_map(found)))
}

fn get(cx: &MethodContext, view: &View, input: OnePool) -> Result<PoolRecord> {
    let OnePool { name, tenant } = input;
    lookup(cx, view, &name, tenant.as_ref())?.ok_or_else(|| match tenant {
        Some(tenant) if !tenant.is_empty() => {
            Error::new(Code::NotFound, format!("tenant {tenant} owns no pool {name:?}")).hint(
                format!("only its owner can see a pool; `palisade pool pending {name}` lists what you have waiting there"),
            )
        }
        _ => Error::not_found("pool", &name),
    })
}

fn pending<'a>(
    cx: &'a MethodContext,
    view: &'a View,
    input: ListPending,
    after: &str,
) -> Result<Records<'a, PendingRequests>> {
    let engine = Engine::of(&cx.context)?;
    let mut all = engine.pending(view, &input.name)?;
    all.retain(|one| one.demand.id.as_str() > after);
    all.retain(|one| input.tenant.as_ref().is_none_or(|tenant| *tenant == one.demand.tenant));
    all.sort_by(|a, b| a.demand.id.cmp(&b.demand.id));
    let groups = cx.context.optional_service::<dyn Groups>();
    let spots = all.iter().map(|one| Ok((request::queue_key(&one.demand)?.into(), 0)));
    let spots = spots.collect::<Result<Vec<queue::Spot>>>()?;
    let wanted = spots.iter().cloned().collect();
    let standings = queue::standings_in((&engine, &cx.context, view), &input.name, &wanted)?;
    let shares = shares(view, engine.mirror(view)?.pools.get(input.name.as_str()), None)?;
    Ok(Box::new(all.into_iter().zip(spots).map(move |(one, spot)| {
        let standing = standings.get(&spot);
        let rule = standing.and_then(|standing| standing.rule);
        let own = shares.iter().find(|share| share.tenant == one.demand.tenant);
        let workload = groups.as_ref().map(|groups| groups.name(view, &one.demand.group));
        Ok(PendingRequests {
            id: one.demand.id.key(),
            workload: workload.transpose()?.flatten(),
            group: one.demand.group,
            tenant: one.demand.tenant,
            count: one.count,
            request: counted::shown(one.need, &counted::requested(&one.demand.resources)),
            since: rfc3339(one.since_ms),
            waits_for_capacity: one.waits_for_capacity,
            position: standing.filter(|one| !one.never_fits).map(|one| one.position),
            rule: rule.map(Open::Known),
            never_fits: standing.is_some_and(|one| one.never_fits),
            share: own.map(|own| own.share),
            weight: own.map(|own| own.weight),
            misfits: one.misfits,
        })
    })))
}

fn apply(cx: &MethodContext, tx: &mut Tx, input: Replacement) -> Result<PoolRecord> {
    let before = tx.get_versioned(&POOLS, &input.pool.name)?;
    cx.check_if_match(before.as_ref().map_or(0, |row| row.stamp.modified_rev))?;
    before.iter().try_for_each(|row| input.check_omissions(&row.value))?;
    let pool = input.pool;
    if before
        .as_ref()
        .is_some_and(|row| (&row.value.owner, row.value.sharing) != (&pool.owner, pool.sharing))
    {
        offers::withdraw_all(tx, &pool.name)?;
    }
    super::put(&cx.context, tx, &pool)?;
    let revision = before.filter(|row| row.value == pool).map_or(0, |row| row.stamp.modified_rev);
    record(cx, tx.view(), pool, None, revision)
}

fn remove(
    cx: &MethodContext,
    tx: &mut Tx,
    RemovePool { name, force }: RemovePool,
) -> Result<PoolRecord> {
    let row = tx
        .get_versioned(&POOLS, &name)?
        .ok_or_else(|| Error::not_found("record of pool", &name))?;
    cx.check_if_match(row.stamp.modified_rev)?;
    if !tx.by_index(&reservations::RESERVATIONS, reservations::BY_POOL, &name)?.is_empty() {
        return Err(Error::new(Code::InvalidState, format!("pool {name} has reservations"))
            .hint("remove them first; `palisade reservation ls` lists them"));
    }
    if !force {
        let what = Removable::Pool(&name);
        refuse_if_needed(what, &cx.context.dependents(tx, what)?)?;
    }
    offers::withdraw_all(tx, &name)?;
    tx.delete(&POOLS, &name)?;
    if !row.value.policy.prewarm_images.is_empty() {
        super::invalidate_sites(&cx.context, tx)?;
    }
    tx.enqueue(PLACER_KIND, &name)?;
    tx.publish("pool.removed", &row.value.owner, format!("pool/{name}"), &json!({ "name": name }));
    record(cx, tx.view(), row.value, None, 0)
}
