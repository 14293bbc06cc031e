//! The agent lifecycle: joining, starting from the machine's disk, and stopping.

use std::{sync::Arc, time::Duration};

use futures::FutureExt;
use palisade_agent::{
    Grant, Identity,
    commands::{Commands, Executors},
    driver::SharedDriver,
    engine::{Drivers, Engine, Parts},
    health::NetProber,
    session::Session,
};
use palisade_api::gateway::convert;
use palisade_contract::ports::JoinRequest;
use palisade_state::Rt;
use rcgen::{CertificateParams, KeyPair, date_time_ymd};

use super::{
    super::{
        clock::NodeClock,
        nodes::{lock, now},
        runtime::{NodePort, world_sleep},
    },
    Fleet,
    driver::Rig,
    machine::{DRIVERS, Machine, Tenure},
    mounts::VolumeDeleter,
    replica::pki,
    test_commands,
    volume_work::VolumeWorker,
};

const LOOK: Duration = Duration::from_millis(25);
const JOIN_AGAIN: Duration = Duration::from_millis(300);

impl Fleet {
    /// Supervises all agents until the run ends.
    pub(crate) async fn keep(self: Arc<Self>) {
        loop {
            world_sleep(LOOK).await;
            for machine in self.machines() {
                machine.watch();
                let (life, is_due) = {
                    let state = machine.state();
                    (state.life, state.start_at.is_some_and(|at| at <= now()))
                };
                if life != 0 && self.nodes.is_gone(life) {
                    let pause = machine.state().random.within(20, 3_000);
                    self.end_agent(machine, Duration::from_millis(pause));
                } else if life == 0 && is_due {
                    self.start_agent(machine);
                }
            }
        }
    }

    /// Kills an agent immediately and restarts it after `pause`.
    pub(crate) fn end_agent(&self, machine: &Machine, pause: Duration) {
        let life = {
            let mut state = machine.state();
            state.start_at = Some(now() + pause);
            state.captures.clear();
            std::mem::take(&mut state.life)
        };
        if life != 0 {
            self.nodes.tell(|| format!("{}: the agent ends", machine.name));
            self.nodes.kill(life);
            self.nodes.note(&[13, machine.number]);
        }
    }

    /// Sets the drift and offset of a machine's clock.
    pub(crate) fn set_clock(&self, machine: &Machine, ppm: i64, wall_off_ms: i64) {
        let life = {
            let mut state = machine.state();
            // The watchdogs run on this clock too.
            let stretch = (1e6 + state.ppm as f64) / (1e6 + ppm as f64);
            for deadline in state.deadlines.values_mut() {
                *deadline = now() + deadline.saturating_sub(now()).mul_f64(stretch);
            }
            (state.ppm, state.wall_off_ms) = (ppm, wall_off_ms);
            state.life
        };
        if let Some(known) = self.nodes.state().lives.get_mut(&life) {
            known.clock.set_pace(now(), ppm);
            known.clock.wall_off_ms = wall_off_ms;
        }
    }

    /// Gives an agent new server addresses, as an operator would if every replica that it knew was
    /// replaced while it was down.
    pub(crate) fn tell_servers(&self, machine: &Machine, present: &[u64]) {
        let servers: Vec<String> = present.iter().map(|id| format!("replica-{id}:2")).collect();
        let is_lost = {
            let mut state = machine.state();
            let Some(identity) = state.identity.as_mut() else { return };
            let knows = |server: &String| present.contains(&self.net.node_at(server));
            let is_lost = !identity.servers.iter().any(knows);
            if is_lost {
                identity.servers = servers;
            }
            is_lost
        };
        if is_lost {
            self.nodes.tell(|| format!("{}: all its servers are gone", machine.name));
            self.end_agent(machine, Duration::from_millis(100));
        }
    }

    fn start_agent(self: &Arc<Self>, machine: &Arc<Machine>) {
        machine.power_on();
        let life = self.next_life();
        let clock = {
            let mut state = machine.state();
            state.life = life;
            state.start_at = None;
            let since = Duration::from_millis(state.random.below(77_000));
            NodeClock::new(now(), since, state.ppm, state.wall_off_ms)
        };
        self.nodes.tell(|| format!("{}: the agent starts", machine.name));
        self.nodes.note(&[14, machine.number]);
        self.nodes.begin(life, machine.number, clock, None);
        let port = NodePort { nodes: self.nodes.clone(), life, eyes: self.eyes.clone() };
        let rig = Rig { fleet: self.clone(), machine: machine.clone(), life, driver: DRIVERS[0] };
        self.nodes.spawn(life, run(rig, Arc::new(port)).boxed());
    }
}

/// Runs one incarnation of an agent, assembled as in the real daemon.
async fn run(rig: Rig, rt: Rt) {
    let identity = loop {
        if let Some(identity) = rig.machine.state().identity.clone() {
            break identity;
        }
        if let Some(identity) = rig.joins().await {
            rig.machine.state().identity = Some(identity);
        } else {
            rt.sleep(JOIN_AGAIN).await;
        }
    };
    let driver = |driver| -> SharedDriver { Arc::new(Rig { driver, ..rig.clone() }) };
    let drivers: Drivers = Arc::new(DRIVERS.map(|name| (name.to_owned(), driver(name))).into());
    let rig = Arc::new(rig);
    let parts = Parts {
        rt: rt.clone(),
        drivers: drivers.clone(),
        store: rig.clone(),
        prober: Arc::new(NetProber::new("", drivers.clone())),
        node: identity.node_name.clone(),
    };
    let (engine, handle) = match Engine::open(parts).await {
        Ok(opened) => opened,
        Err(error) => {
            let name = &rig.machine.name;
            return rig.fleet.eyes.breach("start", format!("{name}: no agent runs: {error}"));
        }
    };
    handle.incarnation().clone_into(&mut rig.machine.state().incarnation);
    let mut executors = test_commands::executors(&rig);
    executors.add(Arc::new(VolumeDeleter(Rig::clone(&rig))));
    executors.add(Arc::new(VolumeWorker(Rig::clone(&rig))));
    executors.extend(&Executors::built_in(&drivers, "sim"));
    let (commands, commands_handle) = match Commands::open(&rt, rig.clone(), executors).await {
        Ok(opened) => opened,
        Err(error) => {
            let name = &rig.machine.name;
            return rig.fleet.eyes.breach("start", format!("{name}: no agent runs: {error}"));
        }
    };
    let failover = super::failover::feature(&rig, &rt, &handle);
    let engine = engine.with_feature("failover", failover.clone().feature());
    let machine = rig.machine.clone();
    let session = Session {
        rt: rt.clone(),
        transport: rig.clone(),
        engine: handle,
        commands: commands_handle,
        drivers,
        identities: rig.clone(),
        is_member: Default::default(),
        agent_version: "sim".to_owned(),
        incarnation: format!("{:016x}", rt.random()),
        inventory: Arc::new(move || machine.inventory()),
        identity,
    };
    let engine = super::hooks::add(engine, &rig);
    rt.spawn("engine", engine.with_watchdogs(rig.clone()).run().boxed());
    rt.spawn("commands", commands.run().boxed());
    super::failover::run_session(&rig, session, failover).await;
    // A node is removed only after its machine is gone.
    let name = &rig.machine.name;
    rig.fleet.eyes.breach("agent", format!("{name}: the session is over for good"));
}

impl Rig {
    /// Joins through any replica, which assigns the node's identity. The certificate is not
    /// simulated.
    async fn joins(&self) -> Option<Identity> {
        self.machine.state().may_join.then_some(())?;
        let token = match self.machine.state().tenure.clone() {
            Tenure::Rented { token, .. } => token?,
            _ => self.fleet.token.get()?.clone(),
        };
        let doors = self.fleet.doors();
        let link = {
            let to = *doors.get(self.machine.state().random.index(doors.len()))?;
            self.link(&format!("replica-{to}:2"))
        };
        if !link.cross().await {
            return None;
        }
        let (there, api) = self.fleet.door(link.to)?;
        let request = JoinRequest {
            token,
            key: self.machine.key(),
            name: self.machine.name.clone(),
            facts: convert::facts_from_wire(self.machine.inventory()),
            agent_version: "sim".to_owned(),
        };
        let (answer, answered) = tokio::sync::oneshot::channel();
        let context = lock(&self.fleet.doors).get(&link.to)?.context.clone();
        let number = self.machine.number;
        let joining = async move {
            let Ok((node, name)) = api.join(&request).await else { return };
            if super::network::report(&context, &node, number).await.is_ok() {
                let _ = answer.send((node, name));
            }
        };
        self.fleet.nodes.spawn(there, joining.boxed());
        let answered = answered.await;
        link.back().cross().await;
        let (node, name) = answered.ok()?;
        self.fleet.nodes.tell(|| format!("{name} has joined"));
        // Use the replicas from the time of the request: the response lists members whether or not
        // they are running.
        let servers = doors.into_iter().map(|id| format!("replica-{id}:2"));
        grant(node.to_string(), name, servers.collect())
    }
}

/// An identity whose certificate is valid for longer than any run.
fn grant(node_id: String, node_name: String, servers: Vec<String>) -> Option<Identity> {
    let key = KeyPair::generate().ok()?;
    let mut params = CertificateParams::default();
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2220, 1, 1);
    let leaf = params.self_signed(&key).ok()?;
    let grant = Grant {
        node_id,
        node_name,
        lineage: "sim".to_owned(),
        servers,
        chain_der: vec![leaf.der().to_vec()],
        ca_der: vec![pki().ok()?.authority.cert_der().to_vec()],
    };
    Identity::new(grant, &key).ok()
}
