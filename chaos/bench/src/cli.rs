//! The command line of `bench`.

use std::{path::PathBuf, time::Duration};

use clap::{Parser, Subcommand};
use palisade_chaos_common::cli::{USAGE, unknown};
use palisade_chaos_rig::block_on;

use crate::{
    api,
    etcd::{self, Measure},
    instances, tunnels,
};

/// Flags of `bench`.
#[derive(Debug, clap::Args)]
pub struct Bench {
    #[command(subcommand)]
    which: Which,
}

#[derive(Debug, Subcommand)]
enum Which {
    /// Measure the first steps: startup, apply, write latency and failover
    Smoke(Smoke),
    /// Compare the replicated store with etcd, alternating on this machine
    Etcd(Box<Etcd>),
    /// Compare the API with the state machine below it: writes, lists and watches
    Api(Api),
    /// One token lists in a loop: the delay for another user, and for the agents' reports
    Flood(crate::flood::Flood),
    /// Resolve many bundles on one node, and announce one change among many nodes
    Services(crate::services::Services),
    /// Placements a second, in memory and committed through three replicas
    Place(crate::place::Place),
    /// Rent machines from an emulated cloud: requests at rest, and the time from pending work to the create call
    Providers(crate::providers::Providers),
    /// Many simulated agents on three replicas: idle cost, memory, a lost node and a lost replica
    Agents(crate::agents::Agents),
    /// Time to run one command on many simulated agents
    Fleet(crate::fleet::Fleet),
    /// Jobs on three replicas: steps a second, dispatch time, memory, and batch tasks beside Nomad
    Jobs(crate::jobs::Jobs),
    /// Two tenants on a full pool: the wait for a task, their shares, and the pool's use (needs root)
    Queue(instances::Queue),
    /// A sweep of short processes beside HyperQueue and xargs, and its log entries for each task
    Sweep(instances::Sweep),
    /// Time to render the web console's pages with a large fleet
    Console(crate::console::Flags),
    /// Compare the same workload on Palisade and Nomad (needs root)
    Nomad(Nomad),
    /// Compare with Kubernetes: an empty control plane's memory, and placing many instances (needs root)
    Kubernetes(instances::Kubernetes),
    /// Many idle instances on one machine: start time, CPU and memory (needs root)
    Idle(Idle),
    /// Time to start many containers, beside docker run and Nomad (needs root and dockerd)
    Containers(Containers),
    /// `palisade up` beside Docker Compose, and up with nothing changed (needs root and dockerd)
    Up(Up),
    /// A deploy, an update and a dead node beside Docker Swarm, with default settings (needs root and dockerd)
    Swarm(Swarm),
    /// Keystroke latency of exec and throughput of port-forward, beside direct connections (needs root)
    Tunnels(tunnels::Tunnels),
    /// Moves of a volume beside rsync: time, downtime and the replicas' memory (needs root and 25 GB)
    Volumes(crate::volumes::Volumes),
    /// A large log through one instance, searches in it, and the cost of usage history
    History(crate::history::History),
    /// The instance that `bench tunnels` connects to
    #[command(hide = true)]
    TunnelsPeer,
    /// DNS answers a second, and the time from a health change to DNS and files (needs root)
    Dns(instances::Dns),
    /// The ingress beside nginx and Caddy: requests a second, latency, memory and health changes (needs root)
    Ingress(crate::ingress::Ingress),
    /// The cluster network beside wireguard-go and a Docker bridge, and what it adds to a start (needs root)
    Network(crate::network::Network),
    /// Run smoke, etcd and api in sequence
    All(Smoke),
}

#[derive(Debug, clap::Args)]
struct Nomad {
    /// Number of instances; the goals apply to the default
    #[arg(long, default_value_t = 100, default_value_if("quick", "true", "20"), value_parser = clap::value_parser!(u16).range(1..=1000))]
    instances: u16,
    /// Nomad binary to measure [default: the one in PATH]
    #[arg(long, value_name = "FILE")]
    nomad: Option<PathBuf>,
    #[command(flatten)]
    flags: InstanceFlags,
}

#[derive(Debug, clap::Args)]
struct Containers {
    /// Number of containers; the goals apply to the default
    #[arg(long, default_value_t = 50, default_value_if("quick", "true", "3"), value_parser = clap::value_parser!(u16).range(1..=500))]
    instances: u16,
    /// The Nomad binary to measure [default: the one on the search path]
    #[arg(long, value_name = "FILE")]
    nomad: Option<PathBuf>,
    #[command(flatten)]
    flags: InstanceFlags,
}

#[derive(Debug, clap::Args)]
struct Up {
    /// Number of services; the goals apply to the default
    #[arg(long, default_value_t = 10, default_value_if("quick", "true", "2"), value_parser = clap::value_parser!(u16).range(1..=100))]
    services: u16,
    #[command(flatten)]
    flags: InstanceFlags,
}

#[derive(Debug, clap::Args)]
struct Swarm {
    /// Number of containers; the goals apply to the default
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(2..=50))]
    instances: u16,
    /// Skip the update and the dead nodes, which take most of a round's time
    #[arg(long)]
    only_deploy: bool,
    #[command(flatten)]
    flags: InstanceFlags,
}

#[derive(Debug, clap::Args)]
struct Idle {
    /// Number of instances; the goals apply to the default
    #[arg(long, default_value_t = 1000, default_value_if("quick", "true", "20"), value_parser = clap::value_parser!(u16).range(1..=10_000))]
    instances: u16,
    #[command(flatten)]
    flags: InstanceFlags,
}

#[derive(Debug, clap::Args)]
struct InstanceFlags {
    /// One short round with few instances, to check that it works
    #[arg(long)]
    quick: bool,
    /// Number of rounds, each with new clusters
    #[arg(long, default_value_t = 3, default_value_if("quick", "true", "1"), value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Seconds over which idle CPU is measured
    #[arg(long, default_value_t = 10, default_value_if("quick", "true", "2"), value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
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

impl InstanceFlags {
    fn options(self, instances: u16) -> instances::Options {
        instances::Options {
            instances: instances.into(),
            rounds: self.rounds.into(),
            idle: Duration::from_secs(self.seconds),
            json: self.json,
            bin: self.bin,
            dir: self.dir,
        }
    }
}

#[derive(Debug, Parser)]
struct Api {
    /// One short round, to check that it works
    #[arg(long)]
    quick: bool,
    /// Rounds per measurement
    #[arg(long, default_value_t = 5, default_value_if("quick", "true", "1"), value_parser = clap::value_parser!(u64).range(1..=100))]
    rounds: u64,
    /// Seconds per measurement
    #[arg(long, default_value_t = 3, default_value_if("quick", "true", "1"), value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Number of writing clients
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=256))]
    clients: u64,
    /// Number of nodes to list
    #[arg(long, default_value_t = 10_000, default_value_if("quick", "true", "1000"), value_parser = clap::value_parser!(u64).range(1..=100_000))]
    nodes: u64,
    /// Number of watching clients; a replica serves up to 1,024 streams per principal
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=1000))]
    watchers: u64,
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

#[derive(Debug, Parser)]
struct Etcd {
    /// Comma-separated measurements to run [default: all]
    #[arg(long, value_delimiter = ',', value_name = "MEASURE,…")]
    only: Option<Vec<String>>,
    /// One short round, to check that it works
    #[arg(long)]
    quick: bool,
    /// Rounds per measurement
    #[arg(long, default_value_t = 5, default_value_if("quick", "true", "1"), value_parser = clap::value_parser!(u64).range(1..=100))]
    rounds: u64,
    /// Seconds per measurement
    #[arg(long, default_value_t = 3, default_value_if("quick", "true", "1"), value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Number of failover trials; half as many freeze trials run
    #[arg(long, default_value_t = 20, default_value_if("quick", "true", "2"), value_parser = clap::value_parser!(u64).range(1..=1000))]
    trials: u64,
    /// Minutes of saturated load during which no election may happen [default: 20 s]
    #[arg(long, default_value_t = 0, hide_default_value = true, value_parser = clap::value_parser!(u64).range(0..=1440))]
    saturate_minutes: u64,
    /// MiB of state to snapshot
    #[arg(long, default_value_t = 1024, default_value_if("quick", "true", "96"), value_name = "MIB", value_parser = clap::value_parser!(u64).range(1..=16384))]
    snapshot_mib: u64,
    /// Number of keys for the memory and restart measurements
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", "true", "20000"), value_parser = clap::value_parser!(u64).range(1000..=20_000_000))]
    keys: u64,
    /// Comma-separated client counts, overriding each measurement's own
    #[arg(long, value_delimiter = ',', value_name = "N,…", value_parser = clap::value_parser!(u64).range(1..=1000))]
    clients: Option<Vec<u64>>,
    /// Print one JSON object per line instead of the table, or write them to a file as well
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    json: Option<PathBuf>,
    /// Binary to measure [default: palisade next to this program]
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
    /// etcd binary to measure [default: the one in PATH]
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Directory for cluster data; must be on a disk [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Measure without etcd, and report no ratios
    #[arg(long, conflicts_with = "etcd")]
    ours_only: bool,
}

#[derive(Debug, clap::Args)]
struct Smoke {
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    /// Run fewer rounds
    #[arg(long)]
    quick: bool,
    /// Binary to test [default: palisade next to this program]
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
}

impl Bench {
    /// Runs the selected benchmark and returns the exit code.
    pub fn run(self) -> u8 {
        match self.which {
            Which::Smoke(smoke) => smoke.run(),
            Which::Etcd(etcd) => etcd.run(),
            Which::Api(api) => api.run(),
            Which::Flood(flood) => flood.run(),
            Which::Services(services) => services.run(),
            Which::Place(place) => place.run(),
            Which::Providers(providers) => providers.run(),
            Which::Agents(agents) => agents.run(),
            Which::Fleet(fleet) => fleet.run(),
            Which::Jobs(jobs) => jobs.run(),
            Which::Queue(queue) => queue.run(),
            Which::Sweep(sweep) => sweep.run(),
            Which::Console(console) => console.run(),
            Which::Nomad(Nomad { instances, nomad, flags }) => {
                instances::compare(&flags.options(instances), nomad.as_deref())
            }
            Which::Kubernetes(kubernetes) => kubernetes.run(),
            Which::Idle(Idle { instances, flags }) => instances::idle(&flags.options(instances)),
            Which::Containers(Containers { instances, nomad, flags }) => {
                instances::containers(&flags.options(instances), nomad.as_deref())
            }
            Which::Up(Up { services, flags }) => instances::up(&flags.options(services)),
            Which::Swarm(Swarm { instances, only_deploy, flags }) => {
                instances::swarm(&flags.options(instances), only_deploy)
            }
            Which::Tunnels(flags) => flags.run(),
            Which::Volumes(flags) => flags.run(),
            Which::History(flags) => flags.run(),
            Which::TunnelsPeer => block_on(tunnels::peer::serve()),
            Which::Dns(dns) => dns.run(),
            Which::Ingress(ingress) => ingress.run(),
            Which::Network(network) => network.run(),
            Which::All(flags) => flags.run_all(),
        }
    }
}

fn measures_of(names: &[String]) -> Result<Vec<Measure>, String> {
    let known = || Measure::ALL.into_iter().map(Measure::name);
    let find =
        |name: &String| Measure::parse(name).ok_or_else(|| unknown("measure", name, known()));
    names.iter().map(find).collect()
}

impl Etcd {
    fn run(self) -> u8 {
        let only = match self.only.as_deref().map_or(Ok(Measure::ALL.to_vec()), measures_of) {
            Ok(only) => only,
            Err(message) => {
                eprintln!("error: {message}");
                return USAGE;
            }
        };
        let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        let options = etcd::Options {
            only,
            rounds: size(self.rounds),
            seconds: self.seconds,
            trials: size(self.trials),
            saturate_minutes: self.saturate_minutes,
            snapshot_mib: self.snapshot_mib,
            keys: self.keys,
            clients: self.clients.map(|all| all.into_iter().map(size).collect()),
            json: self.json,
            bin: self.bin,
            etcd: self.etcd,
            dir: self.dir,
            ours_only: self.ours_only,
        };
        block_on(async { etcd::run(&options).await })
    }
}

impl Api {
    fn run(self) -> u8 {
        let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        let options = api::Options {
            rounds: size(self.rounds),
            seconds: self.seconds,
            clients: size(self.clients),
            nodes: size(self.nodes),
            watchers: size(self.watchers),
            json: self.json,
            bin: self.bin,
            dir: self.dir,
        };
        block_on(async { api::run(&options).await })
    }
}

impl Smoke {
    /// Its flags are those that all benchmarks have.
    fn run_all(self) -> u8 {
        let line = [Some("bench"), self.quick.then_some("--quick"), self.json.then_some("--json")];
        let etcd = Etcd { bin: self.bin.clone(), ..Etcd::parse_from(line.iter().flatten()) };
        let api = Api { bin: self.bin.clone(), ..Api::parse_from(line.iter().flatten()) };
        self.run().max(etcd.run()).max(api.run())
    }

    fn run(self) -> u8 {
        let options = crate::Options { json: self.json, quick: self.quick, bin: self.bin };
        block_on(async { crate::smoke(&options).await })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn an_unknown_measure_is_answered_with_the_near_one() {
        let error = measures_of(&names(&["unary", "faliover"])).unwrap_err();
        assert!(
            error.starts_with("there is no measure \"faliover\"; did you mean failover?"),
            "{error}"
        );
        assert!(error.ends_with("snapshot-stall, memory, restart"), "{error}");
    }
}
