//! Two agents with real engines on a stepped clock. The test plays the control plane.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, pending, ready},
    stream::{self, BoxStream},
};
use palisade_node_config::failover::{
    Answer, LeaseLimit, PairReport, Peer, Phase, Progress, Report, Role,
};
use palisade_proto::agent::{InstanceSpec, Mount, NodeSpec};
use palisade_state::step::StepRuntime;
use serde_json::json;

use super::{disk::Disk, machine::Machine};
use crate::{
    engine::{Engine, Handle},
    features::failover::{Failover, Parts, Task, Transport},
    port::Rt,
    system::lock,
};

pub(super) const A: usize = 0;
pub(super) const B: usize = 1;
/// Their ids are the same on both nodes.
const VOLUMES: [&str; 2] = ["data", "log"];

#[derive(Default)]
pub(super) struct Wires {
    /// The term for which the control plane grants leases.
    pub leased_term: Option<u64>,
    /// Whose calls to the other node are lost.
    pub is_muted: [bool; 2],
    /// Responses end after so many frames.
    pub frames_max: Option<usize>,
    pub listeners: [Option<Failover>; 2],
    pub reports: [Option<Report>; 2],
}

struct Socket {
    node: usize,
    wires: Arc<Mutex<Wires>>,
}

impl Transport for Socket {
    fn listen(
        &self,
        _last_port: u16,
        failover: Failover,
    ) -> BoxFuture<'_, io::Result<(u16, BoxFuture<'static, ()>)>> {
        lock(&self.wires).listeners[self.node] = Some(failover);
        let serving: BoxFuture<'static, ()> = Box::pin(pending());
        Box::pin(ready(Ok((1, serving))))
    }

    fn call(&self, _peer: &Peer, request: Bytes) -> BoxStream<'static, io::Result<Bytes>> {
        let wires = lock(&self.wires);
        match &wires.listeners[1 - self.node] {
            Some(peer) if !wires.is_muted[self.node] => {
                let frames = peer.serve(&self.node.to_string(), &request);
                frames.take(wires.frames_max.unwrap_or(usize::MAX)).map(io::Result::Ok).boxed()
            }
            _ => Box::pin(stream::pending()),
        }
    }

    fn replicas(&self) -> BoxFuture<'_, io::Result<Vec<String>>> {
        Box::pin(ready(Ok(vec!["dead".to_owned(), "alive".to_owned()])))
    }

    fn report(&self, replica: String, report: Report) -> BoxFuture<'_, io::Result<Answer>> {
        if replica == "dead" {
            return Box::pin(pending());
        }
        let mut wires = lock(&self.wires);
        wires.reports[self.node] = Some(report);
        let mut answer = Answer::default();
        if let Some(term) = wires.leased_term {
            answer.leases.insert("pair".to_owned(), term);
        }
        Box::pin(ready(Ok(answer)))
    }
}

/// What a node's spec says.
#[derive(Clone, Copy)]
pub(super) struct Order {
    pub term: u64,
    pub role: Role,
    pub phase: Phase,
    pub has_peer: bool,
    pub has_instance: bool,
    pub lease_limit: Option<LeaseLimit>,
}

pub(super) fn primary(term: u64) -> Order {
    Order {
        term,
        role: Role::Primary,
        phase: Phase::Steady,
        has_peer: true,
        has_instance: true,
        lease_limit: None,
    }
}

pub(super) fn standby(term: u64) -> Order {
    Order { role: Role::Standby, has_instance: false, ..primary(term) }
}

pub(super) struct World {
    pub machines: [Arc<Machine>; 2],
    pub disks: [Arc<Disk>; 2],
    rt: Arc<StepRuntime>,
    wires: Arc<Mutex<Wires>>,
    agents: [Option<(Handle, Task)>; 2],
    generation: u64,
}

impl World {
    /// Only [`A`] has data, and neither node has a spec.
    pub(super) fn new() -> Self {
        let rt = StepRuntime::new(1);
        let mut world = Self {
            machines: [Machine::new(rt.clone()), Machine::new(rt.clone())],
            disks: Default::default(),
            rt,
            wires: Arc::default(),
            agents: [None, None],
            generation: 0,
        };
        world.write(A, "first");
        world.start_agent(A);
        world.start_agent(B);
        world
    }

    /// The instance runs on [`A`] in term 1, and [`B`] has a round.
    pub(super) fn paired() -> Self {
        let mut world = Self::new();
        world.enter(1, A);
        assert!(world.machines[A].runs());
        assert_eq!(world.copies(B), ["first", "first"]);
        world
    }

    pub(super) fn wires(&self) -> MutexGuard<'_, Wires> {
        lock(&self.wires)
    }

    pub(super) fn start_agent(&mut self, node: usize) {
        let rt: Rt = self.rt.clone();
        let machine = self.machines[node].clone();
        let opening = Engine::open(machine.engine_parts());
        let (engine, handle) = self.rt.block_on(opening).unwrap().unwrap();

        let socket = Arc::new(Socket { node, wires: self.wires.clone() });
        let mut parts = Parts::new(rt.clone(), handle.clone(), self.disks[node].clone(), socket);
        // The first comparison is after 100 s.
        parts.compare_interval = Duration::from_secs(2400);
        let engine = engine
            .with_watchdogs(machine.clone())
            .with_feature("content", machine)
            .with_feature("failover", Failover::new(parts).feature());
        self.agents[node] = Some((handle, Task::spawn(&rt, "engine", engine.run().boxed())));
    }

    pub(super) fn stop_agent(&mut self, node: usize) {
        self.agents[node] = None;
        self.rt.settle();
        self.wires().listeners[node] = None;
    }

    pub(super) fn offer(&mut self, node: usize, spec: NodeSpec) {
        self.generation += 1;
        let spec = NodeSpec { generation: self.generation, ..spec };
        let engine = self.agents[node].as_ref().unwrap().0.clone();
        self.rt.block_on(async move { engine.offer(spec).await }).unwrap();
    }

    pub(super) fn order(&mut self, node: usize, order: Order) {
        let members = VOLUMES.map(|id| json!({"volume": id, "peerVolume": id, "unsent": {"volume": format!("{id}-unsent")}}));
        let peer = order.has_peer.then(|| json!({"node": (1 - node).to_string(), "port": 1}));
        let pair = json!({
            "term": order.term, "role": order.role, "phase": order.phase, "members": members, "peer": peer,
            "leaseLimit": order.lease_limit,
        });
        let sections = json!({"hostConfig": {"failover": {"pairs": {"pair": pair}}}});

        let mut spec = NodeSpec { sections: sections.to_string().into(), ..NodeSpec::default() };
        if order.has_instance {
            let mounts = VOLUMES.map(|id| Mount { volume: id.to_owned(), ..Mount::default() });
            spec.instances.push(InstanceSpec {
                id: "db".to_owned(),
                spec_version: 1,
                mounts: mounts.to_vec(),
                ..InstanceSpec::default()
            });
        }
        self.offer(node, spec);
    }

    /// Tells both nodes of a term, and gives a lost call the time to be repeated.
    pub(super) fn enter(&mut self, term: u64, primary_node: usize) {
        self.wires().leased_term = Some(term);
        self.order(primary_node, primary(term));
        self.order(1 - primary_node, standby(term));
        self.pass(20);
    }

    /// Decides a takeover in term 1, of which only [`B`] learns.
    pub(super) fn decide_takeover(&mut self) {
        self.wires().leased_term = None;
        self.order(B, Order { phase: Phase::Takeover, ..standby(1) });
    }

    /// Promotes [`B`] as soon as it has sealed, and returns that report.
    pub(super) fn promote_when_sealed(&mut self) -> PairReport {
        for _ in 0..200 {
            if self.report(B).progress == Progress::Sealed {
                break;
            }
            self.tick();
        }
        let report = self.report(B);
        assert_eq!(report.progress, Progress::Sealed);
        assert!(!self.machines[A].runs(), "STANDBY-2");

        self.order(B, Order { has_peer: false, ..primary(2) });
        self.pass(1);
        assert!(self.machines[B].runs());
        report
    }

    fn tick(&self) {
        self.rt.advance(Duration::from_millis(100));
        for machine in &self.machines {
            machine.watch();
        }
        assert!(!self.machines.iter().all(|machine| machine.runs()), "STANDBY-1: two writers");
    }

    pub(super) fn pass(&self, seconds: u32) {
        for _ in 0..seconds * 10 {
            self.tick();
        }
    }

    pub(super) fn report(&self, node: usize) -> PairReport {
        self.wires().reports[node].as_ref().unwrap().pairs["pair"].clone()
    }

    pub(super) fn write(&self, node: usize, text: &str) {
        for id in VOLUMES {
            self.disks[node].with(id, |directory| directory.live = Some(text.to_owned()));
        }
    }

    /// Empty if there is no live data.
    pub(super) fn read(&self, node: usize, id: &str) -> String {
        self.disks[node].with(id, |directory| directory.live.clone().unwrap_or_default())
    }

    /// The data of each round of each volume.
    pub(super) fn copies(&self, node: usize) -> Vec<String> {
        let mut copies = Vec::new();
        for id in VOLUMES {
            self.disks[node]
                .with(id, |directory| copies.extend(directory.rounds.values().cloned()));
        }
        copies
    }

    /// For each round of the last volume that a node has received, whether it came in full.
    pub(super) fn were_full(&self, node: usize) -> Vec<bool> {
        self.disks[node].with("log", |log| log.bases.iter().map(Option::is_none).collect())
    }
}
