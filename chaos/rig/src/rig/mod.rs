//! A whole cluster as child processes of this one, each of which can be killed and paused.
//!
//! # Invariants
//! - `RIG-2` When the rig is dropped, nothing that it started runs any more: this process is the
//!   reaper of all its descendants, so that even an instance whose agent was killed is found in the
//!   tree below it.
#![allow(clippy::disallowed_methods, reason = "the rig drives real processes in real time")]

mod cgroup;
mod commands;
mod final_state;
mod member;
mod ports;
mod seat;
mod shell;
pub(crate) mod spaces;
mod status;
pub(crate) mod tool;
mod volume;
mod wired;
mod workload;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use palisade_chaos_common::{clock, history::History};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use serde_json::Value;

use crate::{
    enclosure::{self, Means},
    http::{Access, BASE, Http, Request, Tried},
    net::{BySocket, Host, Net},
    proc,
    report::Report,
};

pub use commands::{Binary, Ports, init, serve, words};
pub(crate) use commands::{join_replica, repair};
pub use member::Member;
pub(crate) use member::{Launch, is_ending, start_no_more};
pub use ports::free_ports;
pub(crate) use seat::{Address, Furnished, Seat};
pub(crate) use shell::Shell;
pub(crate) use spaces::{deliver_packets, drop_packets, isolate};
pub(crate) use status::voters;
pub use status::{Status, ask_status};
pub(crate) use volume::{Volume, shut_down};
pub(crate) use wired::Disks;
pub(crate) use workload::{Instance, hello, register, register_value, register_version};

const READY_LIMIT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(20);
const INSTANCE_PORTS: u16 = 40;
/// The name prefix of the rig's temporary directories.
const PREFIX: &str = "palisade-chaos-";
/// The file that identifies the process that owns a directory. Kept directories have none.
const OWNER: &str = "owner";

/// The size of a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of replicas.
    pub replicas: usize,
    /// The number of agents.
    pub agents: usize,
}

/// A temporary directory, removed on drop unless it is marked as kept.
pub struct Folder {
    path: PathBuf,
    kept: bool,
}

impl Folder {
    /// Creates a directory in the system's temporary directory.
    pub fn new() -> Result<Self> {
        Self::new_in(None)
    }

    /// Creates a directory in `parent`, or by default in the system's temporary directory.
    pub fn new_in(parent: Option<&Path>) -> Result<Self> {
        let mut builder = tempfile::Builder::new();
        builder.prefix(PREFIX);
        let dir = match parent {
            Some(parent) => builder.tempdir_in(parent),
            None => builder.tempdir(),
        };
        let path = dir.context("cannot create a temporary directory")?.keep();
        if let Some((pid, ticks)) = enclosure::owner() {
            std::fs::write(path.join(OWNER), format!("{pid} {ticks}")).context("cannot write")?;
        }
        Ok(Self { path, kept: false })
    }

    /// Runs a scenario in a new directory, which stays if `keep` is set or the run does not pass.
    pub(crate) async fn report(
        keep: bool,
        scenario: impl AsyncFnOnce(&Self) -> Result<(Report, History)>,
    ) -> Result<(Report, History)> {
        let mut folder = Self::new()?;
        let ran = scenario(&folder).await;
        if keep || !ran.as_ref().is_ok_and(|(report, _)| report.exit() == 0) {
            folder.keep();
        }
        let path = folder.path().display().to_string();
        let (mut report, history) = ran.with_context(|| format!("see the logs in {path}"))?;
        report.kept = folder.kept.then_some(path);
        Ok((report, history))
    }

    /// Removes the directories and cgroups of killed runs: those whose owner file names a process that has exited.
    pub(crate) fn sweep() {
        let entries = std::fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten();
        for entry in entries {
            let name = entry.file_name();
            if !name.to_str().is_some_and(|name| name.starts_with(PREFIX)) {
                continue;
            }
            let Ok(text) = std::fs::read_to_string(entry.path().join(OWNER)) else { continue };
            let Some((pid, ticks)) = text.split_once(' ') else { continue };
            let (Ok(pid), Ok(start_ticks)) = (pid.parse(), ticks.parse()) else { continue };
            if !proc::runs(palisade_chaos_common::history::ProcessSeen { pid, start_ticks }) {
                cgroup::remove(&name.to_string_lossy());
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }
    }

    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The name of a top-level cgroup that is removed with this directory, even if the directory is kept.
    pub(crate) fn cgroup(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Keeps the directory after the run.
    pub(crate) fn keep(&mut self) {
        self.kept = true;
        let _ = std::fs::remove_file(self.path.join(OWNER));
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        // A process that is still writing could recreate the directory.
        end_descendants();
        cgroup::remove(&self.cgroup());
        // Mounts would block the removal. The rig mounts the replicas' file systems under `volumes`.
        unmount_below(&self.path.join("volumes"), self.kept);
        if !self.kept {
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

/// The proxies and mechanisms for fault injection.
pub(crate) struct Wires {
    pub(crate) net: Arc<Net>,
    who: Arc<BySocket>,
    pub(crate) means: Means,
}

/// A running cluster. Dropping it kills every descendant of this process.
pub struct Rig {
    /// The binary that the cluster runs.
    pub binary: Binary,
    /// The directory of the cluster's files.
    pub dir: PathBuf,
    pub(crate) seats: Vec<Seat>,
    /// The processes of the replicas, by seat index.
    pub replicas: Vec<Arc<Member>>,
    /// The processes of the agents.
    pub agents: Vec<Arc<Member>>,
    /// How to reach the cluster.
    pub access: Arc<Access>,
    pub(crate) http: Http,
    pub(crate) wires: Option<Wires>,
    /// Held until a lost replica is replaced, so that only one replica loses its data at a time.
    pub(crate) loss: tokio::sync::Mutex<()>,
    /// Faults hold the read lock. One whose new voter is overdue takes the write lock to suspend the others.
    pub(crate) calm: tokio::sync::RwLock<()>,
}

impl Rig {
    /// Creates a cluster in `dir` and starts its replicas. Add agents with [`Self::join_agents`].
    pub async fn start(binary: &Binary, dir: &Path, options: &Options) -> Result<Self> {
        adopt_orphans()?;
        let ports = free_ports(options.replicas * 2)?;
        let ports: Vec<commands::Ports> = ports
            .chunks_exact(2)
            .map(|pair| commands::Ports { peer: pair[0], api: pair[1] })
            .collect();
        let cluster = dir.join("cluster");
        let logs = dir.join("logs");
        std::fs::create_dir_all(&logs).context("cannot create the log directory")?;
        let context_file = dir.join("contexts.toml");
        binary.init(&context_file, commands::init(&cluster, &ports)).await?;
        let access = Arc::new(access_of(&context_file)?);
        let seats = ports.iter().enumerate().map(|(place, ports)| {
            let address = Address::local(*ports);
            let furnished = Furnished {
                dir: cluster.join(format!("replica-{}", place + 1)),
                advertise: address,
                listen: address,
                volume: None,
                within: vec![],
            };
            Seat::new(place, place as u64 + 1, binary, &logs, furnished)
        });
        let http = Http::new(access.clone())?;
        let rig = Self::of(binary, dir, seats.collect(), access, http);
        rig.start_all()?;
        rig.until_ready(READY_LIMIT).await?;
        Ok(rig)
    }

    fn of(binary: &Binary, dir: &Path, seats: Vec<Seat>, access: Arc<Access>, http: Http) -> Self {
        Self {
            binary: binary.clone(),
            dir: dir.to_owned(),
            replicas: seats.iter().map(|seat| seat.member.clone()).collect(),
            seats,
            agents: Vec::new(),
            access,
            http,
            wires: None,
            loss: tokio::sync::Mutex::default(),
            calm: tokio::sync::RwLock::default(),
        }
    }

    /// Starts the replicas that do not run.
    pub(crate) fn start_all(&self) -> Result<()> {
        self.seats
            .iter()
            .filter(|seat| seat.id().is_some())
            .try_for_each(|seat| seat.member.start())
    }

    /// Whether the seat with this index has a replica.
    pub(crate) fn is_in(&self, place: usize) -> bool {
        self.seats.get(place).is_some_and(|seat| seat.id().is_some())
    }

    /// The indices of the occupied seats.
    pub(crate) fn places(&self) -> Vec<usize> {
        (0..self.seats.len()).filter(|place| self.is_in(*place)).collect()
    }

    /// The context file of the cluster's admin.
    pub(crate) fn context_file(&self) -> PathBuf {
        self.dir.join("contexts.toml")
    }

    /// Joins `count` nodes, starts their agents and waits until they are ready.
    pub async fn join_agents(&mut self, count: usize) -> Result<()> {
        self.join_agents_with(count, |_, _| ()).await
    }

    /// Like [`Self::join_agents`]. `configure` changes how the agent with an index is started.
    pub(crate) async fn join_agents_with(
        &mut self,
        count: usize,
        configure: impl Fn(usize, &mut Launch),
    ) -> Result<()> {
        if count == 0 {
            return Ok(());
        }
        let context_file = self.dir.join("contexts.toml");
        let token_file = self.dir.join("join-token");
        let record =
            self.binary.run(&context_file, &commands::create_token(&token_file, count)).await?;
        let pins = commands::pins(&record)?;
        let servers: Vec<String> = self
            .access
            .addresses
            .iter()
            .enumerate()
            .filter(|(place, _)| self.is_in(*place))
            .map(|(_, address)| address.trim_start_matches("https://").to_owned())
            .collect();
        for (index, ports) in ports::ranges(count, INSTANCE_PORTS)?.into_iter().enumerate() {
            let number = index + 1;
            let dir = self.dir.join(format!("agent-{number}"));
            let name = node_name(index);
            let joining = commands::Joining {
                dir: &dir,
                token_file: &token_file,
                pins: &pins,
                servers: &servers,
                name: &name,
                ports,
            };
            self.binary.run(&context_file, &commands::join(&joining)).await?;
            let agent = self.agent(index, &dir);
            agent.relaunch(|launch| configure(index, launch));
            agent.start()?;
            self.agents.push(agent);
        }
        self.until_nodes_ready(count, READY_LIMIT).await
    }

    fn agent(&self, index: usize, dir: &Path) -> Arc<Member> {
        let number = index + 1;
        let spaced = self.wires.as_ref().is_some_and(|wires| wires.means.spaces.is_ok());
        let launch = Launch {
            program: self.binary.path().to_owned(),
            args: commands::run_agent(dir),
            within: if spaced { spaces::within(Host::Agent(index)) } else { vec![] },
            env: vec![],
        };
        let log = self.dir.join(format!("logs/agent-{number}.log"));
        let agent = Arc::new(Member::launched(format!("agent {number}"), launch, log));
        if let Some(wires) = &self.wires {
            let member = agent.clone();
            wires.who.add(Host::Agent(index), move || member.pid());
        }
        agent
    }

    async fn until_nodes_ready(&self, count: usize, limit: Duration) -> Result<()> {
        let ready = clock::poll(limit, PAUSE, || async {
            let nodes = self.http.list(&format!("{BASE}/nodes"), Duration::from_secs(2)).await;
            let ready = |node: &&Value| {
                node.pointer("/status/phase").and_then(Value::as_str) == Some("ready")
            };
            (nodes.ok()?.iter().filter(ready).count() >= count).then_some(())
        })
        .await;
        match ready {
            Some(()) => Ok(()),
            None => match self.agents.first() {
                Some(agent) => Err(agent.complaint("or another agent is not a ready node")),
                None => bail!("there are no agents"),
            },
        }
    }

    /// Waits until every replica says that it is ready.
    pub async fn until_ready(&self, limit: Duration) -> Result<()> {
        for (index, replica) in self.replicas.iter().enumerate() {
            let ready = clock::poll(limit, PAUSE, || async {
                if !self.is_in(index) {
                    return Some(true);
                }
                let gone = replica.is_over();
                (gone || self.is_ready(index).await).then_some(!gone)
            })
            .await;
            match ready {
                Some(true) => {}
                Some(false) => return Err(replica.complaint("exited unexpectedly")),
                None => return Err(replica.complaint("is not ready")),
            }
        }
        Ok(())
    }

    /// Whether this replica says that it is ready.
    pub(crate) async fn is_ready(&self, index: usize) -> bool {
        let request = Request::get("/readyz");
        let tried = self.http.once(index, &request, Duration::from_secs(2)).await;
        matches!(tried, Tried::Done(_))
    }

    /// Reads one replica's local view of the cluster, without retries.
    pub async fn status(&self, index: usize, limit: Duration) -> Option<Status> {
        ask_status(&self.http, index, limit).await
    }

    /// The seat index of the leader reported for the highest term.
    pub async fn leader(&self) -> Option<usize> {
        let limit = Duration::from_millis(500);
        let asked = self.places().into_iter().map(|index| self.status(index, limit));
        let newest = futures::future::join_all(asked)
            .await
            .into_iter()
            .flatten()
            .filter(|status| status.leader.is_some())
            .max_by_key(|status| status.term)?;
        let leads = |seat: &Seat| seat.id().is_some() && seat.id() == newest.leader;
        self.seats.iter().position(leads)
    }

    /// Creates or updates a workload.
    pub async fn apply(&self, spec: Value, key: &str) -> Result<()> {
        let name = spec.get("name").and_then(Value::as_str).context("a spec has no name")?;
        let path = format!("{BASE}/workloads/{name}");
        self.http.ask(&Request::put(path, key, spec.clone()), Duration::from_secs(15)).await?;
        Ok(())
    }

    /// Waits until that many instances of a workload are healthy.
    pub async fn until_healthy(&self, workload: &str, count: u64, limit: Duration) -> Result<()> {
        let path = format!("{BASE}/workloads/{workload}");
        let mut last = String::new();
        let clock = clock::Clock::start();
        while clock.elapsed() < limit {
            match self.http.ask(&Request::get(path.as_str()), Duration::from_secs(5)).await {
                Ok(answer) => {
                    let healthy = answer.body.pointer("/status/healthy").and_then(Value::as_u64);
                    if healthy == Some(count) {
                        return Ok(());
                    }
                    last = answer.body.get("status").map(Value::to_string).unwrap_or_default();
                }
                Err(error) => last = error.to_string(),
            }
            clock::sleep(PAUSE).await;
        }
        bail!("workload {workload} does not have {count} healthy instances: {last}")
    }

    /// The instances of a workload.
    pub(crate) async fn instances(&self, workload: &str) -> Result<Vec<Instance>> {
        workload::instances(&self.http, workload).await
    }

    /// Removes a workload and waits until its record is deleted, which happens once the agents confirm that all its
    /// instances are gone.
    pub async fn remove(&self, workload: &str, limit: Duration) -> Result<()> {
        let path = format!("{BASE}/workloads/{workload}");
        let key = format!("remove-{workload}-{}", clock::unix_micros());
        let request = Request::delete(path.as_str(), key);
        self.http.ask(&request, Duration::from_secs(10)).await?;
        self.until_removed(workload, limit).await
    }

    /// Waits until the record of a workload is gone.
    pub async fn until_removed(&self, workload: &str, limit: Duration) -> Result<()> {
        let path = format!("{BASE}/workloads/{workload}");
        let (mut last, clock) = (String::new(), clock::Clock::start());
        for replica in (0..self.replicas.len()).cycle() {
            match self
                .http
                .once(replica, &Request::get(path.as_str()), Duration::from_secs(3))
                .await
            {
                Tried::Refused { status: 404, .. } => return Ok(()),
                Tried::Done(answer) => {
                    last = answer.body.get("status").map(Value::to_string).unwrap_or_default();
                }
                other => last = other.describe(),
            }
            if clock.elapsed() > limit {
                break;
            }
            clock::sleep(PAUSE).await;
        }
        bail!("workload {workload} still exists: {last}")
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        end_descendants();
    }
}

/// The name of the node whose agent has this index.
pub(crate) fn node_name(index: usize) -> String {
    format!("chaos-{}", index + 1)
}

/// Makes this process the parent of every descendant whose parent ends, as init would be.
pub fn adopt_orphans() -> Result<()> {
    let own = rustix::process::getpid();
    rustix::process::set_child_subreaper(Some(own)).context("cannot become the reaper")
}

/// SIGKILL to everything below this process, until nothing is left.
pub fn end_descendants() {
    for _ in 0..100 {
        let all = proc::all();
        let mut running = false;
        for pid in proc::descendants(&all, std::process::id()) {
            if all.get(&pid).is_some_and(|stat| !stat.over) {
                running = true;
                if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
                    let _ = kill_process(pid, Signal::KILL);
                }
            }
        }
        if !running {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Unmounts the volumes under `dir`. With `keep`, copies their contents out first.
fn unmount_below(dir: &Path, keep: bool) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let mount = entry.path().join("mount");
        if keep {
            let copied = entry.path().join("content");
            let _ = std::process::Command::new("cp").arg("-a").arg(&mount).arg(copied).status();
        }
        let _ = std::process::Command::new("umount").arg("-l").arg(&mount).status();
        let _ = std::fs::remove_file(entry.path().join("image"));
    }
}

/// The context file, as far as the rig needs it.
#[derive(Deserialize)]
struct ContextFile {
    context: Vec<ContextEntry>,
}

#[derive(Deserialize)]
struct ContextEntry {
    addrs: Vec<String>,
    ca_pem: String,
    token: String,
}

/// How the cluster of the first context in a file is reached.
pub fn access_of(context_file: &Path) -> Result<Access> {
    let text = std::fs::read_to_string(context_file)
        .with_context(|| format!("there is no {}", context_file.display()))?;
    let file: ContextFile = toml::from_str(&text).context("the context file is not as expected")?;
    let entry = file.context.into_iter().next().context("the context file has no context")?;
    Ok(Access { addresses: entry.addrs, ca_pem: entry.ca_pem, token: entry.token })
}
