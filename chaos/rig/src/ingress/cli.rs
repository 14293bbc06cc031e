//! The command line of `ingress`.

use std::path::PathBuf;

use palisade_chaos_common::cli::{USAGE, unknown};

use super::{Options, SHORT, STEPS, run};
use crate::{
    cli::{block_on_isolated, can_drive, can_report, publish},
    fault::Fault,
    seed,
};

/// Flags of `ingress`.
#[derive(Debug, clap::Args)]
pub struct Ingress {
    /// Comma-separated steps to run; `palisade-chaos list` describes them [default: all]
    #[arg(long, value_delimiter = ',', value_name = "STEP,…", value_parser = step)]
    steps: Vec<Fault>,
    /// Run only the steps that fit in a minute
    #[arg(long, conflicts_with = "steps")]
    short: bool,
    /// Seed that decides which node gets which challenge [default: random]
    #[arg(long, value_name = "[VERSION:]N", value_parser = seed::parse)]
    seed: Option<u64>,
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

impl Ingress {
    /// Runs the ingress scenario and returns the exit code.
    pub fn run(self) -> u8 {
        if !can_report(self.report.as_deref()) || !can_drive(self.bin.as_deref()) {
            return USAGE;
        }
        let chosen = if self.short { &SHORT[..] } else { &self.steps };
        let steps = STEPS.into_iter().filter(|step| chosen.is_empty() || chosen.contains(step));
        let seed = self.seed.unwrap_or_else(seed::another);
        let options = Options { steps: steps.collect(), seed, bin: self.bin, keep: self.keep };
        block_on_isolated(async {
            eprintln!("seed {}: starting the cluster and the CA", seed::written(seed));
            let (report, history) = run(&options).await?;
            publish(&report, &history, self.report.as_deref())
        })
    }
}
