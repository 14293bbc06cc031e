//! `bench swarm`: one service on Palisade and on Docker Swarm, with default settings, on the same engines.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join;
use palisade_chaos_common::clock::{self, Clock};
use palisade_chaos_rig::{
    block_on_isolated,
    machines::{Layout, Machines},
    rig::{Binary, Folder},
};
use serde_json::{Value, json};

use super::{FIRST, Figure, LIMIT, Options, PROGRAM, SECOND, Version, line, processes, timed};
use crate::etcd::{
    report::{self, Goal, Line},
    system::{self, Disk},
};

/// The number of containers for which the goals are set.
const GOAL_INSTANCES: usize = 6;
const IMAGE: &str = "box:1";
/// The machine with the leaders of both systems.
const MANAGER: usize = 0;
const WORKER: usize = 1;
const POLL: Duration = Duration::from_millis(100);
const SIDES: [Side; 2] = [Side::Palisade, Side::Swarm];

#[derive(Clone, Copy, Debug)]
enum Side {
    Palisade,
    Swarm,
}

#[derive(Clone, Copy)]
enum Change {
    Deploy,
    Update,
}

#[derive(Clone, Copy, Debug, Default)]
struct Times {
    /// Until every container's process exists.
    running: Figure,
    /// Until the command returns.
    returned: Figure,
}

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    deploy: Times,
    update: Times,
    recovery: Figure,
    /// On three servers, after the death of the one that leads.
    leader_recovery: Figure,
}

impl Side {
    /// Both sides run at once, so each has versions of its own.
    fn version(self, change: Change) -> Version {
        match (self, change) {
            (Self::Palisade, Change::Deploy) => FIRST,
            (Self::Palisade, Change::Update) => SECOND,
            (Self::Swarm, Change::Deploy) => "86403",
            (Self::Swarm, Change::Update) => "86404",
        }
    }
}

/// Measures, and returns the exit code.
pub(crate) fn run(options: &Options, only_deploy: bool) -> u8 {
    block_on_isolated(compare(options, only_deploy))
}

async fn compare(options: &Options, only_deploy: bool) -> Result<u8> {
    let binary = Binary::find(options.bin.as_deref())?;
    eprintln!("{}, on {}", binary.version().await?, system::machine());

    let (mut rounds, mut peer) = (Vec::new(), String::new());
    for number in 0..options.rounds {
        let folder = Folder::new_in(options.dir.as_deref())?;
        let mut round = Box::pin(Round::start(&binary, &folder, (2, 1), options)).await?;
        let version =
            round.machines.docker(MANAGER, "version --format '{{.Server.Version}}'").await?;
        peer = format!("Docker Swarm {}", version.trim());
        let mut samples = Box::pin(round.measure(number % 2, only_deploy)).await?;
        round.machines.stop().await?;

        if !only_deploy {
            let folder = Folder::new_in(options.dir.as_deref())?;
            let mut round = Box::pin(Round::start(&binary, &folder, (3, 3), options)).await?;
            (samples[0].leader_recovery, samples[1].leader_recovery) =
                Box::pin(round.measure_dead_leader()).await?;
            round.machines.stop().await?;
        }

        rounds.push(samples);
        eprintln!("  round {} of {} done, beside {peer}", number + 1, options.rounds);
    }

    let mut lines = lines(&rounds, options.instances, only_deploy);
    for line in &mut lines {
        line.named(&peer);
    }
    report::print(&lines, ("palisade", "swarm"), options.json.as_deref())?;
    Ok(0)
}

struct Round<'a> {
    machines: Machines<'a>,
    folder: &'a Folder,
    count: usize,
}

impl<'a> Round<'a> {
    async fn start(
        binary: &'a Binary,
        folder: &'a Folder,
        (machines, replicas): (usize, usize),
        options: &Options,
    ) -> Result<Self> {
        Disk::of(folder.path())?;
        let layout = Layout { machines, replicas, ..Default::default() };

        let machines = Box::pin(Machines::start(binary, folder, layout)).await?;
        let round = Self { machines, folder, count: options.instances };
        round.prepare(layout).await?;
        Ok(round)
    }

    /// Gives all engines the same image, and makes them a swarm with a manager beside each replica.
    async fn prepare(&self, layout: Layout) -> Result<()> {
        let machines = &self.machines;
        let busybox = system::find_program("busybox", None).context("install busybox-static")?;
        fs::create_dir_all(self.folder.path().join("image/bin"))?;
        fs::copy(busybox, self.folder.path().join(format!("image{PROGRAM}")))?;
        machines.run("tar -cf files.tar -C image .").await?;
        machines.docker(MANAGER, &format!("import files.tar {IMAGE}")).await?;
        machines.docker(MANAGER, &format!("save --output image.tar {IMAGE}")).await?;

        let manager = Machines::address(MANAGER);
        machines.docker(MANAGER, &format!("swarm init --advertise-addr {manager}")).await?;
        for index in 1..layout.machines {
            machines.docker(index, "load --input image.tar").await?;
            let role = if index < layout.replicas { "manager" } else { "worker" };
            let token =
                machines.docker(MANAGER, &format!("swarm join-token --quiet {role}")).await?;
            let address = Machines::address(index);
            let flags = format!("--advertise-addr {address} --token {}", token.trim());
            machines.docker(index, &format!("swarm join {flags} {manager}:2377")).await?;
        }
        Ok(())
    }

    /// `first` is the index of the side that begins.
    async fn measure(&mut self, first: usize, only_deploy: bool) -> Result<[Sample; 2]> {
        let mut samples = [Sample::default(); 2];
        for turn in [first, 1 - first] {
            samples[turn].deploy = self.time(SIDES[turn], Change::Deploy).await?;
        }
        if only_deploy {
            return Ok(samples);
        }

        for turn in [first, 1 - first] {
            samples[turn].update = self.time(SIDES[turn], Change::Update).await?;
        }

        (samples[0].recovery, samples[1].recovery) = self.lose(WORKER, Change::Update).await?;
        Ok(samples)
    }

    async fn measure_dead_leader(&mut self) -> Result<(Figure, Figure)> {
        self.machines.run(&format!("palisade cluster transfer-leader {}", MANAGER + 1)).await?;
        for side in SIDES {
            self.time(side, Change::Deploy).await?;
        }

        let ours = self.machines.run("palisade cluster status -o json").await?;
        let ours: Value = serde_json::from_str(&ours)?;
        ensure!(ours["leader"] == MANAGER + 1, "Palisade's leader has moved");
        let inspect = "node inspect self --format '{{.ManagerStatus.Leader}}'";
        let theirs = self.machines.docker(MANAGER, inspect).await?;
        ensure!(theirs.trim() == "true", "Swarm's leader has moved");
        self.lose(MANAGER, Change::Deploy).await
    }

    /// Cuts a machine's power, and times how long each side takes to run all containers of its last change again.
    async fn lose(&mut self, machine: usize, last: Change) -> Result<(Figure, Figure)> {
        let death = self.machines.cut_power(machine).await?;
        let [ours, theirs] = SIDES.map(|side| self.recovery(side, last, death));
        try_join(ours, theirs).await
    }

    async fn time(&self, side: Side, change: Change) -> Result<Times> {
        let ((_, returned), ((), running)) =
            try_join(timed(self.apply(side, change)), timed(self.until_running(side, change)))
                .await?;
        Ok(Times { running, returned })
    }

    async fn apply(&self, side: Side, change: Change) -> Result<String> {
        let (command, count) = (format!("{PROGRAM} {}", side.version(change)), self.count);
        match (side, change) {
            (Side::Palisade, _) => {
                let web = json!({
                    "image": IMAGE, "pull_policy": "never", "init": true, "command": command,
                    "deploy": {"replicas": count},
                });
                let compose = json!({"services": {"web": web}});
                fs::write(self.folder.path().join("compose.yaml"), compose.to_string())?;
                self.machines.run("palisade up --app shop").await
            }
            (Side::Swarm, Change::Deploy) => {
                let flags = format!("--no-resolve-image --init --replicas {count} --name web");
                self.machines
                    .docker(MANAGER, &format!("service create {flags} {IMAGE} {command}"))
                    .await
            }
            (Side::Swarm, Change::Update) => {
                let update = format!("service update --no-resolve-image --args '{command}' web");
                self.machines.docker(MANAGER, &update).await
            }
        }
    }

    async fn recovery(&self, side: Side, last: Change, death: Clock) -> Result<Figure> {
        let (left, _) = processes::count(side.version(last))?;
        ensure!(left < self.count, "{side:?} ran nothing on the machine that died");
        let ((), waited) = timed(self.until_running(side, last)).await?;
        Ok(Figure { value: death.elapsed().as_secs_f64(), foreign: waited.foreign })
    }

    async fn until_running(&self, side: Side, change: Change) -> Result<()> {
        let waiting = Clock::start();
        loop {
            let (running, _) = processes::count(side.version(change))?;
            if running == self.count {
                return Ok(());
            }
            ensure!(
                waiting.elapsed() < LIMIT,
                "{side:?} runs {running} containers after {LIMIT:?}"
            );
            clock::sleep(POLL).await;
        }
    }
}

fn lines(rounds: &[[Sample; 2]], count: usize, only_deploy: bool) -> Vec<Line> {
    let beside = |measure: &str, ratio: Option<f64>, pick: fn(&Sample) -> Figure| {
        let goal = match ratio {
            Some(ratio) if count == GOAL_INSTANCES => Goal::RatioAtMost(ratio),
            _ => Goal::None,
        };
        let figures = rounds.iter().map(|[ours, peer]| (pick(ours), Some(pick(peer))));
        line((measure, "s", goal), figures).of("swarm").with("instances", count)
    };
    let mut lines = vec![
        beside("deploy, until all run", None, |sample| sample.deploy.running),
        beside("deploy, until the command returns", Some(0.4), |sample| sample.deploy.returned),
    ];
    if only_deploy {
        return lines;
    }

    lines.extend([
        beside("update, until all run", None, |sample| sample.update.running),
        beside("update, until the command returns", Some(0.9), |sample| sample.update.returned),
        beside("a node dies, until all run again", Some(0.7), |sample| sample.recovery),
        beside("the leader's node dies, until all run again", Some(0.7), |sample| {
            sample.leader_recovery
        }),
    ]);
    lines
}
