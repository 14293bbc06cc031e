//! A replica and agents, each in a network namespace of its own, joined by a bridge that has no route out.

use std::{
    fs::{self, File},
    process::{Child, Command, Stdio},
};

use palisade_test_engine::Engine;
use palisade_test_support::{Bridge, Network};
use serde_json::Value;

use super::{Api, Home, Out, Slot, finish, list, procs, text, until};

const HUB: &str = "10.78.0.1";

/// Node `n1` has the address 10.78.0.11, and so on. The thread that starts them stays in the replica's network.
pub struct Machines {
    pub home: Home,
    hub: Bridge,
    nodes: Vec<Network>,
    replica: Option<Child>,
    agents: Vec<Child>,
    _slot: Slot,
}

impl Machines {
    /// Starts a node for each entry. One that has a container engine shares the engine's network.
    pub fn start(engines: &[Option<&Engine>]) -> Self {
        let (_slot, home) = (Slot::take(), Home::new());
        let hub = Bridge::new(Network::enter_new().unwrap(), "10.78.0", 1);
        let mut all = Self { home, hub, nodes: vec![], replica: None, agents: vec![], _slot };
        all.run(&format!("init --no-network --as test --dir cluster --replica 1={HUB}:7001,7002"))
            .ok();
        all.start_replica();
        for (number, engine) in (1..).zip(engines) {
            let network = engine.map_or_else(|| Network::new().unwrap(), network_of);
            all.hub.attach(&network, 10 + number);
            let token = all.json(&format!("token create --out token-{number}"));
            network.enter();
            // No name outside the cluster is asked for, and none would leave the node.
            let root = all.home.path().join("host");
            let flags = format!("--dns-upstream 127.0.0.1:9 --allow-file-root {}", root.display());
            let pin = text(&token, "/pins/0");
            all.run(&format!(
                "agent join --server {HUB}:7002 --pin {pin} --token-file token-{number} --data-dir n{number} \
                 --name n{number} {flags}"
            ))
            .ok();
            all.home.engine = engine.map_or("off".into(), Engine::socket);
            let agent =
                all.spawn(&format!("n{number}"), &format!("agent run --data-dir n{number}"));
            all.agents.push(agent);
            all.nodes.push(network);
            all.hub.network().enter();
        }
        all.await_nodes();
        all
    }

    pub fn await_nodes(&self) {
        until("ready nodes", || {
            let is_ready = |node: &Value| text(node, "/status/phase") == "ready";
            list(&self.json("node ls"), "").iter().all(is_ready).then_some(())
        });
    }

    fn spawn(&self, name: &str, line: &str) -> Child {
        let log = File::create(self.home.path().join(format!("{name}.log"))).unwrap();
        let mut command = self.home.command(&Vec::from_iter(line.split(' ')));
        command.arg("--stop-with-stdin").env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        command.stdin(Stdio::piped()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
    }

    pub fn start_replica(&mut self) {
        self.replica = Some(self.spawn("replica", "serve --dir cluster/replica-1"));
        let api = Api::of_context(&self.home.context_file());
        until("a ready replica", || api.is_ready(0).then_some(()));
    }

    pub fn stop_replica(&mut self) {
        if let Some(mut replica) = self.replica.take() {
            replica.kill().unwrap();
            replica.wait().unwrap();
        }
    }

    /// Runs `palisade` with the words of `line`.
    #[track_caller]
    pub fn run(&self, line: &str) -> Out {
        self.home.palisade(&Vec::from_iter(line.split(' ')))
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        self.run(&format!("-o json {line}")).json()
    }

    /// Runs a program in the network of node `n<number>`.
    #[track_caller]
    pub fn on(&self, number: usize, command: &mut Command) -> Out {
        self.nodes[number - 1].enter();
        let out = finish(command);
        self.hub.network().enter();
        out
    }
}

fn network_of(engine: &Engine) -> Network {
    Network::current().within(|| {
        engine.enter();
        Network::current()
    })
}

impl Drop for Machines {
    fn drop(&mut self) {
        for mut agent in self.agents.drain(..) {
            procs::terminate(agent.id().into());
            let _ = agent.wait();
        }
        self.stop_replica();
        let files = fs::read_dir(self.home.path())
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        for log in files
            .filter(|path| std::thread::panicking() && path.extension() == Some("log".as_ref()))
        {
            eprintln!("== {}\n{}", log.display(), fs::read_to_string(&log).unwrap_or_default());
        }
    }
}
