//! The command line of `network`.

use std::path::PathBuf;

use palisade_chaos_common::cli::{USAGE, unknown};

use super::{Options, SHORT, STEPS, run};
use crate::{
    cli::{block_on_isolated, can_drive, can_report, publish},
    fault::Fault,
};

/// Flags of `network`.
#[derive(Debug, clap::Args)]
pub struct Network {
    /// Comma-separated steps to run; `palisade-chaos list` describes them [default: all]
    #[arg(long, value_delimiter = ',', value_name = "STEP,…", value_parser = step)]
    steps: Vec<Fault>,
    /// Run only agent-restart, kill-all and small-mtu
    #[arg(long, conflicts_with = "steps")]
    short: bool,
    /// Directory for report.html, report.json and history.json; checked before the run starts
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Binary to test [default: palisade next to this program]
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
    /// Keep the cluster's directory: every process's data and log, and the reports if --report is not set. It is always
    /// kept if the run does not pass, and never after Ctrl-C
    #[arg(long)]
    keep: bool,
}

fn step(name: &str) -> Result<Fault, String> {
    let found = STEPS.into_iter().find(|step| step.name() == name);
    found.ok_or_else(|| unknown("step", name, STEPS.into_iter().map(Fault::name)))
}

impl Network {
    /// Runs the network scenario and returns the exit code.
    pub fn run(self) -> u8 {
        if !can_report(self.report.as_deref()) || !can_drive(self.bin.as_deref()) {
            return USAGE;
        }
        let chosen = if self.short { &SHORT[..] } else { &self.steps };
        let steps = STEPS.into_iter().filter(|step| chosen.is_empty() || chosen.contains(step));
        let options = Options { steps: steps.collect(), bin: self.bin, keep: self.keep };
        block_on_isolated(async {
            eprintln!("starting the cluster and the engines");
            let (report, history) = run(&options).await?;
            publish(&report, &history, self.report.as_deref())
        })
    }
}
