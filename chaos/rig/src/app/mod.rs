//! `palisade-chaos app`: a user deploys the example application from a laptop to two nodes, changes it, and makes
//! mistakes, while clients use it. The laptop and each node have their own network and Docker engine.

mod bad_input;
mod cli;
pub(crate) mod images;
mod laptop;
mod scenario;
pub(crate) mod site;
mod steps;

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

use anyhow::{Context, Result, bail};
use futures::future::try_join_all;
use palisade_chaos_common::{
    clock::{self, Clock},
    history::{Ending, History},
};

pub use self::cli::App;
pub(crate) use self::cli::has_example;
use self::{laptop::Laptop, scenario::Scenario, site::Site};
use crate::{
    database::engine::Engine,
    fault::Fault,
    ingress::scenario::until,
    net::Host,
    report::{Report, Scope},
    rig::{self, Binary, Disks, Folder, Rig, spaces},
    watch,
};

const NODES: usize = 2;
/// The laptop has the network of one more node, which never joins.
const LAPTOP: usize = NODES;
/// The name that the example gives itself.
const APP: &str = "notes";

/// In the order in which they run.
const STEPS: [Fault; 12] = [
    Fault::FirstUp,
    Fault::SameUp,
    Fault::ChangeCode,
    Fault::BadMigration,
    Fault::KillCli,
    Fault::KillLeader,
    Fault::CutUpload,
    Fault::BadInput,
    Fault::RollBack,
    Fault::Staging,
    Fault::Prune,
    Fault::Down,
];

struct Options {
    steps: Vec<Fault>,
    node_ports: bool,
    example: PathBuf,
    bin: Option<PathBuf>,
    keep: bool,
}

/// Runs the scenario. An error means that it could not be set up.
async fn run(options: &Options) -> Result<(Report, History)> {
    let binary = Binary::find(options.bin.as_deref())?;
    Folder::report(options.keep, async |folder| drive(options, &binary, folder).await).await
}

/// Starts a cluster with an ingress on both nodes. The engines must outlive it.
async fn start(
    options: &Options,
    binary: &Binary,
    folder: &Folder,
) -> Result<(Rig, Vec<Engine>, Laptop)> {
    let hosts = rig::Options { replicas: 3, agents: NODES + 1 };
    let mut rig = Rig::start_wired(binary, folder.path(), &hosts, Disks::Shared).await?;
    if let Some(Err(why)) = rig.wires.as_ref().map(|wires| &wires.means.spaces) {
        bail!("cannot give each node its own network: {why}");
    }
    spaces::connect((0..NODES).map(Host::Agent)).await?;
    let engines = try_join_all((0..=LAPTOP).map(|host| Engine::create(folder, host))).await?;
    let laptop = Laptop::create(&rig, &engines[LAPTOP], &options.example).await?;
    images::install(&engines[LAPTOP], &Vec::from_iter(&engines[..NODES])).await?;
    images::create_database(&engines[LAPTOP], &laptop.path("data")).await?;
    rig.join_agents_with(NODES, |node, launch| engines[node].configure_agent(launch)).await?;
    until(async || laptop.ok(&["ingress", "enable", "--local-ca"]).await).await?;
    if !options.node_ports {
        until(async || laptop.ok(&["network", "enable"]).await).await?;
    }
    Ok((rig, engines, laptop))
}

async fn drive(options: &Options, binary: &Binary, folder: &Folder) -> Result<(Report, History)> {
    let (rig, _engines, laptop) = start(options, binary, folder).await?;
    let site = Site::default();
    let (rig, clock, stop) = (Arc::new(rig), Clock::start(), watch::Stop::default());
    let exits = clock::spawn(watch::exits(rig.clone(), clock, stop.clone()));
    let leaders = clock::spawn(watch::leaders(rig.clone(), 0, clock, stop.clone()));
    let mut scenario = Scenario::new(&rig, &laptop, &site, clock, options.node_ports);
    let mut history = History { ending: Some(Ending::default()), ..History::default() };
    history.operations = scenario.run(&options.steps).await?;
    stop.store(true, Ordering::Relaxed);
    history.operations.sort_by_key(|operation| operation.invoked);
    history.exits = exits.await.context("a watcher ended")?;
    history.leaders = leaders.await.context("a watcher ended")?;
    let steps = Vec::from_iter(options.steps.iter().map(|step| step.name())).join(",");
    let flag = if options.node_ports { " --node-ports" } else { "" };
    let scope = Scope {
        product: binary.version().await?,
        seed: 0,
        replay: format!("palisade-chaos app --steps {steps}{flag}"),
        checks: scenario.findings.into_checks(&history),
        incomplete: vec![],
    };
    Ok((Report::of(scope, &history, scenario.injected), history))
}

/// The name and description of each step of `app`.
pub fn app_fault_list() -> impl Iterator<Item = (&'static str, &'static str)> {
    STEPS.into_iter().map(|step| (step.name(), step.describe()))
}
