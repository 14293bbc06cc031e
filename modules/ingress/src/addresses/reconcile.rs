//! The reconciler that chooses an address's node, and points the provider or DNS at it.

use std::time::Duration;

use futures::future::BoxFuture;
use palisade_backoff::backoff_ms;
use palisade_contract::{
    Context, ReconcileContext, Reconciler, Result, Run, ShardBy, node::Node, node_spec::invalidate,
};
use palisade_node_config::ingress::Claim;
use palisade_provider::{Class, FloatingIps};
use palisade_state::{Tx, View, planted};
use serde_json::json;

use super::{AddressRow, Delivery, Holder, KIND, addresses_of, choice};
use crate::{
    certificates::dns::{self, Pointed},
    moving,
    records::{ADDRESSES, ONLY, SettingsRow, get},
};

/// A successful call is repeated, because a former leader's call may arrive late, or someone may undo it.
const FIRST_REPEAT_MS: u64 = 30_000;
const REPEAT_MS: u64 = 300_000;
const RETRY_MS_MAX: u64 = 30_000;
/// How often a provider may say that it is still at work before that counts as a failure.
const PENDING_MAX: u32 = 4;
const FAILED_MAX: usize = 64;

/// Its keys are the addresses.
pub struct Addresses;

impl Reconciler for Addresses {
    fn name(&self) -> &'static str {
        KIND
    }

    fn acts_outside(&self) -> bool {
        true
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        Ok(super::all(view)?.into_iter().map(|row| row.address).collect())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(converge(cx, key))
    }
}

/// Takes one step, and runs again if that has changed the row.
async fn converge(cx: &ReconcileContext, key: &str) -> Result<Run> {
    let view = cx.view();
    let now_ms = view.clock().now_ms;
    let Some(before) = get(&ADDRESSES, &view, key)? else { return Ok(Run::Done) };
    let candidates = choice::candidates(&cx.context, &view, &before)?;
    let Some(best) = choice::best(&before, &candidates) else { return Ok(Run::Done) };

    let mut row = before.clone();
    let epoch = view.formation().map_or(0, |formation| formation.epoch);
    let is_chosen = row.chosen.as_ref().is_some_and(|holder| {
        holder.node == best.node.id && holder.records == best.records && holder.claim.epoch == epoch
    });
    if !is_chosen {
        let revision = if planted::named("address-not-given-up") { 0 } else { view.revision() };
        let claim = Claim::new(epoch, revision);
        row.chosen =
            Some(Holder { node: best.node.id.clone(), claim, records: best.records.clone() });
        row.unconfirmed_since_ms = None;
        if row.failed.is_empty() {
            row.due_ms = 0;
            row.attempts = 0;
        }
    } else if matches!(row.delivery(), Delivery::Network(_)) {
        if best.is_held != Some(true) || row.active == row.chosen {
            return Ok(Run::Done);
        }
        row.active = row.chosen.clone();
    } else if !row.cached.is_empty() && now_ms >= row.cached_until_ms {
        row.cached.clear();
    } else if now_ms < row.due_ms {
        let expiry_ms = if row.cached.is_empty() { u64::MAX } else { row.cached_until_ms };
        return Ok(Run::After(Duration::from_millis(row.due_ms.min(expiry_ms) - now_ms)));
    } else if !best.is_ready {
        // A restored cluster may name a node that has died since the backup.
        return Ok(Run::After(Duration::from_millis(RETRY_MS_MAX)));
    } else {
        match call(&cx.context, &view, &row, best).await? {
            Ok(Pointed::Unconfirmed(why)) => {
                note_unconfirmed(&cx.view(), &mut row, &best.node, &why)?
            }
            Ok(Pointed::Confirmed) => note_success(&cx.view(), &mut row)?,
            Err(failure) => note_failure(&cx.view(), &mut row, &best.node, failure),
        }
    }

    cx.go_on(0, |tx| store(tx, &before, &row, &best.node)).await?;
    Ok(Run::Done)
}

struct Failure {
    reason: String,
    /// The provider is still at work.
    is_pending: bool,
}

async fn call(
    cx: &Context,
    view: &View,
    row: &AddressRow,
    to: &choice::Candidate,
) -> Result<Result<Pointed, Failure>> {
    let Delivery::Provider(ip) = row.delivery() else {
        let outcome = dns::set_addresses(cx, view, &row.address, &to.records).await?;
        return Ok(outcome.map_err(|reason| Failure { reason, is_pending: false }));
    };

    let service = cx.service::<dyn FloatingIps>()?;
    let machine = addresses_of(&to.node);
    let outcome = service.assign(cx, &row.provider, ip, &machine).await?;
    Ok(outcome.map(|()| Pointed::Confirmed).map_err(|error| Failure {
        is_pending: matches!(error.class, Class::InProgress | Class::Locked),
        reason: error.message,
    }))
}

fn note_success(view: &View, row: &mut AddressRow) -> Result<()> {
    let now_ms = view.clock().now_ms;
    row.due_ms = now_ms + if row.active == row.chosen { REPEAT_MS } else { FIRST_REPEAT_MS };
    row.attempts = 0;
    row.failed.clear();
    row.problem = None;
    row.unconfirmed_since_ms = None;

    let previous = std::mem::replace(&mut row.active, row.chosen.clone());
    let settings = SettingsRow::read(view)?;
    if let Some(previous) = previous
        && !row.is_chosen(&previous.node)
        && let Some(domain) = settings.dns_domain(&row.address)
    {
        row.cached_until_ms = now_ms + u64::from(domain.wait_seconds + domain.ttl_seconds()) * 1000;
        if !row.cached.contains(&previous.node) {
            row.cached.push(previous.node);
        }
    }
    Ok(())
}

/// It is a problem once the domain's propagation time is over. Another node would fare no better, so the choice stays.
fn note_unconfirmed(view: &View, row: &mut AddressRow, node: &Node, why: &str) -> Result<()> {
    let now_ms = view.clock().now_ms;
    let settings = SettingsRow::read(view)?;
    let wait_seconds = settings.dns_domain(&row.address).map_or(0, |domain| domain.wait_seconds);
    let since_ms = *row.unconfirmed_since_ms.get_or_insert(now_ms);
    let deadline_ms = since_ms + u64::from(wait_seconds) * 1000;

    row.due_ms = now_ms + backoff_ms(1000, row.attempts, RETRY_MS_MAX);
    row.attempts = row.attempts.saturating_add(1);
    if now_ms < deadline_ms {
        row.due_ms = row.due_ms.min(deadline_ms);
        row.problem = None;
    } else {
        row.problem = Some(format!("its move to {} is not confirmed: {why}", node.name));
    }
    Ok(())
}

fn note_failure(view: &View, row: &mut AddressRow, node: &Node, failure: Failure) {
    row.due_ms = view.clock().now_ms + backoff_ms(1000, row.attempts, RETRY_MS_MAX);
    row.attempts = row.attempts.saturating_add(1);
    if failure.is_pending && row.attempts <= PENDING_MAX {
        return;
    }
    row.problem = Some(format!("cannot point it at {}: {}", node.name, failure.reason));

    // The cause may be the node, so the next attempt uses another. An address that has arrived stays.
    if !failure.is_pending && row.active != row.chosen {
        row.failed.retain(|id| *id != node.id);
        row.failed.push(node.id.clone());
        if row.failed.len() > FAILED_MAX {
            row.failed.remove(0);
        }
    }
}

/// Writes nothing if a user has changed or removed the address meanwhile.
fn store(tx: &mut Tx, before: &AddressRow, row: &AddressRow, chosen: &Node) -> Result<()> {
    if tx.get(&ADDRESSES, &row.address)?.as_ref() != Some(before) {
        return Ok(());
    }
    tx.put(&ADDRESSES, &row.address, row)?;

    for holder in before.holders().chain(row.holders()) {
        if before.on_node(&holder.node) != row.on_node(&holder.node) {
            invalidate(tx, &holder.node)?;
        }
    }
    if !SettingsRow::read(tx.view())?.leaving.is_empty() {
        tx.enqueue(moving::KIND, ONLY)?;
    }

    let from = before.active.as_ref().map(|holder| &holder.node);
    if from != row.active.as_ref().map(|holder| &holder.node) {
        let data =
            json!({ "address": row.address, "node": chosen.id, "name": chosen.name, "from": from });
        tx.publish("ingress.address-moved", "", "ingress".to_owned(), &data);
    }
    if let (None, Some(problem)) = (&before.problem, &row.problem) {
        let data = json!({ "address": row.address, "message": problem });
        tx.publish("ingress.address-failed", "", "ingress".to_owned(), &data);
    }
    Ok(())
}
