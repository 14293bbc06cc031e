//! Reservations: CPU and memory of a pool that other tenants cannot use until a given time.

use palisade_contract::{
    Check, Code, Context, Error, Method, MethodContext, Problems, Result, Verb, Watched, id,
    method::Records, time::rfc3339,
};
use palisade_scheduler::placement::{Amount, cpumem, size};
use palisade_state::{Index, Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{check_name, gate::Gate, of_cluster, of_tenant};
use crate::{Engine, PLACER_KIND};

pub(super) const BY_POOL: &str = "pool";
pub(super) const TTL_SECONDS_MAX: u64 = 366 * 86_400;
/// Reservations, and offers, of one pool.
pub(super) const PER_POOL_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Reservation {
    pub id: String,
    pub pool: String,
    pub tenant: String,
    pub amount: Amount,
    /// By the cluster's logical clock.
    pub expires_ms: u64,
    /// By the wall clock, for people.
    pub expires_at_ms: u64,
}

pub(super) const RESERVATIONS: Table<String, Reservation> = Table::new(
    "capacity_reservations",
    &[Index { name: BY_POOL, keys: |row: &Reservation| vec![row.pool.clone()] }],
);

/// Capacity that a pool holds for a tenant.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct ReservationRecord {
    /// The unique ID.
    id: String,
    /// The pool.
    pool: String,
    /// The tenant that holds it.
    tenant: String,
    /// The CPU and memory.
    amount: Value,
    /// When it ends.
    expires_at: String,
}

impl From<Reservation> for ReservationRecord {
    fn from(Reservation { id, pool, tenant, amount, expires_at_ms, .. }: Reservation) -> Self {
        Self { id, pool, tenant, amount: cpumem::shown(amount), expires_at: rfc3339(expires_at_ms) }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct CreateReservation {
    /// The pool.
    pool: String,
    /// The tenant for which the capacity is held.
    holder: String,
    /// CPUs, such as `8` or `500m`.
    cpu: String,
    /// Memory, such as `32GiB`.
    memory: String,
    /// Seconds until it expires; at most 366 days.
    #[schemars(range(min = 1, max = TTL_SECONDS_MAX))]
    ttl_seconds: u64,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ListByPool {
    /// Return only those in this pool.
    #[serde(default)]
    pub pool: Option<String>,
    /// Return only this tenant's.
    #[serde(default)]
    pub tenant: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "ReservationSelector")]
struct OneReservation {
    /// The ID.
    reservation: String,
    /// The tenant that must hold it.
    #[serde(default)]
    tenant: Option<String>,
}

impl Check for ListByPool {}
impl Check for OneReservation {}

impl Check for CreateReservation {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_name(&self.pool, format!("{at}/pool"), problems);
        check_name(&self.holder, format!("{at}/holder"), problems);
        amount(&self.cpu, &self.memory, problems);
    }
}

pub(super) fn amount(cpu: &str, memory: &str, problems: &mut Problems) -> Amount {
    let mut read = |at: &str, parsed: Result<u64, String>| {
        let positive =
            parsed.and_then(|n| if n > 0 { Ok(n) } else { Err("must be more than 0".into()) });
        positive.map_err(|message| problems.add(at, message)).unwrap_or(0)
    };
    Amount {
        cpu_milli: read("/cpu", palisade_values::cpus::parse(cpu)),
        memory_bytes: read("/memory", palisade_values::size::parse(memory)),
    }
}

pub(super) fn methods() -> Vec<Method> {
    let (write, own) = ("compute:reservations:write", of_tenant("reservation", "reservation"));
    vec![
        Method::listing("reservations", "list", "compute:reservations:read", list)
            .summary("List reservations.")
            .rest(Verb::Get, "/reservations")
            .watched(Watched::Records)
            .on(own),
        Method::mutation("reservations", "create", write, create)
            .summary("Hold CPU and memory of a pool for a tenant until the reservation expires.")
            .rest(Verb::Post, "/reservations")
            .on(of_cluster("reservation", "reservation")),
        Method::mutation("reservations", "remove", write, remove)
            .summary("End a reservation. Running instances stay.")
            .rest(Verb::Delete, "/reservations/{reservation}")
            .on(own),
    ]
}

/// The reservations of a pool that have not expired.
pub(super) fn active(view: &View, pool: &str) -> Result<Vec<Reservation>> {
    let rows = RESERVATIONS.by_index(view, BY_POOL, pool)?.into_iter().map(|(_, row)| row.value);
    Ok(rows.filter(|row| row.expires_ms > view.clock().now_ms).collect())
}

/// Deletes a pool's expired reservations, and returns the logical time at which the next one expires.
pub(crate) fn expire(tx: &mut Tx, pool: &str) -> Result<Option<u64>> {
    let (view, mut next) = (tx.view().clone(), Vec::new());
    for (_, row) in RESERVATIONS.by_index(&view, BY_POOL, pool)? {
        match row.value.expires_ms > view.clock().now_ms {
            true => next.push(row.value.expires_ms),
            false => end(tx, &row.value, "reservation.expired")?,
        }
    }
    Ok(next.into_iter().min())
}

fn publish(tx: &mut Tx, row: &Reservation, event: &str) -> Result<()> {
    let data = json!(ReservationRecord::from(row.clone()));
    tx.publish(event, &row.tenant, format!("reservation/{}", row.id), &data);
    Ok(tx.enqueue(PLACER_KIND, &row.pool)?)
}

pub(super) fn end(tx: &mut Tx, row: &Reservation, event: &str) -> Result<()> {
    tx.delete(&RESERVATIONS, &row.id)?;
    publish(tx, row, event)
}

/// Reserves capacity if the pool has that much free.
pub(super) fn reserve(
    cx: &Context,
    tx: &mut Tx,
    (pool, tenant): (String, String),
    amount: Amount,
    ttl_seconds: u64,
) -> Result<ReservationRecord> {
    cx.ports.tenant_open(tx, &tenant)?;
    // Read through the transaction, so that two reservations cannot take the same capacity.
    if tx.by_index(&RESERVATIONS, BY_POOL, &pool)?.len() >= PER_POOL_MAX {
        return Err(Error::new(
            Code::TooLarge,
            format!("pool {pool} has {PER_POOL_MAX} reservations, the limit"),
        ));
    }
    let (view, engine) = (tx.view().clone(), Engine::of(cx)?);
    let mut gate = Gate::read(&view, &pool)?;
    let mirror = engine.mirror(&view)?;
    let index = mirror.pools.get(pool.as_str()).map(|state| &state.index);
    let own = gate.reserved.remove(&tenant).unwrap_or_default();
    // What the tenant already runs counts towards its reservations.
    let used = index.and_then(|index| index.tenants().get(tenant.as_str())).map(|held| held.0);
    let free = index.map(|index| gate.available(index, None)).unwrap_or_default();
    let free = free.plus(used.unwrap_or_default()).minus(own);
    if amount.minus(free) != Amount::default() {
        let (cpus, memory) = (size::cpus(free.cpu_milli), size::bytes(free.memory_bytes));
        let detail = format!("pool {pool} has only {cpus} CPUs and {memory} of memory to reserve");
        return Err(
            Error::new(Code::InsufficientCapacity, detail).hint("reserve less, or add nodes")
        );
    }
    let (clock, ttl_ms) = (view.clock(), ttl_seconds * 1000);
    let (expires_ms, expires_at_ms) = (clock.now_ms + ttl_ms, clock.wall_ms + ttl_ms);
    let row = Reservation {
        id: id::mint(&*cx.rt, "rsv"),
        pool,
        tenant,
        amount,
        expires_ms,
        expires_at_ms,
    };
    tx.put(&RESERVATIONS, &row.id, &row)?;
    publish(tx, &row, "reservation.created")?;
    Ok(row.into())
}

fn create(cx: &MethodContext, tx: &mut Tx, input: CreateReservation) -> Result<ReservationRecord> {
    let amount = amount(&input.cpu, &input.memory, &mut Problems::default());
    reserve(&cx.context, tx, (input.pool, input.holder), amount, input.ttl_seconds)
}

fn remove(_: &MethodContext, tx: &mut Tx, input: OneReservation) -> Result<ReservationRecord> {
    let row = tx.get(&RESERVATIONS, &input.reservation)?;
    let row = row.filter(|row| input.tenant.is_none_or(|tenant| tenant == row.tenant));
    let row = row.ok_or_else(|| Error::not_found("reservation", &input.reservation))?;
    end(tx, &row, "reservation.removed").map(|()| row.into())
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    input: ListByPool,
    after: &str,
) -> Result<Records<'a, ReservationRecord>> {
    let wanted = move |row: &Reservation| {
        input.pool.as_ref().is_none_or(|pool| *pool == row.pool)
            && input.tenant.as_ref().is_none_or(|tenant| *tenant == row.tenant)
    };
    Ok(Box::new(RESERVATIONS.behind(view, after).filter_map(move |row| match row {
        Ok((_, row)) => wanted(&row.value).then(|| Ok(row.value.into())),
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}
