//! `palisade-chaos database`: PostgreSQL servers in containers, on a volume, a host path and a shared volume, are
//! updated, restarted, drained and exposed to faults while clients insert rows.

mod cli;
mod client;
pub(crate) mod engine;
pub(crate) mod image;
mod judge;
mod operations;
mod plan;
mod server;
mod steps;
mod volumes;

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

use anyhow::{Context, Result};
use futures::future::{join_all, try_join_all};
use palisade_chaos_common::{
    checks::{Verdict, Violation},
    clock::{self, Clock},
    history::{Ending, History},
};

pub use self::cli::Database;
use self::{
    engine::Engine,
    image::Postgres,
    server::{Server, Storage},
    steps::Scenario,
};
use crate::{
    fault::Fault,
    report::{Report, Scope},
    rig::{self, Binary, Disks, Folder, Rig},
    seed, watch,
};

/// One node for each server, and a spare one to which a server could be moved by mistake.
const NODES: usize = 4;
const SPARE_NODE: usize = 2;

struct Options {
    /// For how long operations and faults are combined, after each has happened alone.
    seconds: u64,
    volumes: bool,
    seed: u64,
    bin: Option<PathBuf>,
    keep: bool,
}

/// Runs the scenario. An error means that it could not be set up.
async fn run(options: &Options) -> Result<(Report, History)> {
    let binary = Binary::find(options.bin.as_deref())?;
    let postgres = Postgres::find()?;
    Folder::report(options.keep, async |folder| match options.volumes {
        true => drive_volumes(&binary, &postgres, folder).await,
        false => drive(options, &binary, &postgres, folder).await,
    })
    .await
}

/// Starts a cluster whose nodes each have an engine with the image.
async fn start(
    binary: &Binary,
    postgres: &Postgres,
    folder: &Folder,
) -> Result<(Rig, Vec<Engine>)> {
    let options = rig::Options { replicas: 3, agents: NODES };
    let mut rig = Rig::start_wired(binary, folder.path(), &options, Disks::Shared).await?;
    if let Some(Err(why)) = rig.wires.as_ref().map(|wires| &wires.means.spaces) {
        anyhow::bail!("cannot give each node its own network: {why}");
    }
    let engines = try_join_all((0..NODES).map(|node| Engine::create(folder, node))).await?;
    postgres.install(&engines, &[]).await?;
    rig.join_agents_with(NODES, |node, launch| engines[node].configure_agent(launch)).await?;
    Ok((rig, engines))
}

async fn drive(
    options: &Options,
    binary: &Binary,
    postgres: &Postgres,
    folder: &Folder,
) -> Result<(Report, History)> {
    let (rig, engines) = start(binary, postgres, folder).await?;
    let (rig, clock) = (Arc::new(rig), Clock::start());
    let servers = [(0, Storage::Volume), (1, Storage::HostPath), (3, Storage::Shared)]
        .map(|(node, storage)| Arc::new(Server::new(rig.clone(), postgres, node, storage)));
    let stop = watch::Stop::default();
    let exits = clock::spawn(watch::exits(rig.clone(), clock, stop.clone()));
    let leaders = clock::spawn(watch::leaders(rig.clone(), 0, clock, stop.clone()));
    let mut scenario = Scenario::new(rig.clone(), clock, &engines, &servers);
    scenario.deploy().await?;
    let clients = (0..)
        .zip(&servers)
        .map(|(id, server)| clock::spawn(client::insert(id, server.clone(), clock, stop.clone())));
    let clients: Vec<_> = clients.collect();
    scenario.run(options.seed, options.seconds).await?;
    stop.store(true, Ordering::Relaxed);

    let mut history = History::default();
    for client in clients {
        history.operations.extend(client.await.context("a client ended")??);
    }
    history.operations.sort_by_key(|operation| operation.invoked);
    history.exits = exits.await.context("a watcher ended")?;
    history.leaders = leaders.await.context("a watcher ended")?;
    let mut incomplete = scenario.skipped();
    match join_all(servers.iter().map(|server| client::rows(server))).await.into_iter().collect() {
        Ok::<Vec<_>, _>(rows) => history.ending = Some(ending(rows.into_iter().flatten())),
        Err(error) => incomplete.push(format!("{error:#}")),
    }
    let starts: Vec<_> = servers.iter().map(|server| server.starts()).collect::<Result<_>>()?;
    let seed = seed::written(options.seed);
    let scope = Scope {
        product: binary.version().await?,
        seed: options.seed,
        replay: format!("palisade-chaos database --seconds {} --seed {seed}", options.seconds),
        checks: judge::all(&history, &starts.concat(), scenario.verdict),
        incomplete,
    };
    Ok((Report::of(scope, &history, scenario.injected), history))
}

/// The rows are read from the restored volume.
async fn drive_volumes(
    binary: &Binary,
    postgres: &Postgres,
    folder: &Folder,
) -> Result<(Report, History)> {
    let (rig, engines) = start(binary, postgres, folder).await?;
    let (rig, clock) = (Arc::new(rig), Clock::start());
    let server = Arc::new(Server::new(rig.clone(), postgres, 0, Storage::Volume));
    let (stop, mut history) = (watch::Stop::default(), History::default());
    operations::apply(&rig, &server).await?;
    let exits = clock::spawn(watch::exits(rig.clone(), clock, stop.clone()));
    let client = clock::spawn(client::insert(0, server.clone(), clock, stop.clone()));
    let mut scenario = volumes::Scenario {
        rig: &rig,
        clock,
        engines: &engines,
        server: server.clone(),
        injected: vec![],
        passed: 0,
    };
    let mut result = scenario.move_and_back_up().await;
    stop.store(true, Ordering::Relaxed);
    history.operations = client.await.context("a client ended")??;
    history.exits = exits.await.context("a watcher ended")?;
    if result.is_ok() {
        result = scenario.destroy_and_restore().await;
    }
    let mut incomplete = Vec::new();
    match client::rows(&server).await {
        Ok(rows) => history.ending = Some(ending(rows)),
        Err(error) => incomplete.push(format!("{error:#}")),
    }
    let violation = |error| Violation {
        check: judge::STEPS.to_owned(),
        message: format!("{error:#}"),
        evidence: vec![],
    };
    let verdict = Verdict {
        subjects: scenario.passed,
        violations: Vec::from_iter(result.err().map(violation)),
        undecided: vec![],
    };
    let mut checks = judge::all(&history, &server.starts()?, verdict);
    checks.retain(|check| check.id != judge::STAYS_PUT);
    let replay = "palisade-chaos database --volumes".to_owned();
    let scope = Scope { product: binary.version().await?, seed: 0, replay, checks, incomplete };
    Ok((Report::of(scope, &history, scenario.injected), history))
}

fn ending(rows: impl IntoIterator<Item = String>) -> Ending {
    let mut ending = Ending::default();
    for row in rows {
        *ending.rows.entry(row).or_default() += 1;
    }
    ending
}

/// The name and description of each operation and fault of `database`.
pub fn database_fault_list() -> impl Iterator<Item = (&'static str, &'static str)> {
    let all = plan::OPERATIONS.into_iter().chain([Fault::Recreate]).chain(plan::KILLS);
    all.map(|fault: Fault| (fault.name(), fault.describe()))
}
