//! Finds the route that gets a request, by the router's rules, and the protections that it has.
//!
//! It reads only the addresses that a request passes, so its cost does not grow with the number of routes.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::Result;
use palisade_state::Tx;
use palisade_workloads::spec::RouteEntry;

use super::{by_address, find};
use crate::{
    harms::live_spec,
    records::{BY_HOST, ProtectionRow, ROUTES, RouteRow, subject, wildcard_of},
};

/// What a client asks for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    /// A host, a wildcard for the hosts that have no routes of their own, or `tcp:<port>`.
    pub host: String,
    /// Empty for a TCP port.
    pub path: String,
}

impl Place {
    pub(super) fn of(route: &RouteEntry) -> Self {
        let path = if route.tcp.is_some() { "" } else { route.path() };
        Self { host: subject(route), path: path.to_owned() }
    }

    pub(super) fn address(&self) -> String {
        format!("{}{}", self.host, self.path)
    }

    /// The paths of the routes that match it, longest first.
    pub(super) fn prefixes(&self) -> Vec<&str> {
        let cuts = self.path.rmatch_indices('/').map(|(at, _)| &self.path[..at.max(1)]);
        std::iter::once(self.path.as_str()).chain(cuts).collect()
    }
}

/// A route, with the protections of its address.
#[derive(Clone, Debug)]
pub(super) struct Served {
    pub workload: String,
    pub route: RouteEntry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moment {
    /// The routes of all versions that may serve, with the protections that are in force.
    Now,
    /// What is left once the rollouts and moves that users have asked for are complete.
    Settled,
}

/// The routes of one tenant. Others' are left out, because a grant of a domain ends their say over it.
pub(super) struct Table<'a> {
    tx: &'a mut Tx,
    tenant: &'a str,
    moment: Moment,
    /// The routes of the newest specs that have been read, by workload and address. `None` if a workload is gone.
    specs: BTreeMap<String, Option<BTreeMap<String, RouteEntry>>>,
    /// The places at which the transaction may have added routes. The view's index lacks those.
    changed: &'a BTreeSet<Place>,
}

impl<'a> Table<'a> {
    pub(super) fn new(
        tx: &'a mut Tx,
        tenant: &'a str,
        moment: Moment,
        changed: &'a BTreeSet<Place>,
    ) -> Self {
        Self { tx, tenant, moment, specs: BTreeMap::new(), changed }
    }

    /// The route with the longest matching path. A host that has routes of its own never uses a wildcard's.
    pub(super) fn serving(&mut self, place: &Place) -> Result<Option<Served>> {
        if let Some(own) = self.longest(&place.host, place)? {
            return Ok(Some(own));
        }
        let Some(wildcard) = wildcard_of(&place.host) else { return Ok(None) };
        let Some(shared) = self.longest(&wildcard, place)? else { return Ok(None) };
        Ok(if self.has_routes(&place.host)? { None } else { Some(shared) })
    }

    pub(super) fn has_routes(&mut self, host: &str) -> Result<bool> {
        let changed = self.changed;
        let first = Place { host: host.to_owned(), path: String::new() };
        for place in changed.range(first..).take_while(|place| place.host == host) {
            if self.at(&place.address())?.is_some() {
                return Ok(true);
            }
        }

        let view = self.tx.view().clone();
        for found in ROUTES.by_index_behind(&view, BY_HOST, host, "") {
            if self.at(&found?.0)?.is_some() {
                return Ok(true);
            }
        }
        self.tx.guard_index(&ROUTES, BY_HOST, host);
        Ok(false)
    }

    fn longest(&mut self, host: &str, place: &Place) -> Result<Option<Served>> {
        for path in place.prefixes() {
            if let Some(served) = self.at(&format!("{host}{path}"))? {
                return Ok(Some(served));
            }
        }
        Ok(None)
    }

    /// The route with exactly this address.
    pub(super) fn at(&mut self, address: &String) -> Result<Option<Served>> {
        let held = self.tx.get(&ROUTES, address)?;
        let Some(held) = held.filter(|held| held.tenant == self.tenant) else { return Ok(None) };
        let protections = find(self.tx, self.tenant, address)?.unwrap_or_default();

        let mut now = Served { workload: held.workload.clone(), route: held.route.clone() };
        now.route.protect_as(&protections.route);
        match self.moment {
            Moment::Now => Ok(Some(now)),
            Moment::Settled => self.settled(&held, &protections, now),
        }
    }

    fn settled(
        &mut self,
        held: &RouteRow,
        protections: &ProtectionRow,
        now: Served,
    ) -> Result<Option<Served>> {
        let address = held.route.address();
        let heirs = [&held.route.move_to, &held.successor, &held.workload, &held.predecessor];

        let mut candidates = Vec::new();
        for name in heirs.into_iter().chain(&held.earlier).filter(|name| !name.is_empty()) {
            let listed = self.routes_of(name)?.and_then(|routes| routes.get(&address));
            let Some(mut route) = listed.cloned() else { continue };
            if !protections.grants(name, &route) {
                route.protect_as(&protections.route);
            }
            candidates.push(Served { workload: name.clone(), route });
        }

        // During a move any of them may serve, so one that lacks a protection counts first.
        candidates.sort_by_key(|one| now.route.protection_missing_from(&one.route).is_none());
        if let Some(first) = candidates.into_iter().next() {
            return Ok(Some(first));
        }

        // A revert records no request. It only returns the address to what served it before the update.
        let is_given_up = !now.route.is_guarded()
            || protections.requests.contains_key(&held.workload)
            || self.routes_of(&held.workload)?.is_none();
        Ok(if is_given_up { None } else { Some(now) })
    }

    fn routes_of(&mut self, workload: &str) -> Result<Option<&BTreeMap<String, RouteEntry>>> {
        if !self.specs.contains_key(workload) {
            let spec = live_spec(self.tx, self.tenant, workload)?;
            self.specs.insert(workload.to_owned(), spec.map(|spec| by_address(Some(&spec))));
        }
        Ok(self.specs.get(workload).and_then(Option::as_ref))
    }
}
