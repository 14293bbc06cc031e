//! The command line of `app`.

use std::path::{Path, PathBuf};

use palisade_chaos_common::cli::{USAGE, unknown};

use super::{Options, STEPS, run};
use crate::{
    cli::{block_on_isolated, can_drive, can_report, publish},
    fault::Fault,
};

/// Flags of `app`.
#[derive(Debug, clap::Args)]
pub struct App {
    /// Comma-separated steps to run after first-up; `palisade-chaos list` describes them [default: all]
    #[arg(long, value_delimiter = ',', value_name = "STEP,…", value_parser = step)]
    steps: Vec<Fault>,
    /// Run without a cluster network, so that the services use ports of their nodes
    #[arg(long)]
    node_ports: bool,
    /// The example application
    #[arg(long, value_name = "DIR", default_value = "examples/notes")]
    example: PathBuf,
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

/// Whether the example application is in this directory. Prints an error if not.
pub(crate) fn has_example(dir: &Path) -> bool {
    let is_there = dir.join("compose.yaml").is_file();
    if !is_there {
        let dir = dir.display();
        eprintln!(
            "error: {dir} has no compose.yaml; run this in the repository, or pass --example"
        );
    }
    is_there
}

impl App {
    /// Runs the app scenario and returns the exit code.
    pub fn run(self) -> u8 {
        if !can_report(self.report.as_deref()) || !can_drive(self.bin.as_deref()) {
            return USAGE;
        }
        if !has_example(&self.example) {
            return USAGE;
        }
        let is_chosen = |step: &Fault| {
            self.steps.is_empty() || self.steps.contains(step) || *step == Fault::FirstUp
        };
        let options = Options {
            steps: STEPS.into_iter().filter(is_chosen).collect(),
            node_ports: self.node_ports,
            example: self.example,
            bin: self.bin,
            keep: self.keep,
        };
        block_on_isolated(async {
            eprintln!("starting the cluster and the engines");
            let (report, history) = run(&options).await?;
            publish(&report, &history, self.report.as_deref())
        })
    }
}
