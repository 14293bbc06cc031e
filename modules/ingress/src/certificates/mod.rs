//! The reconciler that gets and renews the certificate of each host. A run takes one step and stores it, so another
//! replica can continue.
//!
//! # Invariants
//! - `ING-3` A name has one order at a time. The order and its key are stored before the CA is asked.
//! - `ING-4` A failure never removes the certificate that is served.
//! - `ING-7` An uploaded certificate that is removed without force is served until each of its routes has another.

pub mod account;
mod acme;
pub mod dns;
pub mod keys;
pub mod local;
mod order;

use std::time::Duration;

use futures::future::BoxFuture;
use palisade_contract::{Context, Error, ReconcileContext, Reconciler, Result, Run, ShardBy};
use palisade_provider::http::SystemHttp;
use palisade_state::{Tx, View, planted};
use palisade_workloads::spec::RouteEntry;
use serde_json::json;

use crate::{
    records::{
        BY_HOST, CERTIFICATES, CHALLENGES, CertificateRow, Issued, LOCAL, ROUTES, SettingsRow, get,
        hosts_under, wildcard_of,
    },
    status,
};

/// Its keys are host names.
pub(crate) const KIND: &str = "ingress.certificates";

/// What is due within this time gets a timer. The resync finds the rest, so that no work waits in the queue for weeks.
const TIMER_MS_MAX: u64 = 3600 * 1000;

/// How long before its expiry a certificate gives way to its wildcard. The resync comes more often.
const WITHHOLD_MS: u64 = 600 * 1000;
/// The most certificates that a new wildcard wakes. The resync finds the rest.
const COVERED_MAX: usize = 200;

pub(crate) fn wake(tx: &mut Tx, name: &str) -> Result<()> {
    Ok(tx.enqueue(KIND, name)?)
}

/// Call it for a route that comes or goes.
pub(crate) fn wake_for(tx: &mut Tx, route: &RouteEntry) -> Result<()> {
    if route.tcp.is_some() {
        return palisade_capacity::reserved::changed(tx);
    }
    wake_retiring(tx, &route.host())?;
    wake(tx, &route.host())
}

/// Wakes the uploaded wildcard that waits for a host's own certificate.
fn wake_retiring(tx: &mut Tx, host: &str) -> Result<()> {
    let Some(wildcard) = wildcard_of(host) else { return Ok(()) };
    let waits = get(&CERTIFICATES, tx.view(), &wildcard)?.is_some_and(|row| row.retiring);
    if waits { wake(tx, &wildcard) } else { Ok(()) }
}

/// Deletes the key of a name's order, and has its TXT records deleted.
pub(crate) fn end_order(cx: &Context, tx: &mut Tx, name: &str) -> Result<()> {
    if tx.view().row(CHALLENGES.name(), name.as_bytes()).is_some() {
        wake(tx, name)?;
    }
    keys::discard(cx, tx, &keys::next(name))
}

/// The hosts that would lose HTTPS without the certificate of this name (`ING-7`).
pub(crate) fn dependents(view: &View, name: &str, wall_ms: u64) -> Result<Vec<String>> {
    let is_valid = |name: &str| -> Result<bool> {
        let issued = get(&CERTIFICATES, view, name)?.and_then(|row| row.issued);
        Ok(issued.is_some_and(|issued| issued.not_after_ms > wall_ms))
    };
    let mut hosts = Vec::new();
    if !is_valid(name)? || planted::named("upload-dropped-early") {
        return Ok(hosts);
    }

    for host in hosts_under(view, name)?.into_iter().chain([name.to_owned()]) {
        let other = if host == name { pinned_wildcard(view, name)? } else { Some(host.clone()) };
        if routed_by(view, &host)?.is_none() {
            continue;
        }
        let has_other = match other {
            Some(other) => is_valid(&other)?,
            None => false,
        };
        if !has_other {
            hosts.push(host);
        }
    }
    Ok(hosts)
}

/// Who issues the certificate for a name: [`LOCAL`], or an ACME directory.
pub(crate) fn issuer_for<'a>(settings: &'a SettingsRow, name: &str) -> Option<&'a str> {
    if name.rsplit('.').next() == Some("localhost") || settings.issuer == LOCAL {
        return Some(LOCAL);
    }
    // A wildcard needs a DNS challenge.
    let can_prove = !name.starts_with("*.") || settings.dns_for(name).is_some();
    if settings.issuer.is_empty() || !can_prove {
        return None;
    }
    Some(settings.issuer.as_str())
}

/// What a name needs next.
#[derive(Debug, PartialEq)]
enum Need {
    /// Nothing, for so many milliseconds or for good.
    Nothing(Option<u64>),
    /// No route has it, and its row has no use.
    Removal,
    /// No route has it, and its row should keep only the certificate, in case the route returns.
    Rest,
    /// This value for [`CertificateRow::withheld`].
    Withheld(bool),
    LocalCertificate,
    /// A step of an order at this directory.
    Order(String),
    /// The advice of this directory on renewal.
    Advice(String),
}

/// The tenant whose route needs a certificate for this name.
pub(crate) fn wanted_by(view: &View, name: &str) -> Result<Option<String>> {
    if pinned_wildcard(view, name)?.is_some() { Ok(None) } else { routed_by(view, name) }
}

/// The uploaded wildcard that is served for a host in place of an automatic certificate.
fn pinned_wildcard(view: &View, host: &str) -> Result<Option<String>> {
    let Some(name) = wildcard_of(host) else { return Ok(None) };
    Ok(get(&CERTIFICATES, view, &name)?.is_some_and(|row| row.is_pinned()).then_some(name))
}

/// The tenant that has a route with TLS for this name.
fn routed_by(view: &View, name: &str) -> Result<Option<String>> {
    let mut routes = ROUTES.by_index(view, BY_HOST, name)?.into_iter().map(|(_, row)| row.value);
    Ok(routes.find(|row| row.route.has_tls()).map(|row| row.tenant))
}

/// What keeps a host's certificate from hiding a better wildcard, since routers prefer the exact name.
fn give_way(view: &View, name: &str, row: &CertificateRow, wall_ms: u64) -> Result<Option<Need>> {
    let (Some(own), Some(wildcard)) = (&row.issued, wildcard_of(name)) else { return Ok(None) };
    let other = get(&CERTIFICATES, view, &wildcard)?.unwrap_or_default();
    let until_ms = other.issued.map_or(0, |issued| issued.not_after_ms);
    if until_ms > wall_ms
        && !other.retiring
        && !row.is_uploaded()
        && routed_by(view, name)?.is_none()
        && routed_by(view, &wildcard)?.is_some()
    {
        return Ok(Some(Need::Removal));
    }

    // It is not deleted, because the clock may be wrong.
    let margin_ms = WITHHOLD_MS.min(own.not_after_ms.saturating_sub(own.not_before_ms) / 6);
    let withheld =
        own.not_after_ms <= wall_ms + margin_ms && until_ms > wall_ms.max(own.not_after_ms);
    if withheld == row.withheld {
        return Ok(None);
    }
    Ok(Some(Need::Withheld(withheld)))
}

/// Wakes the certificates that may hide a wildcard.
fn wake_covered(tx: &mut Tx, wildcard: &str) -> Result<()> {
    if !wildcard.starts_with("*.") {
        return Ok(());
    }

    let view = tx.view().clone();
    let names = view
        .rows(CERTIFICATES.name(), &[], None)
        .map(|(key, _)| String::from_utf8_lossy(key).into_owned());
    let covered = names.filter(|name| wildcard_of(name).as_deref() == Some(wildcard));
    for name in covered.take(COVERED_MAX) {
        wake(tx, &name)?;
    }
    Ok(())
}

fn need(cx: &Context, view: &View, name: &str) -> Result<Need> {
    let settings = SettingsRow::read(view)?;
    let stored = get(&CERTIFICATES, view, name)?;
    let wall_ms = cx.rt.wall_ms();
    let exists = stored.is_some();
    let row = stored.unwrap_or_default();

    if let Some(need) = give_way(view, name, &row, wall_ms)? {
        return Ok(need);
    }
    if row.is_pinned() {
        return Ok(Need::Nothing(None));
    }
    if row.retiring && dependents(view, name, wall_ms)?.is_empty() {
        return Ok(Need::Removal);
    }

    let is_wanted = settings.enabled && wanted_by(view, name)?.is_some();
    let Some(issuer) = issuer_for(&settings, name).filter(|_| is_wanted) else {
        return Ok(match row.issued.filter(|issued| issued.not_after_ms > wall_ms) {
            Some(_) if row.order.is_some() || row.failure.is_some() => Need::Rest,
            None if exists => Need::Removal,
            _ => Need::Nothing(None),
        });
    };

    let wait_ms =
        row.failure.map_or(0, |failure| failure.retry_at_ms.saturating_sub(view.clock().now_ms));
    let is_good = |issued: &Issued| {
        // A clock that was ahead leaves a local certificate that is not valid yet, or a renewal that is too late.
        let life_ms = issued.not_after_ms.saturating_sub(issued.not_before_ms).max(86_400_000);
        let is_misdated = (issuer == LOCAL && issued.not_before_ms > wall_ms)
            || issued.renew_at_ms > wall_ms.max(issued.not_before_ms).saturating_add(life_ms);
        issued.issuer == issuer && issued.renew_at_ms > wall_ms && !is_misdated
    };
    let good = match row.issued.filter(|issued| is_good(issued) && row.order.is_none()) {
        Some(_) if keys::open_unless_lost(cx, view, &keys::served(name))?.is_none() => None,
        good => good,
    };

    Ok(match good {
        Some(issued) if issued.ask_at_ms.is_some_and(|at_ms| at_ms <= wall_ms) => {
            Need::Advice(issuer.to_owned())
        }
        Some(issued) => {
            let at_ms = issued.renew_at_ms.min(issued.ask_at_ms.unwrap_or(u64::MAX));
            Need::Nothing(Some(at_ms - wall_ms))
        }
        None if issuer == LOCAL => Need::LocalCertificate,
        None if wait_ms > 0 => Need::Nothing(Some(wait_ms)),
        None => Need::Order(issuer.to_owned()),
    })
}

/// Makes a certificate the one that is served for a name, and ends its order.
pub(crate) fn install(
    cx: &Context,
    tx: &mut Tx,
    (tenant, name): (&str, &str),
    issued: Issued,
    key: &str,
) -> Result<()> {
    let data = json!({
        "name": name, "issuer": status::issuer_name(&issued.issuer),
        "expiresAt": status::time(issued.not_after_ms),
    });
    tx.publish("certificate.issued", tenant, format!("certificate/{name}"), &data);

    keys::keep(cx, tx, &keys::served(name), key)?;
    end_order(cx, tx, name)?;
    wake_retiring(tx, name)?;
    wake_covered(tx, name)?;
    crate::plain::wake(tx, name)?;

    let row =
        CertificateRow { tenant: tenant.to_owned(), issued: Some(issued), ..Default::default() };
    Ok(tx.put(&CERTIFICATES, &name.to_owned(), &row)?)
}

/// Deletes a certificate and its keys.
pub(crate) fn remove(cx: &Context, tx: &mut Tx, name: &str) -> Result<()> {
    keys::discard(cx, tx, &keys::served(name))?;
    end_order(cx, tx, name)?;
    crate::plain::wake(tx, name)?;
    Ok(tx.delete(&CERTIFICATES, &name.to_owned())?)
}

/// Meets the needs that take no call to a CA.
fn converge(cx: &Context, tx: &mut Tx, name: &str) -> Result<()> {
    let row = tx.get(&CERTIFICATES, &name.to_owned())?.unwrap_or_default();
    match need(cx, tx.view(), name)? {
        // If it has expired, its routes still need a successor.
        Need::Removal if row.retiring => {
            remove(cx, tx, name)?;
            wake(tx, name)
        }
        Need::Removal => remove(cx, tx, name),
        Need::Withheld(withheld) => {
            tx.put(&CERTIFICATES, &name.to_owned(), &CertificateRow { withheld, ..row })?;
            wake(tx, name)
        }
        Need::Rest => {
            end_order(cx, tx, name)?;
            let row = CertificateRow { order: None, failure: None, ..row };
            Ok(tx.put(&CERTIFICATES, &name.to_owned(), &row)?)
        }
        Need::LocalCertificate => {
            let tenant = wanted_by(tx.view(), name)?.unwrap_or_default();
            let (chain, key) = local::issue(cx, tx, name)?;
            let (issued, _) = keys::inspect(&chain, &key, LOCAL).map_err(Error::internal)?;
            install(cx, tx, (&tenant, name), issued, &key)
        }
        _ => Ok(()),
    }
}

#[derive(Default)]
pub struct Certificates {
    http: SystemHttp,
    registration: futures::lock::Mutex<account::Registration>,
    dns: dns::Writer,
}

impl Reconciler for Certificates {
    fn name(&self) -> &'static str {
        KIND
    }

    fn acts_outside(&self) -> bool {
        true
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::None
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let rows = view.rows(CERTIFICATES.name(), &[], None);
        let rows = rows.chain(view.rows(CHALLENGES.name(), &[], None));
        Ok(rows.map(|(key, _)| String::from_utf8_lossy(key).into_owned()).collect())
    }

    fn is_settled(&self, cx: &Context, view: &View, name: &str) -> Result<bool> {
        Ok(matches!(need(cx, view, name)?, Need::Nothing(_)) && dns::stale(view, name)?.is_none())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, name: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let view = cx.view();
            let stale = dns::stale(&view, name)?;
            let clean_ms = stale.as_ref().map(|txt| txt.due_ms.saturating_sub(view.clock().now_ms));
            if let (Some(txt), Some(0)) = (&stale, clean_ms) {
                return self.dns.clean(cx, name, txt).await;
            }

            match need(&cx.context, &view, name)? {
                Need::Nothing(wait_ms) => match wait_ms.into_iter().chain(clean_ms).min() {
                    Some(next_ms) if next_ms <= TIMER_MS_MAX => {
                        Ok(Run::After(Duration::from_millis(next_ms)))
                    }
                    _ => Ok(Run::Done),
                },
                Need::Order(directory) => {
                    order::Step::new(cx, self, name, directory)?.order().await
                }
                Need::Advice(directory) => {
                    order::Step::new(cx, self, name, directory)?.advise().await
                }
                Need::Removal | Need::Rest | Need::Withheld(_) | Need::LocalCertificate => {
                    cx.finish(|tx| converge(&cx.context, tx, name)).await?;
                    Ok(Run::Done)
                }
            }
        })
    }
}
