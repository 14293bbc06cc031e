//! `palisade-chaos vm`: the example's virtual machine keeps what its guest has synced.
//!
//! [`site`] deploys the example on three machines. [`steps`] takes the tiny guest through its life, and [`records`]
//! judges what it has afterwards. [`debian`] instead boots a cloud image, and measures a large disk.

mod debian;
mod records;
mod site;
mod steps;

use std::path::PathBuf;

use anyhow::Result;
use palisade_chaos_common::{
    cli::USAGE,
    history::{Ending, History},
};

use self::site::Site;
use crate::{
    app::has_example,
    cli::{block_on_isolated, can_drive, can_report, publish},
    ingress::judge::{Findings, STEPS},
    report::{Report, Scope},
    rig::{Binary, Folder},
};

/// Flags of `vm`.
#[derive(Debug, clap::Args)]
pub struct Vm {
    /// The directory that tests/vm/images has written
    #[arg(long, value_name = "DIR")]
    images: PathBuf,
    /// Number of power cuts
    #[arg(long, value_name = "N", default_value_t = 1)]
    cuts: u16,
    /// Boot this cloud image of Debian instead of the tiny guest, and measure snapshots and a move
    #[arg(long, value_name = "FILE", conflicts_with = "cuts")]
    debian: Option<PathBuf>,
    /// How much data that guest writes
    #[arg(long, value_name = "GIB", default_value_t = 5, requires = "debian", value_parser = clap::value_parser!(u8).range(1..=15))]
    data_gib: u8,
    /// The example project
    #[arg(long, value_name = "DIR", default_value = "examples/vm")]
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

impl Vm {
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
        let binary = Binary::find(self.bin.as_deref())?;
        let mut site = Box::pin(Site::start(self, &binary, folder)).await?;

        let mut findings = Findings::default();
        let result = if self.debian.is_some() {
            Box::pin(debian::run(&site, self.data_gib)).await
        } else {
            Box::pin(steps::run(&mut site, self.cuts, &mut findings)).await
        };
        if result.is_err() {
            site.explain().await;
        }
        findings.record(STEPS, "the guest", result);
        site.machines.stop().await?;

        let history = History { ending: Some(Ending::default()), ..History::default() };
        let mut checks = findings.into_checks(&history);
        checks.retain(|check| check.id != "exits");
        let (product, replay) = (binary.version().await?, self.replay());
        let scope = Scope { product, seed: 0, replay, checks, incomplete: vec![] };
        Ok((Report::of(scope, &history, vec![]), history))
    }

    fn replay(&self) -> String {
        let flags = match &self.debian {
            Some(image) => format!("--debian {} --data-gib {}", image.display(), self.data_gib),
            None => format!("--cuts {}", self.cuts),
        };
        format!("palisade-chaos vm --images {} {flags}", self.images.display())
    }
}
