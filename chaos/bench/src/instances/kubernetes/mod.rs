//! `bench kubernetes`: the memory of an empty control plane, and what it costs to place many instances on nodes that
//! run nothing. Palisade is measured first, then Kubernetes.

mod peer;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use palisade_chaos_common::{cli::USAGE, clock};
use palisade_chaos_rig::{
    block_on_isolated,
    http::Http,
    rig::{self, Binary, Folder, Rig},
};
use serde_json::json;

use self::peer::{PODS_PER_NODE_MAX, Peer, PeerPrograms};
use super::{Figure, LIMIT, line, processes, timed};
use crate::{
    agents::simulated::Fleet,
    etcd::{
        cluster::MEMBERS,
        report::{self, Goal},
        system::{self, Disk, TICKS},
    },
};

const WORKLOAD_INSTANCES_MAX: usize = 1000;
const CPU_REQUEST: &str = "100m";
const MEMORY_REQUEST_BYTES: u64 = 64 << 20;
/// The wait before memory is read, and the longest wait for a control plane to finish adding its nodes.
const SETTLE: Duration = Duration::from_secs(10);

/// Flags of `bench kubernetes`.
#[derive(Debug, clap::Args)]
pub(crate) struct Kubernetes {
    /// Number of instances to place
    #[arg(long, default_value_t = 10_000, default_value_if("quick", "true", "100"), value_parser = clap::value_parser!(u32).range(1..=150_000))]
    instances: u32,
    /// Number of nodes
    #[arg(long, default_value_t = 1000, default_value_if("quick", "true", "10"), value_parser = clap::value_parser!(u32).range(1..=5000))]
    nodes: u32,
    /// Use few instances and nodes, to check that it works
    #[arg(long)]
    quick: bool,
    /// Print one JSON object per line instead of the table, or write them to a file as well
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    json: Option<PathBuf>,
    /// Binary to measure [default: palisade next to this program]
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
    /// Directory for cluster data; must be on a disk [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// A workload of Palisade, or a Deployment of Kubernetes.
struct Workload {
    name: String,
    instances: usize,
}

fn workloads(instances: usize) -> Vec<Workload> {
    let workload = |first: usize| Workload {
        name: format!("w{}", first / WORKLOAD_INSTANCES_MAX),
        instances: WORKLOAD_INSTANCES_MAX.min(instances - first),
    };
    (0..instances).step_by(WORKLOAD_INSTANCES_MAX).map(workload).collect()
}

/// A running control plane of either system.
trait ControlPlane {
    /// Adds nodes, and waits until all of them can take instances.
    async fn add_nodes(&mut self, count: usize) -> Result<()>;

    /// Submits all workloads at once, and waits until the control plane has announced the node of every instance.
    async fn place(&self, instances: usize) -> Result<()>;
}

/// One system's figures.
struct Sample {
    empty_mib: Figure,
    seconds: Figure,
    cpu_seconds: Figure,
}

impl Kubernetes {
    pub(crate) fn run(self) -> u8 {
        let nodes_min = self.instances.div_ceil(PODS_PER_NODE_MAX);
        if self.nodes < nodes_min {
            eprintln!(
                "error: a Kubernetes node takes {PODS_PER_NODE_MAX} pods, so {} instances need --nodes {nodes_min} or more",
                self.instances
            );
            return USAGE;
        }
        block_on_isolated(self.compare())
    }

    async fn compare(&self) -> Result<u8> {
        let binary = Binary::find(self.bin.as_deref())?;
        let programs = PeerPrograms::find().context(
            "install conda-forge's kubernetes-server and etcd, \
             or run this command through `.ci/conda kubernetes-server,etcd`",
        )?;
        let peer_name = programs.versions().await?;
        eprintln!("{} beside {peer_name}, on {}", binary.version().await?, system::machine());

        // Dropping a folder ends all processes, so each system has the machine to itself.
        let ours = {
            let folder = self.folder()?;
            let start = Ours::start(&binary, folder.path());
            self.sample("palisade", start).await.context("Palisade could not be measured")?
        };
        let theirs = {
            let folder = self.folder()?;
            let start = Peer::start(&programs, &binary, folder.path());
            self.sample("kubernetes", start).await.context("Kubernetes could not be measured")?
        };

        let compared = |measure: &str, unit, pick: fn(&Sample) -> Figure| {
            let figures = std::iter::once((pick(&ours), Some(pick(&theirs))));
            let mut line = line((measure, unit, Goal::None), figures).of("kubernetes");
            line.named(&peer_name);
            line.with("instances", self.instances).with("nodes", self.nodes)
        };
        let lines = [
            compared("memory of the empty control plane", "MiB", |sample| sample.empty_mib),
            compared("time to place all instances", "s", |sample| sample.seconds),
            compared("CPU time to place all instances", "s", |sample| sample.cpu_seconds),
        ];
        report::print(&lines, ("palisade", "kubernetes"), self.json.as_deref())?;
        Ok(0)
    }

    fn folder(&self) -> Result<Folder> {
        let folder = Folder::new_in(self.dir.as_deref())?;
        Disk::of(folder.path())?;
        Ok(folder)
    }

    async fn sample<C: ControlPlane>(
        &self,
        name: &str,
        start: impl Future<Output = Result<C>>,
    ) -> Result<Sample> {
        let mut control_plane = start.await.context("start")?;
        clock::sleep(SETTLE).await;
        let pids = processes::overhead()?;
        let empty_mib = processes::memory(&pids)?;

        control_plane.add_nodes(self.nodes as usize).await.context("add nodes")?;
        system::until_idle(&pids, SETTLE).await;

        let cpu_of = |pids: &[u32]| system::cpu_ticks(pids) as f64 / TICKS;
        let benchmark = [std::process::id()];
        let cpu_before = cpu_of(&pids);
        let benchmark_before = cpu_of(&benchmark);
        let placing = control_plane.place(self.instances as usize);
        let ((), seconds) = timed(placing).await.context("place")?;
        let cpu_seconds = cpu_of(&pids) - cpu_before;
        eprintln!(
            "  {name:<10} placed in {:.2} s with {cpu_seconds:.2} s of CPU time; the benchmark itself used {:.2} s",
            seconds.value,
            cpu_of(&benchmark) - benchmark_before
        );
        Ok(Sample {
            empty_mib: Figure { value: empty_mib, foreign: 0.0 },
            seconds,
            cpu_seconds: Figure { value: cpu_seconds, ..seconds },
        })
    }
}

/// Palisade's replicas, with simulated agents.
struct Ours {
    rig: Rig,
    fleet: Fleet,
}

impl Ours {
    async fn start(binary: &Binary, dir: &Path) -> Result<Self> {
        let rig = Rig::start(binary, dir, &rig::Options { replicas: MEMBERS, agents: 0 }).await?;
        let fleet = Fleet::new(Http::new(rig.access.clone())?, None);
        Ok(Self { rig, fleet })
    }
}

impl ControlPlane for Ours {
    async fn add_nodes(&mut self, count: usize) -> Result<()> {
        self.fleet.join(count).await
    }

    async fn place(&self, instances: usize) -> Result<()> {
        let apply = |workload: Workload| async move {
            let requests =
                json!({"cpu-request": CPU_REQUEST, "memory-request": MEMORY_REQUEST_BYTES});
            let spec = json!({
                "name": workload.name,
                "count": workload.instances,
                "task": {"command": ["server"]},
                "resources": {"cpumem": requests},
            });
            self.rig.apply(spec, &workload.name).await
        };
        try_join_all(workloads(instances).into_iter().map(apply)).await?;
        let is_placed = |fleet: &Fleet| fleet.running() >= instances;
        self.fleet.until("the agents have all instances", LIMIT, is_placed).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_workload_takes_the_remainder() {
        let sizes = |instances| -> Vec<usize> {
            workloads(instances).iter().map(|workload| workload.instances).collect()
        };
        assert_eq!(sizes(1), [1]);
        assert_eq!(sizes(2000), [1000, 1000]);
        assert_eq!(sizes(2500), [1000, 1000, 500]);
    }
}
