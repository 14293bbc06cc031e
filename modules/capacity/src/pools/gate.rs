//! What a pool's record and reservations allow a request.

use std::collections::BTreeMap;

use palisade_contract::{
    Context, Result,
    node::Capability,
    ports::{Demand, Misfit},
};
use palisade_scheduler::placement::{
    Amount,
    index::{Explanation, Index, Outside, Request},
    strategy::Strategy,
};
use palisade_state::{Table, Tx, View};

use super::{Pool, Sharing, find, reservations};
use crate::{Engine, request};

/// By pool, the names of the capabilities without which a node gets no new allocation.
pub(crate) const NEEDS: Table<String, Vec<String>> = Table::new("capacity_pool_needs", &[]);

/// Keeps new allocations off the nodes of a pool that lack one of these capabilities. It replaces the earlier list.
///
/// # Errors
/// A record cannot be read or written.
pub fn require_capabilities(tx: &mut Tx, pool: &str, needs: &[Capability]) -> Result<()> {
    let (pool, names) =
        (pool.to_owned(), Vec::from_iter(needs.iter().map(|one| one.name().to_owned())));
    if tx.get(&NEEDS, &pool)?.unwrap_or_default() == names {
        return Ok(());
    }
    match names.is_empty() {
        true => tx.delete(&NEEDS, &pool)?,
        false => tx.put(&NEEDS, &pool, &names)?,
    }
    crate::reserved::changed(tx)
}

/// A pool's record, and what each tenant has reserved in it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Gate {
    pub pool: Pool,
    pub reserved: BTreeMap<String, Amount>,
    /// See [`NEEDS`].
    pub needs: Vec<String>,
}

/// A request as the pool takes it.
pub(crate) struct Admitted {
    pub request: Request,
    /// How many more copies it may have, and why no more.
    pub most: usize,
    reason: String,
    /// More nodes would raise `most`.
    pub lacks_capacity: bool,
}

/// How many copies fit into an amount.
fn copies(need: Amount, within: Amount) -> usize {
    let each = [
        within.cpu_milli.checked_div(need.cpu_milli),
        within.memory_bytes.checked_div(need.memory_bytes),
    ];
    each.into_iter().flatten().min().and_then(|count| count.try_into().ok()).unwrap_or(usize::MAX)
}

impl Gate {
    pub fn read(view: &View, name: &str) -> Result<Self> {
        let pool = find(view, name)?.unwrap_or_else(|| Pool::new(name));
        let mut reserved = BTreeMap::<String, Amount>::new();
        for row in reservations::active(view, name)? {
            let sum = reserved.entry(row.tenant).or_default();
            *sum = sum.plus(row.amount);
        }
        let needs = NEEDS.get(view, &name.to_owned())?.map(|row| row.value).unwrap_or_default();
        Ok(Self { pool, reserved, needs })
    }

    /// What a tenant has reserved and does not use.
    fn unused(&self, index: &Index, tenant: &str) -> Amount {
        let used = index.tenants().get(tenant).map(|held| held.0).unwrap_or_default();
        self.reserved.get(tenant).copied().unwrap_or_default().minus(used)
    }

    /// The free capacity of the pool, less what tenants other than this one have reserved.
    pub fn available(&self, index: &Index, except: Option<&str>) -> Amount {
        let machines = index.hosts().map(|(_, host)| &host.machine).filter(|machine| {
            let is_common = machine.tenant.is_empty() || machine.tenant == self.pool.owner;
            machine.ready && machine.schedulable && is_common
        });
        let free =
            machines.fold(Amount::default(), |sum, one| sum.plus(one.offered.minus(one.used)));
        let others = self.reserved.keys().filter(|tenant| Some(tenant.as_str()) != except);
        others.fold(free, |free, tenant| free.minus(self.unused(index, tenant)))
    }

    pub fn admit(&self, index: &Index, demand: &Demand, request: &Request) -> Admitted {
        let (pool, tenant, need) = (&self.pool, demand.tenant.as_str(), request.ask.need);
        let (name, mut request) = (&pool.name, request.clone());
        let default = Strategy::parse(&pool.policy.default_strategy).unwrap_or_default();
        let rules = &request.rules;
        let needs_ranks = !rules.spread.is_empty()
            || rules.affinity.iter().any(|a| a.preferred || a.nodes.is_some());
        if demand.strategy.is_empty() && (default.ranks() || !needs_ranks) {
            request.ask.class.strategy = default;
        }
        request.ask.class.driver.extend(self.needs.iter().flat_map(|name| ["+", name.as_str()]));
        let mut limits = vec![(usize::MAX, String::new(), false)];
        if pool.sharing == Sharing::Dedicated && tenant != pool.owner {
            let has_reservation = self.reserved.contains_key(tenant);
            if has_reservation {
                request.ask.class.tenant.clone_from(&pool.owner);
            }
            let is_metered = need.cpu_milli > 0 && need.memory_bytes > 0;
            let most = if is_metered { copies(need, self.unused(index, tenant)) } else { 0 };
            let why = match has_reservation {
                true => "requests of CPU and memory that fit into the tenant's reservation",
                false => "a reservation",
            };
            limits.push((
                most,
                format!("pool {name} is dedicated to its owner; others need {why}"),
                false,
            ));
        }
        let driver = demand.driver.split(['.', '+']).next().unwrap_or_default();
        if !tenant.is_empty() && !pool.policy.tenants.allows_driver(driver) {
            limits.push((
                0,
                format!("pool {name} does not allow tenants the {driver} driver"),
                false,
            ));
        }
        if self
            .reserved
            .keys()
            .any(|other| other != tenant && self.unused(index, other) != Amount::default())
        {
            // A reservation that was granted stays usable when the pool shrinks below all of them.
            let most = copies(need, self.available(index, Some(tenant)));
            let most = most.max(copies(need, self.unused(index, tenant)));
            limits.push((most, format!("the free capacity of pool {name} is reserved"), true));
        }
        let (most, reason, lacks_capacity) =
            limits.into_iter().min_by_key(|limit| limit.0).unwrap_or_default();
        Admitted { request, most, reason, lacks_capacity }
    }
}

/// Why a pool would not admit a request in the place of an equal allocation that it has now.
///
/// # Errors
/// A record cannot be read.
pub fn refuses_successor(cx: &Context, view: &View, demand: &Demand) -> Result<Option<String>> {
    let (mut gate, need) = (Gate::read(view, &demand.pool)?, request::limits(demand).0.need());
    if let Some(reserved) = gate.reserved.get_mut(&demand.tenant) {
        *reserved = reserved.plus(need);
    }
    let engine = Engine::of(cx)?;
    let mirror = engine.mirror(view)?;
    let Some(pool) = mirror.pools.get(demand.pool.as_str()) else { return Ok(None) };
    let admitted = gate.admit(&pool.index, demand, &request::of(demand, need)?);
    Ok((admitted.most == 0 && !admitted.lacks_capacity).then_some(admitted.reason))
}

impl Admitted {
    /// Why no more fits after so many copies were placed.
    pub fn explain(&self, index: &Index, outside: &Outside, placed: usize) -> Explanation {
        let whole = |reason: &str| Misfit { node: "*".to_owned(), reason: reason.to_owned() };
        if placed >= self.most {
            let (misfits, lacks_capacity) = (vec![whole(&self.reason)], self.lacks_capacity);
            return Explanation { misfits, lacks_capacity, fitting: Vec::new() };
        }
        let mut found = index.explain(&self.request, outside);
        if !found.fitting.is_empty() && self.request.ask.class.strategy.counts_nodes() {
            found.misfits.push(whole("too few nodes can take an equal share of the instances"));
            found.lacks_capacity = true;
        }
        found
    }
}
