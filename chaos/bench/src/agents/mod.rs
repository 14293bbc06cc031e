//! `bench agents`: what a fleet of simulated agents costs three real replicas, at rest and after a failure.

pub(crate) mod simulated;

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use palisade_chaos_common::clock::{self, Clock};
use palisade_chaos_rig::{
    block_on,
    http::{BASE, Http, Request},
    rig::{self, Binary, Folder, Rig},
};
use serde_json::{Value, json};

use self::simulated::{Fleet, RACK_NODES};
use crate::{Line, Meter, etcd::system, print};

/// Flags of `bench agents`.
#[derive(Debug, clap::Args)]
pub(crate) struct Agents {
    /// Number of simulated agents; each needs an open file
    #[arg(long, default_value_t = 10_000, default_value_if("quick", "true", "20"), value_parser = clap::value_parser!(u32).range(3..=25_000))]
    agents: u32,
    /// Instances for each agent
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(0..=100))]
    instances_each: u32,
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

/// The node that is lost, and its instances.
const VICTIM: &str = "sim-0";
const VICTIM_INSTANCES: usize = 200;
const DEPLOYS_AT_ONCE: usize = 8;
const IDLE: Duration = Duration::from_secs(10);
/// A little less than the default of `nodeLostMs`.
const BEFORE_LOSS: Duration = Duration::from_secs(29);
const PATIENCE: Duration = Duration::from_secs(120);
/// Linux reports CPU time in hundredths of a second.
const TICKS_PER_SECOND: f64 = 100.0;
/// The goal for starting instances.
const STARTS_PER_SECOND: f64 = 5000.0;

/// What the replicas use while nothing changes.
struct Idle {
    /// In percent of a core.
    cpu: f64,
    /// The part of `cpu` that the history writers use. After a large start they are still catching up.
    history_cpu: f64,
    /// Log entries a second.
    entries: f64,
}

struct Run {
    rig: Rig,
    http: Http,
    fleet: Fleet,
    json: bool,
    meter: Meter,
}

impl Agents {
    pub(crate) fn run(self) -> u8 {
        block_on(async {
            let binary = Binary::find(self.bin.as_deref())?;
            eprintln!("{}, {}", binary.version().await?, binary.path().display());
            let folder = Folder::new_in(self.dir.as_deref())?;
            let options = rig::Options { replicas: 3, agents: 0 };
            let rig = Rig::start(&binary, folder.path(), &options).await.context("no cluster")?;
            let http = Http::new(rig.access.clone())?;
            let fleet = Fleet::new(Http::new(rig.access.clone())?, None);
            let mut run = Run { rig, http, fleet, json: self.json, meter: Meter::start() };
            run.measure(self.agents as usize, self.instances_each as usize).await?;
            Ok(0)
        })
    }
}

impl Run {
    fn show(&mut self, measure: &str, value: f64, unit: &'static str, goal: Option<f64>) {
        let line = Line::milliseconds(measure, value, goal, self.meter.foreign());
        print(&Line { bench: "agents", unit, ..line }, self.json);
        self.meter = Meter::start();
    }

    fn pids(&self) -> Vec<u32> {
        self.rig.replicas.iter().filter_map(|replica| replica.pid()).collect()
    }

    async fn measure(&mut self, agents: usize, each: usize) -> Result<()> {
        // With one node, all instances of the first workload are on it.
        self.fleet.join(1).await?;
        self.deploy("victim".to_owned(), VICTIM_INSTANCES, json!({})).await?;
        let cordon = Request::post(format!("{BASE}/nodes/{VICTIM}/cordon"), "cordon", json!({}));
        self.http.ask(&cordon, PATIENCE).await?;
        let baseline = self.idle(IDLE / 2).await?.entries;
        let clock = Clock::start();
        self.fleet.join(agents - 1).await?;
        self.show(&format!("join {agents} agents"), clock.elapsed().as_secs_f64(), "s", None);

        let clock = Clock::start();
        let racks = (0..agents).step_by(RACK_NODES).map(|first| {
            let (rack, nodes) = (first / RACK_NODES, RACK_NODES.min(agents - first));
            self.deploy(format!("rack-{rack}"), nodes * each, json!({ "rack": rack.to_string() }))
        });
        stream::iter(racks).buffer_unordered(DEPLOYS_AT_ONCE).try_collect::<()>().await?;
        let instances = agents * each;
        let (seconds, goal) = (clock.elapsed().as_secs_f64(), instances as f64 / STARTS_PER_SECOND);
        self.show(&format!("start {instances} instances"), seconds, "s", Some(goal));

        // The node's grace period passes while the idle fleet is measured.
        let (wanted, others, ended) = (self.fleet.running(), self.fleet.len() - 1, Clock::start());
        self.fleet.end(VICTIM);
        let displaced = wanted - self.fleet.running();
        clock::sleep(IDLE).await;
        let Idle { cpu, history_cpu, entries } = self.idle(IDLE).await?;
        let measure = format!("CPU of all replicas, {others} idle agents");
        self.show(&measure, cpu, "% of a core", Some(20.0));
        self.show("of which writing history", history_cpu, "% of a core", None);
        // The replicas' own heartbeats vary by about one entry a second.
        self.show(
            "log entries caused by idle agents",
            (entries - baseline).max(0.0),
            "/s",
            Some(1.0),
        );
        let memory = self.pids().into_iter().filter_map(system::resident).map(|one| one.all).max();
        let memory = memory.context("no replica runs")? as f64 / 1e6;
        self.show(&format!("memory of a replica, {wanted} instances"), memory, "MB", Some(500.0));

        clock::sleep(BEFORE_LOSS.saturating_sub(ended.elapsed())).await;
        let lost = self.until_lost().await?;
        self.fleet.until("the instances are replaced", PATIENCE, |f| f.running() >= wanted).await?;
        let ms = lost.elapsed().as_secs_f64() * 1000.0;
        self.show(
            &format!("replace the {displaced} instances of a lost node"),
            ms,
            "ms",
            Some(100.0),
        );
        self.fail_over().await
    }

    /// Applies a workload for the nodes with these labels, and waits until it is healthy.
    async fn deploy(&self, name: String, count: usize, labels: Value) -> Result<()> {
        let spec = json!({
            "name": name,
            "count": count,
            "task": { "command": ["server"] },
            "resources": { "cpumem": { "cpu-request": "100m", "memory-request": "64MiB" } },
            "placement": { "labels": labels },
        });
        self.rig.apply(spec, &name).await?;
        let request = Request::get(format!("{BASE}/workloads/{name}"));
        let is_healthy = || async {
            let answer = self.http.ask(&request, PATIENCE).await.ok()?;
            (answer.body["status"]["healthy"] == count).then_some(())
        };
        let healthy = clock::poll(PATIENCE, Duration::from_millis(100), is_healthy).await;
        healthy.with_context(|| format!("workload {name} does not become healthy"))
    }

    async fn idle(&self, time: Duration) -> Result<Idle> {
        let applied = || async {
            let status = self.rig.status(0, PATIENCE).await.context("replica 1 does not answer")?;
            anyhow::Ok(status.applied)
        };
        let (pids, first) = (self.pids(), applied().await?);
        let ticks = || (system::cpu_ticks(&pids), system::thread_ticks(&pids, "history"));
        let (before, clock) = (ticks(), Clock::start());
        clock::sleep(time).await;
        let (after, seconds) = (ticks(), clock.elapsed().as_secs_f64());
        let percent = |ticks: u64| ticks as f64 / TICKS_PER_SECOND / seconds * 100.0;
        Ok(Idle {
            cpu: percent(after.0 - before.0),
            history_cpu: percent(after.1.saturating_sub(before.1)),
            entries: (applied().await? - first) as f64 / seconds,
        })
    }

    /// Returns a clock that started before the node was lost: with the last request that did not find it so.
    async fn until_lost(&self) -> Result<Clock> {
        let (request, waiting) = (Request::get(format!("{BASE}/nodes/{VICTIM}")), Clock::start());
        let mut before = None;
        loop {
            let asked = Clock::start();
            if self.http.ask(&request, PATIENCE).await?.body["status"]["phase"] == "lost" {
                return before.context("the node was lost earlier than expected");
            }
            ensure!(waiting.elapsed() < PATIENCE, "{VICTIM} is not lost");
            before = Some(asked);
            clock::sleep_ms(4).await;
        }
    }

    /// Kills the leader, which has a third of the agents.
    async fn fail_over(&mut self) -> Result<()> {
        system::until_idle(&self.pids(), IDLE / 2).await;
        let leader = self.rig.leader().await.context("there is no leader")?;
        let newest = self.events("limit=1").await?;
        let mut seq = newest.last().and_then(|event| event["seq"].as_u64()).context("no events")?;
        let (before, clock) = (self.fleet.sessions(), Clock::start());
        self.rig.replicas[leader].kill()?;
        let is_back = |fleet: &Fleet| fleet.sessions() > before && fleet.connected() == fleet.len();
        self.fleet.until("all agents have reconnected", PATIENCE, is_back).await?;
        let measure =
            format!("reconnect {} agents after a replica dies", self.fleet.sessions() - before);
        self.show(&measure, clock.elapsed().as_secs_f64(), "s", Some(15.0));
        let mut lost = 0;
        loop {
            let events = self.events(&format!("from={}&limit=1000", seq + 1)).await?;
            let Some(last) = events.last().and_then(|event| event["seq"].as_u64()) else { break };
            lost += events.iter().filter(|event| event["kind"] == "node.lost").count();
            seq = last;
        }
        self.show("nodes lost meanwhile", lost as f64, "nodes", Some(0.0));
        Ok(())
    }

    async fn events(&self, query: &str) -> Result<Vec<Value>> {
        let answer =
            self.http.ask(&Request::get(format!("{BASE}/events?{query}")), PATIENCE).await?;
        answer.body["items"].as_array().cloned().context("the events are not a list")
    }
}
