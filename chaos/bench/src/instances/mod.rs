//! Benchmarks that run many instances of `/bin/sleep`: `bench nomad`, `idle`, `containers`, `up`, `swarm` and `queue`.
//!
//! They run in the rig's own namespaces, where the process table holds only what they started.
//! Instances are counted in that table, so neither system reports on itself.
//! `bench kubernetes` measures its processes in the same way, but only places its instances.

pub(crate) mod batch;
mod compare;
mod containers;
pub(crate) mod dns;
mod idle;
mod kubernetes;
mod nomad;
mod palisade;
mod processes;
mod queue;
mod swarm;
mod sweep;
mod up;

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, bail};
use palisade_chaos_common::clock::{self, Clock};

pub(crate) use compare::run as compare;
pub(crate) use containers::run as containers;
pub(crate) use dns::Dns;
pub(crate) use idle::run as idle;
pub(crate) use kubernetes::Kubernetes;
pub(crate) use queue::Queue;
pub(crate) use swarm::run as swarm;
pub(crate) use sweep::Sweep;
pub(crate) use up::run as up;

use crate::{
    Better, Meter,
    etcd::report::{Goal, Line, Round},
};

/// The command of every instance. Its only argument is a [`Version`].
const PROGRAM: &str = "/bin/sleep";
/// The name of the workload or job.
const NAME: &str = "many";
/// How many instances a rolling update replaces at a time.
const BATCH: usize = 10;
/// How long one step may take.
const LIMIT: Duration = Duration::from_secs(300);
/// The wait before a new cluster's memory is read.
const SETTLE_EMPTY: Duration = Duration::from_secs(2);
/// The wait between a deployment and the measures of memory and idle CPU.
const SETTLE_FULL: Duration = Duration::from_secs(5);

/// The seconds that an instance sleeps, which tell two versions apart in the process table.
type Version = &'static str;
const FIRST: Version = "86401";
const SECOND: Version = "86402";

/// The options of these benchmarks.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) instances: usize,
    pub(crate) rounds: usize,
    /// How long idle CPU is measured.
    pub(crate) idle: Duration,
    pub(crate) json: Option<PathBuf>,
    pub(crate) bin: Option<PathBuf>,
    pub(crate) dir: Option<PathBuf>,
}

/// A running cluster of either system.
trait Cluster {
    /// Submits the workload without waiting for it.
    async fn apply(&self, instances: usize, version: Version) -> Result<()>;

    /// Removes the workload without waiting for it.
    async fn remove(&self) -> Result<()>;

    /// Waits until the nodes have released what the removed instances held, such as control groups.
    async fn clean_up(&self) -> Result<()>;
}

/// One value, and the share of the machine's CPU that others used while it was measured.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Figure {
    value: f64,
    foreign: f64,
}

/// Runs `work`, and returns its result and the seconds that it took.
async fn timed<T>(work: impl Future<Output = Result<T>>) -> Result<(T, Figure)> {
    let (meter, clock) = (Meter::start(), Clock::start());
    let result = work.await?;
    let value = clock.elapsed().as_secs_f64();
    Ok((result, Figure { value, foreign: meter.foreign() }))
}

/// The seconds from submitting `version` until all instances run it and none runs another.
async fn deploy(cluster: &impl Cluster, instances: usize, version: Version) -> Result<Figure> {
    let work = async {
        cluster.apply(instances, version).await?;
        until_running(instances, version, instances).await
    };
    Ok(timed(work).await?.1)
}

/// The seconds from removing a workload of that many instances until none runs.
async fn remove(cluster: &impl Cluster, instances: usize, version: Version) -> Result<Figure> {
    let work = async {
        cluster.remove().await?;
        until_running(0, version, instances).await
    };
    Ok(timed(work).await?.1)
}

async fn until_running(wanted: usize, version: Version, instances: usize) -> Result<()> {
    // A scan costs CPU for each process, so a larger table is scanned less often.
    let pause = Duration::from_millis((instances as u64 / 5).max(10));
    let clock = Clock::start();
    loop {
        let (current, other) = processes::count(version)?;
        if (current, other) == (wanted, 0) {
            return Ok(());
        }
        if clock.elapsed() > LIMIT {
            bail!(
                "after {LIMIT:?}, {current} instances of the current version and {other} of \
                 another are running; expected {wanted} and 0"
            );
        }
        clock::sleep(pause).await;
    }
}

/// A line of the report from each round's figures: ours, and the peer's if there is one.
fn line(
    (measure, unit, goal): (&str, &'static str, Goal),
    figures: impl Iterator<Item = (Figure, Option<Figure>)>,
) -> Line {
    let round = |(ours, peer): (Figure, Option<Figure>)| Round {
        ours: ours.value,
        peer: peer.map(|peer| peer.value),
        foreign: peer.map_or(ours.foreign, |peer| peer.foreign.max(ours.foreign)),
    };
    Line::new(measure, unit, &figures.map(round).collect::<Vec<_>>(), goal, Better::Lower)
}
