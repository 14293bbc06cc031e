//! A machine with an agent: its disk, and its process table, which outlives the agent and dies with the machine.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use palisade_agent::{
    BASELINE, Identity,
    commands::Journal,
    driver::{Cause, End, Instance, Process, SignalName, StopAsked},
    fence::Fence,
};
use palisade_chaos_common::random::Random;
use palisade_node_config::{
    Capabilities, Capability,
    failover::FaultKind,
    wire::{Level, PULL_ONLY},
};
use palisade_proto::agent::{Command, InstanceSpec, Inventory, NodeSpec, Wanted};
use serde_json::Value;
use tokio::sync::{Notify, oneshot};

use super::{
    super::nodes::{Incarnation, lock, now},
    checks::queue::MACHINE,
    cloud,
    test_commands::Done,
};

/// The drivers of a machine. They share its process table.
pub(crate) const DRIVERS: [&str; 2] = ["process", "docker"];

/// One instance in the process table.
#[derive(Clone, Debug)]
pub(crate) struct Proc {
    /// The spec that it was started from.
    pub(crate) spec: Arc<InstanceSpec>,
    pub(crate) run: u32,
    pub(crate) spec_version: u64,
    pub(crate) fence: Fence,
    pub(crate) process: Process,
    pub(crate) stop_asked: Option<StopAsked>,
    /// An agent has called for its stop.
    pub(crate) is_leaving: bool,
    /// The epoch of the node spec that it was started from.
    pub(crate) epoch: u64,
    /// When this run's process started.
    pub(crate) since: Duration,
    signal: SignalName,
    grace: Duration,
    restarts: u32,
}

impl Proc {
    pub(crate) fn new(spec: &InstanceSpec, run: u32, restarts: u32) -> Self {
        Self {
            spec: Arc::new(spec.clone()),
            run,
            spec_version: spec.spec_version,
            fence: Fence::of(spec.fence.as_ref()),
            process: Process::Prepared,
            stop_asked: None,
            is_leaving: false,
            epoch: 0,
            since: now(),
            signal: SignalName::parse(&spec.stop_signal).unwrap_or_default(),
            grace: Duration::from_millis(spec.stop_grace_ms),
            restarts,
        }
    }

    pub(crate) fn runs(&self) -> bool {
        matches!(self.process, Process::Running { .. })
    }

    /// A real agent has its volumes locked meanwhile.
    pub(crate) fn is_starting(&self) -> bool {
        self.process == Process::Prepared && now() <= self.since + Duration::from_millis(30)
    }

    fn end(&mut self, cause: Cause, signal: i32) {
        self.process = Process::Ended(End {
            cause,
            code: if signal == 0 { 0 } else { -1 },
            signal,
            at_ms: 0,
            out_of_memory: false,
            ran_for: now().saturating_sub(self.since),
        });
    }

    fn seen(&self, id: &str) -> Instance {
        let ran_for = if self.runs() { now().saturating_sub(self.since) } else { Duration::ZERO };
        Instance {
            id: id.to_owned(),
            run: self.run,
            spec_version: self.spec_version,
            fence: self.fence,
            stop_signal: self.signal,
            stop_grace: self.grace,
            process: self.process.clone(),
            ran_for,
            restarts: self.restarts,
            stop_asked: self.stop_asked,
        }
    }
}

/// Who owns a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Tenure {
    /// The cluster's own.
    Owned,
    /// The provider's, and never rented.
    Available,
    /// Rented under a key. It gets its join token when it is bootstrapped.
    Rented {
        key: String,
        token: Option<String>,
    },
    Returned,
}

/// A machine's mutable state.
pub(crate) struct State {
    pub(crate) tenure: Tenure,
    /// The boot number, or 0 while the machine is off.
    pub(crate) boot: u64,
    boots: u64,
    /// The agent's current incarnation, or 0 if it is not running.
    pub(crate) life: Incarnation,
    /// When the agent is started again.
    pub(crate) start_at: Option<Duration>,
    pub(crate) identity: Option<Identity>,
    /// The agent's spec, as it is on the disk.
    pub(crate) spec: Option<NodeSpec>,
    /// The agent's journal of commands, as it is on the disk.
    pub(crate) journal: Journal,
    pub(crate) procs: BTreeMap<String, Proc>,
    /// What each runner has written, by its id. It outlasts the runner, as a kept log does.
    pub(crate) runners: BTreeMap<String, super::runner::Disk>,
    /// The tasks of runners that a power cut has undone, until the checks have heard of them.
    pub(crate) lost_tasks: Vec<Arc<InstanceSpec>>,
    /// By id.
    pub(crate) volumes: BTreeMap<String, super::disks::Directory>,
    /// By the snapshot's id.
    pub(crate) captures: BTreeMap<String, super::captures::Unfinished>,
    /// What names the last start of its agent in reports of volumes.
    pub(crate) incarnation: String,
    /// The ids of the volumes that it has removed.
    pub(crate) removed: Vec<String>,
    /// False while the operator removes its earlier node.
    pub(crate) may_join: bool,
    /// How many nodes it has been before.
    earlier_nodes: u64,
    /// When watchdogs kill their instances.
    pub(crate) deadlines: BTreeMap<String, Duration>,
    /// The executions of each errand, by name.
    pub(crate) errands: BTreeMap<String, Done>,
    /// How often each instance received each signal.
    pub(crate) signals: BTreeMap<(String, String), u64>,
    /// The specs and deltas that it has received.
    pub(crate) heard: Vec<NodeSpec>,
    /// The whole specs that those stood for.
    pub(crate) whole: Vec<NodeSpec>,
    pub(crate) commands: Vec<Command>,
    pub(crate) is_full: bool,
    pub(crate) fault: Option<FaultKind>,
    /// Its firewall drops the probes of other nodes.
    pub(crate) drops_probes: bool,
    pub(crate) contact: super::checks::Contact,
    /// Its agent cannot open a session, although its other calls get through.
    pub(crate) opens_no_session: bool,
    /// What its agent sends on a session is too large for an MTU hole, as with log lines or many instances.
    pub(crate) has_busy_session: bool,
    pub(crate) peer_port: Option<super::failover::PeerPort>,
    /// Tells its agent that it shuts down. The agent answers when it would exit.
    pub(crate) shutdown: Option<oneshot::Sender<oneshot::Sender<()>>>,
    pub(crate) ppm: i64,
    pub(crate) wall_off_ms: i64,
    pub(crate) random: Random,
    next_pid: u32,
}

impl State {
    /// The newest epoch of which the machine has a spec.
    pub(crate) fn epoch(&self) -> u64 {
        self.spec.as_ref().map_or(0, |spec| Fence::of(spec.fence.as_ref()).epoch)
    }
}

/// A simulated agent machine.
pub(crate) struct Machine {
    pub(crate) number: u64,
    pub(crate) name: String,
    pub(crate) cpu_milli: u64,
    pub(crate) memory_bytes: u64,
    gpus: u64,
    state: Mutex<State>,
    pub(crate) changed: Notify,
}

impl Machine {
    pub(crate) fn new(seed: u64, nth: u64, number: u64) -> Self {
        let mut random = Random::part(seed, &format!("machine-{nth}"));
        let state = State {
            tenure: Tenure::Owned,
            volumes: BTreeMap::new(),
            captures: BTreeMap::new(),
            incarnation: String::new(),
            may_join: true,
            removed: Vec::new(),
            earlier_nodes: 0,
            boot: 0,
            boots: 0,
            life: 0,
            start_at: Some(Duration::from_millis(random.below(3_000))),
            identity: None,
            spec: None,
            journal: Journal::default(),
            procs: BTreeMap::new(),
            runners: BTreeMap::new(),
            lost_tasks: Vec::new(),
            deadlines: BTreeMap::new(),
            errands: BTreeMap::new(),
            signals: BTreeMap::new(),
            heard: vec![],
            whole: vec![],
            commands: vec![],
            is_full: false,
            fault: None,
            drops_probes: false,
            contact: Default::default(),
            opens_no_session: false,
            has_busy_session: false,
            peer_port: None,
            shutdown: None,
            ppm: 0,
            wall_off_ms: 0,
            random: random.clone(),
            next_pid: 100,
        };
        Self {
            number,
            name: format!("machine-{nth}"),
            cpu_milli: 1000 * random.within(1, 4),
            memory_bytes: random.within(1, 4) << 30,
            gpus: 0,
            state: Mutex::new(state),
            changed: Notify::new(),
        }
    }

    /// A machine of the provider.
    pub(crate) fn for_rent(seed: u64, nth: u64, number: u64) -> Self {
        let machine = Self {
            name: format!("rented-{nth}"),
            cpu_milli: cloud::CPUS * 1000,
            memory_bytes: cloud::MEMORY_BYTES,
            ..Self::new(seed, nth, number)
        };
        machine.state().tenure = Tenure::Available;
        machine.state().start_at = None;
        machine
    }

    /// A machine of a run about the queue.
    pub(crate) fn for_queue(seed: u64, nth: u64, number: u64) -> Self {
        Self {
            cpu_milli: MACHINE.cpu_milli,
            memory_bytes: MACHINE.memory_bytes,
            gpus: MACHINE.gpus,
            ..Self::new(seed, nth, number)
        }
    }

    pub(crate) fn product_uuid(&self) -> String {
        format!("5e1f0a3c-7b42-4d19-9c68-{:012x}", self.number)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The machine's id, once it has joined.
    pub(crate) fn node_id(&self) -> Option<String> {
        self.state().identity.as_ref().map(|identity| identity.node_id.clone())
    }

    /// The key that it authenticates with.
    pub(crate) fn key(&self) -> String {
        format!("{:032x}{:032x}", self.state().earlier_nodes, self.number)
    }

    /// Forgets what `palisade agent join` forgets of a removed node.
    pub(crate) fn forget_node(&self) {
        let state = &mut *self.state();
        (state.identity, state.spec, state.journal, state.heard, state.commands) =
            Default::default();
        state.whole.clear();
        (state.earlier_nodes, state.may_join) = (state.earlier_nodes + 1, false);
    }

    /// Whether a stored node keeps it from joining: one that a join with its earlier key has created under its name.
    pub(crate) fn is_kept_out_by(&self, node: &Value) -> bool {
        let has_own_key =
            node["keys"].as_array().is_some_and(|keys| keys.contains(&self.key().into()));
        self.node_id().is_none()
            && node["name"] == self.name
            && node["phase"] == "joining"
            && !has_own_key
    }

    /// Whether it is rented and has never been a node, so that its pool has yet to set it up.
    pub(crate) fn awaits_setup(&self) -> bool {
        let state = self.state();
        state.tenure != Tenure::Owned && state.identity.is_none() && state.earlier_nodes == 0
    }

    /// Whether it has left an earlier node, and has no spec of its new one yet.
    pub(crate) fn is_joining_again(&self) -> bool {
        let state = self.state();
        state.earlier_nodes > 0 && state.spec.is_none()
    }

    pub(crate) fn inventory(&self) -> Inventory {
        let variants = |driver| Level::ALL.map(|level| level.name(driver));
        let own = [
            Capability::Network,
            Capability::PrivatePorts,
            Capability::Failover,
            Capability::Release0_9,
        ];
        // On the other machines, each copy of a task is an instance.
        let own =
            own.into_iter().chain((!self.number.is_multiple_of(3)).then_some(Capability::Runners));
        let capabilities =
            BASELINE.iter().copied().chain([PULL_ONLY]).chain(own.map(Capability::name));
        let drivers = DRIVERS.into_iter().flat_map(variants);
        let gpus = (self.gpus > 0).then(|| Capabilities::resource_offer("gpu", &self.gpus.into()));
        Inventory {
            product_uuid: self.product_uuid(),
            hostname: self.name.clone(),
            os: "simulated".to_owned(),
            boot_id: format!("{}-boot-{}", self.name, self.state().boot),
            threads: u32::try_from(self.cpu_milli / 1000).unwrap_or(1),
            memory_bytes: self.memory_bytes * 2,
            drivers: drivers.chain(capabilities.map(str::to_owned)).chain(gpus).collect(),
            port_first: 20_000,
            port_last: 20_100,
            address: format!("{}.sim", self.name),
            offered_memory_bytes: self.memory_bytes,
            ..Inventory::default()
        }
    }

    pub(crate) fn power_on(&self) {
        let mut state = self.state();
        if state.boot == 0 {
            state.boots += 1;
            state.boot = state.boots;
        }
    }

    /// Cuts the power, which kills all processes.
    pub(crate) fn power_off(&self) {
        let mut state = self.state();
        state.boot = 0;
        state.lose_unsynced_tasks();
        for proc in state.procs.values_mut().filter(|proc| proc.runs()) {
            proc.end(Cause::Rebooted, 0);
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Records that the driver created an instance's directory.
    pub(crate) fn prepare(&self, id: &str, proc: Proc) {
        let mut state = self.state();
        // A start may still come from the spec that the stored one has just replaced.
        let mut stored = state.spec.iter().flat_map(|spec| &spec.instances);
        let is_wanted = stored.any(|spec| spec.id == id && spec.wanted() != Wanted::Offline);
        let epoch = if is_wanted { state.epoch() } else { 0 };
        state.procs.insert(id.to_owned(), Proc { epoch, ..proc });
        drop(state);
        self.changed.notify_waiters();
    }

    /// Records that the driver started a run, unless power was lost in the meantime.
    pub(crate) fn begin(&self, id: &str, run: u32) {
        let mut state = self.state();
        state.next_pid += 1;
        let pid = state.next_pid;
        let is_on = state.boot > 0;
        if let Some(proc) = state.procs.get_mut(id).filter(|proc| proc.run == run && is_on) {
            // The control plane takes 0 to mean that it has not run.
            let started_at_ms = u64::try_from(now().as_millis()).unwrap_or(u64::MAX).max(1);
            proc.process = Process::Running { pid, started_at_ms };
            proc.since = now();
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Ends a run's process, if it is still running.
    pub(crate) fn end(&self, id: &str, run: u32, signal: i32) {
        let mut state = self.state();
        if let Some(proc) = state.procs.get_mut(id).filter(|proc| proc.run == run && proc.runs()) {
            proc.end(Cause::Exited, signal);
            state.runners.get_mut(id).into_iter().for_each(super::runner::Disk::sync);
        }
        drop(state);
        self.changed.notify_waiters();
    }

    pub(crate) fn seen(&self, id: &str) -> Option<Instance> {
        self.state().procs.get(id).map(|proc| proc.seen(id))
    }

    /// The instances of one of the [`DRIVERS`].
    pub(crate) fn all_seen(&self, driver: &str) -> Vec<Instance> {
        let state = self.state();
        let is_own = |proc: &Proc| DRIVERS[usize::from(proc.spec.container.is_some())] == driver;
        state
            .procs
            .iter()
            .filter(|(_, proc)| is_own(proc))
            .map(|(id, proc)| proc.seen(id))
            .collect()
    }

    /// Waits for the current run to end.
    pub(crate) async fn ended(&self, id: &str) {
        let run = match self.state().procs.get(id) {
            Some(proc) if proc.runs() => proc.run,
            _ => return,
        };
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if !self.state().procs.get(id).is_some_and(|proc| proc.run == run && proc.runs()) {
                return;
            }
            changed.await;
        }
    }
}
