//! `bench fleet`: the time to run one command on many simulated agents, through three real replicas.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use palisade_chaos_common::clock::{self, Clock};
use palisade_chaos_rig::{
    block_on,
    http::{BASE, Http, Request},
    rig::{self, Binary, Folder, Rig},
};
use serde_json::json;

use crate::{Line, Meter, agents::simulated, print};

const PATIENCE: Duration = Duration::from_secs(120);
const ROUNDS: usize = 5;
const GOAL_MS: f64 = 5000.0;

/// Flags of `bench fleet`.
#[derive(Debug, clap::Args)]
pub(crate) struct Fleet {
    /// Number of simulated agents; the goal applies to the default
    #[arg(long, default_value_t = 1000, default_value_if("quick", "true", "20"), value_parser = clap::value_parser!(u32).range(1..=10_000))]
    agents: u32,
    /// Nodes at a time [default: that of `palisade fleet run`]
    #[arg(long, value_name = "COUNT")]
    parallel: Option<u32>,
    /// Use few agents, to check that it works
    #[arg(long)]
    quick: bool,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    /// Binary to measure [default: palisade next to this program]
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
    /// Directory for cluster data; must be on a disk [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl Fleet {
    pub(crate) fn run(self) -> u8 {
        block_on(async {
            let binary = Binary::find(self.bin.as_deref())?;
            eprintln!("{}, {}", binary.version().await?, binary.path().display());
            let folder = Folder::new_in(self.dir.as_deref())?;
            let options = rig::Options { replicas: 3, agents: 0 };
            let rig = Rig::start(&binary, folder.path(), &options).await.context("no cluster")?;
            let http = Http::new(rig.access.clone())?;
            let mut agents = simulated::Fleet::new(Http::new(rig.access.clone())?, None);
            agents.join(self.agents as usize).await?;
            let (meter, mut times) = (Meter::start(), Vec::new());
            for round in 0..ROUNDS {
                times.push(self.round(&http, round).await?);
            }
            times.sort_by(f64::total_cmp);
            let measure = format!("run a command on {} nodes, median of {ROUNDS}", self.agents);
            let line =
                Line::milliseconds(&measure, times[ROUNDS / 2], Some(GOAL_MS), meter.foreign());
            print(&Line { bench: "fleet", ..line }, self.json);
            Ok(0)
        })
    }

    /// Milliseconds from the request until the results have been read.
    async fn round(&self, http: &Http, round: usize) -> Result<f64> {
        let input = json!({
            "command": ["true"],
            "target": { "expectedCount": self.agents },
            "pace": { "parallel": self.parallel },
        });
        let clock = Clock::start();
        let submit = Request::post(format!("{BASE}/fleet/run"), format!("fleet-{round}"), input);
        let submitted = http.ask(&submit, PATIENCE).await?.body;
        let id = submitted["id"].as_str().with_context(|| format!("no operation: {submitted}"))?;
        let get = Request::get(format!("{BASE}/fleet/operations/{id}"));
        let has_ended = || async {
            let operation = http.ask(&get, PATIENCE).await.ok()?.body;
            operation["finishedAt"].is_string().then_some(operation)
        };
        let ended = clock::poll(PATIENCE, Duration::from_millis(20), has_ended).await;
        let ended = ended.context("the operation does not end")?;
        let results = Request::get(format!("{BASE}/fleet/operations/{id}/results"));
        let results = http.ask(&results, PATIENCE).await?.body;
        let ms = clock.elapsed().as_secs_f64() * 1000.0;
        let grouped = results["items"][0]["nodes"].as_array().map(Vec::len);
        ensure!(
            ended["nodes"]["succeeded"] == self.agents && grouped == Some(self.agents as usize),
            "not every node succeeded: {ended}"
        );
        Ok(ms)
    }
}
