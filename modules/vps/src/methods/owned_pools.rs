//! `machines.pools`: what the owner of a provider pool may know of it.
//!
//! The record is a type of its own, so that no setting of an account or of a pool's bootstrap can reach a tenant.

use palisade_contract::{MethodContext, Result, method::Records};
use palisade_provider::Offer;
use palisade_state::View;
use schemars::JsonSchema;
use serde::Serialize;

use super::{machines::ListMachines, records};
use crate::{
    records::{ACCOUNTS, MACHINES, POOLS},
    spec::{Flavor, PoolSpec},
};

/// A provider pool as its owner sees it.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct OwnedProviderPool {
    /// The pool's name.
    name: String,
    /// The owning tenant. Empty for the cluster.
    owner: String,
    /// The kinds of machines that it may rent.
    flavors: Vec<Flavor>,
    /// The offers of those flavors, as the provider last listed them.
    offers: Vec<Offer>,
    /// The names of its machines.
    machines: Vec<String>,
    /// The most machines that it may have.
    max: u32,
}

fn show(view: &View, pool: PoolSpec) -> Result<OwnedProviderPool> {
    let account = ACCOUNTS.get(view, &pool.account)?;
    let mut offers = account.map(|account| account.value.offers).unwrap_or_default();
    offers.retain(|offer| pool.flavors.iter().any(|flavor| flavor.offer == offer.id));

    let machines = MACHINES.by_index(view, "pool", &pool.name)?;
    Ok(OwnedProviderPool {
        name: pool.name,
        owner: pool.tenant,
        flavors: pool.flavors,
        offers,
        machines: machines.into_iter().map(|(_, machine)| machine.value.name).collect(),
        max: pool.max,
    })
}

pub(super) fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    input: ListMachines,
    after: &str,
) -> Result<Records<'a, OwnedProviderPool>> {
    Ok(records(&POOLS, view, after, move |_, row| {
        let pool = row.value.spec;
        let is_wanted = input.tenant.as_ref().is_none_or(|tenant| *tenant == pool.tenant);
        is_wanted.then(|| show(view, pool))
    }))
}
