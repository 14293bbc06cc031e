//! Offers: the owner of a dedicated pool offers capacity to another tenant, which accepts it as a reservation.

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Result, Verb, Watched, id, method::Records,
};
use palisade_scheduler::placement::{Amount, cpumem};
use palisade_state::{Index, Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    POOLS, Sharing, check_name, of_tenant,
    reservations::{self, BY_POOL, ListByPool, PER_POOL_MAX, ReservationRecord, TTL_SECONDS_MAX},
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Offer {
    id: String,
    pool: String,
    /// The pool's owner.
    pub tenant: String,
    pub to: String,
    amount: Amount,
    ttl_seconds: u64,
}

pub(super) const OFFERS: Table<String, Offer> = Table::new(
    "capacity_offers",
    &[Index { name: BY_POOL, keys: |row: &Offer| vec![row.pool.clone()] }],
);

/// Capacity that a pool's owner offers to another tenant.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct OfferRecord {
    /// The unique ID.
    id: String,
    /// The pool.
    pool: String,
    /// The pool's owner. Empty for the cluster.
    tenant: String,
    /// The tenant that may accept it.
    to: String,
    /// The CPU and memory.
    amount: Value,
    /// How long the reservation lasts once the offer is accepted.
    ttl_seconds: u64,
}

impl From<Offer> for OfferRecord {
    fn from(Offer { id, pool, tenant, to, amount, ttl_seconds }: Offer) -> Self {
        Self { id, pool, tenant, to, amount: cpumem::shown(amount), ttl_seconds }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct CreateOffer {
    /// A dedicated pool.
    pool: String,
    /// The tenant that must own the pool.
    #[serde(default)]
    tenant: Option<String>,
    /// The tenant that may accept the offer.
    to: String,
    /// CPUs, such as `8` or `500m`.
    cpu: String,
    /// Memory, such as `32GiB`.
    memory: String,
    /// Seconds for which the reservation lasts once the offer is accepted; at most 366 days.
    #[schemars(range(min = 1, max = TTL_SECONDS_MAX))]
    ttl_seconds: u64,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "OfferSelector")]
struct OneOffer {
    /// The ID.
    offer: String,
    /// The tenant for which you act.
    #[serde(default)]
    tenant: Option<String>,
}

impl Check for OneOffer {}

impl Check for CreateOffer {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_name(&self.pool, format!("{at}/pool"), problems);
        check_name(&self.to, format!("{at}/to"), problems);
        reservations::amount(&self.cpu, &self.memory, problems);
    }
}

pub(super) fn methods() -> Vec<Method> {
    let (write, own) = ("compute:offers:write", of_tenant("offer", "offer"));
    vec![
        Method::listing("offers", "list", "compute:offers:read", list)
            .summary("List open offers, made or received.")
            .rest(Verb::Get, "/offers")
            .watched(Watched::Records)
            .on(own),
        Method::mutation("offers", "create", write, create)
            .summary("Offer CPU and memory of a dedicated pool to another tenant.")
            .rest(Verb::Post, "/offers")
            .on(own),
        Method::mutation("offers", "accept", write, accept)
            .summary("Accept an offer, which becomes a reservation.")
            .rest(Verb::Post, "/offers/{offer}/accept")
            .on(own),
        Method::mutation("offers", "withdraw", write, withdraw)
            .summary("Withdraw or decline an offer.")
            .rest(Verb::Delete, "/offers/{offer}")
            .on(own),
    ]
}

fn publish(tx: &mut Tx, offer: &Offer, event: &str) {
    tx.publish(
        event,
        &offer.tenant,
        format!("offer/{}", offer.id),
        &json!(OfferRecord::from(offer.clone())),
    );
}

fn close(tx: &mut Tx, offer: &Offer, event: &str) -> Result<()> {
    publish(tx, offer, event);
    Ok(tx.delete(&OFFERS, &offer.id)?)
}

pub(super) fn withdraw_all(tx: &mut Tx, pool: &str) -> Result<()> {
    let offers = tx.by_index(&OFFERS, BY_POOL, pool)?;
    offers.iter().try_for_each(|(_, offer)| close(tx, offer, "offer.withdrawn"))
}

/// It does not check that the recipient exists, because that would reveal the names of tenants.
fn create(cx: &MethodContext, tx: &mut Tx, input: CreateOffer) -> Result<OfferRecord> {
    let pool = tx.get(&POOLS, &input.pool)?;
    let pool = pool.filter(|pool| input.tenant.as_ref().is_none_or(|tenant| *tenant == pool.owner));
    let pool = pool.ok_or_else(|| Error::not_found("record of pool", &input.pool))?;
    cx.context.ports.tenant_open(tx, &pool.owner)?;
    if pool.sharing != Sharing::Dedicated || input.to == pool.owner {
        let detail = format!("tenant {} can already use pool {}", input.to, pool.name);
        return Err(Error::new(Code::InvalidState, detail)
            .hint("offer a dedicated pool to a tenant that does not own it"));
    }
    if tx.by_index(&OFFERS, BY_POOL, &pool.name)?.len() >= PER_POOL_MAX {
        return Err(Error::new(
            Code::TooLarge,
            format!("pool {} has {PER_POOL_MAX} offers, the limit", pool.name),
        ));
    }
    let offer = Offer {
        id: id::mint(&*cx.context.rt, "ofr"),
        pool: pool.name,
        tenant: pool.owner,
        to: input.to,
        amount: reservations::amount(&input.cpu, &input.memory, &mut Problems::default()),
        ttl_seconds: input.ttl_seconds,
    };
    tx.put(&OFFERS, &offer.id, &offer)?;
    publish(tx, &offer, "offer.created");
    Ok(offer.into())
}

fn find(tx: &mut Tx, input: &OneOffer, may: fn(&Offer, &String) -> bool) -> Result<Offer> {
    let offer = tx.get(&OFFERS, &input.offer)?;
    let offer = offer.filter(|offer| input.tenant.as_ref().is_none_or(|tenant| may(offer, tenant)));
    offer.ok_or_else(|| Error::not_found("offer", &input.offer))
}

fn is_party(offer: &Offer, tenant: &String) -> bool {
    [&offer.tenant, &offer.to].contains(&tenant)
}

fn accept(cx: &MethodContext, tx: &mut Tx, input: OneOffer) -> Result<ReservationRecord> {
    let offer = find(tx, &input, |offer, tenant| offer.to == *tenant)?;
    close(tx, &offer, "offer.accepted")?;
    reservations::reserve(&cx.context, tx, (offer.pool, offer.to), offer.amount, offer.ttl_seconds)
}

fn withdraw(_: &MethodContext, tx: &mut Tx, input: OneOffer) -> Result<OfferRecord> {
    let offer = find(tx, &input, is_party)?;
    close(tx, &offer, "offer.withdrawn").map(|()| offer.into())
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    input: ListByPool,
    after: &str,
) -> Result<Records<'a, OfferRecord>> {
    let wanted = move |offer: &Offer| {
        input.pool.as_ref().is_none_or(|pool| *pool == offer.pool)
            && input.tenant.as_ref().is_none_or(|tenant| is_party(offer, tenant))
    };
    Ok(Box::new(OFFERS.behind(view, after).filter_map(move |row| match row {
        Ok((_, row)) => wanted(&row.value).then(|| Ok(row.value.into())),
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}
