//! Moves routes between the workloads of an app. The one that has a route serves it until the ingress reaches the other.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::Result;
use palisade_jobs::{Outcome, Step};
use palisade_state::Tx;
use palisade_workloads::{
    Phase,
    apps::{self, Current, Trouble},
    routing::{Routing, with_ports},
    spec::{RouteEntry, WorkloadSpec},
};
use serde::{Deserialize, Serialize};

use super::{
    Running,
    workloads::{Applying, store},
};
use crate::{
    admit::{claim_workload, own_workload},
    resolve::Resolver,
};

const POLL_MS: u64 = 250;
/// The least time for routers to learn of a move. They confirm it only if the old workload has no other route.
const SPREAD_MS: u64 = 1000;

fn holds(step: &Step<'_>, tx: &mut Tx, spec: &WorkloadSpec, address: &str) -> Result<bool> {
    let Some(routing) = step.cx.optional_service::<dyn Routing>() else { return Ok(false) };
    routing.holds(tx, spec, address)
}

/// Changes a spec so that applying it moves no route yet. A protected route stays in it if another of its routes could
/// serve that path: the ingress moves it once the workload is reached, or its holder is gone.
pub(super) fn leave_in_place(
    step: &Step<'_>,
    tx: &mut Tx,
    app: &str,
    input: &Applying,
    current: Option<&Current>,
    spec: &mut WorkloadSpec,
) -> Result<()> {
    let mut awaited = BTreeMap::new();
    for (address, holder) in &input.taken_routes {
        if !holds(step, tx, spec, address)? {
            awaited.insert(address.clone(), holder);
        }
    }
    keep_given(step, tx, input, current, spec)?;

    let own = spec
        .routes
        .iter()
        .filter(|route| route.tcp.is_none() && !awaited.contains_key(&route.address()));
    let hosts = BTreeSet::from_iter(own.map(RouteEntry::host));
    for route in spec.routes.iter().filter(|route| route.is_guarded()) {
        if hosts.iter().any(|host| *host == route.host() || host.starts_with('*'))
            && let Some(name) = awaited.remove(&route.address())
        {
            // A holder that has just been removed may still have the route.
            claim_workload(tx, step.tenant, app, name)?;
            let mut holder = spec.clone();
            holder.name.clone_from(name);
            step.cx.service::<dyn Routing>()?.offer(tx, &holder, &route.address(), &spec.name)?;
        }
    }
    spec.routes.retain(|route| !awaited.contains_key(&route.address()));
    Ok(())
}

/// Adds the routes that other members have yet to take over, if the spec still has their ports. One that it lists
/// keeps its present protection.
fn keep_given(
    step: &Step<'_>,
    tx: &mut Tx,
    input: &Applying,
    current: Option<&Current>,
    spec: &mut WorkloadSpec,
) -> Result<()> {
    for route in current.map(|workload| with_ports(&workload.spec)).unwrap_or_default() {
        let has_port =
            route.port.is_empty() || spec.ports.iter().any(|port| port.name == route.port);
        let address = route.address();
        if !input.given_routes.contains(&address) || !holds(step, tx, spec, &address)? {
            continue;
        }
        match spec.routes.iter_mut().find(|new| new.address() == address) {
            Some(new) => {
                new.allow = route.allow.or(new.allow.take());
                new.basic_auth = route.basic_auth.or(new.basic_auth.take());
                new.forward_auth = route.forward_auth.or(new.forward_auth.take());
            }
            None if has_port => spec.routes.push(route),
            None => {}
        }
    }
    Ok(())
}

/// Times are logical milliseconds.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Memo {
    workload: String,
    asked_at_ms: u64,
    moved_at_ms: Option<u64>,
}

/// Gives a workload that is healthy by now its routes, and waits until it serves them.
pub(crate) fn take(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    if step.cancelling {
        return Ok(Outcome::Cancelled);
    }

    let input: Applying = step.input()?;
    let running = Running::of(step, tx)?;
    let routing = step.cx.service::<dyn Routing>()?;
    let mut holders = Vec::new();
    for name in BTreeSet::from_iter(input.taken_routes.values()) {
        holders.extend(own_workload(tx, step.tenant, &running.app.name, name)?);
    }

    let Some(mut memo) = step.memo::<Memo>()? else {
        let document = running.document(tx)?;
        let mut item = running.resolver(&document).one(Resolver::workload, input.position)?;
        for holder in &holders {
            for address in input.taken_routes.keys() {
                routing.offer(tx, &holder.spec, address, &item.member.name)?;
            }
        }
        let current = claim_workload(tx, step.tenant, &running.app.name, &item.member.name)?;
        keep_given(step, tx, &input, current.as_ref(), &mut item.spec.spec)?;
        store(step, tx, &running, &mut item, current.as_ref())?;
        if holders.is_empty() {
            return Ok(Outcome::Done);
        }

        let workload = item.member.name.clone();
        step.remember(&Memo { workload, asked_at_ms: step.now_ms, moved_at_ms: None })?;
        step.poll_within(POLL_MS);
        return Ok(Outcome::Waiting);
    };

    step.poll_within(POLL_MS);
    if let Some(outcome) = await_move(step, tx, &input, &memo)? {
        return Ok(outcome);
    }

    let moved_at_ms = *memo.moved_at_ms.get_or_insert(step.now_ms);
    step.remember(&memo)?;
    for holder in &holders {
        let is_served = !routing.active_nodes(step.cx, tx.view())?.is_empty();
        let is_busy = routing.is_draining(step.cx, tx.view(), &holder.spec)?;
        let wait_ms = if is_busy { holder.spec.stop_delay_ms() } else { SPREAD_MS };
        if is_served && !step.is_due(moved_at_ms + wait_ms) {
            step.say(format!("waiting for the requests of {} to end", holder.spec.name));
            return Ok(Outcome::Waiting);
        }
    }
    step.say("moved");
    Ok(Outcome::Done)
}

/// The step's outcome while a route has not moved.
fn await_move(
    step: &mut Step<'_>,
    tx: &mut Tx,
    input: &Applying,
    memo: &Memo,
) -> Result<Option<Outcome>> {
    let name = &memo.workload;
    let Some(seen) = apps::observe(step.cx, tx.view(), step.tenant, name)? else {
        return Ok(Some(Outcome::Failed(format!("workload {name} was removed during the deploy"))));
    };
    // A workload that is not meant to run gets its routes when the other lets go of them.
    if seen.status.phase == Phase::Stopped {
        return Ok(None);
    }
    for (address, holder) in &input.taken_routes {
        if holds(step, tx, &seen.spec, address)? {
            continue;
        }

        let why = match seen.status.message.as_str() {
            "" => "not every ingress node has reached its successor; see `palisade ingress nodes`",
            why => why,
        };
        let message = format!("{holder} still serves {address}: {why}");
        let deadline_ms = memo.asked_at_ms.saturating_add(seen.spec.update.health_deadline.ms());
        if seen.trouble == Some(Trouble::Final) || step.is_due(deadline_ms) {
            return Ok(Some(Outcome::Failed(message)));
        }
        step.say(message);
        return Ok(Some(Outcome::Waiting));
    }
    Ok(None)
}
