//! The steps that order certificates.

use anyhow::{Context, Result, ensure};
use palisade_chaos_common::clock;
use tokio::sync::oneshot;

use super::{
    judge::{KEPT, UPLOAD_KEPT},
    relay::{Held, Moment},
    scenario::{LIMIT, Scenario, until},
    site,
};
use crate::http::{BASE, Request};

const LEASE: &str = "singleton:ingress.certificates";

/// The replica that is killed.
#[derive(Clone, Copy)]
pub(super) enum Victim {
    Leader,
    /// The one that holds [`LEASE`].
    Orderer,
}

impl Victim {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Leader => "the leader",
            Self::Orderer => "the replica that orders",
        }
    }
}

impl Scenario<'_> {
    /// The index of the replica that holds [`LEASE`].
    async fn orderer(&self) -> Result<usize> {
        let shards =
            self.rig.http.ask(&Request::get(format!("{BASE}/cluster/shards")), LIMIT).await?;
        let owner = shards.body["singletons"][LEASE].as_str().context("nobody holds the lease")?;
        let mut numbers = owner.split(|letter: char| !letter.is_ascii_digit());
        let id: Option<u64> = numbers.find_map(|number| number.parse().ok());
        let place = self.rig.seats.iter().position(|seat| id.is_some() && seat.id() == id);
        place.with_context(|| format!("the lease's owner {owner} is not a replica"))
    }

    /// Kills a replica while the relay holds a message. The replica stays down, so another one must continue.
    pub(super) async fn kill_at(
        &mut self,
        held: oneshot::Receiver<Held>,
        victim: Victim,
    ) -> Result<()> {
        let held =
            clock::within(LIMIT, held).await.context("the order did not reach this step")??;
        let orderer = self.orderer().await?;
        let place = match victim {
            Victim::Orderer => orderer,
            Victim::Leader => {
                until(async || self.rig.leader().await.context("no leader is known")).await?
            }
        };
        let replica = &self.rig.replicas[place];
        replica.kill()?;
        self.hit.push(replica.name.clone());
        // If the ordering replica survives, it gets its response while there is no leader, unless it has timed out.
        if place != orderer && held.send(()).is_err() {
            tracing::debug!("the held request was given up");
        }
        Ok(())
    }

    pub(super) async fn kill_in_order(&mut self, moment: Moment, victim: Victim) -> Result<()> {
        let held = self.ca.relay.hold(moment);
        let host = self.add_host(false).await?;
        self.kill_at(held, victim).await?;
        self.until_served(&host, None).await.map(drop)
    }

    async fn renew(&mut self, host: &str) -> Result<()> {
        self.expected.orders += 1;
        self.expected.certificates += 1;
        self.palisade(&["route", "renew", host]).await.map(drop)
    }

    pub(super) async fn renew_all(&mut self) -> Result<()> {
        let mut old = Vec::new();
        for host in site::hosts() {
            old.push(self.certificate(&host).await?);
            self.renew(&host).await?;
        }
        for (host, old) in site::hosts().zip(old) {
            self.until_served(&host, Some(&old)).await?;
        }
        Ok(())
    }

    async fn until_reported(&self, host: &str, words: &str) -> Result<()> {
        until(async || {
            let problem = self.problem(host).await?;
            ensure!(
                problem.contains(words),
                "the problem of {host} is {problem:?}, without {words:?}"
            );
            Ok(())
        })
        .await
    }

    /// Renews a loaded host's certificate while the CA refuses, and returns the host and its old certificate.
    async fn fail_to_renew(&mut self, words: &str) -> Result<(String, Vec<u8>)> {
        let host = site::host(0);
        let old = self.certificate(&host).await?;
        self.renew(&host).await?;
        self.until_reported(&host, words).await?;
        let served = self.certificate(&host).await;
        self.findings.record(KEPT, words, served.map(drop));
        Ok((host, old))
    }

    /// The CA must be down.
    async fn upload_and_remove(&mut self, host: &str) -> Result<()> {
        let own = rcgen::generate_simple_self_signed([host.to_owned()])?;
        let site = self.site.trusting(&own.cert.pem())?;
        let key = site.root_file.with_extension("key");
        std::fs::write(&key, own.signing_key.serialize_pem())?;
        let (cert, key) = (site.root_file.display().to_string(), key.display().to_string());
        self.palisade(&["route", "add-certificate", "--cert", &cert, "--key", &key]).await?;
        until(async || site.get(host, 0).await).await?;
        self.palisade(&["route", "rm-certificate", host]).await?;
        self.until_reported(host, "the CA is not available").await?;
        let served = site.get(host, 0).await;
        self.findings.record(UPLOAD_KEPT, host, served.map(drop));
        Ok(())
    }

    pub(super) async fn ca_down(&mut self) -> Result<()> {
        self.ca.relay.behaviour().is_down = true;
        let (renewed, old) = self.fail_to_renew("the CA is not available").await?;
        let new = self.add_host(false).await?;
        self.until_reported(&new, "the CA is not available").await?;
        self.upload_and_remove(&new).await?;
        self.ca.relay.behaviour().is_down = false;
        self.until_served(&renewed, Some(&old)).await?;
        self.until_served(&new, None).await.map(drop)
    }

    pub(super) async fn ca_limit(&mut self) -> Result<()> {
        self.ca.relay.behaviour().limits_next_order = true;
        let (host, old) = self.fail_to_renew("rate limit").await?;
        self.until_served(&host, Some(&old)).await?;
        let early = self.ca.relay.behaviour().early_orders;
        ensure!(early == 0, "{early} orders came before the end of Retry-After");
        Ok(())
    }

    pub(super) async fn wrong_dns(&mut self) -> Result<()> {
        let host = self.add_host(true).await?;
        self.until_reported(&host, "DNS records must point only to ingress nodes").await?;
        self.ca.point(&host, site::address(0)).await?;
        self.renew(&host).await?;
        self.until_served(&host, None).await?;
        let problem = self.problem(&host).await?;
        ensure!(problem.is_empty(), "{host} is served, but its problem is {problem:?}");
        Ok(())
    }
}
