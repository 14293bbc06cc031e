//! The checks. Each records its result, and returns an error if it does not hold.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use palisade_chaos_common::clock::{self, Clock};
use serde_json::{Value, json};

use super::{
    operations::Team,
    shop::Shop,
    world::{NODES, disk},
};
use crate::{ingress::judge::Check, net::Host, rig::spaces};

pub(super) const KEPT: Check = ("kept", "every acknowledged write is in the serving copy");
pub(super) const NEWEST: Check =
    ("newest", "a service starts on empty or older data only after a choice");
pub(super) const TRUE: Check =
    ("true", "after exit code 0 the site has the new version, and after any other the old one");
pub(super) const APART: Check = (
    "apart",
    "one tenant's command changes nothing of the other's, and a copy nothing of its source",
);
pub(super) const SERVED: Check = ("served", "no request fails during a change of the site");
const NAMED: Check = ("named", "doctor names what is wrong, and is silent when nothing is");
pub(super) const HEALS: Check =
    ("heals", "once the world is well, so is the cluster, by itself or by its own hint");
pub(super) const RESUMED: Check =
    ("resumed", "what a backup has stopped runs again without the replicas");
const BOUNDED: Check = ("bounded", "disk use and memory level off");

const LIMIT: Duration = Duration::from_secs(100);
const POLL: Duration = Duration::from_millis(500);
/// How long the operator waits for the cluster before following a hint.
const PATIENCE: Duration = Duration::from_secs(15);
/// A replica's log is compacted at 64 MiB, and it has a reserve.
const REPLICA_DISK_MIB_MAX: u64 = 320;
/// How far a process's memory may exceed its peak in the first half of the run.
const MEMORY_GROWTH_MIB_MAX: u64 = 96;

/// The error of a check that has been recorded.
#[derive(Debug)]
pub(super) struct Recorded;

impl std::fmt::Display for Recorded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a check failed")
    }
}

pub(super) async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let clock = Clock::start();
    loop {
        match attempt().await {
            Err(_) if clock.elapsed() < LIMIT => clock::sleep(POLL).await,
            result => return result,
        }
    }
}

async fn has_release(shop: &Shop) -> Result<()> {
    let wanted = format!("{} {}\n", shop.visitor.tenant, shop.release.number);
    for node in 0..NODES {
        let served = shop.visitor.get(node, "version").await?;
        ensure!(served == wanted, "the site has {served:?}, not {wanted:?}");
    }
    Ok(())
}

impl Team<'_> {
    pub fn record(&self, check: Check, result: Result<()>) -> Result<()> {
        let holds = result.is_ok();
        self.findings.borrow_mut().record(check, self.operation, result);
        if holds { Ok(()) } else { Err(anyhow!(Recorded)) }
    }

    /// A router learns of a change a moment after the replica that answered the command.
    pub(crate) async fn check_true(&self) -> Result<()> {
        if has_release(self.shop()).await.is_err() {
            clock::sleep(2 * POLL).await;
        }
        self.record(TRUE, has_release(self.shop()).await)
    }

    pub(crate) async fn check_kept(&self, shop: &Shop, acknowledged: &BTreeSet<u64>) -> Result<()> {
        let rows = eventually(async || shop.visitor.rows(0).await).await?;
        let (tenant, all) = (shop.visitor.tenant, acknowledged.len());
        self.record(
            KEPT,
            match acknowledged.difference(&rows).count() {
                0 => Ok(()),
                lost => Err(anyhow!("{tenant} lacks {lost} of {all} acknowledged rows")),
            },
        )
    }

    /// What a command for this tenant must leave as it is.
    pub(crate) async fn other_tenant(&self) -> Result<Vec<Value>> {
        let other = self.shops[1 - self.tenant].visitor.tenant;
        let mut all = self.world.json(&format!("workload ls --tenant {other}")).await?;
        all.extend(self.world.json(&format!("volume ls --tenant {other}")).await?);
        all.retain(|one| !one["name"].to_string().contains('~'));
        Ok(all
            .iter()
            .map(|one| json!([one["id"], one["name"], one["version"], one["count"]]))
            .collect())
    }

    async fn problems(&self) -> Result<Vec<Value>> {
        let mut all = self.world.json("doctor").await?;
        all.retain(|one| one["severity"] == "warning" || one["severity"] == "error");
        // These are true for as long as the run schedules no backups.
        all.retain(|found| {
            found["check"] != "volumes.no-backup" && found["check"] != "backup.none"
        });
        // The run does not control how fast the host's disk is.
        all.retain(|one| !one["message"].to_string().contains("p99 log sync time"));
        Ok(all)
    }

    /// Waits until `doctor` has a finding with all these words.
    pub(crate) async fn check_named(&self, words: &[&str]) -> Result<()> {
        let named = eventually(async || {
            let problems = self.problems().await?;
            let is_it = |one: &Value| words.iter().all(|word| one.to_string().contains(word));
            ensure!(
                problems.iter().any(is_it),
                "doctor does not mention {words:?}: {}",
                json!(problems)
            );
            Ok(())
        });
        self.record(NAMED, named.await)
    }

    pub async fn nodes_are_ready(&self) -> Result<()> {
        for member in self.world.replicas.iter().chain(&self.world.agents) {
            ensure!(!member.is_over(), member.complaint("has ended"));
        }
        let nodes = self.world.json("node ls").await?;
        let states = Vec::from_iter(nodes.iter().map(|one| &one["status"]));
        ensure!(
            states.len() == NODES && states.iter().all(|one| one["phase"] == "ready"),
            "the nodes are {}",
            json!(states)
        );
        Ok(())
    }

    /// Waits until `doctor` has nothing to say about volumes, and does what it says if that takes long.
    pub(crate) async fn follow_hints(&self) -> Result<()> {
        let clock = Clock::start();
        eventually(async || {
            let problems = self.problems().await?;
            let about_volumes =
                |one: &&Value| one["check"].as_str().is_some_and(|id| id.starts_with("volumes."));
            let Some(problem) = problems.iter().find(about_volumes) else { return Ok(()) };
            let hint = problem["fix"].as_str().and_then(|fix| fix.split('`').nth(1));
            if let Some(command) = hint.filter(|_| clock.elapsed() > PATIENCE) {
                self.world.attempt(command).await?;
            }
            bail!("{problem}")
        })
        .await
    }

    async fn serves(&self, shop: &Shop, written: usize) -> Result<()> {
        let (tenant, address) = (shop.visitor.tenant, spaces::address(Host::Agent(self.node)));
        has_release(shop).await?;
        ensure!(shop.acknowledged.lock().await.len() > written, "{tenant} takes no writes");
        let host = format!("tls.{tenant}.test");
        let curl = format!(
            "curl -fsS -m 3 --cacert ca.pem --resolve {host}:443:{address} https://{host}/version"
        );
        let output = self.world.output(&curl).await?;
        ensure!(output.status.success(), "{host}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// The checks that follow every operation.
    pub(crate) async fn check_all(&mut self) -> Result<()> {
        eventually(async || self.nodes_are_ready().await).await?;
        self.check_ended_access().await?;
        self.review_suspended().await?;
        self.follow_hints().await?;
        for shop in &self.shops {
            let acknowledged = shop.acknowledged.lock().await.clone();
            self.record(
                HEALS,
                eventually(async || self.serves(shop, acknowledged.len()).await).await,
            )?;
            self.check_kept(shop, &acknowledged).await?;
        }
        let bounded = self.is_bounded().await;
        self.record(BOUNDED, bounded)?;
        let silent = eventually(async || match &self.problems().await?[..] {
            [] => Ok(()),
            problems => bail!("all is well, but doctor says {}", json!(problems)),
        });
        self.record(NAMED, silent.await)
    }

    async fn is_bounded(&mut self) -> Result<()> {
        for disk in (0..NODES).map(disk) {
            eventually(async || {
                let space = rustix::fs::statvfs(&disk)?;
                ensure!(space.f_bavail > space.f_blocks / 20, "{disk} stays full");
                Ok(())
            })
            .await?;
        }
        let printed = self.world.output("du -sm cluster/replica-1 | cut -f1").await?.stdout;
        let used: u64 = String::from_utf8_lossy(&printed).trim().parse()?;
        ensure!(used <= REPLICA_DISK_MIB_MAX, "a replica uses {used} MiB of disk");
        for member in self.world.replicas.iter().chain(&self.world.agents) {
            let status = fs::read_to_string(format!(
                "/proc/{}/status",
                member.pid().context("it has ended")?
            ))?;
            let kib = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1);
            let now = kib.context("the kernel reports no RssAnon")?.parse::<u64>()? >> 10;
            let samples = self.memory_mib.entry(member.name.clone()).or_default();
            samples.push(now);
            let before = samples[..samples.len().div_ceil(2)].iter().max().unwrap_or(&now);
            ensure!(
                now <= before + MEMORY_GROWTH_MIB_MAX,
                "{} grew from {before} to {now} MiB",
                member.name
            );
        }
        Ok(())
    }
}
