//! The TXT records of DNS challenges. Each is stored before it is created, and deleted once its order is over.
//! Public addresses use the same servers and hooks.

pub mod cloudflare;
pub mod hook;
mod lookup;
pub mod rfc2136;

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use palisade_backoff::backoff_ms;
use palisade_contract::{Context, ReconcileContext, Result, Run};
use palisade_state::{Tx, View};

use super::{
    acme::{Kind, Refusal},
    keys,
    order::{POLL, Step, Stop},
};
use crate::records::{CERTIFICATES, CHALLENGES, DnsDomain, SettingsRow, TxtRecord, get};

/// Deletion is tried for about a day.
const ATTEMPTS_MAX: u32 = 32;
/// The most records of one name that wait to be deleted.
const RECORDS_MAX: usize = 8;
const SECRET_LOST: &str = "the domain's key or token is lost; run `palisade ingress set-dns` again";
const CHALLENGE_PREFIX: &str = "_acme-challenge.";

type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Whether a change of a name's addresses, which was accepted, has taken effect.
pub(crate) enum Pointed {
    Confirmed,
    /// With what was found instead.
    Unconfirmed(String),
}

impl DnsDomain {
    /// The TTL of the records that the cluster sets.
    pub(crate) fn ttl_seconds(&self) -> u32 {
        if self.cloudflare_url.is_some() { cloudflare::TTL_SECONDS } else { rfc2136::TTL_SECONDS }
    }

    fn secret_name(&self) -> String {
        match self.cloudflare_url {
            Some(_) => keys::cloudflare(&self.domain),
            None => keys::tsig(&self.domain),
        }
    }
}

#[derive(Clone, Copy)]
enum Change {
    Add,
    Delete,
}

/// Makes one change at a time in each domain, so that a hook may read a record set and write it back.
#[derive(Default)]
pub(super) struct Writer(Mutex<BTreeMap<String, Arc<futures::lock::Mutex<()>>>>);

/// A domain and its wildcard have the same one.
fn record_name(name: &str) -> String {
    format!("{CHALLENGE_PREFIX}{}.", name.trim_start_matches("*."))
}

impl Writer {
    /// Nothing if another change is under way.
    async fn change(
        &self,
        cx: &Context,
        dns: &DnsDomain,
        change: Change,
        (name, value): (&str, &str),
    ) -> Result<Option<Result<(), String>>> {
        let turn = {
            let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            all.entry(dns.domain.clone()).or_default().clone()
        };
        let Some(_turn) = turn.try_lock() else { return Ok(None) };
        let name = record_name(name);
        if !dns.hook.is_empty() {
            return Ok(Some(hook::change(cx, &dns.hook, change, (&name, value)).await));
        }
        let secret = keys::open_unless_lost(cx, &cx.store.view(), &dns.secret_name())?;
        Ok(Some(match (secret, &dns.cloudflare_url) {
            (Some(token), Some(url)) => {
                cloudflare::Api::new(url, &token).change(change, bare(&name), value).await
            }
            (Some(secret), None) => rfc2136::change(cx, dns, &secret, change, (&name, value)).await,
            (None, _) => Err(SECRET_LOST.to_owned()),
        }))
    }

    /// Tries to delete a record whose order is over.
    pub async fn clean(&self, cx: &ReconcileContext, name: &str, txt: &TxtRecord) -> Result<Run> {
        let settings = SettingsRow::read(&cx.view())?;
        let dns = settings.dns.iter().find(|dns| dns.domain == txt.domain);
        let outcome = match dns {
            Some(dns) => self.change(&cx.context, dns, Change::Delete, (name, &txt.value)).await?,
            None => Some(Err("its domain has no DNS settings".to_owned())),
        };
        let Some(outcome) = outcome else { return Ok(Run::After(POLL)) };

        let is_last = dns.is_none() || txt.failures >= ATTEMPTS_MAX;
        if let Err(reason) = &outcome {
            tracing::warn!(name, reason, "cannot delete the TXT record of a challenge");
        }

        let store = |tx: &mut Tx| {
            let due_ms = tx.view().clock().now_ms + backoff_ms(5000, txt.failures, 3_600_000);
            let next = TxtRecord { due_ms, failures: txt.failures + 1, ..txt.clone() };
            if outcome.is_err() && is_last {
                abandon(tx, name, txt);
            }
            replace(tx, name, &txt.value, (outcome.is_err() && !is_last).then_some(next))
        };
        cx.commit(store).await?;
        Ok(Run::Again)
    }
}

/// Replaces the `A` and `AAAA` records of a name, and checks the result. The inner error says why the change failed.
pub(crate) async fn set_addresses(
    cx: &Context,
    view: &View,
    name: &str,
    addresses: &[IpAddr],
) -> Result<Result<Pointed, String>> {
    let settings = SettingsRow::read(view)?;
    let Some(dns) = settings.dns_domain(name) else {
        return Ok(Err("its domain has no DNS settings".to_owned()));
    };

    if !dns.hook.is_empty() {
        return Ok(hook::set_addresses(cx, dns, name, addresses).await);
    }
    let secret = keys::open_unless_lost(cx, view, &dns.secret_name())?;
    Ok(match (secret, &dns.cloudflare_url) {
        (Some(token), Some(url)) => {
            cloudflare::Api::new(url, &token).set_addresses(dns, name, addresses).await
        }
        (Some(secret), None) => {
            rfc2136::set_addresses(cx, dns, &secret, &format!("{name}."), addresses).await
        }
        (None, _) => Err(SECRET_LOST.to_owned()),
    })
}

fn abandon(tx: &mut Tx, name: &str, txt: &TxtRecord) {
    let data = serde_json::json!({ "name": name, "record": record_name(name), "value": txt.value });
    tx.publish("certificate.record-left", "", format!("certificate/{name}"), &data);
}

/// Stores or forgets the record with this value.
fn replace(tx: &mut Tx, name: &str, value: &str, next: Option<TxtRecord>) -> Result<()> {
    let mut row = tx.get(&CHALLENGES, &name.to_owned())?.unwrap_or_default();
    row.records.retain(|txt| txt.value != value);
    row.records.extend(next);
    if row.records.len() > RECORDS_MAX {
        abandon(tx, name, &row.records.remove(0));
    }
    match row.records.is_empty() {
        true => Ok(tx.delete(&CHALLENGES, &name.to_owned())?),
        false => Ok(tx.put(&CHALLENGES, &name.to_owned(), &row)?),
    }
}

/// The next record to delete.
pub(super) fn stale(view: &View, name: &str) -> Result<Option<TxtRecord>> {
    let Some(mut row) = get(&CHALLENGES, view, name)? else { return Ok(None) };
    let open = get(&CERTIFICATES, view, name)?.and_then(|row| row.order);
    row.records.retain(|txt| open.as_ref().is_none_or(|order| order.url != txt.order));
    Ok(row.records.into_iter().min_by_key(|txt| txt.due_ms))
}

impl Step<'_> {
    /// The value that was created for an order, and the milliseconds until all name servers should have it.
    pub(super) fn published(&self, dns: &DnsDomain, url: &str) -> Result<Option<(String, u64)>> {
        let records = get(&CHALLENGES, &self.view, self.name)?.unwrap_or_default().records;
        Ok(records.into_iter().rfind(|txt| txt.order == url).and_then(|txt| {
            let ready_ms = txt.created_at_ms? + u64::from(dns.wait_seconds) * 1000;
            Some((txt.value, ready_ms.saturating_sub(self.view.clock().now_ms)))
        }))
    }

    pub(super) async fn publish(
        &self,
        dns: &DnsDomain,
        url: &str,
        value: &str,
    ) -> Result<Run, Stop> {
        let store = |tx: &mut Tx, is_created: bool| {
            let txt = TxtRecord {
                domain: dns.domain.clone(),
                order: url.to_owned(),
                value: value.to_owned(),
                created_at_ms: is_created.then(|| tx.view().clock().now_ms),
                ..TxtRecord::default()
            };
            replace(tx, self.name, value, Some(txt))
        };
        self.cx.commit(|tx| store(tx, false)).await?;
        let added = self.shared.dns.change(&self.cx.context, dns, Change::Add, (self.name, value));
        // The next run asks the CA again, so it does not come soon.
        let Some(added) = added.await? else { return Ok(Run::After(Duration::from_secs(5))) };
        added.map_err(|why| Refusal {
            message: format!("cannot create the TXT record {} ({why})", record_name(self.name)),
            kind: Kind::Unreachable,
        })?;
        self.cx.commit(|tx| store(tx, true)).await?;
        Ok(Run::Again)
    }
}

/// A name without the final dot that it has in a zone file.
pub fn bare(name: &str) -> &str {
    name.strip_suffix('.').unwrap_or(name)
}
