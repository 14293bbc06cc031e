//! `palisade-chaos failover`: the example application outlives power cuts of its three machines.
//!
//! [`site`] deploys it, and follows the cluster's [`state`]. [`cuts`] cuts the power while the [`writer`] runs, and
//! [`losses`] judges what is missing afterwards. [`costs`] and [`wear`] measure instead what the standbys cost.

mod blips;
mod costs;
mod cuts;
mod faults;
mod losses;
mod reboots;
mod site;
pub(crate) mod state;
mod wear;
mod writer;

use std::path::PathBuf;

use anyhow::Result;
use palisade_chaos_common::{
    cli::USAGE,
    clock::Clock,
    history::{Ending, History},
    random::Random,
};

use self::{cuts::Cuts, site::Site};
pub(crate) use self::{
    losses::{LAG_MAX, Write},
    site::{MACHINES, PUBLIC_ADDRESS, numbers},
    writer::Writer,
};
use crate::{
    app::has_example,
    cli::{block_on_isolated, can_drive, can_report, publish},
    machines::{Layout, Machines},
    report::{Report, Scope},
    rig::{Binary, Folder},
    seed,
};

/// Flags of `failover`.
#[derive(Debug, clap::Args)]
pub struct Failover {
    /// Number of power cuts: first the database's machine, and then each in turn
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=1000))]
    cuts: u16,
    /// Cut only the database's machine, once
    #[arg(long, conflicts_with = "cuts")]
    short: bool,
    /// Cut nothing, and measure disk writes, rounds, pgbench and a planned switch with so much data [default: 2048]
    #[arg(long, value_name = "MIB", num_args = 0..=1, default_missing_value = "2048", conflicts_with_all = ["cuts", "short"], value_parser = clap::value_parser!(u32).range(10..=100_000))]
    costs: Option<u32>,
    /// Cut nothing, and reboot in order: the database's machine, its standby's, and then all at once
    #[arg(long, conflicts_with_all = ["cuts", "short", "costs"])]
    reboots: bool,
    /// Cut no power, but each machine's network in turn, for 10 s
    #[arg(long, conflicts_with_all = ["cuts", "short", "costs", "reboots"])]
    blips: bool,
    /// Cut no power, but kill the disk of the database's machine, and then hang its engine
    #[arg(long, conflicts_with_all = ["cuts", "short", "costs", "reboots", "blips"])]
    faults: bool,
    /// Decides the pause before each cut [default: a new one]
    #[arg(long, value_parser = seed::parse)]
    seed: Option<u64>,
    /// The example application
    #[arg(long, value_name = "DIR", default_value = "examples/notes")]
    example: PathBuf,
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

/// Prints progress, with the time of day as the logs have it.
pub(crate) fn say(clock: Clock, text: &str) {
    let now = jiff::Timestamp::now();
    eprintln!("{} {:>6.1} s  {text}", now.strftime("%H:%M:%S"), clock.elapsed().as_secs_f64());
}

impl Failover {
    /// Runs the scenario and returns the exit code.
    pub fn run(self) -> u8 {
        if !can_report(self.report.as_deref())
            || !can_drive(self.bin.as_deref())
            || !has_example(&self.example)
        {
            return USAGE;
        }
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
        let product = binary.version().await?;
        if self.costs.is_some() {
            say(clock, "counting the bytes that reach the disks");
            Box::pin(wear::measure(&binary)).await?;
        }
        say(clock, &format!("starting three machines in {}", folder.path().display()));
        let loses_unsynced_data = self.costs.is_none();
        let layout = Layout { machines: MACHINES, replicas: MACHINES, loses_unsynced_data };
        let mut site = Site::new(Box::pin(Machines::start(&binary, folder, layout)).await?, clock);

        let outcome = self.exercise(&mut site, product).await;
        if !outcome.as_ref().is_ok_and(|(report, _)| report.exit() == 0) {
            site.explain().await;
        }
        let stopped = site.machines.stop().await;
        let outcome = outcome?;
        stopped.map(|()| outcome)
    }

    async fn exercise(&self, site: &mut Site<'_>, product: String) -> Result<(Report, History)> {
        Box::pin(site.deploy(&self.example)).await?;

        let seed = self.seed.unwrap_or_else(seed::another);
        let (operations, flags) = if let Some(mib) = self.costs {
            (Box::pin(costs::measure(site, mib)).await?, format!("--costs {mib}"))
        } else if self.reboots {
            (Box::pin(reboots::run(site)).await?, "--reboots".to_owned())
        } else if self.blips {
            (Box::pin(blips::run(site)).await?, "--blips".to_owned())
        } else if self.faults {
            (Box::pin(faults::run(site)).await?, "--faults".to_owned())
        } else {
            let count = if self.short { 1 } else { usize::from(self.cuts) };
            let cuts = Cuts::start(site, Random::part(seed, "cuts")).await?;
            (Box::pin(cuts.run(count)).await?, format!("--cuts {count} --seed {seed}"))
        };

        let history = History { operations, ending: Some(Ending::default()), ..History::default() };
        let mut checks = std::mem::take(&mut site.findings).into_checks(&history);
        checks.retain(|check| check.id != "exits");
        let replay = format!("palisade-chaos failover {flags}");
        let scope = Scope { product, seed, replay, checks, incomplete: vec![] };
        Ok((Report::of(scope, &history, vec![]), history))
    }
}
