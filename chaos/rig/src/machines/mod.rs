//! A cluster of whole machines with default settings, whose power can be cut.
//!
//! ```text
//! the CLI and clients   machine 1   machine 2   machine 3
//!          └────────────────┴───────────┴───────────┘   10.77.0.0/24, with no route out
//! ```
//!
//! Each machine runs a Docker engine and an agent, and may run a replica. Those two have their files in `chaos-N/disk`.

mod faults;
mod shutdown;
mod system;

use std::{
    ffi::OsString,
    fs::{self, File},
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use palisade_chaos_common::clock::Clock;

use self::system::System;
use crate::{
    database::engine::Engine,
    ingress::scenario::until,
    net::Host,
    proc,
    rig::{Binary, Folder, Launch, Member, Shell, node_name, spaces, tool, words},
};

/// The index of the network for the user's own engine.
const LAPTOP: usize = 8;
/// Longer than the CLI waits by default, so that it can say what it has waited for.
const COMMAND_LIMIT: Duration = Duration::from_secs(420);
/// The file is sparse.
const DISK_BYTES: u64 = 32 << 30;

/// What a cluster consists of.
#[derive(Clone, Copy, Debug, Default)]
pub struct Layout {
    /// The number of machines, at most eight.
    pub machines: usize,
    /// How many of the first machines run a replica.
    pub replicas: usize,
    /// Each disk is a file system of its own, and a power cut drops its unsynced data. That makes it slower.
    pub loses_unsynced_data: bool,
}

/// A machine that has power.
struct Machine {
    system: System,
    engine: Engine,
    agent: Member,
    replica: Option<Member>,
}

/// A running cluster. Requires [`crate::block_on_isolated`].
pub struct Machines<'a> {
    binary: &'a Binary,
    folder: &'a Folder,
    layout: Layout,
    pub(crate) shell: Shell,
    powered: Vec<Option<Machine>>,
    /// The machine whose disk is dead.
    broken: Option<usize>,
}

impl<'a> Machines<'a> {
    /// Starts the machines, and waits until each is a node. An earlier cluster must have stopped.
    pub async fn start(binary: &'a Binary, folder: &'a Folder, layout: Layout) -> Result<Self> {
        if !Path::new(&spaces::file(Host::Agent(LAPTOP))).exists() {
            spaces::make(&[Host::Agent(LAPTOP)]).await?;
        }
        let shell = Shell::create(binary, folder.path(), COMMAND_LIMIT)?;
        let mut cluster = Self { binary, folder, layout, shell, powered: Vec::new(), broken: None };

        let flags: Vec<String> = (0..layout.replicas)
            .map(|index| format!("--replica {}={}:7611,7601", index + 1, Self::address(index)))
            .collect();
        cluster.run(&format!("palisade init --dir cluster {}", flags.join(" "))).await?;
        let machines =
            try_join_all((0..layout.machines).map(|index| cluster.install(index))).await?;
        cluster.powered = machines.into_iter().map(Some).collect();

        until(async || cluster.run("palisade --timeout 10s node ls").await).await?;
        try_join_all((0..layout.machines).map(|index| cluster.join(index))).await?;
        Ok(cluster)
    }

    /// The address of a machine.
    #[must_use]
    pub fn address(index: usize) -> IpAddr {
        spaces::address(Host::Agent(index))
    }

    pub(crate) fn dir(&self) -> &Path {
        self.folder.path()
    }

    fn home(&self, index: usize) -> PathBuf {
        self.dir().join(node_name(index))
    }

    /// Where the rig sees the disk of a machine that has power.
    pub(crate) fn disk(&self, index: usize) -> Result<PathBuf> {
        Ok(self.machine(index)?.system.disk())
    }

    fn machine(&self, index: usize) -> Result<&Machine> {
        let machine = self.powered.get(index).and_then(Option::as_ref);
        machine.with_context(|| format!("{} is off", node_name(index)))
    }

    /// Creates a machine's disk, boots it, and starts its replica.
    async fn install(&self, index: usize) -> Result<Machine> {
        let home = self.home(index);
        fs::create_dir_all(home.join("disk"))?;
        if self.layout.loses_unsynced_data {
            let image = home.join("disk.img");
            File::create(&image)?.set_len(DISK_BYTES)?;
            tool::run("mkfs.ext4", &[&"-qF", &"-m0", &"-Elazy_journal_init=1", &image]).await?;
        }

        let machine = self.boot(index).await?;
        if let Some(replica) = &machine.replica {
            let disk = machine.system.disk();
            let source = self.dir().join(format!("cluster/replica-{}", index + 1));
            tool::run("cp", &[&"-a", &source, &disk.join("replica")]).await?;
            tool::run("sync", &[&"--file-system", &disk]).await?;
            replica.start()?;
        }
        Ok(machine)
    }

    /// Starts a machine and its engine, but neither its replica nor its agent.
    async fn boot(&self, index: usize) -> Result<Machine> {
        let home = self.home(index);
        let log = |role: &str| self.dir().join(format!("logs/{role}-{}.log", index + 1));
        let system = System::boot(index, &home, log("boot")).await?;
        let engine =
            Engine::on_machine(self.folder, index, &home.join("engine"), system.within()).await?;

        let path = shutdown::path_with_systemctl(&home)?;
        let member = |role: &str, args: Vec<OsString>| {
            let launch = Launch {
                program: self.binary.path().to_owned(),
                args,
                within: system.within(),
                env: vec![
                    ("PALISADE_DOCKER_SOCKET".into(), engine.socket().into()),
                    ("PATH".into(), path.clone()),
                ],
            };
            Member::launched(format!("{role} {}", index + 1), launch, log(role))
        };
        let agent =
            member("agent", words(&[&"agent", &"run", &"--data-dir", &home.join("disk/agent")]));
        let replica = (index < self.layout.replicas)
            .then(|| member("replica", words(&[&"serve", &"--dir", &home.join("disk/replica")])));
        Ok(Machine { system, engine, agent, replica })
    }

    async fn join(&self, index: usize) -> Result<()> {
        let name = node_name(index);
        let command = self.run(&format!("palisade join-token create --out {name}.token")).await?;
        let flags = format!("--name {name} --data-dir \"$PWD/{name}/disk/agent\"");
        self.run_on(index, &format!("{} {flags}", command.trim())).await?;
        self.machine(index)?.agent.start()?;

        let ping = format!("palisade --timeout 10s node ping {name}");
        until(async || self.run(&ping).await).await.map(drop)
    }

    /// Starts the user's own engine, which the shell then uses.
    pub(crate) async fn start_laptop(&mut self) -> Result<Engine> {
        let engine = Engine::create(self.folder, LAPTOP).await?;
        self.shell.env.push(("DOCKER_HOST".into(), engine.host().into()));
        Ok(engine)
    }

    /// Runs a line of shell in the cluster's directory, and returns its standard output.
    pub async fn run(&self, line: &str) -> Result<String> {
        self.shell.run(line).await
    }

    /// Like [`Self::run`], for one command on a machine.
    pub(crate) async fn run_on(&self, index: usize, command: &str) -> Result<String> {
        let enter = self.machine(index)?.system.enter();
        self.run(&format!("{enter} env -C \"$PWD\" {command}")).await
    }

    /// Like [`Self::run`], for the `docker` client with a machine's engine.
    pub async fn docker(&self, index: usize, args: &str) -> Result<String> {
        let host = self.machine(index)?.engine.host();
        self.run(&format!("docker --host '{host}' {args}")).await
    }

    pub(crate) fn engines(&self) -> Vec<&Engine> {
        self.powered.iter().flatten().map(|machine| &machine.engine).collect()
    }

    /// Fails if a replica, an agent or an engine has exited by itself.
    pub(crate) fn check_running(&self) -> Result<()> {
        for (index, machine) in self.powered.iter().enumerate() {
            let Some(machine) = machine else { continue };
            let replica = machine.replica.iter().filter(|_| self.broken != Some(index));
            for member in replica.chain([&machine.agent, &machine.engine.dockerd]) {
                ensure!(!member.is_over(), member.complaint("has exited"));
            }
        }
        Ok(())
    }

    /// The CPU time of all agents, and of the programs that they have run.
    pub(crate) fn agents_cpu(&self) -> Duration {
        let processes = proc::all();
        let ticks: u64 = self
            .powered
            .iter()
            .flatten()
            .filter_map(|machine| machine.agent.pid())
            .flat_map(|pid| proc::descendants(&processes, pid))
            .filter_map(|pid| processes.get(&pid))
            .map(|stat| stat.cpu_ticks)
            .sum();
        Duration::from_millis(ticks * 10)
    }

    /// Takes a running machine off the network for a while.
    pub(crate) async fn unplug_for(&self, index: usize, duration: Duration) -> Result<()> {
        let machine = self.powered.get(index).and_then(Option::as_ref);
        let system = &machine.with_context(|| format!("{} is off", node_name(index)))?.system;
        system.unplug().await?;
        palisade_chaos_common::clock::sleep(duration).await;
        system.replug().await
    }

    /// Cuts a machine's power. The clock that it returns started when the machine fell silent.
    pub async fn cut_power(&mut self, index: usize) -> Result<Clock> {
        let machine = self.powered.get_mut(index).and_then(Option::take);
        let system = machine.with_context(|| format!("{} is off", node_name(index)))?.system;

        // The link goes first, because a machine without power closes no connection.
        system.unplug().await?;
        let silent = Clock::start();
        if self.layout.loses_unsynced_data {
            system.drop_unsynced_data().await?;
        }
        system.halt().await?;
        Ok(silent)
    }

    /// Boots a machine whose power was cut.
    pub(crate) async fn switch_on(&mut self, index: usize) -> Result<()> {
        self.powered[index] = Some(self.boot(index).await?);
        self.start_units(index)
    }

    /// Like [`Self::switch_on`], but only the machine's broadcasts reach the others until [`Self::reconnect`].
    pub(crate) async fn switch_on_cut_off(&mut self, index: usize) -> Result<()> {
        self.powered[index] = Some(self.boot(index).await?);
        self.change_dead_routes(index, "add").await?;
        self.start_units(index)
    }

    pub(crate) async fn reconnect(&self, index: usize) -> Result<()> {
        self.change_dead_routes(index, "delete").await
    }

    async fn change_dead_routes(&self, index: usize, change: &str) -> Result<()> {
        for other in (0..self.powered.len()).filter(|other| *other != index) {
            let command = format!("ip route {change} unreachable {}", Self::address(other));
            self.run_on(index, &command).await?;
        }
        Ok(())
    }

    fn start_units(&self, index: usize) -> Result<()> {
        let machine = self.machine(index)?;
        if let Some(replica) = &machine.replica {
            replica.start()?;
        }
        machine.agent.start()
    }

    /// Ends all machines, and copies their routers' logs to `logs`. Their disks keep all data.
    pub async fn stop(&self) -> Result<()> {
        for (index, machine) in self.powered.iter().enumerate() {
            let Some(machine) = machine else { continue };
            let router_log = machine.system.disk().join("agent/router/router.log");
            if router_log.exists() && self.broken != Some(index) {
                fs::copy(router_log, self.dir().join(format!("logs/router-{}.log", index + 1)))?;
            }
            if !machine.engine.dockerd.is_over() {
                machine.engine.dockerd.resume()?;
            }
            machine.system.halt().await?;
        }
        Ok(())
    }
}
