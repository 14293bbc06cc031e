//! The harm `open-route`: compares what a client can reach before and after a change, whichever fields have changed.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Context, Result,
    harms::{Consent, Harm, HarmKind},
};
use palisade_state::{Changes, Tx, planted};
use palisade_workloads::{
    harms::{SpecChange, changed_specs},
    spec::RouteEntry,
};

use super::{
    asks_the_same, by_address,
    table::{Moment, Place, Served, Table},
};
use crate::records::{BY_HOST, ROUTES, wildcard_of};

pub(crate) fn harms(cx: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    if tx.view().count(ROUTES.name()) == 0 {
        return Ok(Vec::new());
    }
    let mut by_tenant: BTreeMap<String, Vec<SpecChange>> = BTreeMap::new();
    for change in changed_specs(changes)? {
        let Some(spec) = change.after.as_ref().or(change.before.as_ref()) else { continue };
        by_tenant.entry(spec.tenant.clone()).or_default().push(change);
    }

    let mut harms = Vec::new();
    for (tenant, changes) in &by_tenant {
        harms.extend(of_tenant(tx, tenant, changes)?);
    }

    // A failed deploy must come back. It returns to the ports that were open when it began.
    if cx.consent() != Consent::automatic() {
        harms.extend(by_tenant.values().flatten().filter_map(opened_port));
    }
    Ok(harms)
}

/// A port that the change opens on the node leads past a protection that stays.
fn opened_port(change: &SpecChange) -> Option<Harm> {
    let (before, after) = change.before.as_ref().zip(change.after.as_ref())?;
    let was_closed = |address: String| {
        let old = before.routes.iter().find(|old| old.address() == address);
        old.is_some_and(|old| old.is_guarded() && before.port_open_beside(old).is_none())
    };
    let protected = after.routes.iter().filter(|route| route.is_guarded());
    let (address, port) = protected
        .filter(|route| was_closed(route.address()))
        .find_map(|route| Some((route.address(), &after.port_open_beside(route)?.name)))?;

    let workload = &after.name;
    let message = format!(
        "after this change, any client reaches {workload} on its published port `{port}`, without the \
         protection of {address}"
    );
    let harm = Harm::new(HarmKind::OpenRoute, format!("route/{address}"), message);
    Some(
        harm.hint("leave the port unpublished, or bind it to 127.0.0.1").needing_explicit_consent(),
    )
}

fn of_tenant(tx: &mut Tx, tenant: &str, changes: &[SpecChange]) -> Result<Vec<Harm>> {
    let changed = BTreeSet::from_iter(changes.iter().flat_map(changed_places));
    let view = tx.view().clone();
    let mut for_now = Tx::new(view.clone());
    let mut for_before = Tx::new(view.clone());
    let mut sides = Sides {
        now: Table::new(&mut for_now, tenant, Moment::Now, &changed),
        before: Table::new(&mut for_before, tenant, Moment::Settled, &changed),
        after: Table::new(tx, tenant, Moment::Settled, &changed),
    };

    // A host's first route takes all its paths from the wildcard, and the removal of its last one gives them back.
    let mut places = changed.clone();
    for host in BTreeSet::from_iter(changed.iter().map(|place| &place.host)) {
        let Some(wildcard) = wildcard_of(host) else { continue };
        if sides.before.has_routes(host)? != sides.after.has_routes(host)? {
            for (_, row) in ROUTES.by_index(&view, BY_HOST, &wildcard)? {
                places.insert(Place { host: host.clone(), ..Place::of(&row.value.route) });
            }
        }
    }

    let mut harms = Vec::new();
    for place in &places {
        harms.extend(sides.opened(place)?);
    }
    for change in changes {
        harms.extend(sides.opened_elsewhere(change)?);
    }
    Ok(harms)
}

/// The places of the routes that a change adds, removes or protects differently.
fn changed_places(change: &SpecChange) -> Vec<Place> {
    let old = by_address(change.before.as_ref());
    let new = by_address(change.after.as_ref());
    let is_kept = |address: &String| {
        old.get(address).zip(new.get(address)).is_some_and(|(old, new)| {
            asks_the_same(old, new) && old.redirect.is_some() == new.redirect.is_some()
        })
    };
    let changed = old.iter().chain(&new).filter(|(address, _)| !is_kept(address));
    changed.map(|(_, route)| Place::of(route)).collect()
}

struct Sides<'a> {
    now: Table<'a>,
    before: Table<'a>,
    after: Table<'a>,
}

impl Sides<'_> {
    fn opened(&mut self, place: &Place) -> Result<Option<Harm>> {
        // Both are read first, so that this conflicts with a change that protects the place meanwhile.
        let new = self.after.serving(place)?;
        let old = self.now.serving(place)?;
        let Some((old, new)) = old.zip(new) else { return Ok(None) };
        let Some(field) = lost_protection(place, &old.route, &new.route) else { return Ok(None) };

        // An earlier change has had consent to this, and its rollout is not complete.
        let is_decided = |decided: Served| {
            decided.workload == new.workload
                && decided.route.address() == new.route.address()
                && decided.route.redirect == new.route.redirect
                && asks_the_same(&decided.route, &new.route)
        };
        if self.before.serving(place)?.is_some_and(is_decided) {
            return Ok(None);
        }
        Ok(Some(self.harm(place, &old, &new, field)))
    }

    /// A protected route whose host or TCP port is replaced leads to the same pages at its new address.
    fn opened_elsewhere(&mut self, change: &SpecChange) -> Result<Vec<Harm>> {
        let Some(spec) = &change.after else { return Ok(Vec::new()) };
        let mut harms = Vec::new();
        for left in changed_places(change) {
            let old = self.before.at(&left.address())?;
            let Some(old) = old.filter(|old| old.route.is_guarded()) else { continue };
            if self.after.serving(&left)?.is_some() {
                continue;
            }

            let mut verdicts = Vec::new();
            for host in BTreeSet::from_iter(spec.routes.iter().map(|route| Place::of(route).host)) {
                let place = Place { host, ..left.clone() };
                if self.now.serving(&place)?.is_none()
                    && let Some(new) = self.after.serving(&place)?
                    && new.route.redirect.is_none()
                {
                    let lost = old.route.protection_missing_from(&new.route);
                    verdicts.push(lost.map(|field| self.harm(&place, &old, &new, field)));
                }
            }
            // If one of the new addresses has the protections, that one is the successor.
            if verdicts.iter().all(Option::is_some) {
                harms.extend(verdicts.into_iter().flatten());
            }
        }
        Ok(harms)
    }

    fn harm(&self, place: &Place, old: &Served, new: &Served, field: &str) -> Harm {
        let address = place.address();
        let source = old.route.address();
        let mut message = format!(
            "after this change, {} does not protect {address} with `{field}`",
            new.workload
        );
        if source != address || old.workload != new.workload {
            message.push_str(&format!(", as the route {source} of {} does", old.workload));
        }

        let mut harm = Harm::new(HarmKind::OpenRoute, format!("route/{address}"), message)
            .hint(format!("give {} a route for {address} with that `{field}`", new.workload));
        if source != new.route.address() {
            // Another member of the app may get that route in a later step.
            harm = harm.possibly_temporary();
        }
        if !planted::named("deploy-opens-route") || old.route.move_to == new.workload {
            harm = harm.needing_explicit_consent();
        }
        harm
    }
}

/// The protection that the requests for a place lose if they go to `new` instead of `old`.
fn lost_protection(place: &Place, old: &RouteEntry, new: &RouteEntry) -> Option<&'static str> {
    // A redirect reaches no instance.
    if new.redirect.is_some() {
        return None;
    }
    // A user who edits a route, or writes one for this very place, has named its addresses and passwords.
    let missing = old.protection_missing_from(new);
    if missing.is_some() || [old.address(), place.address()].contains(&new.address()) {
        return missing;
    }

    // The requests merely fall to another route, which may let other people in.
    if let Some((old, new)) = old.allow.as_ref().zip(new.allow.as_ref())
        && new.iter().any(|network| !old.contains(network))
    {
        return Some("allow");
    }
    if let Some((old, new)) = old.basic_auth.as_ref().zip(new.basic_auth.as_ref())
        && old.secret != new.secret
    {
        return Some("basicAuth");
    }
    let (old, new) = old.forward_auth.as_ref().zip(new.forward_auth.as_ref())?;
    (old.address() != new.address() || old.path != new.path).then_some("forwardAuth")
}
