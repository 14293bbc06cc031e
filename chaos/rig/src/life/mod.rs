//! `palisade-chaos life`: months of a small team's use in minutes, with real engines, small disks and a clock that jumps.
//!
//! Two tenants each have a [`shop`] that takes numbered writes. A seeded operator picks [`operations`], and the [`checks`]
//! run after each. The machines and the CLI are in [`world`].

mod checkouts;
mod checks;
mod clones;
mod daily;
mod dead_server;
mod ended_access;
mod engines;
mod hosts;
mod image_volume;
mod migrations;
mod moving_in;
mod neighbours;
mod operations;
mod previews;
mod protections;
mod shop;
mod small_app;
mod standbys;
mod sweeps;
mod traffic;
mod vandal;
mod world;
mod written_file;

use std::path::PathBuf;

use anyhow::Result;
use palisade_chaos_common::{
    cli::{USAGE, unknown},
    clock::Clock,
    history::{Ending, History},
    random::Random,
};

use self::{
    operations::{OPERATIONS, Operation, Team},
    world::World,
};
use crate::{
    cli::{block_on_isolated, can_drive, can_report, publish},
    report::{Report, Scope},
    rig::{Binary, Folder},
    seed,
};

/// Flags of `life`.
#[derive(Debug, clap::Args)]
pub struct Life {
    /// Decides the operations, and whom they hit [default: a new one]
    #[arg(long, value_parser = seed::parse)]
    seed: Option<u64>,
    /// Number of operations [default: 8, or as many as --operations names]
    #[arg(long)]
    count: Option<usize>,
    /// Comma-separated operations to run in this order; `palisade-chaos list` describes them [default: random ones]
    #[arg(long, value_delimiter = ',', value_name = "OPERATION,…", value_parser = operation)]
    operations: Vec<&'static Operation>,
    /// Number of replicas
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=5))]
    replicas: u16,
    /// Size of each node's disk, which its agent and its engine share
    #[arg(long, default_value_t = 128, value_name = "MIB")]
    disk: u32,
    /// Directory for report.html, report.json and history.json; checked before the run starts
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Binary to test [default: palisade next to this program]
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
    /// Keep the directory with the logs. It is always kept if the run does not pass, and never after Ctrl-C
    #[arg(long)]
    keep: bool,
}

fn operation(name: &str) -> Result<&'static Operation, String> {
    let found = OPERATIONS.iter().find(|one| one.name == name);
    found.ok_or_else(|| unknown("operation", name, OPERATIONS.iter().map(|one| one.name)))
}

impl Life {
    /// Runs the scenario and returns the exit code.
    pub fn run(self) -> u8 {
        if !can_report(self.report.as_deref()) || !can_drive(self.bin.as_deref()) {
            return USAGE;
        }
        block_on_isolated(async {
            let (report, history) =
                Folder::report(self.keep, async |folder| self.drive(folder).await).await?;
            publish(&report, &history, self.report.as_deref())
        })
    }

    fn plan(&self, seed: u64) -> Vec<&'static Operation> {
        let (mut random, given) = (Random::part(seed, "operations"), &self.operations);
        let pick = |at: usize| match at.checked_rem(given.len()) {
            Some(at) => given[at],
            None => &OPERATIONS[random.index(OPERATIONS.len())],
        };
        (0..self.count.unwrap_or(if given.is_empty() { 8 } else { given.len() }))
            .map(pick)
            .collect()
    }

    /// An error means that the scenario could not be set up.
    async fn drive(&self, folder: &Folder) -> Result<(Report, History)> {
        let (binary, clock) = (Binary::find(self.bin.as_deref())?, Clock::start());
        let (seed, Self { replicas, disk, .. }) = (self.seed.unwrap_or_else(seed::another), self);
        eprintln!("starting the cluster and the engines");
        let world = World::start(&binary, folder, *replicas, *disk).await?;
        let (mut team, mut done) = (Team::start(&world, seed).await?, Vec::new());
        for operation in self.plan(seed) {
            eprintln!(
                "{:>5} s  day {:<4} {}",
                clock.elapsed().as_secs(),
                world.day(),
                operation.name
            );
            done.push(operation.name);
            // Each operation builds on the ones before it, so the first failure ends the run.
            if team.perform(operation).await.is_err() {
                println!("{}", world.script());
                world.log_state().await?;
                break;
            }
        }
        let history = History { ending: Some(Ending::default()), ..History::default() };
        let mut checks = team.finish().into_checks(&history);
        checks.retain(|check| check.id != "exits");
        let replay = format!(
            "palisade-chaos life --seed {seed} --replicas {replicas} --disk {disk} --operations {}",
            done.join(",")
        );
        let scope =
            Scope { product: binary.version().await?, seed, replay, checks, incomplete: vec![] };
        Ok((Report::of(scope, &history, vec![]), history))
    }
}

/// The name and description of each operation of `life`.
pub fn life_operation_list() -> impl Iterator<Item = (&'static str, &'static str)> {
    OPERATIONS.iter().map(|one| (one.name, one.about))
}
