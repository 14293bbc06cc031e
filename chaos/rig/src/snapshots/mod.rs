//! `palisade-chaos snapshots`: an app with three databases and uploads on two nodes goes back to its snapshots.
//!
//! [`site`] starts the cluster and deploys the app. The [`scenario`] takes and restores snapshots, under [`faults`],
//! while the [`writer`] runs. The [`timeline`] says which of its writes the app must have. [`large`] has the steps for
//! instant snapshots, and [`power_cuts`] is a scenario of its own for them.

mod faults;
mod large;
mod power_cuts;
mod scenario;
mod site;
mod timeline;
mod writer;

use std::{path::PathBuf, sync::atomic::Ordering};

use anyhow::{Context, Result};
use clap::{ValueEnum, value_parser};
use palisade_chaos_common::{
    cli::USAGE,
    clock::{self, Clock},
    history::{Ending, History},
};

use self::{faults::Timing, scenario::Scenario, site::Site};
use crate::{
    cli::{block_on_isolated, can_drive, can_report, publish},
    report::{Report, Scope},
    rig::{Binary, Folder},
    watch,
};

/// Flags of `snapshots`.
#[derive(Debug, clap::Args)]
pub struct Snapshots {
    /// Comma-separated steps to run [default: all from snapshots to hang-store]
    #[arg(long, value_delimiter = ',', value_name = "STEP,…")]
    steps: Vec<Step>,
    /// Run only the steps rollback and kill-agent
    #[arg(long, conflicts_with = "steps")]
    short: bool,
    /// When the faults hit a job
    #[arg(long, value_name = "WHEN", default_value = "late")]
    timing: Timing,
    /// How many snapshots the steps snapshots, backups and deploys each take, and how many minutes space takes
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u16).range(2..=1000))]
    count: u16,
    /// Size of PostgreSQL's tables and indexes, without its write-ahead log
    #[arg(long, value_name = "MIB", default_value_t = 15, value_parser = value_parser!(u64).range(1..=100_000))]
    postgres_mib: u64,
    /// Transactions per second that pgbench sends to those tables
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = value_parser!(u32).range(1..))]
    rate: u32,
    /// Number of uploads of 4 KiB that the app starts with
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = value_parser!(u64).range(..=1_000_000))]
    files: u64,
    /// Deploy the app with `failover`, so that its volumes are btrfs pools with standbys
    #[arg(long)]
    pools: bool,
    /// Deploy the app with `snapshots: instant`
    #[arg(long, conflicts_with = "pools")]
    instant: bool,
    /// Empty the machine's page cache before each timed command, and time `cp` after a rollback
    #[arg(long)]
    cold: bool,
    /// Instead of the steps, cut the power of one server with instant snapshots this often
    #[arg(long, value_name = "N", conflicts_with_all = ["steps", "short", "pools", "instant", "cold"])]
    power_cuts: Option<u16>,
    /// Directory for report.html, report.json and history.json; checked before the run starts
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Binary to test [default: palisade next to this program]
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
    /// Keep the directory with the logs and disks. It is always kept if the run does not pass, and never after Ctrl-C
    #[arg(long)]
    keep: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Step {
    /// Take snapshots, and restore the last
    Snapshots,
    /// Take backups, and restore one that only the store has
    Backups,
    /// Deploy, and roll back with data
    Rollback,
    /// Clone the app, and remove the clone
    Clone,
    /// Kill an agent during a capture and during a restore
    KillAgent,
    /// The same with the leader
    KillLeader,
    /// The same with the CLI
    KillCli,
    /// Fill a node's disk during a capture and during a restore
    FullDisk,
    /// Hang the store during a backup and during a restore from it
    HangStore,
    /// Time what the snapshot adds to a deploy
    Deploys,
    /// With instant snapshots, measure the space of a snapshot
    Space,
    /// With instant snapshots, rewrite a table again and again under snapshots, also without the agent
    Rewrite,
    /// The same on a disk that is short of space
    ShortDisk,
}

/// A value as the command line spells it.
fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

impl Snapshots {
    /// Runs the scenario and returns the exit code.
    pub fn run(mut self) -> u8 {
        if !can_report(self.report.as_deref()) || !can_drive(self.bin.as_deref()) {
            return USAGE;
        }
        if self.short {
            self.steps = vec![Step::Rollback, Step::KillAgent];
        } else if self.steps.is_empty() {
            let all = Step::value_variants().iter().copied();
            self.steps = all.take_while(|step| *step != Step::Deploys).collect();
        }
        let needs_instant = |step| matches!(step, &(Step::Space | Step::Rewrite | Step::ShortDisk));
        self.instant |= !self.pools && self.steps.iter().any(needs_instant);

        block_on_isolated(async {
            let (report, history) =
                Folder::report(self.keep, async |folder| Box::pin(self.drive(folder)).await)
                    .await?;
            publish(&report, &history, self.report.as_deref())
        })
    }

    /// An error means that the scenario could not be set up.
    async fn drive(&self, folder: &Folder) -> Result<(Report, History)> {
        let (binary, clock) = (Binary::find(self.bin.as_deref())?, Clock::start());
        if let Some(count) = self.power_cuts {
            return Box::pin(power_cuts::run(&binary, folder, count)).await;
        }
        let site = Box::pin(Site::start(self, &binary, folder, clock)).await?;
        let stop = watch::Stop::default();
        let exits = clock::spawn(watch::exits(site.rig.clone(), clock, stop.clone()));
        let leaders = clock::spawn(watch::leaders(site.rig.clone(), 0, clock, stop.clone()));

        let mut scenario = match Box::pin(Scenario::start(&site)).await {
            Ok(scenario) => scenario,
            Err(error) => {
                site.explain().await;
                return Err(error);
            }
        };
        Box::pin(scenario.run()).await;
        stop.store(true, Ordering::Relaxed);
        scenario.print_figures();

        let history = History {
            operations: scenario.writer.operations(),
            exits: exits.await.context("a watcher ended")?,
            leaders: leaders.await.context("a watcher ended")?,
            ending: Some(Ending::default()),
            ..History::default()
        };
        let scope = Scope {
            product: binary.version().await?,
            seed: 0,
            replay: self.replay(),
            checks: scenario.findings.into_checks(&history),
            incomplete: scenario.missed,
        };
        Ok((Report::of(scope, &history, scenario.injected), history))
    }

    fn replay(&self) -> String {
        let Self { count, postgres_mib, rate, files, .. } = self;
        let (steps, timing) =
            (Vec::from_iter(self.steps.iter().map(name)).join(","), name(&self.timing));
        let switches =
            [(self.pools, " --pools"), (self.instant, " --instant"), (self.cold, " --cold")];
        let switches = String::from_iter(
            switches.into_iter().filter_map(|(is_on, flag)| is_on.then_some(flag)),
        );
        format!(
            "palisade-chaos snapshots --steps {steps} --timing {timing} --count {count} \
             --postgres-mib {postgres_mib} --rate {rate} --files {files}{switches}"
        )
    }
}
