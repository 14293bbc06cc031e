//! A Nomad cluster of three servers and two clients, driven through its CLI.
//!
//! Nomad must contact nothing but itself. The network namespace does not cover Unix sockets, so
//! Nomad also gets an empty environment, and its Consul, Vault and Docker addresses all name a
//! socket in its own directory that does not exist, unless it is given the benchmark's own engine.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use palisade_chaos_common::clock::{self, Clock};
use palisade_chaos_rig::rig::{self, Member, words};
use serde_json::{Value, json};

use super::{BATCH, Cluster, NAME, PROGRAM, Version, processes};

const SERVERS: u16 = 3;
const ENV: &str = "/usr/bin/env";
const READY_LIMIT: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(200);

/// Ends all its processes and removes their mounts when it is dropped.
pub(super) struct Nomad {
    program: PathBuf,
    dir: PathBuf,
    agents: Vec<Member>,
    /// The memory that each instance reserves.
    request_mib: u32,
    /// The socket of the engine in which instances run as containers.
    engine: Option<PathBuf>,
}

impl Nomad {
    /// Starts a cluster in `dir` and waits until its clients are ready.
    pub(super) async fn start(
        program: &Path,
        dir: &Path,
        clients: u16,
        request_mib: u32,
    ) -> Result<Self> {
        Self::launch((program, dir), clients, request_mib, None).await
    }

    /// As [`Nomad::start`], with one client that runs the instances in containers of this engine.
    pub(super) async fn with_engine(
        program: &Path,
        dir: &Path,
        socket: &Path,
        request_mib: u32,
    ) -> Result<Self> {
        Self::launch((program, dir), 1, request_mib, Some(socket.to_owned())).await
    }

    async fn launch(
        (program, dir): (&Path, &Path),
        clients: u16,
        request_mib: u32,
        engine: Option<PathBuf>,
    ) -> Result<Self> {
        let dir = dir.canonicalize().context("cannot resolve Nomad's directory")?;
        let mut nomad =
            Self { program: program.to_owned(), dir, agents: vec![], request_mib, engine };
        (0..SERVERS).try_for_each(|index| nomad.start_agent(index))?;
        // A client that finds no leader waits half a minute before it tries again.
        nomad.until_listed(&["operator", "raft", "list-peers"], "leader", 1).await?;
        (SERVERS..SERVERS + clients).try_for_each(|index| nomad.start_agent(index))?;
        nomad.until_listed(&["node", "status"], "ready", clients.into()).await?;
        Ok(nomad)
    }

    fn start_agent(&mut self, index: u16) -> Result<()> {
        let file = self.dir.join(format!("n{index}.json"));
        let mut config = config(&self.dir, index);
        if let Some(socket) = self.engine.as_ref().filter(|_| index >= SERVERS) {
            let endpoint = format!("unix://{}", socket.display());
            config["plugin"][1]["docker"]["config"] =
                json!({"endpoint": endpoint, "gc": [{"image": false}]});
            config["client"]["options"]["driver.allowlist"] = "docker".into();
        }
        std::fs::write(&file, config.to_string()).context("cannot write Nomad's configuration")?;
        let mut args = isolated(&self.program, &self.dir);
        args.extend(words(&[&"agent", &"-config", &file]));
        let log = file.with_extension("log");
        let agent = Member::new(format!("Nomad agent n{index}"), Path::new(ENV), args, log);
        agent.start()?;
        self.agents.push(agent);
        Ok(())
    }

    /// Waits until the table that `command` prints has `count` cells that equal `cell`.
    async fn until_listed(&self, command: &[&str], cell: &str, count: usize) -> Result<()> {
        let clock = Clock::start();
        loop {
            let last = match self.cli(command).await {
                Ok(table) if cells(&table, cell) >= count => return Ok(()),
                Ok(table) => table,
                Err(error) => format!("{error:#}"),
            };
            if let Some(agent) = self.agents.iter().find(|agent| agent.is_over()) {
                return Err(agent.complaint("exited"));
            }
            if clock.elapsed() > READY_LIMIT {
                bail!("Nomad is not ready after {READY_LIMIT:?}: {last}");
            }
            clock::sleep(PAUSE).await;
        }
    }

    pub(super) async fn cli(&self, args: &[&str]) -> Result<String> {
        cli(&self.program, &self.dir, args).await
    }

    /// Unmounts the `secrets` and `private` directories that clients mount for each task.
    fn unmount(&self) -> Result<()> {
        let table = std::fs::read_to_string("/proc/self/mounts").context("cannot list mounts")?;
        let mounts = mounts_below(&table, &self.dir);
        if !mounts.is_empty() {
            let status = std::process::Command::new("umount").arg("-l").args(mounts).status();
            let status = status.context("cannot run umount")?;
            ensure!(status.success(), "umount failed with {status}");
        }
        Ok(())
    }
}

impl Cluster for Nomad {
    async fn apply(&self, instances: usize, version: Version) -> Result<()> {
        let mut task = json!({
            "Name": "task",
            "Driver": "raw_exec",
            "Config": {"command": PROGRAM, "args": [version]},
            "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
            "Resources": {"CPU": 10, "MemoryMB": self.request_mib},
        });
        if self.engine.is_some() {
            task["Driver"] = "docker".into();
            task["Config"]["image"] = palisade_test_engine::BUSYBOX.into();
            task["KillSignal"] = "SIGKILL".into();
        }
        let group = json!({
            "Name": "group",
            "Count": instances,
            "EphemeralDisk": {"SizeMB": 11},
            "Update": {"MaxParallel": BATCH, "HealthCheck": "task_states", "MinHealthyTime": 0},
            "Tasks": [task],
        });
        let job = json!({
            "Job": {"ID": NAME, "Type": "service", "Datacenters": ["*"], "TaskGroups": [group]},
        });
        std::fs::write(self.dir.join("job.json"), job.to_string())
            .context("cannot write the job")?;
        self.cli(&["job", "run", "-detach", "-json", "job.json"]).await.map(drop)
    }

    async fn remove(&self) -> Result<()> {
        self.cli(&["job", "stop", "-detach", "-purge", NAME]).await.map(drop)
    }

    async fn clean_up(&self) -> Result<()> {
        // A task's executor and log collector exit when the client has cleaned up after it.
        let only_agents = || async {
            let left = processes::overhead().map(|pids| pids.len() <= self.agents.len());
            left.map(|done| done.then_some(())).transpose()
        };
        let done = clock::poll(READY_LIMIT, PAUSE, only_agents).await;
        done.context("Nomad's helper processes do not exit")?
    }
}

impl Drop for Nomad {
    fn drop(&mut self) {
        rig::end_descendants();
        if let Err(error) = self.unmount() {
            eprintln!("warning: {} may be left behind: {error:#}", self.dir.display());
        }
    }
}

/// Nomad's name and version.
pub(super) async fn version(program: &Path, dir: &Path) -> Result<String> {
    let text = cli(program, dir, &["version"]).await?;
    let line = text.lines().find(|line| line.starts_with("Nomad v"));
    line.map(str::to_owned).with_context(|| format!("{} is not Nomad", program.display()))
}

async fn cli(program: &Path, dir: &Path, args: &[&str]) -> Result<String> {
    let mut command = tokio::process::Command::new(ENV);
    command.args(isolated(program, dir)).args(args).current_dir(dir);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    let (args, status) = (args.join(" "), output.status);
    ensure!(status.success(), "nomad {args} failed with {status}: {}", errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The arguments with which `env` runs Nomad without the caller's addresses, tokens and proxies.
fn isolated(program: &Path, dir: &Path) -> Vec<OsString> {
    words(&[
        &"-i",
        &"PATH=/usr/sbin:/usr/bin:/sbin:/bin",
        &format!("HOME={}", dir.display()),
        &format!("NOMAD_ADDR=http://127.0.0.1:{}", ports(0).0),
        &format!("DOCKER_HOST={}", nowhere(dir)),
        &"CHECKPOINT_DISABLE=1",
        // For the plugins' sockets. This directory disappears with the mount namespace.
        &"TMPDIR=/run",
        &program,
    ])
}

fn nowhere(dir: &Path) -> String {
    format!("unix://{}/absent.sock", dir.display())
}

/// An agent's HTTP, RPC and Serf ports. All ports are free in a new network namespace.
fn ports(index: u16) -> (u16, u16, u16) {
    let first = 4610 + 10 * index;
    (first, first + 1, first + 2)
}

/// An agent's configuration. The first agents are the servers.
fn config(dir: &Path, index: u16) -> Value {
    let local = |port: u16| format!("127.0.0.1:{port}");
    let (http, rpc, serf) = ports(index);
    let servers = || (0..SERVERS).map(ports);
    let mut config = json!({
        "name": format!("n{index}"),
        "data_dir": format!("{}/n{index}", dir.display()),
        "bind_addr": "127.0.0.1",
        "ports": {"http": http, "rpc": rpc, "serf": serf},
        "advertise": {"http": local(http), "rpc": local(rpc), "serf": local(serf)},
        "disable_update_check": true,
        "consul": {
            "address": nowhere(dir),
            "auto_advertise": false,
            "server_auto_join": false,
            "client_auto_join": false,
        },
        "vault": {"enabled": false, "address": nowhere(dir)},
        "plugin": [
            {"raw_exec": {"config": {"enabled": true}}},
            // Nomad loads this plugin even if the driver is not allowed.
            {"docker": {"config": {"endpoint": nowhere(dir)}}},
        ],
    });
    if index < SERVERS {
        let peers: Vec<String> = servers().map(|(_, _, serf)| local(serf)).collect();
        config["server"] = json!({
            "enabled": true,
            "bootstrap_expect": SERVERS,
            "server_join": {"retry_join": peers, "retry_interval": "200ms"},
        });
    } else {
        config["client"] = json!({
            "enabled": true,
            "servers": servers().map(|(_, rpc, _)| local(rpc)).collect::<Vec<_>>(),
            "network_interface": "lo",
            // Neither CPU reservations nor the collection of old allocations may limit the job.
            "cpu_total_compute": 100_000,
            "gc_max_allocs": 100_000,
            "options": {
                "fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean,consul,vault",
                "driver.allowlist": "raw_exec",
            },
        });
    }
    config
}

fn cells(table: &str, cell: &str) -> usize {
    table.split_whitespace().filter(|found| *found == cell).count()
}

/// The mount points below `dir` in the text of `/proc/self/mounts`, newest first.
fn mounts_below(table: &str, dir: &Path) -> Vec<PathBuf> {
    let points = table.lines().rev().filter_map(|line| line.split(' ').nth(1));
    let points = points.map(|point| PathBuf::from(point.replace("\\040", " ")));
    points.filter(|point| point.starts_with(dir)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_agent_keeps_a_default_address_or_checks_for_updates() {
        for index in [0, SERVERS] {
            let config = config(Path::new("/run1"), index);
            for address in ["/consul/address", "/vault/address", "/plugin/1/docker/config/endpoint"]
            {
                assert_eq!(config.pointer(address).unwrap(), "unix:///run1/absent.sock");
            }
            assert_eq!(config["disable_update_check"], true);
        }
    }

    #[test]
    fn clients_join_the_servers_and_skip_cloud_fingerprints() {
        let configs: Vec<Value> = (0..4).map(|index| config(Path::new("/run1"), index)).collect();
        let servers: Vec<&Value> = configs[..3].iter().map(|it| &it["advertise"]["rpc"]).collect();
        let client = &configs[3]["client"];
        assert_eq!(client["servers"], json!(servers));
        let denied = client["options"]["fingerprint.denylist"].as_str().unwrap();
        for name in ["env_aws", "env_gce", "env_azure", "env_digitalocean"] {
            assert!(denied.split(',').any(|found| found == name), "{name}");
        }
    }

    #[tokio::test]
    async fn nomad_inherits_no_environment() {
        let dir = tempfile::tempdir().unwrap();
        let text = cli(Path::new(ENV), dir.path(), &[]).await.unwrap();
        let names: Vec<&str> = text.lines().map(|line| line.split_once('=').unwrap().0).collect();
        assert_eq!(
            names,
            ["PATH", "HOME", "NOMAD_ADDR", "DOCKER_HOST", "CHECKPOINT_DISABLE", "TMPDIR"]
        );
    }

    #[test]
    fn only_whole_cells_count() {
        assert_eq!(cells("ID  Status\na  ready\nb  initializing\nalready  down\n", "ready"), 1);
    }

    #[test]
    fn only_mounts_inside_the_directory_are_found() {
        let table = "tmpfs /a\\040b/n3/secrets tmpfs rw 0 0\ntmpfs /a\\040bc/n3 tmpfs rw 0 0\n\
                     /dev/vda / ext4 rw 0 0\n";
        assert_eq!(mounts_below(table, Path::new("/a b")), [PathBuf::from("/a b/n3/secrets")]);
    }
}
