//! The command line of `database`.

use std::path::PathBuf;

use palisade_chaos_common::cli::USAGE;

use super::{Options, run};
use crate::{
    cli::{block_on_isolated, can_drive, can_report, publish},
    seed,
};

/// Flags of `database`.
#[derive(Debug, clap::Args)]
pub struct Database {
    /// After each operation and fault has happened alone, combine them at random for this long
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=86_400))]
    seconds: u64,
    /// Instead, move the volume with a kill in each step, back it up, destroy its node, and restore it (needs restic)
    #[arg(long, conflicts_with = "seconds")]
    volumes: bool,
    /// Seed for the combinations [default: random]
    #[arg(long, value_name = "[VERSION:]N", value_parser = seed::parse)]
    seed: Option<u64>,
    /// Directory for report.html, report.json and history.json; checked before the run starts
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Binary to test [default: palisade next to this program]
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
    /// Keep the cluster's directory: the databases, every process's data and log, and the reports if --report is not
    /// set. It is always kept if the run does not pass, and never after Ctrl-C
    #[arg(long)]
    keep: bool,
}

impl Database {
    /// Runs the database scenario and returns the exit code.
    pub fn run(self) -> u8 {
        if !can_report(self.report.as_deref()) || !can_drive(self.bin.as_deref()) {
            return USAGE;
        }
        let seed = self.seed.unwrap_or_else(seed::another);
        let options = Options {
            seconds: self.seconds,
            volumes: self.volumes,
            seed,
            bin: self.bin,
            keep: self.keep,
        };
        block_on_isolated(async {
            eprintln!("seed {}: starting the cluster and the engines", seed::written(seed));
            let (report, history) = run(&options).await?;
            publish(&report, &history, self.report.as_deref())
        })
    }
}
