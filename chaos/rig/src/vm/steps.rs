//! Takes the tiny guest through an update, an undo, a backup, a move and power cuts, while it stores records.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use palisade_chaos_common::history::Micros;

use super::{
    records::{Effect, Records},
    site::Site,
};
use crate::{
    failover::{LAG_MAX, PUBLIC_ADDRESS, Write, Writer, numbers},
    ingress::{
        judge::{Check, Findings},
        scenario::until,
    },
    store,
};

const RECORDS: Check =
    ("records", "the guest lacks only the synced records that a restore or a fail-over must drop");
const SHUTDOWN: Check = ("shutdown", "an update and a move shut the guest down in order");

const HOST: &str = "vm.localhost";
const OUTAGE_AIM: Duration = Duration::from_secs(60);
const LOSS_AIM: Duration = Duration::from_secs(10);
/// A restore must have some records to drop.
const WRITES_BETWEEN_STEPS: usize = 10;

struct Steps<'a, 'b> {
    site: &'a mut Site<'b>,
    findings: &'a mut Findings,
    writer: Writer,
    records: Records,
}

pub(super) async fn run(site: &mut Site<'_>, cuts: u16, findings: &mut Findings) -> Result<()> {
    let _store = store::start(site.machines.dir())?;
    site.edit("compose.yaml", "# - {host:", "- {host:")?;
    site.deploy().await?;
    site.check_log("the guest serves").await?;
    store::use_for_backups(&site.machines.shell).await?;

    let ca_pem = site.machines.run("palisade ingress ca >ca.pem && cat ca.pem").await?;
    let writer = Writer::start(HOST, &ca_pem, site.clock)?;
    let mut steps = Steps { site, findings, writer, records: Records::default() };
    steps.until_written().await?;

    Box::pin(steps.update_and_undo()).await?;
    Box::pin(steps.back_up_and_restore()).await?;
    Box::pin(steps.move_away()).await?;
    Box::pin(steps.turn_on_failover()).await?;
    for _ in 0..cuts {
        Box::pin(steps.cut_power()).await?;
    }
    Ok(())
}

impl Steps<'_, '_> {
    async fn update_and_undo(&mut self) -> Result<()> {
        // A deploy takes a snapshot only if it changes the image or the command.
        self.site.edit("qemu/Dockerfile", "\nCMD ", "\nLABEL release=2\nCMD ")?;
        let earliest = self.now();
        self.site.deploy().await?;
        let latest = self.now();
        self.judge("update", earliest, Effect::KeepsAll).await?;
        self.check_shutdown("update").await?;

        let old_disk_until = self.now();
        self.site.palisade("app rollback --with-data --yes").await?;
        let effect = Effect::GoesBack { earliest, latest, old_disk_until };
        self.judge("undo", old_disk_until, effect).await.map(drop)
    }

    async fn back_up_and_restore(&mut self) -> Result<()> {
        let earliest = self.now();
        let id = self.site.snapshot("--backup").await?.id;
        let latest = self.now();
        // This boots a second guest, in a clone without any permit.
        self.site.palisade("app verify vm").await?;
        self.judge("backup", earliest, Effect::KeepsAll).await?;

        // Afterwards only the store has it.
        self.site.palisade(&format!("app rm-snapshot {id}")).await?;
        let old_disk_until = self.now();
        self.site.palisade(&format!("app restore --to {id} --yes")).await?;
        let effect = Effect::GoesBack { earliest, latest, old_disk_until };
        self.judge("restore", old_disk_until, effect).await.map(drop)
    }

    async fn move_away(&mut self) -> Result<()> {
        let began = self.now();
        self.site.move_to_next_node().await?;
        self.judge("move", began, Effect::KeepsAll).await?;
        self.check_shutdown("move").await
    }

    async fn turn_on_failover(&mut self) -> Result<()> {
        self.site.edit("compose.yaml", "\nx-palisade:", "\nx-palisade:\n  failover: true")?;
        let began = self.now();
        self.site.deploy().await?;
        self.judge("turning on fail-over", began, Effect::KeepsAll).await.map(drop)
    }

    async fn cut_power(&mut self) -> Result<()> {
        let volume = until(async || {
            let volume = self.site.volume().await?;
            volume.ready_standby()?;
            Ok(volume)
        })
        .await?;
        self.until_written().await?;

        self.site.say(&format!("cutting the power of {}", volume.node_name));
        let silent = self.site.machines.cut_power(volume.node()?).await?;
        let cut = self.now().saturating_sub(silent.micros());
        let earliest = cut.saturating_sub(u64::try_from(LAG_MAX.as_micros())?);
        until(async || {
            let node = self.site.volume().await?.node_name;
            ensure!(node != volume.node_name, "the standby has not taken over");
            Ok(())
        })
        .await?;

        let effect = Effect::GoesBack { earliest, latest: cut, old_disk_until: cut };
        let lost = self.judge("power cut", cut, effect).await?;
        let first_lost = lost.first().map_or(cut, |write| write.acknowledged);
        let loss = Duration::from_micros(cut.saturating_sub(first_lost));
        self.site.say(&format!(
            "power cut: {loss:.1?} of writes lost; the aims are {LOSS_AIM:?}, and an outage of {OUTAGE_AIM:?}"
        ));
        self.site.machines.switch_on(volume.node()?).await
    }

    fn now(&self) -> Micros {
        self.site.clock.micros()
    }

    /// Waits until the guest has acknowledged some writes that are sent from now on.
    async fn until_written(&self) -> Result<()> {
        let now = self.now();
        until(async || {
            let writes = self.writer.acknowledged();
            let count = writes.iter().filter(|write| write.sent > now).count();
            ensure!(count >= WRITES_BETWEEN_STEPS, "the guest takes no writes");
            Ok(())
        })
        .await
    }

    /// Reads a file of the guest through its route.
    async fn read(&self, name: &str) -> Result<String> {
        let line = format!(
            "curl -fsS --max-time 10 --cacert ca.pem --resolve {HOST}:443:{PUBLIC_ADDRESS} https://{HOST}/{name}"
        );
        until(async || self.site.machines.run(&line).await).await
    }

    /// Checks the records once the guest serves again, and returns those that the step has dropped.
    async fn judge(&mut self, step: &str, began: Micros, effect: Effect) -> Result<Vec<Write>> {
        self.until_written().await?;
        self.site.machines.check_running()?;
        let outage = self.writer.outage_since(began);
        let writes = self.writer.acknowledged();
        let present = numbers(&self.read("records").await?)?;

        let dropped = self.records.judge(&writes, &present, effect);
        let verdict = dropped.as_ref().map(drop).map_err(|error| anyhow!("{error:#}"));
        self.findings.record(RECORDS, step, verdict);
        let dropped = dropped?;
        self.site.say(&format!(
            "{step}: outage of {outage:.1?}, {} of {} records dropped",
            dropped.len(),
            writes.len()
        ));
        Ok(dropped)
    }

    async fn check_shutdown(&mut self, step: &str) -> Result<()> {
        let events = self.read("events").await?;
        let result = if events.ends_with("shutdown\nboot") {
            Ok(())
        } else {
            Err(anyhow!("the guest's events are {events:?}"))
        };
        self.findings.record(SHUTDOWN, step, result);
        Ok(())
    }
}
