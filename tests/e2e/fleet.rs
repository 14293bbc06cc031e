//! Commands, a reboot and upgrades on five real agents.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Child, Command, Stdio},
};

use palisade_test_support::{Need, skip};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::{
    support::{BINARY, Out, Replicas, agents::Agent, finish, list, procs, text, until},
    tokens::{create, join},
};

const NODES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
/// The last node allows nothing but upgrades. No agent ever has the real reboot command.
const FLAGS: [&str; 7] = [
    "--allow-upgrade",
    "--dns",
    "off",
    "--reboot-command",
    "echo >> \"$HOME/rebooted\"",
    "--allow-run",
    "--allow-reboot",
];

struct Fleet {
    agents: Vec<Child>,
    cluster: Replicas,
}

impl Fleet {
    fn start() -> Self {
        let mut fleet = Self { agents: Vec::new(), cluster: Replicas::start(1) };
        let token = create(&fleet.cluster, "token", &["--uses", "5"]);
        for name in NODES {
            join(&fleet.cluster, name, &token.file, &token.pin).ok();
            fleet.agents.push(fleet.spawn(name, &[BINARY]));
        }
        until("five ready nodes", || NODES.iter().all(|name| fleet.answers(name)).then_some(()));
        fleet
    }

    /// Runs an agent without a supervisor. `program` ends with the `palisade` binary.
    fn spawn(&self, name: &str, program: &[&str]) -> Child {
        let home = self.cluster.home.path();
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(home.join(format!("{name}.log")))
            .unwrap();
        let mut command = Command::new(program[0]);
        command.args(&program[1..]).args(["agent", "run", "--data-dir", name]);
        command.args(if name == "n5" { &FLAGS[..5] } else { &FLAGS });
        command.current_dir(home).env("HOME", home).env("PALISADE_DOCKER_SOCKET", "off");
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
    }

    fn restart_first(&mut self, program: &[&str]) {
        procs::terminate(self.agents[0].id().into());
        assert!(self.agents[0].wait().unwrap().success());
        self.agents[0] = self.spawn("n1", program);
        until("the agent's return", || self.answers("n1").then_some(()));
    }

    fn answers(&self, name: &str) -> bool {
        self.run(&format!("node ping {name}")).code == 0
    }

    #[track_caller]
    fn run(&self, line: &str) -> Out {
        self.cluster.home.palisade(&Vec::from_iter(line.split(' ')))
    }

    /// Upgrades to a script, which is cheap to copy and to hash.
    fn upgrade(&self, script: &str, flags: &str) -> Out {
        let script = format!("#!/bin/sh\n{script}\n");
        let sha256 = hex::encode(Sha256::digest(&script));
        self.run(&format!("agent upgrade --url {} --sha256 {sha256} --yes {flags}", serve(script)))
    }

    /// The build that each agent's original process runs.
    fn builds(&self) -> Vec<String> {
        let build = |agent: &Child| {
            let environment = fs::read_to_string(format!("/proc/{}/environ", agent.id())).unwrap();
            environment
                .split('\0')
                .find_map(|one| one.strip_prefix("BUILD="))
                .unwrap_or("installed")
                .to_owned()
        };
        self.agents.iter().map(build).collect()
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for (agent, name) in self.agents.iter_mut().zip(NODES) {
            if let Ok(None) = agent.try_wait() {
                procs::terminate(agent.id().into());
            }
            let _ = agent.wait();
            if std::thread::panicking() {
                let log = fs::read_to_string(self.cluster.home.path().join(format!("{name}.log")));
                eprintln!("== {name}\n{}", log.unwrap_or_default());
            }
        }
    }
}

/// Serves a file on loopback, at most once for each node, and returns its URL.
fn serve(body: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/palisade", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().take(NODES.len()) {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len())
                .unwrap();
        }
    });
    url
}

fn build(number: u32) -> String {
    format!("BUILD={number} exec '{BINARY}' \"$@\"")
}

fn commands(fleet: &Fleet) {
    fleet.run("fleet run -- true").ends(2).says(&["every node of the cluster (5 nodes)", "--yes"]);
    fleet.run("fleet run --selector rack=7 -- true").ends(3).says(&["matches 0 of 5 nodes"]);
    let out = fleet
        .run("fleet run --yes --max-failures 1 -- echo hello")
        .ends(1)
        .says(&["1 of 5 nodes failed"]);
    assert_eq!(
        out.stdout,
        "== 4 nodes succeeded (exit code 0): n1, n2, n3, n4\n   hello\n\
         == 1 node failed (this node does not allow commands; add --allow-run \
         to `palisade cluster install` or `palisade agent run`): n5\n"
    );
}

/// The stand-in only leaves a mark. The agent then restarts with another boot id, in a mount namespace of its own.
fn reboot(fleet: &mut Fleet) {
    assert!(fleet.run("fleet reboot --node n5").ends(1).stdout.contains("--allow-reboot"));
    fleet.cluster.home.write("boot_id", "00000000-0000-4000-8000-000000000002\n");
    let script = "mount --bind boot_id /proc/sys/kernel/random/boot_id && exec \"$0\" \"$@\"";
    let mut probe = Command::new("sh");
    probe
        .args(["-c", "unshare --mount sh -c \"$0\" true", script])
        .current_dir(fleet.cluster.home.path());
    if finish(&mut probe).code != 0 {
        return skip(Need::Root);
    }
    let operation = fleet.run("-o json fleet reboot --node n1 --no-wait").json();
    let mark = fleet.cluster.home.path().join("rebooted");
    until("the reboot command", || mark.exists().then_some(()));
    let is_schedulable =
        |fleet: &Fleet| fleet.run("-o json node show n1").json()["schedulable"] == true;
    assert!(!is_schedulable(fleet));
    fleet.restart_first(&["unshare", "--mount", "sh", "-c", script, BINARY]);
    fleet.run(&format!("fleet show {} --wait", text(&operation, "/id"))).ok();
    assert!(is_schedulable(fleet));
    assert_eq!(fs::read_to_string(mark).unwrap(), "\n", "FLEET-2");
    fleet.restart_first(&[BINARY]);
}

fn failed_upgrades(fleet: &Fleet) {
    let wrong =
        format!("agent upgrade --url {} --sha256 {} --yes", serve(build(3)), "0".repeat(64));
    for (out, why) in [
        (fleet.run(&wrong), "nothing was changed"),
        (fleet.upgrade("exit 7", "--pause 0s"), "ended (exit status: 7); the node is back"),
        (
            fleet.upgrade("exec sleep 600", "--report-timeout 1s"),
            "did not report within 1 s; the node is back",
        ),
    ] {
        let out = out.ends(1).says(&["halted: 1 of 5 nodes failed"]);
        assert!(
            out.stdout.contains(why) && out.stdout.contains("(not started): n2, n3, n4, n5"),
            "{out:#?}"
        );
    }
    assert_eq!(fleet.builds(), ["2"; 5], "UPG-2");
    assert_eq!(downloads(&fleet.cluster.home.path().join("n1")), 1);
}

fn downloads(data_dir: &Path) -> usize {
    fs::read_dir(data_dir.join("binaries"))
        .unwrap()
        .flatten()
        .filter(|entry| entry.path().is_dir())
        .count()
}

/// A restart keeps the upgrade, until the installed binary is another one.
fn restarts(fleet: &mut Fleet) {
    fleet.restart_first(&[BINARY]);
    assert_eq!(fleet.builds()[0], "2");
    // This is what the record looks like after a package upgrade, without a second copy of the binary.
    let dir = fleet.cluster.home.path().join("n1");
    let path = dir.join("binaries/state.json");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let mut state: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    assert!(text(&state, "/installed").contains(&fs::metadata(BINARY).unwrap().len().to_string()));
    state["installed"] = "0.1.0 1 1".into();
    fs::write(path, state.to_string()).unwrap();
    fleet.restart_first(&[BINARY]);
    assert_eq!((fleet.builds()[0].as_str(), downloads(&dir)), ("installed", 0));
}

#[test]
fn five_agents_are_upgraded_and_rolled_back_while_their_instances_keep_running() {
    let mut fleet = Fleet::start();
    commands(&fleet);
    reboot(&mut fleet);
    let spec = "name: idle\nmode: perNode\ntask:\n  command: [sleep, \"600\"]\n";
    fleet.cluster.home.write("idle.yaml", spec);
    fleet.run("workload apply -f idle.yaml").ok();
    let pids = Agent::pids(&fleet.cluster.home);
    assert_eq!(pids.len(), 5);

    let out = fleet.upgrade(&build(2), "--waves 1").ok().says(&["in waves of 1, 4"]);
    assert!(out.stdout.starts_with("== 5 nodes succeeded (runs the new binary"), "{out:#?}");
    assert_eq!(fleet.builds(), ["2"; 5]);
    failed_upgrades(&fleet);
    restarts(&mut fleet);

    assert_eq!(Agent::pids(&fleet.cluster.home), pids);
    assert!(pids.iter().all(|(_, pid)| procs::alive(*pid)));
    assert!(list(&fleet.run("-o json fleet ls").json(), "").len() >= 6);
    fleet.run("workload rm idle").ok();
}
