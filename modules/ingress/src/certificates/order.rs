//! The steps of an ACME order, and what is stored after each.

use std::time::Duration;

use palisade_contract::{Error, ReconcileContext, Result, Run};
use palisade_inventory::NodeQuestions;
use palisade_node_config::ingress::Report;
use palisade_state::{Tx, View, planted};
use serde_json::json;

use super::{
    Certificates,
    acme::{Client, Kind, Progress, Proof, Refusal, Session},
    install, keys, wanted_by,
};
use crate::{
    members,
    records::{CERTIFICATES, CertificateRow, Failure, ISSUERS, Issued, OrderRow, SettingsRow, get},
};

const MINUTE_MS: u64 = 60_000;
/// How long to wait for ingress nodes, or for another name's run, before checking again.
pub(super) const POLL: Duration = Duration::from_secs(1);
/// An order that has taken this long is given up.
const ORDER_MS_MAX: u64 = 24 * 60 * MINUTE_MS;
/// How often the CA is asked for its advice on renewal.
const ADVICE_MS: u64 = 6 * 60 * MINUTE_MS;
const MESSAGE_CHARS_MAX: usize = 600;

/// The wait after the failure with this number. Rejections stay under five an hour, which is Let's Encrypt's limit.
pub(super) fn backoff_ms(kind: Kind, count: u32) -> u64 {
    let doubled = |first, max| palisade_backoff::backoff_ms(first, count.saturating_sub(1), max);
    match kind {
        Kind::Unreachable | Kind::NoAccount => doubled(5000, 15 * MINUTE_MS),
        Kind::Busy(wait) => backoff_ms(Kind::Limited(Some(wait)), count)
            .clamp(backoff_ms(Kind::Unreachable, count), 24 * 60 * MINUTE_MS),
        Kind::Rejected => doubled(5 * MINUTE_MS, 6 * 60 * MINUTE_MS),
        Kind::Limited(None) => doubled(60 * MINUTE_MS, 24 * 60 * MINUTE_MS),
        Kind::Limited(Some(wait)) => {
            u64::try_from(wait.as_millis()).unwrap_or(u64::MAX).clamp(1000, 7 * 24 * 60 * MINUTE_MS)
        }
    }
}

/// Why a step ended early.
pub(super) enum Stop {
    Cluster(Error),
    Ca(Refusal),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Cluster(error)
    }
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        Self::Ca(refusal)
    }
}

pub(super) struct Step<'a> {
    pub cx: &'a ReconcileContext,
    pub shared: &'a Certificates,
    pub view: View,
    pub name: &'a str,
    pub directory: String,
    pub settings: SettingsRow,
    pub client: Client,
    row: CertificateRow,
}

impl<'a> Step<'a> {
    pub fn new(
        cx: &'a ReconcileContext,
        shared: &'a Certificates,
        name: &'a str,
        directory: String,
    ) -> Result<Self> {
        let view = cx.view();
        let settings = SettingsRow::read(&view)?;
        let client =
            Client::new(shared.http.client(&settings.acme_ca, None).map_err(Error::internal)?);
        let row = get(&CERTIFICATES, &view, name)?.unwrap_or_default();
        Ok(Self { cx, shared, view, name, directory, settings, client, row })
    }

    /// Changes the name's row, unless a user has uploaded a certificate meanwhile.
    async fn edit(
        &self,
        change: impl Fn(&mut Tx, &mut CertificateRow) -> Result<()> + Send + Sync,
    ) -> Result<()> {
        let build = |tx: &mut Tx| {
            let mut row = tx.get(&CERTIFICATES, &self.name.to_owned())?.unwrap_or_default();
            if row.is_pinned() {
                return Ok(());
            }
            row.tenant = wanted_by(tx.view(), self.name)?.unwrap_or(row.tenant);
            change(tx, &mut row)?;
            Ok(tx.put(&CERTIFICATES, &self.name.to_owned(), &row)?)
        };
        self.cx.commit(build).await.map(drop)
    }

    /// Whether some ingress node listens, and each that is connected and listens can answer a challenge.
    fn can_answer(&self) -> Result<bool> {
        let thumbprint = members::thumbprint(&self.view, &self.settings)?;
        let mut nodes = members::active(&self.cx.context, &self.view)?;
        nodes.retain(|(node, report)| report.listening && node.has_current_reports());
        let answers = |report: &Report| {
            thumbprint.is_empty() || report.settings.acme_thumbprint == thumbprint
        };
        Ok(!nodes.is_empty() && nodes.iter().all(|(_, report)| answers(report)))
    }

    pub async fn order(&self) -> Result<Run> {
        if self.settings.dns_for(self.name).is_none() && !self.can_answer()? {
            return Ok(Run::After(POLL));
        }
        match self.advance().await {
            Ok(run) => Ok(run),
            Err(Stop::Cluster(error)) => Err(error),
            Err(Stop::Ca(refusal)) => self.fail(refusal).await.map(|()| Run::Again),
        }
    }

    async fn advance(&self) -> Result<Run, Stop> {
        let Some(session) = self.session().await? else { return Ok(Run::After(POLL)) };
        let cx = &self.cx.context;
        let open = self.row.order.as_ref().filter(|order| order.directory == self.directory);
        let open = open.filter(|_| !planted::named("order-not-resumed"));
        let key = keys::open_unless_lost(cx, &self.view, &keys::next(self.name))?;
        let Some((order, key)) = open.zip(key) else { return self.begin(&session).await };
        if order.url.is_empty() {
            // An earlier run ended while it was asking, so the CA may have the order.
            return match session.find_order(self.name).await? {
                Some(url) => self.record(url).await,
                None => self.begin(&session).await,
            };
        }

        let age_ms = self.view.clock().now_ms.saturating_sub(order.began_at_ms);
        let dns = self.settings.dns_for(self.name);
        let record = dns.map(|dns| self.published(dns, &order.url)).transpose()?;
        let proof = match &record {
            Some(Some((_, ms @ 1..))) => return Ok(Run::After(Duration::from_millis(*ms))),
            Some(record) => Proof::Dns(record.as_ref().map(|(value, _)| value.as_str())),
            None => Proof::Http,
        };

        let age_ms = age_ms.saturating_sub(dns.map_or(0, |dns| u64::from(dns.wait_seconds) * 1000));
        let chain = match session.advance(&order.url, self.name, &key, proof).await? {
            Progress::NeedsRecord(value) => {
                let dns = dns.ok_or_else(|| Error::internal("an HTTP challenge has no record"))?;
                return self.publish(dns, &order.url, &value).await;
            }
            Progress::Issued(chain) => chain,
            Progress::Waiting if age_ms > ORDER_MS_MAX => {
                return Err(Refusal::rejected("the CA has not finished the order in a day").into());
            }
            Progress::Waiting => {
                return Ok(Run::After(Duration::from_millis((age_ms / 4).clamp(500, MINUTE_MS))));
            }
        };

        let bad = |why| {
            Refusal::rejected(format!("the CA sent a certificate that cannot be used: {why}"))
        };
        let (mut issued, _) = keys::inspect(&chain, &key, &self.directory).map_err(bad)?;
        // A clock that is far ahead must not cause one order after another.
        issued.renew_at_ms = issued.renew_at_ms.max(cx.rt.wall_ms() + lifetime_ms(&issued) / 3);
        issued.ask_at_ms = Some(0);

        let store = |tx: &mut Tx| {
            let row = tx.get(&CERTIFICATES, &self.name.to_owned())?.unwrap_or_default();
            if row.order.is_none_or(|open| open.url != order.url) {
                return Ok(());
            }
            install(cx, tx, (&row.tenant, self.name), issued.clone(), &key)
        };
        self.cx.commit(store).await?;
        Ok(Run::Again)
    }

    /// `ING-3`
    async fn begin(&self, session: &Session) -> Result<Run, Stop> {
        let key = keys::generate()?.serialize_pem();
        self.edit(|tx, row| {
            let (directory, began_at_ms) = (self.directory.clone(), tx.view().clock().now_ms);
            row.order = Some(OrderRow { directory, url: String::new(), began_at_ms });
            keys::keep(&self.cx.context, tx, &keys::next(self.name), &key)
        })
        .await?;

        // A CA that fails on `replaces` with a 5xx must not keep the certificate from being renewed.
        let is_suspect = self.row.failure.as_ref().is_some_and(|failure| failure.count % 4 == 0);
        let old =
            self.row.issued.as_ref().filter(|old| old.issuer == self.directory && !is_suspect);
        self.record(session.order(self.name, old.map(|old| old.chain.as_str())).await?).await
    }

    async fn record(&self, url: String) -> Result<Run, Stop> {
        self.edit(|_, row| {
            if let Some(order) = &mut row.order {
                order.url.clone_from(&url);
            }
            Ok(())
        })
        .await?;
        Ok(Run::Again)
    }

    /// `ING-4`
    async fn fail(&self, refusal: Refusal) -> Result<()> {
        let (cx, name) = (&self.cx.context, self.name);
        let message = refusal.message.chars().filter(|letter| !letter.is_control());
        let message: String = message.take(MESSAGE_CHARS_MAX).collect();
        tracing::warn!(name, reason = message, "failed to get a certificate");
        self.edit(|tx, row| {
            let count = row.failure.as_ref().map_or(0, |failure| failure.count) + 1;
            let wait_ms = backoff_ms(refusal.kind, count);
            let retry_at_ms = tx.view().clock().now_ms + wait_ms;
            let retry_wall_ms = cx.rt.wall_ms() + wait_ms;
            row.failure =
                Some(Failure { message: message.clone(), count, retry_at_ms, retry_wall_ms });

            let ends_ms = row.order.as_ref().map(|order| order.began_at_ms + ORDER_MS_MAX);
            let is_stuck = ends_ms.is_some_and(|ms| ms < tx.view().clock().now_ms);
            if is_stuck || matches!(refusal.kind, Kind::Rejected | Kind::NoAccount) {
                row.order = None;
                keys::discard(cx, tx, &keys::next(name))?;
            }

            let account =
                tx.get(&ISSUERS, &self.directory)?.filter(|_| refusal.kind == Kind::NoAccount);
            let used = get(&ISSUERS, &self.view, &self.directory)?;
            if let Some(account) = account.filter(|row| Some(row) == used.as_ref()) {
                keys::discard(cx, tx, &account.secret)?;
                tx.delete(&ISSUERS, &self.directory)?;
            }

            let data = json!({ "name": name, "message": message, "failures": count });
            tx.publish("certificate.failed", &row.tenant, format!("certificate/{name}"), &data);
            Ok(())
        })
        .await
    }

    /// Moves the renewal into the window that the CA suggests.
    pub async fn advise(&self) -> Result<Run> {
        let chain = self.row.issued.as_ref().map_or("", |issued| &issued.chain);
        let ask = async {
            let Some(session) = self.session().await? else { return Ok(None) };
            Ok(Some(session.advice(chain).await?))
        };
        let advice = match ask.await {
            Ok(advice) => advice,
            Err(Stop::Cluster(error)) => return Err(error),
            Err(Stop::Ca(refusal)) => {
                tracing::warn!(
                    name = self.name,
                    reason = refusal.message,
                    "got no advice on renewal"
                );
                None
            }
        };

        let rt = &self.cx.context.rt;
        self.edit(|_, row| {
            let Some(issued) = row.issued.as_mut().filter(|issued| issued.chain == chain) else {
                return Ok(());
            };
            issued.ask_at_ms = (advice != Some(None)).then(|| rt.wall_ms() + ADVICE_MS);
            // A user's request to renew stands.
            if let Some(window) = advice.flatten()
                && issued.renew_at_ms > 0
            {
                issued.renew_at_ms = renewal_in(window, issued, rt.random());
            }
            Ok(())
        })
        .await?;
        Ok(Run::Again)
    }
}

fn lifetime_ms(issued: &Issued) -> u64 {
    issued.not_after_ms.saturating_sub(issued.not_before_ms)
}

/// A moment in the suggested window: the one that is planned if it lies there. It is never in the first hours of a
/// certificate, so that bad advice cannot cause one order after another.
fn renewal_in((start, end): (u64, u64), issued: &Issued, random: u64) -> u64 {
    if (start..=end).contains(&issued.renew_at_ms) {
        return issued.renew_at_ms;
    }
    let chosen = start + random % end.saturating_sub(start).max(1);
    let earliest = issued.not_before_ms + ADVICE_MS.min(lifetime_ms(issued) / 3);
    chosen.min(issued.not_after_ms - lifetime_ms(issued) / 20).max(earliest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_stay_under_five_an_hour_and_a_stated_wait_is_kept() {
        let before_the_fifth: u64 = (1..5).map(|count| backoff_ms(Kind::Rejected, count)).sum();
        assert!(before_the_fifth > 60 * MINUTE_MS);
        assert_eq!(backoff_ms(Kind::Rejected, u32::MAX), 360 * MINUTE_MS);
        assert_eq!(backoff_ms(Kind::Limited(Some(Duration::from_secs(7200))), 1), 120 * MINUTE_MS);
        assert_eq!(backoff_ms(Kind::Unreachable, 1), 5000);
    }

    #[test]
    fn renewal_follows_the_advice_within_the_lifetime() {
        const DAY: u64 = 24 * 60 * MINUTE_MS;
        let issued = Issued { not_after_ms: 90 * DAY, renew_at_ms: 60 * DAY, ..Issued::default() };
        assert_eq!(renewal_in((59 * DAY, 61 * DAY), &issued, 7), 60 * DAY);
        assert_eq!(renewal_in((10 * DAY, 11 * DAY), &issued, 7), 10 * DAY + 7);
        assert_eq!(renewal_in((0, 0), &issued, 7), ADVICE_MS);
        assert!(renewal_in((200 * DAY, 201 * DAY), &issued, 7) < 86 * DAY);
    }
}
