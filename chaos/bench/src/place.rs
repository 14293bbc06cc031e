//! `bench place`: placements a second, by the index alone and committed by the placer of three real replicas.
//!
//! The nodes and requests of the cluster are written as rows, so agents and the workload reconciler take no part.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use palisade_capacity::{CapacityModule, PLACER_KIND};
use palisade_chaos_common::clock::{Clock, sleep_ms};
use palisade_chaos_rig::{
    block_on,
    rig::{self, Binary, Folder},
};
use palisade_contract::{
    InstanceId, NodeId,
    node::{HostFacts, Node, NodePhase},
    ports::Demand,
};
use palisade_scheduler::placement::{
    Amount, Ask, Class, Machine,
    index::{Id, Index, Outside, Request},
};
use palisade_state::{Tx, Txn, command::Write};
use palisade_testing::Bench;
use serde_json::json;

use crate::{
    Better, Line, Meter,
    etcd::{
        client::{Client, OurStore, has_rows, propose},
        cluster::{Cluster, Programs, Side},
    },
    median, print,
};

/// Flags of `bench place`.
#[derive(Debug, clap::Args)]
pub(crate) struct Place {
    /// Use a hundredth of the sizes, to check that it works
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

const ROUNDS: usize = 3;
const PER_NODE: usize = 10;
const PER_WORKLOAD: usize = 1000;
const NEED: Amount = Amount { cpu_milli: 100, memory_bytes: 128 << 20 };
const OFFERED: Amount = Amount { cpu_milli: 64_000, memory_bytes: 256 << 30 };
/// Rows of one transaction.
const TOGETHER: usize = 200;
const PATIENCE: Duration = Duration::from_secs(120);

fn rate(measure: String, rates: &[f64], goal: Option<f64>, meter: &Meter) -> Line {
    let ours = median(rates).round();
    let line = Line::milliseconds(measure, ours, goal, meter.foreign());
    Line { unit: "/s", better: Better::Higher, ok: goal.map(|goal| ours >= goal), ..line }
}

fn in_memory(nodes: usize, goal: Option<f64>) -> Result<Line> {
    let ids: Vec<Id> = (0..nodes * PER_NODE).map(|number| format!("{number:08}").into()).collect();
    let (meter, mut rates) = (Meter::start(), Vec::new());
    for _ in 0..ROUNDS {
        let mut index = Index::new("default");
        for name in (0..nodes).map(|number| format!("n{number}")) {
            let machine = Machine {
                name: name.clone(),
                ready: true,
                schedulable: true,
                drivers: vec!["process".to_owned()],
                offered: OFFERED,
                ..Machine::default()
            };
            index.set_host(&name, machine, HostFacts::default(), Default::default());
        }
        let clock = Clock::start();
        for (group, ids) in ids.chunks(PER_WORKLOAD).enumerate() {
            let class = Class {
                tenant: String::new(),
                labels: BTreeMap::new(),
                includes: vec![],
                excludes: vec![],
                driver: "process".to_owned(),
                strategy: Default::default(),
            };
            let ask = Ask {
                id: String::new(),
                group: group.to_string(),
                class,
                need: NEED,
                ports: vec![],
            };
            let placed = index.place(&Request::new(ask), &Outside::default(), ids);
            ensure!(placed.len() == ids.len(), "not all instances were placed");
        }
        rates.push(ids.len() as f64 / clock.elapsed().as_secs_f64());
    }
    Ok(rate(format!("in memory, {nodes} nodes, {} instances", ids.len()), &rates, goal, &meter))
}

fn node_row(number: usize, phase: NodePhase) -> Result<Write> {
    let node = Node {
        id: NodeId::parse(&format!("nd_{number:026}")).context("invalid id")?,
        name: format!("n{number}"),
        pool: "default".into(),
        tenant: String::new(),
        labels: BTreeMap::new(),
        phase,
        schedulable: true,
        session: None,
        disconnected_at_ms: None,
        facts: HostFacts {
            drivers: vec!["process".to_owned()],
            offered_cpu_milli: OFFERED.cpu_milli,
            offered_memory_bytes: OFFERED.memory_bytes,
            ..HostFacts::default()
        },
        keys: vec![],
        joined_at_ms: 1_790_000_000_000,
        agent_version: String::new(),
    };
    let value = Some(serde_json::to_vec(&json!({ "node": node }))?);
    Ok(Write { table: "nodes".into(), key: node.id.to_string().into_bytes(), value })
}

/// Three replicas with ready nodes.
struct Pool {
    _cluster: Cluster,
    store: OurStore,
    /// Encodes requests as the product does.
    scratch: Bench,
}

impl Pool {
    async fn start(programs: &Programs, folder: &Folder, nodes: usize) -> Result<Self> {
        let cluster = Cluster::start(Side::Ours, programs, folder.path()).await?;
        let Client::Ours(store) = cluster.client(cluster.until_settled().await?.0).await? else {
            bail!("etcd has no placer");
        };
        let mut pool = Self { _cluster: cluster, store, scratch: Bench::new(&[&CapacityModule]) };
        let rows = (0..nodes).map(|number| node_row(number, NodePhase::Ready));
        for some in rows.collect::<Result<Vec<_>>>()?.chunks(TOGETHER) {
            pool.commit(Txn { writes: some.to_vec(), ..Txn::default() }).await?;
        }
        // The first placement waits for a lease, and builds the index.
        pool.place(pool.requests("first", 1, &[])?).await?;
        Ok(pool)
    }

    async fn commit(&mut self, txn: Txn) -> Result<()> {
        let outcome =
            propose(&mut self.store, txn.into()).await.map_err(|failure| anyhow!("{failure}"))?;
        ensure!(outcome.is_applied(), "a transaction was not applied: {outcome:?}");
        Ok(())
    }

    /// The rows of so many requests. They do not wake the placer.
    fn requests(&self, group: &str, count: usize, includes: &[String]) -> Result<Txn> {
        let (cx, mut tx) = (&self.scratch.context, Tx::new(self.scratch.view()));
        let size = json!({ "cpu-request": NEED.cpu_milli as f64 / 1000.0, "memory-request": NEED.memory_bytes });
        for _ in 0..count {
            let demand = Demand {
                id: InstanceId::mint(&*cx.rt),
                group: group.to_owned(),
                tenant: String::new(),
                pool: "default".to_owned(),
                resources: BTreeMap::from([("cpumem".to_owned(), size.clone())]),
                ports: vec![],
                labels: BTreeMap::new(),
                includes: includes.to_vec(),
                excludes: vec![],
                driver: "process".to_owned(),
                strategy: String::new(),
                wake: ("workloads.reconcile".to_owned(), group.to_owned()),
            };
            cx.ports.capacity.get()?.demand(&mut tx, &demand)?;
        }
        Ok(Txn { writes: tx.build()?.writes, ..Txn::default() })
    }

    /// Stores requests in workloads of [`PER_WORKLOAD`].
    async fn ask(&mut self, round: usize, count: usize) -> Result<()> {
        for first in (0..count).step_by(TOGETHER) {
            let group = format!("w{round}-{}", first / PER_WORKLOAD);
            self.commit(self.requests(&group, TOGETHER.min(count - first), &[])?).await?;
        }
        Ok(())
    }

    /// Commits a transaction that also wakes the placer. Returns the seconds until no request is pending.
    async fn place(&mut self, txn: Txn) -> Result<f64> {
        let mut wake = Tx::new(self.scratch.view());
        wake.enqueue(PLACER_KIND, "default")?;
        let (enqueues, clock) = (wake.build()?.enqueues, Clock::start());
        self.commit(Txn { enqueues, ..txn }).await?;
        while has_rows(&mut self.store, "capacity_demands#pending")
            .await
            .map_err(|failure| anyhow!("{failure}"))?
        {
            ensure!(clock.elapsed() < PATIENCE, "requests are still pending");
            sleep_ms(2).await;
        }
        Ok(clock.elapsed().as_secs_f64())
    }
}

async fn committed(
    programs: &Programs,
    folder: &Folder,
    nodes: usize,
    goal: Option<f64>,
) -> Result<Line> {
    let mut pool = Pool::start(programs, folder, nodes).await?;
    let (meter, count, mut rates) = (Meter::start(), nodes * PER_NODE, Vec::new());
    for round in 0..ROUNDS {
        pool.ask(round, count).await?;
        rates.push(count as f64 / pool.place(Txn::default()).await?);
    }
    Ok(rate(format!("committed, {nodes} nodes, {count} instances"), &rates, goal, &meter))
}

async fn replaced(
    programs: &Programs,
    folder: &Folder,
    nodes: usize,
    goal: Option<f64>,
) -> Result<Line> {
    let mut pool = Pool::start(programs, folder, nodes).await?;
    let (meter, mut times) = (Meter::start(), Vec::new());
    for lost in 0..ROUNDS {
        let group = format!("w{lost}");
        pool.place(pool.requests(&group, TOGETHER, &[format!("n{lost}")])?).await?;
        let mut txn = pool.requests(&group, TOGETHER, &[])?;
        txn.writes.push(node_row(lost, NodePhase::Lost)?);
        times.push(pool.place(txn).await? * 1000.0);
    }
    let measure = format!("replace the {TOGETHER} instances of a lost node among {nodes}");
    Ok(Line::milliseconds(measure, median(&times), goal, meter.foreign()))
}

impl Place {
    pub(crate) fn run(self) -> u8 {
        block_on(async {
            let programs = Programs { ours: Binary::find(self.bin.as_deref())?, etcd: None };
            rig::adopt_orphans()?;
            let folder = Folder::new_in(self.dir.as_deref())?;
            let show = |line: Line| print(&Line { bench: "place", ..line }, self.json);
            for divisor in if self.quick { vec![100] } else { vec![10, 1] } {
                let goal = |goal: f64| (divisor == 1).then_some(goal);
                let small = in_memory(1000 / divisor, goal(100_000.0))?;
                let large = in_memory(10_000 / divisor, goal((small.ours / 2.0).round()))?;
                [small, large].into_iter().for_each(show);
                show(committed(&programs, &folder, 1000 / divisor, goal(15_000.0)).await?);
                show(replaced(&programs, &folder, 5000 / divisor, goal(100.0)).await?);
            }
            Ok(0)
        })
    }
}
