//! A route's protections belong to its address, whichever workload or version serves it.
//!
//! Each protected address has one row. Any spec of the workload that has the address can add to it. To lower it, a
//! user's call must record a request in it, and pass the [harm check](opened). The request applies to that workload's
//! newest version at once, and replaces the row once no other version may serve.
//!
//! # Invariants
//! - `ING-9` An address that is served loses no protection without consent.

pub(crate) mod earlier;
pub(crate) mod opened;
pub mod stored;
mod table;

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::Result;
use palisade_state::{Tx, planted};
use palisade_workloads::{
    routing::{RoutedWorkload, with_ports},
    spec::{RouteEntry, WorkloadSpec},
};

use crate::records::{BY_WORKLOAD, BackendRow, PROTECTIONS, ProtectionRow, ROUTES};

/// The protections that a workload's routes get at one address.
pub struct InForce {
    pub route: RouteEntry,
    /// The newest version has consent to serve with its own protections alone.
    pub spares_newest: bool,
}

/// The routes of a spec, by address.
fn by_address(spec: Option<&WorkloadSpec>) -> BTreeMap<String, RouteEntry> {
    let routes = spec.map(with_ports).unwrap_or_default();
    routes.into_iter().map(|route| (route.address(), route)).collect()
}

fn asks_the_same(old: &RouteEntry, new: &RouteEntry) -> bool {
    old.allow == new.allow
        && old.basic_auth == new.basic_auth
        && old.forward_auth == new.forward_auth
        && old.move_to == new.move_to
}

fn stored(tx: &mut Tx, tenant: &str, address: &String) -> Result<Option<ProtectionRow>> {
    Ok(tx.get(&PROTECTIONS, address)?.filter(|row| row.tenant == tenant))
}

/// The row of an address, also if it has yet to be migrated.
fn find(tx: &mut Tx, tenant: &str, address: &String) -> Result<Option<ProtectionRow>> {
    match stored(tx, tenant, address)? {
        Some(row) => Ok(Some(row)),
        None => stored::of_address(tx.view(), tenant, address),
    }
}

/// Stores a row. One that protects nothing is deleted.
fn save(tx: &mut Tx, address: &String, row: &ProtectionRow) -> Result<()> {
    let old = tx.get(&PROTECTIONS, address)?;
    if !row.route.is_guarded() {
        if old.is_some() {
            tx.delete(&PROTECTIONS, address)?;
        }
    } else if old.as_ref() != Some(row) {
        tx.put(&PROTECTIONS, address, row)?;
    }
    Ok(())
}

impl ProtectionRow {
    fn new(spec: &WorkloadSpec, route: &RouteEntry) -> Self {
        Self {
            tenant: spec.tenant.clone(),
            holder: spec.name.clone(),
            source: spec.name.clone(),
            route: route.clone(),
            requests: BTreeMap::new(),
        }
    }

    /// Takes the protections of a workload's route. Others must then ask again to serve without them.
    fn raise(&mut self, workload: &str, route: &RouteEntry) {
        let before = self.route.clone();
        self.route.protect_as(route);
        if self.route != before {
            self.requests.retain(|name, _| name == workload);
        }
    }

    /// Whether a user has asked that this workload serve the address with no more protections than `route` has.
    fn grants(&self, workload: &str, route: &RouteEntry) -> bool {
        let Some(Some(asked)) = self.requests.get(workload) else { return false };
        asked.protection_missing_from(route).is_none()
    }
}

/// Records what a user asks for by creating, changing or removing a workload. Its routes are reserved already.
pub(crate) fn request(
    tx: &mut Tx,
    before: Option<&WorkloadSpec>,
    after: Option<&WorkloadSpec>,
) -> Result<()> {
    let Some(spec) = after.or(before) else { return Ok(()) };
    let (old_routes, new_routes) = (by_address(before), by_address(after));

    for address in BTreeSet::from_iter(old_routes.keys().chain(new_routes.keys())) {
        let new = new_routes.get(address);
        if old_routes.get(address).zip(new).is_some_and(|(old, new)| asks_the_same(old, new)) {
            continue;
        }
        let is_holder = crate::owners::held(tx, spec, address)?.is_some();
        let found = find(tx, &spec.tenant, address)?;
        let first = || new.filter(|_| is_holder).map(|new| ProtectionRow::new(spec, new));
        let Some(mut row) = found.or_else(first) else { continue };

        if let Some(new) = new.filter(|_| is_holder) {
            row.raise(&spec.name, new);
            row.source.clone_from(&spec.name);
        }
        // A route with `moveTo` does not ask for the address, although that may return to it.
        if is_holder || new.is_some_and(|new| new.move_to.is_empty()) {
            row.requests.insert(spec.name.clone(), new.cloned());
        } else {
            row.requests.remove(&spec.name);
        }
        save(tx, address, &row)?;
    }
    Ok(())
}

/// Updates the rows of the addresses that a workload has, and returns what is in force at each.
pub fn reconcile(
    tx: &mut Tx,
    workload: &RoutedWorkload,
    held: &BTreeSet<String>,
    served: Option<&BackendRow>,
) -> Result<BTreeMap<String, InForce>> {
    let (spec, mut in_force) = (&workload.spec, BTreeMap::new());
    let newest = by_address(Some(spec));

    for address in held {
        let own = newest.get(address);
        let found = match stored(tx, &spec.tenant, address)? {
            Some(row) => Some(row),
            None => stored::of_served(tx.view(), spec, address, served)?,
        };
        let Some(mut row) = found.or_else(|| own.map(|own| ProtectionRow::new(spec, own))) else {
            continue;
        };
        if row.holder != spec.name {
            row.requests.remove(&row.holder);
            row.holder.clone_from(&spec.name);
        }

        let mut spares_newest = false;
        if let Some(own) = own {
            // A revert has brought back a route that was given up. Giving it up again needs new consent.
            row.requests.retain(|name, asked| *name != spec.name || asked.is_some());
            let is_source = row.source == spec.name;
            spares_newest = row.grants(&spec.name, own);
            if is_source || spares_newest {
                row.raise(&spec.name, own);
                row.source.clone_from(&spec.name);
            }
            if spares_newest && workload.routes.len() == 1 {
                row.route.clone_from(own);
                row.requests.remove(&spec.name);
            }
        }

        save(tx, address, &row)?;
        if row.route.is_guarded() && !planted::named("protection-not-inherited") {
            in_force.insert(address.clone(), InForce { route: row.route, spares_newest });
        }
    }
    Ok(in_force)
}

/// Deletes the rows of the addresses that a workload had, and that nobody has now.
pub(crate) fn forget_released(tx: &mut Tx, workload: &str) -> Result<()> {
    for (address, _) in tx.by_index(&PROTECTIONS, BY_WORKLOAD, workload)? {
        if !tx.contains(&ROUTES, &address) {
            tx.delete(&PROTECTIONS, &address)?;
        }
    }
    Ok(())
}
