//! `palisade-chaos network`: apps on the cluster network of three nodes, one of them behind NAT. What should be reachable
//! stays so, and nothing else becomes so, through restarts, a flushed firewall, a small MTU and a reboot.

mod checks;
mod cli;
mod lab;
mod scenario;
mod specs;
mod steps;

use std::{path::PathBuf, sync::atomic::Ordering};

use anyhow::{Context, Result};
use palisade_chaos_common::{
    clock::{self, Clock},
    history::{Ending, History},
};

use self::scenario::Scenario;
pub use self::{
    cli::Network,
    lab::{Container, Lab, Place},
};
use crate::{
    fault::Fault,
    report::{Report, Scope},
    rig::{Binary, Folder},
    watch,
};

/// In the order in which they run.
const STEPS: [Fault; 12] = [
    Fault::RestartAgents,
    Fault::KillAll,
    Fault::UpgradeRouter,
    Fault::KillRouter,
    Fault::KillEngine,
    Fault::FlushRules,
    Fault::SmallMtu,
    Fault::BlockPort,
    Fault::BadRange,
    Fault::MoveNode,
    Fault::Reboot,
    Fault::RemoveNode,
];
const SHORT: [Fault; 3] = [Fault::RestartAgents, Fault::KillAll, Fault::SmallMtu];

struct Options {
    steps: Vec<Fault>,
    bin: Option<PathBuf>,
    keep: bool,
}

/// Runs the scenario. An error means that it could not be set up.
async fn run(options: &Options) -> Result<(Report, History)> {
    let binary = Binary::find(options.bin.as_deref())?;
    for program in ["nmap", "tcpdump"] {
        lab::installed(program, program)?;
    }
    Folder::report(options.keep, async |folder| drive(options, &binary, folder).await).await
}

async fn drive(options: &Options, binary: &Binary, folder: &Folder) -> Result<(Report, History)> {
    let lab = Lab::start(binary, folder, false).await?;
    let (clock, stop) = (Clock::start(), watch::Stop::default());
    let exits = clock::spawn(watch::exits(lab.rig.clone(), clock, stop.clone()));
    let leaders = clock::spawn(watch::leaders(lab.rig.clone(), 0, clock, stop.clone()));
    let mut scenario = Scenario::new(&lab, clock);
    scenario.run(&options.steps).await?;
    stop.store(true, Ordering::Relaxed);
    let history = History {
        ending: Some(Ending::default()),
        exits: exits.await.context("a watcher ended")?,
        leaders: leaders.await.context("a watcher ended")?,
        ..History::default()
    };
    let steps = Vec::from_iter(options.steps.iter().map(|step| step.name())).join(",");
    let scope = Scope {
        product: binary.version().await?,
        seed: 0,
        replay: format!("palisade-chaos network --steps {steps}"),
        checks: scenario.findings.into_checks(&history),
        incomplete: vec![],
    };
    Ok((Report::of(scope, &history, scenario.injected), history))
}

/// The name and description of each step of `network`.
pub fn network_fault_list() -> impl Iterator<Item = (&'static str, &'static str)> {
    STEPS.into_iter().map(|step| (step.name(), step.describe()))
}
