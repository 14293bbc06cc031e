//! Runs the steps, and records what they find.

use std::{ffi::OsString, fs, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use palisade_chaos_common::clock::{self, Clock};
use serde_json::{Value, json};

use super::{
    NODES,
    ca::{self, Ca, Counts},
    certificates::Victim,
    judge::{Findings, GUARDED, ONE_ORDER, STEPS, WEBSOCKETS},
    relay::{ACCOUNT_CREATED, MOMENTS, ORDER_CREATED},
    site::{self, INSTANCES, LOADED, Site},
    websocket::Sockets,
};
use crate::{
    fault::Fault,
    inject::Injected,
    rig::Rig,
    schedule::{Planned, Target},
};

pub(crate) const LIMIT: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(100);
/// The workload that gets the new hosts.
const OTHER: &str = "other";
/// An open WebSocket must survive these. The others replace its instance, or take long.
const WITH_WEBSOCKETS: [Fault; 4] =
    [Fault::ChangeRoute, Fault::RestartAgents, Fault::UpgradeRouter, Fault::Renew];

/// Repeats an attempt until it succeeds, and otherwise returns its last error.
pub(crate) async fn until<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let clock = Clock::start();
    loop {
        match attempt().await {
            Err(_) if clock.elapsed() < LIMIT => clock::sleep(POLL).await,
            result => return result.with_context(|| format!("after {LIMIT:?}")),
        }
    }
}

pub(super) struct Scenario<'a> {
    pub(super) rig: &'a Rig,
    pub(super) ca: &'a Ca,
    pub(super) site: &'a Site,
    clock: Clock,
    /// The node that gets the next challenge.
    next_node: usize,
    /// The hosts of [`OTHER`].
    hosts: Vec<String>,
    /// What the CA should have done by the end of this step.
    pub(super) expected: Counts,
    /// The processes that this step has ended.
    pub(super) hit: Vec<String>,
    pub(super) injected: Vec<Injected>,
    pub(super) findings: Findings,
}

impl<'a> Scenario<'a> {
    pub(super) fn new(rig: &'a Rig, ca: &'a Ca, site: &'a Site, clock: Clock, seed: u64) -> Self {
        Self {
            rig,
            ca,
            site,
            clock,
            next_node: usize::try_from(seed % NODES as u64).unwrap_or(0),
            hosts: vec![],
            expected: Counts::default(),
            hit: vec![],
            injected: vec![],
            findings: Findings::default(),
        }
    }

    /// Runs the CLI, and returns what it printed.
    pub(super) async fn palisade(&self, args: &[&str]) -> Result<String> {
        let words: Vec<OsString> = args.iter().map(Into::into).collect();
        clock::within(2 * LIMIT, self.rig.binary.run(&self.rig.context_file(), &words))
            .await
            .with_context(|| format!("palisade {} did not end", args.join(" ")))?
    }

    async fn apply(&self, spec: &Value, flags: &[&str]) -> Result<()> {
        let file = self.rig.dir.join("spec.json");
        fs::write(&file, spec.to_string())?;
        let file = file.to_string_lossy();
        self.palisade(&[&["workload", "apply", "-f", &file], flags].concat()).await.map(drop)
    }

    /// Turns the ingress on, and starts the loaded workload with one host for each node. Returns whether it serves.
    pub(super) async fn deploy(&mut self, kills: bool) -> Result<bool> {
        // Keys are secrets, and a new cluster can store none until every replica has its first encryption key.
        let file = self.site.root_file.to_string_lossy();
        until(async || self.palisade(&["secret", "set", "probe", "--from-file", &file]).await)
            .await?;
        let (directory, trust) = (ca::directory(), self.ca.directory_ca.to_string_lossy());
        let acme = ["--acme-email", "ops@example.test", "--acme-directory", &directory];
        self.palisade(&[&["ingress", "enable", "--acme-ca", &trust][..], &acme].concat()).await?;
        let hosts: Vec<_> = site::hosts().collect();
        for (node, host) in hosts.iter().enumerate() {
            self.ca.point(host, site::address(node)).await?;
        }
        let held = kills.then(|| self.ca.relay.hold(ACCOUNT_CREATED));
        self.apply(&self.site.spec(LOADED, INSTANCES, 1, &hosts), &["--no-wait"]).await?;
        self.expected = Counts { orders: NODES, certificates: NODES };
        let served = async {
            if let Some(held) = held {
                self.kill_at(held, Victim::Orderer).await?;
            }
            self.rig.until_healthy(LOADED, INSTANCES, LIMIT).await?;
            for host in &hosts {
                self.until_served(host, None).await?;
            }
            Ok(())
        };
        let served = served.await;
        let serves = served.is_ok();
        self.conclude("the first certificates", served).await?;
        Ok(serves)
    }

    /// Routes a new host to the other workload. Its DNS record points to the next node, or elsewhere if `is_wrong`.
    pub(super) async fn add_host(&mut self, is_wrong: bool) -> Result<String> {
        let host = format!("host-{}.test", self.hosts.len() + 1);
        self.next_node = (self.next_node + 1) % NODES;
        let elsewhere = crate::rig::spaces::HUB;
        self.ca
            .point(&host, if is_wrong { elsewhere } else { site::address(self.next_node) })
            .await?;
        self.hosts.push(host.clone());
        self.expected.orders += 1;
        self.expected.certificates += usize::from(!is_wrong);
        self.apply(&self.site.spec(OTHER, 1, 1, &self.hosts), &["--no-wait"]).await?;
        Ok(host)
    }

    /// Waits until every node serves a host with one certificate, which is not `old`, and returns it.
    pub(super) async fn until_served(&self, host: &str, old: Option<&[u8]>) -> Result<Vec<u8>> {
        let served = until(async || {
            // Fail early: excess orders may repeat forever without producing a certificate.
            if self.ca.counts().orders > self.expected.orders + NODES {
                return Ok(Err(anyhow!("the cluster keeps ordering")));
            }
            let certificate = self.certificate(host).await?;
            ensure!(old != Some(&certificate), "it has its old certificate");
            Ok(Ok(certificate))
        });
        match served.await.and_then(|served| served) {
            Ok(certificate) => Ok(certificate),
            Err(error) => {
                let problem = self.problem(host).await.unwrap_or_else(|error| format!("{error:#}"));
                Err(error.context(format!("{host} is not served (its problem: {problem:?})")))
            }
        }
    }

    /// The certificate with which all nodes serve a host now.
    pub(super) async fn certificate(&self, host: &str) -> Result<Vec<u8>> {
        let first = self.site.get(host, 0).await?.certificate;
        for node in 1..NODES {
            let other = self.site.get(host, node).await?.certificate;
            ensure!(other == first, "the nodes have different certificates");
        }
        Ok(first)
    }

    /// What `route ls` says is wrong with a host.
    pub(super) async fn problem(&self, host: &str) -> Result<String> {
        let routes = self.palisade(&["route", "ls", "-o", "json"]).await?;
        let routes: Vec<Value> = serde_json::from_str(&routes)?;
        let route = routes.iter().find(|route| route["url"] == format!("https://{host}/"));
        Ok(route.context("it is not listed")?["problem"].as_str().unwrap_or_default().to_owned())
    }

    pub(super) async fn run(&mut self, steps: &[Fault]) -> Result<()> {
        for &step in steps {
            let at = |victim| MOMENTS.map(|moment| (moment, victim));
            let kills = match step {
                Fault::KillOrder => vec![(ORDER_CREATED, Victim::Orderer)],
                Fault::KillSteps => [at(Victim::Orderer), at(Victim::Leader)].concat(),
                _ => {
                    self.step(step, "", async |this| this.perform(step).await).await?;
                    continue;
                }
            };
            for (moment, victim) in kills {
                let note = format!("{}, when {}", victim.name(), moment.name);
                self.step(step, &note, async |this| this.kill_in_order(moment, victim).await)
                    .await?;
            }
        }
        Ok(())
    }

    async fn step(
        &mut self,
        fault: Fault,
        note: &str,
        perform: impl AsyncFnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let name = format!("{} {note}", fault.name()).trim_end().to_owned();
        eprintln!("{:>5} s  {name}", self.clock.elapsed().as_secs());
        let sockets = match WITH_WEBSOCKETS.contains(&fault) {
            true => Some(Sockets::open(self.site).await?),
            false => None,
        };
        let at_ms = self.clock.millis();
        let planned = Planned { at_ms, fault, target: Target::AllReplicas, lasts_ms: 0, pick: 0 };
        let mut injected = Injected::new(planned, at_ms);
        let mut result = perform(self).await;
        if let Some(mut sockets) = sockets {
            self.findings.record(WEBSOCKETS, &name, sockets.echo().await);
        }
        if fault == Fault::UpgradeRouter && result.is_ok() {
            result = self.until_old_routers_exit().await;
        }
        (injected.ended_ms, injected.note) = (self.clock.millis(), note.to_owned());
        injected.hit = std::mem::take(&mut self.hit);
        if injected.hit.is_empty() {
            injected.hit.push("the ingress".to_owned());
        }
        self.conclude(&name, result).await?;
        injected.ready_ms = Some(self.clock.millis());
        self.injected.push(injected);
        Ok(())
    }

    /// Records a step's result, and undoes its faults.
    async fn conclude(&mut self, name: &str, result: Result<()>) -> Result<()> {
        self.findings.record(GUARDED, name, self.site.check_private().await);
        if let Err(error) = &result {
            eprintln!("         failed: {error:#}");
        }
        self.findings.record(STEPS, name, result);
        self.ca.relay.behaviour().is_down = false;
        self.rig.start_all()?;
        self.rig.agents.iter().try_for_each(|agent| agent.start())?;
        self.rig.until_ready(LIMIT).await?;
        let (counts, expected) = (self.ca.counts(), self.expected);
        let wrong = || anyhow!("the CA has {counts:?}, but should have {expected:?}");
        self.findings.record(ONE_ORDER, name, (counts == expected).then_some(()).ok_or_else(wrong));
        self.expected = counts;
        self.hit.clear();
        Ok(())
    }

    async fn perform(&mut self, step: Fault) -> Result<()> {
        match step {
            Fault::CaDown => self.ca_down().await,
            Fault::CaLimit => self.ca_limit().await,
            Fault::WrongDns => self.wrong_dns().await,
            Fault::Renew => self.renew_all().await,
            Fault::ChangeRoute => {
                let host = self.add_host(false).await?;
                self.until_served(&host, None).await.map(drop)
            }
            Fault::Rollout => self.roll_out().await,
            Fault::Evacuate => self.evacuate().await,
            Fault::RestartAgents => self.restart_agents().await,
            Fault::UpgradeRouter => self.upgrade_routers().await,
            Fault::Reboot => self.reboot().await,
            other => bail!("{} is not a step of this scenario", other.name()),
        }
    }

    async fn roll_out(&self) -> Result<()> {
        let hosts: Vec<_> = site::hosts().collect();
        self.apply(&self.site.spec(LOADED, INSTANCES, 2, &hosts), &[]).await?;
        for (node, host) in hosts.iter().enumerate() {
            let release = self.site.get(host, node).await?.release;
            ensure!(release == "2", "the update succeeded, but {host} serves release {release}");
        }
        self.replace_only_instance(&hosts).await
    }

    /// `ING-12`: updates and restarts a single instance that must stop first, as one with a volume must.
    async fn replace_only_instance(&self, hosts: &[String]) -> Result<()> {
        for release in [2, 3] {
            let mut spec = self.site.spec(LOADED, 1, release, hosts);
            spec["update"] = json!({"maxSurge": 0, "maxUnavailable": 1});
            self.apply(&spec, &[]).await?;
        }
        self.palisade(&["workload", "restart", LOADED]).await?;
        self.apply(&self.site.spec(LOADED, INSTANCES, 3, hosts), &[]).await
    }

    /// Drains the node of an instance. The node stays an ingress node.
    async fn evacuate(&self) -> Result<()> {
        let drained = self.site.get(&site::host(0), 0).await?.node;
        self.palisade(&["node", "drain", &drained]).await?;
        for (node, host) in site::hosts().enumerate() {
            let served = self.site.get(&host, node).await?;
            ensure!(served.node != drained, "the drain succeeded, but {drained} has an instance");
        }
        self.palisade(&["node", "uncordon", &drained]).await.map(drop)
    }
}
