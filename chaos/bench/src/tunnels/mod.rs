//! `bench tunnels`: `instance exec` and `instance port-forward` beside direct connections, in turns.
//!
//! Both are measured through the real CLI, on the replica that holds the node's session and on one that relays.

pub(crate) mod peer;

use std::{net::SocketAddr, path::PathBuf, process::Stdio, time::Duration};

use anyhow::{Context as _, Result, ensure};
use palisade_chaos_common::clock::{self, Clock};
use palisade_chaos_rig::{
    Latencies, block_on_isolated,
    http::{BASE, Http},
    rig::{self, Binary, Folder, Rig, words},
};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    process::Command,
};

use self::peer::Direction;
use crate::{
    Better, Meter,
    etcd::{
        report::{self, Goal, Line, Round},
        system,
    },
};

const INSTANCE: &str = "peer-1";
const LIMIT: Duration = Duration::from_secs(60);
const WARM_UP: usize = 20;
/// The pause between keys, so that each one finds the processes idle as a typist's would.
const KEY_PAUSE: Duration = Duration::from_millis(2);
const ADDED_MS_MAX: f64 = 5.0;
const MB_PER_SECOND_MIN: f64 = 200.0;

/// Flags of `bench tunnels`.
#[derive(Debug, clap::Args)]
pub(crate) struct Tunnels {
    /// One short round, to check that it works
    #[arg(long)]
    quick: bool,
    /// Rounds of each measure
    #[arg(long, default_value_t = 5, default_value_if("quick", "true", "1"), value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Seconds of each throughput figure
    #[arg(long, default_value_t = 2, default_value_if("quick", "true", "1"), value_parser = clap::value_parser!(u64).range(1..=30))]
    seconds: u64,
    /// Keystrokes of each latency figure
    #[arg(long, default_value_t = 500, default_value_if("quick", "true", "100"), value_parser = clap::value_parser!(u16).range(1..=5000))]
    keys: u16,
    /// One JSON object a line: in place of the table, or beside it into a file
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    json: Option<PathBuf>,
    /// The binary to measure [default: palisade beside this program]
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
}

/// The CLI, pointed at one replica.
struct Route<'a> {
    rig: &'a Rig,
    replica: usize,
    name: &'static str,
}

impl Route<'_> {
    fn cli(&self, args: &[&str]) -> Command {
        let mut command = Command::new(self.rig.binary.path());
        command.env_clear().env("PALISADE_CONTEXT_FILE", self.rig.dir.join("contexts.toml"));
        command.args(["--addr", &self.rig.access.addresses[self.replica], "instance"]).args(args);
        command
    }
}

impl Tunnels {
    /// Measures, and returns the exit code.
    pub(crate) fn run(self) -> u8 {
        block_on_isolated(async {
            let binary = Binary::find(self.bin.as_deref())?;
            eprintln!("{}, on {}", binary.version().await?, system::machine());
            let folder = Folder::new()?;
            let options = rig::Options { replicas: 3, agents: 1 };
            let mut rig = Rig::start(&binary, folder.path(), &options).await?;
            rig.join_agents(1).await?;
            let direct = deploy(&rig).await?;
            let holder = holder(&rig).await?;
            let mut lines = vec![];
            for (replica, name) in [(holder, "one replica"), ((holder + 1) % 3, "two replicas")] {
                let route = Route { rig: &rig, replica, name };
                lines.extend(self.exec(&route).await.context("exec")?);
                lines.extend(self.forward(&route, direct).await.context("port-forward")?);
            }
            rig.remove("peer", LIMIT).await?;
            report::print(&lines, ("palisade", "direct"), self.json.as_deref())?;
            Ok(0)
        })
    }

    async fn exec(&self, route: &Route<'_>) -> Result<Vec<Line>> {
        let mut rounds = vec![];
        for _ in 0..self.rounds {
            let meter = Meter::start();
            let direct = self.keystrokes(Command::new("sh").args(["-c", "echo; exec cat"])).await?;
            // Raw mode, so that the program echoes each key and not the terminal.
            let script = "stty raw -echo; echo; exec cat";
            let mut remote = route.cli(&["exec", "-it", INSTANCE, "--", "sh", "-c", script]);
            rounds.push((self.keystrokes(&mut remote).await?, direct, meter.foreign()));
        }
        let line = |name: &str, pick: fn(&Latencies) -> f64| {
            let round = |(ours, direct, foreign): &(Latencies, Latencies, f64)| Round {
                ours: pick(ours) - pick(direct),
                peer: None,
                foreign: *foreign,
            };
            let direct: Vec<f64> = rounds.iter().map(|round| pick(&round.1)).collect();
            let rounds: Vec<Round> = rounds.iter().map(round).collect();
            let measure = format!("exec adds to a keystroke, {name}, through {}", route.name);
            Line::new(measure, "ms", &rounds, Goal::ValueAtMost(ADDED_MS_MAX), Better::Lower)
                .of("tunnels")
                .with("directMs", crate::median(&direct))
        };
        Ok(vec![line("p50", |it| it.p50), line("p99", |it| it.p99)])
    }

    /// Round trips of one byte through a command that prints a newline and then echoes.
    async fn keystrokes(&self, command: &mut Command) -> Result<Latencies> {
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let (mut keys, mut screen) =
            child.stdin.take().zip(child.stdout.take()).context("pipes")?;
        let typing = async {
            screen.read_u8().await.context("the command did not start")?;
            let mut micros = vec![];
            for _ in 0..WARM_UP + usize::from(self.keys) {
                clock::sleep(KEY_PAUSE).await;
                let clock = Clock::start();
                keys.write_u8(b'k').await?;
                ensure!(screen.read_u8().await? == b'k', "another byte came back");
                micros.push(clock.micros());
            }
            Ok(Latencies::of(micros.split_off(WARM_UP)))
        };
        clock::within(LIMIT, typing).await.context("the echo stopped")?
    }

    async fn forward(&self, route: &Route<'_>, direct: SocketAddr) -> Result<Vec<Line>> {
        let mut command = route.cli(&["port-forward", INSTANCE, ":data"]);
        let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut said = BufReader::new(child.stdout.take().context("pipes")?).lines();
        let line = said.next_line().await?.context("it printed no address")?;
        let local = line.split(' ').find_map(|word| word.parse().ok()).context(line.clone())?;
        let mut lines = vec![];
        for (direction, name) in [(Direction::Upload, "to"), (Direction::Download, "from")] {
            let rate = async |to| {
                let measure = peer::throughput(to, direction, Duration::from_secs(self.seconds));
                clock::within(LIMIT, measure).await.context("the transfer stopped")?
            };
            let mut rounds = vec![];
            for _ in 0..self.rounds {
                let meter = Meter::start();
                let (peer, ours) = (Some(rate(direct).await?), rate(local).await?);
                rounds.push(Round { ours, peer, foreign: meter.foreign() });
            }
            let measure = format!("port-forward {name} the instance, through {}", route.name);
            let goal = Goal::ValueAtLeast(MB_PER_SECOND_MIN);
            lines.push(Line::new(measure, "MB/s", &rounds, goal, Better::Higher).of("tunnels"));
        }
        Ok(lines)
    }
}

/// Runs this program as an instance, and returns its address.
async fn deploy(rig: &Rig) -> Result<SocketAddr> {
    let spec = json!({
        "name": "peer",
        "task": {"command": [std::env::current_exe()?, "bench", "tunnels-peer"]},
        "ports": [{"name": "data"}],
        "update": {"minHealthy": "0s"},
    });
    let file = rig.dir.join("workload.json");
    std::fs::write(&file, spec.to_string()).context("cannot write the spec")?;
    let apply = words(&[&"workload", &"apply", &"-f", &file]);
    rig.binary.run(&rig.dir.join("contexts.toml"), &apply).await?;
    let instances =
        Http::new(rig.access.clone())?.list(&format!("{BASE}/instances"), LIMIT).await?;
    let port = instances.first().and_then(|one| one["ports"]["data"].as_u64());
    Ok(SocketAddr::from(([127, 0, 0, 1], u16::try_from(port.context("it has no port")?)?)))
}

/// The replica that holds the only node's session.
async fn holder(rig: &Rig) -> Result<usize> {
    let http = Http::new(rig.access.clone())?;
    for replica in 0..rig.replicas.len() {
        let metrics = http.watch(replica, "/metrics").await?.text().await?;
        if metrics.lines().any(|line| line == "palisade_gateway_sessions 1") {
            return Ok(replica);
        }
    }
    anyhow::bail!("no replica holds the node's session")
}
