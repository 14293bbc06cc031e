//! The steps. Each takes a snapshot, deploys the next release, goes back, and checks what the app has then.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, anyhow, ensure};
use palisade_chaos_common::history::{Micros, Outcome};
use serde_json::Value;

use super::{
    Step,
    faults::{Job, paused_processes},
    name,
    site::{APP, Listed, NODES, Site},
    timeline::{Moment, Timeline},
    writer::Writer,
};
use crate::{
    fault::Fault,
    ingress::{
        judge::{Check, Findings, STEPS},
        scenario::{LIMIT, until},
    },
    inject::Injected,
    report::Latencies,
};

const ONE_MOMENT: Check = ("UNDO-1", "a restored snapshot shows one moment in all volumes");
const WHOLE: Check = ("UNDO-2", "the app's code and data are wholly old or wholly new");
pub(super) const RESUMED: Check = ("UNDO-3", "the app is never left paused or stopped");
const APART: Check = ("CLONE-1", "a clone and its removal change no data of its source");
pub(super) const INTACT: Check =
    ("intact", "the databases pass their own checks, and the files have their contents");
const REQUESTS: Check = ("requests", "no request fails during a snapshot or a backup");

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Snapshot,
    Backup,
}

struct Snapshot {
    id: String,
    moment: Moment,
}

pub(super) struct Scenario<'a> {
    pub site: &'a Site<'a>,
    pub writer: Writer,
    pub findings: Findings,
    pub injected: Vec<Injected>,
    /// The faults that missed their jobs.
    pub missed: Vec<String>,
    timeline: Timeline,
    /// The name of the present step.
    step: String,
    /// The release that serves.
    release: u64,
    newest_release: u64,
    /// The durations of what had no fault, by name.
    figures: BTreeMap<String, Vec<Micros>>,
}

impl<'a> Scenario<'a> {
    /// Deploys the app, and starts the writes.
    pub async fn start(site: &'a Site<'a>) -> Result<Self> {
        site.install().await?;
        // In a large app, those could push out the snapshot that a step is about to restore.
        site.snapshot_before_deploys("off").await?;
        let ca_pem = until(async || site.shell.run("palisade ingress ca").await).await?;
        let writer = Writer::start(&ca_pem, site.clock)?;
        writer.next_write(LIMIT).await?;

        Ok(Self {
            site,
            writer,
            findings: Findings::default(),
            injected: Vec::new(),
            missed: Vec::new(),
            timeline: Timeline::default(),
            step: String::new(),
            release: 1,
            newest_release: 1,
            figures: BTreeMap::new(),
        })
    }

    /// The first step that cannot be completed ends the run.
    pub async fn run(&mut self) {
        for step in &self.site.options.steps {
            self.step = name(step);
            self.site.say(&self.step);
            let result = Box::pin(self.perform(*step)).await;
            if !self.record(STEPS, result) {
                return self.site.explain().await;
            }
        }
    }

    /// Returns whether the check has passed.
    pub fn record(&mut self, check: Check, result: Result<()>) -> bool {
        let has_passed = result.is_ok();
        if let Err(error) = &result {
            self.site.say(&format!("FAILED {}: {error:#}", check.0));
        }
        self.findings.record(check, &self.step, result);
        has_passed
    }

    async fn perform(&mut self, step: Step) -> Result<()> {
        let (kind, fault) = match step {
            Step::Rollback => return self.roll_back().await,
            Step::Clone => return self.clone_app().await,
            Step::Deploys => return self.time_deploys().await,
            Step::Space => return self.measure_space().await,
            Step::Rewrite => return self.rewrite().await,
            Step::ShortDisk => return self.rewrite_on_short_disk().await,
            Step::Snapshots => (Kind::Snapshot, None),
            Step::Backups => (Kind::Backup, None),
            Step::KillAgent => (Kind::Snapshot, Some(Fault::KillAgent)),
            Step::KillLeader => (Kind::Snapshot, Some(Fault::KillLeader)),
            Step::KillCli => (Kind::Snapshot, Some(Fault::KillCli)),
            // A node deletes its snapshots when its disk fills.
            Step::FullDisk => (Kind::Backup, Some(Fault::FullDisk)),
            Step::HangStore => (Kind::Backup, Some(Fault::HangStore)),
        };
        let is_from_store = matches!(step, Step::Backups | Step::HangStore);
        if fault.is_none() {
            for _ in 1..self.site.options.count - u16::from(is_from_store) {
                self.capture(kind, None).await?;
            }
        }

        let snapshot = match self.capture(kind, fault).await? {
            Some(snapshot) => snapshot,
            None => self.capture(kind, None).await?.context("no snapshot was taken")?,
        };
        if is_from_store {
            // The nodes keep only the newest backup.
            self.capture(kind, None).await?;
            let listed =
                self.site.snapshots().await?.into_iter().find(|listed| listed.id == snapshot.id);
            let is_remote = listed.as_ref().is_some_and(|listed| nodes_of(listed) == 0);
            ensure!(
                is_remote,
                "only the store should have {}, which is listed as {listed:?}",
                snapshot.id
            );
        }

        self.deploy().await?;
        let args = format!("app restore {APP} --to {} --yes", snapshot.id);
        if !self.restore(&args, &snapshot.moment, fault).await? {
            self.restore(&args, &snapshot.moment, None).await?;
        }
        Ok(())
    }

    async fn roll_back(&mut self) -> Result<()> {
        // With `auto`, the deploy of a large app may go on without a snapshot.
        let site = self.site;
        site.snapshot_before_deploys("required").await?;
        let (release, began) = (self.release, site.clock.micros());
        self.deploy().await?;
        let moment = Moment { release, during: began..site.clock.micros() };
        site.snapshot_before_deploys("off").await?;

        self.restore(&format!("app rollback {APP} --with-data --yes"), &moment, None).await?;
        if site.options.cold {
            self.copy_with_cp().await?;
        }
        Ok(())
    }

    /// The peer of a restore's fill.
    async fn copy_with_cp(&mut self) -> Result<()> {
        let site = self.site;
        let dirs = site.data_arguments().await?.join(" ");
        site.cool().await?;

        let began = site.clock.micros();
        // Its exit status is 1 if a file of the running app has vanished.
        let copy = format!("cp -a --reflink=never --parents {dirs} peer || [ $? = 1 ]");
        site.shell.run(&format!("mkdir peer && {{ {copy}; }} && sync")).await?;
        self.measure("restore: cp and sync alone", site.clock.micros() - began);
        site.shell.run("rm -r peer").await.map(drop)
    }

    async fn clone_app(&mut self) -> Result<()> {
        const CLONE: &str = "staging";
        let (site, began) = (self.site, self.site.clock.micros());
        site.shell.run(&format!("palisade app clone {APP} {CLONE}")).await?;
        let moment = Moment { release: self.release, during: began..site.clock.micros() };
        self.measure("clone: command", moment.during.end - began);

        self.writer.next_write(LIMIT).await?;
        let (writes, contents) = (self.writer.acknowledged(), site.contents(CLONE).await?);
        self.record(ONE_MOMENT, self.timeline.check_clone(&moment, &writes, &contents));
        self.record(INTACT, site.check_integrity(CLONE).await);

        site.shell.run(&format!("palisade down --app {CLONE} --volumes")).await?;
        self.await_serving().await?;
        self.judge_requests(began);
        let (writes, contents) = (self.writer.acknowledged(), site.contents(APP).await?);
        self.record(APART, self.timeline.check(&writes, &contents));
        Ok(())
    }

    /// The peer of a backup: one run of restic on the same volumes, with no pause and no check.
    async fn back_up_with_restic(&mut self) -> Result<()> {
        const FIGURE: &str = "capture: restic alone";
        let site = self.site;
        let paths = site.data_arguments().await?;
        site.cool().await?;

        let began = site.clock.micros();
        let is_first = !self.figures.contains_key(&format!("{FIGURE}, first"));
        if is_first {
            site.restic("init").await?;
        }
        site.restic(&format!("backup {}", paths.join(" "))).await?;
        self.measure(
            &format!("{FIGURE}{}", if is_first { ", first" } else { "" }),
            site.clock.micros() - began,
        );
        Ok(())
    }

    pub async fn deploy(&mut self) -> Result<()> {
        self.newest_release += 1;
        self.site.deploy(self.newest_release).await?;
        self.release = self.writer.next_write(LIMIT).await?.release;
        ensure!(
            self.release == self.newest_release,
            "after the deploy, release {} serves",
            self.release
        );
        Ok(())
    }

    /// Returns `None` if the fault has prevented the snapshot.
    async fn capture(&mut self, kind: Kind, fault: Option<Fault>) -> Result<Option<Snapshot>> {
        let (site, flag) = (self.site, if kind == Kind::Backup { " --backup" } else { "" });
        site.await_jobs().await?;
        site.cool().await?;
        let (earlier, began) = (site.snapshots().await?, site.clock.micros());
        let has_succeeded =
            self.command(&format!("app snapshot {APP}{flag}"), Job::Capture, fault).await?;
        let moment = Moment { release: self.release, during: began..site.clock.micros() };
        self.await_serving().await?;
        if fault != Some(Fault::FullDisk) {
            self.judge_requests(began);
        }

        let is_new = |listed: &Listed| {
            let is_stored = listed.volumes.iter().all(|volume| volume.store.is_some());
            earlier.iter().all(|old| old.id != listed.id) && is_stored == (kind == Kind::Backup)
        };
        let Some(listed) = site.snapshots().await?.into_iter().find(is_new) else {
            // Without space for a snapshot, the volumes are backed up separately.
            ensure!(
                !has_succeeded || fault == Some(Fault::FullDisk),
                "the command succeeded, but no snapshot is listed"
            );
            ensure!(fault != Some(Fault::KillCli), "the snapshot did not go on without its client");
            return Ok(None);
        };
        site.say(&format!(
            "  {} has {} MiB, and paused for {} ms",
            listed.id,
            listed.bytes >> 20,
            listed.pause_ms
        ));

        if fault.is_none() {
            ensure!(nodes_of(&listed) == NODES, "the snapshot should be on both nodes: {listed:?}");
            let writes =
                self.writer.acknowledged().into_iter().filter(|write| write.acknowledged >= began);
            let slowest = writes.map(|write| write.acknowledged - write.sent).max();
            self.measure("capture: slowest request", slowest.unwrap_or_default());
            self.measure("capture: reported pause", listed.pause_ms * 1000);
            let first = format!("capture: app snapshot{flag}, first");
            let figure = if self.figures.contains_key(&first) {
                format!("capture: app snapshot{flag}")
            } else {
                first
            };
            self.measure(&figure, moment.during.end - began);
            if self.step == name(&Step::Backups) {
                self.back_up_with_restic().await?;
            }
        }
        Ok(Some(Snapshot { id: listed.id, moment }))
    }

    /// Returns whether the app has gone back. Only a fault may prevent that.
    async fn restore(&mut self, args: &str, moment: &Moment, fault: Option<Fault>) -> Result<bool> {
        self.site.cool().await?;
        let (site, left, began) = (self.site, self.release, self.site.clock.micros());
        let has_succeeded = self.command(args, Job::Restore, fault).await?;
        let ended = site.clock.micros();
        self.release = self.await_serving().await?;
        let is_back = self.release == moment.release;
        let may_stay = !has_succeeded && fault != Some(Fault::KillCli);
        ensure!(
            is_back || (may_stay && self.release == left),
            "release {} serves, not {}",
            self.release,
            moment.release
        );

        let writes = self.writer.acknowledged();
        let contents = site.contents(APP).await?;
        if is_back {
            let result = self.timeline.go_back(moment, &writes, &contents);
            self.record(ONE_MOMENT, result);
        }
        self.record(WHOLE, self.timeline.check(&writes, &contents));
        self.record(INTACT, site.check_integrity(APP).await);

        let operations = self.writer.operations();
        let failed = operations
            .iter()
            .filter(|operation| operation.ended >= began && !operation.is_ok())
            .count();
        site.say(&format!("  release {} serves; {failed} requests failed meanwhile", self.release));
        if fault.is_none()
            && let Some([last, first]) = writes.windows(2).rfind(|pair| pair[0].release == left)
        {
            let step = self.step.clone();
            self.measure(&format!("restore ({step}): command"), ended - began);
            self.measure(
                &format!("restore ({step}): until it serves"),
                first.acknowledged.saturating_sub(began),
            );
            self.measure(
                &format!("restore ({step}): outage"),
                first.acknowledged - last.acknowledged,
            );
        }
        Ok(is_back)
    }

    /// Waits until all of the app runs, and returns its release.
    pub(crate) async fn await_serving(&mut self) -> Result<u64> {
        let running = until(async || {
            let instances: Vec<Value> = self.site.shell.json(&format!("ps --app {APP}")).await?;
            for instance in instances {
                let phase = &instance["status"]["phase"];
                ensure!(phase == "healthy", "{} is {phase}", instance["name"]);
            }
            let paused = paused_processes();
            ensure!(paused.is_empty(), "the processes {paused:?} are paused");
            Ok(())
        });
        let written = match running.await {
            Ok(()) => self.writer.next_write(LIMIT).await,
            Err(error) => Err(error),
        };

        let release = written.as_ref().ok().map(|write| write.release);
        self.record(RESUMED, written.map(drop));
        release.context("the app does not serve")
    }

    fn judge_requests(&mut self, since: Micros) {
        for operation in
            self.writer.operations().into_iter().filter(|operation| operation.ended >= since)
        {
            let result = match operation.outcome {
                Outcome::Unknown { reason } => {
                    Err(anyhow!("at {} ms: {reason}", operation.invoked / 1000))
                }
                _ => Ok(()),
            };
            self.findings.record(REQUESTS, &self.step, result);
        }
    }

    pub fn measure(&mut self, name: &str, duration: Micros) {
        self.figures.entry(name.to_owned()).or_default().push(duration);
    }

    pub(crate) fn print_figures(&self) {
        println!("{:<40} {:>5} {:>10} {:>10}", "without faults", "count", "median", "longest");
        for (name, durations) in &self.figures {
            let Latencies { count, p50, max, .. } = Latencies::of(durations.clone());
            println!("{name:<40} {count:>5} {:>8.2} s {:>8.2} s", p50 / 1000.0, max / 1000.0);
        }
    }
}

/// How many nodes have a part of a snapshot.
fn nodes_of(snapshot: &Listed) -> usize {
    BTreeSet::from_iter(snapshot.volumes.iter().filter_map(|volume| volume.node.as_ref())).len()
}
