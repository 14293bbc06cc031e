//! Checks of the instance lifecycle. They compare the machines' process tables and disks with what the operator asked
//! for, and with what REST methods and events report. They read a module's table only for what no method returns.

mod apps;
mod data;
mod durable;
mod epochs;
pub(super) mod ledger;
mod losses;
mod overlaps;
pub(super) mod protections;
pub(super) mod queue;
mod quota;
pub(super) mod restores;
mod rollouts;
mod silences;
mod snapshot;
mod status;
mod stops;
mod tasks;
#[cfg(test)]
mod tests;
mod volume_states;
mod writers;

use std::{
    sync::{Arc, MutexGuard, atomic::Ordering},
    time::Duration,
};

use palisade_proto::agent::{InstanceSpec, Wanted};
use palisade_state::{Store, View, wall_clock};
use serde_json::{Value, json};

pub(super) use self::{
    apps::MIGRATED,
    epochs::Backup,
    quota::Quota,
    snapshot::Snapshot,
    tasks::{AFTER, PERIOD_SECONDS},
};
pub(crate) use self::{overlaps::Overlaps, silences::Contact};
use super::{
    super::{
        Breach,
        nodes::{lock, now},
        observer::Observer,
        runtime::world_sleep,
    },
    Fleet, judge,
    machine::Machine,
    network,
    programs::variable,
    rows::{self, text},
};

/// How often the cluster's state is read.
const POLL: Duration = Duration::from_millis(250);

/// The variables by which the operator marks its processes.
pub(super) const TENANT: &str = "SIM_TENANT";
pub(super) const RELEASE: &str = "SIM_RELEASE";
/// Differs between workloads that had the same name one after the other.
pub(super) const INCARNATION: &str = "SIM_INCARNATION";
/// How many instances of the workload may run at once, if it is exclusive or stop-first.
pub(super) const AT_MOST: &str = "SIM_AT_MOST";
/// The name of a shared volume that may have several writers.
pub(super) const OVERLAPPED: &str = "overlapped";

/// A workload's tenant and name.
pub(super) type Key = (String, String);

/// A process that runs on a machine.
#[derive(Clone, Debug, Default)]
pub(super) struct Process {
    pub(super) spec: Arc<InstanceSpec>,
    pub(super) machine: String,
    /// The id of the machine's node.
    pub(super) node: String,
    /// Which start of the machine.
    boot: u64,
    cpu_milli: u64,
    /// The control plane may have given it up with its node, or a restore may have made it forget this run.
    pub(super) is_abandoned: bool,
    /// The operator has removed its node, and so has vouched that it has stopped.
    was_removed: bool,
    /// It dates from before a restore, and no spec of the new epoch wants it yet.
    is_unconfirmed: bool,
    /// In addition, the backup has no record of it on this node.
    is_forgotten: bool,
}

impl Process {
    pub(super) fn key(&self) -> Key {
        (variable(&self.spec, TENANT).to_owned(), self.spec.workload.clone())
    }

    pub(super) fn is_task(&self) -> bool {
        self.spec.env.contains_key("PALISADE_JOB")
    }
}

impl std::fmt::Display for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let InstanceSpec { id, name, .. } = &*self.spec;
        write!(f, "{}/{name} ({id}) on {}", variable(&self.spec, TENANT), self.machine)
    }
}

fn names<'a>(processes: impl IntoIterator<Item = &'a Process>) -> String {
    Vec::from_iter(processes.into_iter().map(Process::to_string)).join(", ")
}

/// What the checks remember.
pub(super) struct Checks {
    pub(super) data: data::Data,
    pub(super) stops: stops::Stops,
    pub(super) quotas: quota::Quotas,
    pub(super) tasks: tasks::Tasks,
    pub(super) status: status::Status,
    pub(super) moves: rollouts::Moves,
    pub(super) protections: protections::Protections,
    pub(super) restores: restores::Restores,
    volume_states: volume_states::Checked,
    proven: rollouts::Proven,
    losses: losses::Losses,
    migrations: apps::Migrations,
    addresses: network::Addresses,
    operations: overlaps::Operations,
    /// The backup that is being restored, or was restored last.
    restored: Option<Backup>,
    /// The newest state that was read.
    pub(super) snapshot: Arc<Snapshot>,
    /// The sequence number of the last event that was read.
    event: u64,
}

impl Checks {
    pub(super) fn new(eyes: &Arc<Observer>) -> Self {
        Self {
            data: data::Data::new(eyes.clone()),
            stops: stops::Stops::new(eyes.clone()),
            quotas: quota::Quotas::new(eyes.clone()),
            tasks: tasks::Tasks::new(eyes.clone()),
            status: status::Status::new(eyes.clone()),
            moves: rollouts::Moves::default(),
            protections: protections::Protections::default(),
            restores: restores::Restores::default(),
            volume_states: volume_states::Checked::default(),
            proven: rollouts::Proven::default(),
            losses: losses::Losses::default(),
            migrations: apps::Migrations::default(),
            addresses: network::Addresses::default(),
            operations: overlaps::Operations::default(),
            restored: None,
            snapshot: Arc::default(),
            event: 0,
        }
    }

    /// Returns the ids of the nodes that have been lost.
    fn read_events(&mut self, view: &View) -> Vec<String> {
        let mut lost = Vec::new();
        let correction = wall_clock::last_correction(view).ok().flatten();
        self.tasks.correction = correction.map(|last| last.at_ms);
        for (sequence, event) in view.events(self.event + 1) {
            self.event = sequence;
            let data = || serde_json::from_slice::<Value>(&event.data).unwrap_or_default();
            match event.kind.as_ref() {
                "node.lost" => {
                    let node = event.subject.trim_start_matches("node/");
                    self.losses.lost(node);
                    lost.push(node.to_owned());
                }
                "instance.preempted" => {
                    let id = event.subject.trim_start_matches("instance/");
                    self.moves.requested(&self.snapshot, id);
                }
                "job.submitted" => {
                    let job = data();
                    self.tasks.submitted(&event.tenant, text(&job, "/subject"), event.at_ms);
                    self.operations.submitted(&job);
                }
                "job.finished" => {
                    let job = data();
                    self.tasks.finished(&job);
                    self.operations.finished(&job);
                }
                _ => {}
            }
        }
        lost
    }
}

impl Fleet {
    pub(super) fn checks(&self) -> MutexGuard<'_, Checks> {
        lock(&self.checks)
    }

    /// The newest state that was read.
    pub(super) fn listed(&self) -> Arc<Snapshot> {
        self.checks().snapshot.clone()
    }

    /// Every process that runs now.
    pub(super) fn processes(&self) -> Vec<Process> {
        let (checks, mut all) = (self.checks(), vec![]);
        for machine in self.machines() {
            let (node, state) = (machine.node_id().unwrap_or_default(), machine.state());
            let cpu = |spec: &InstanceSpec| spec.resources.map_or(0, |one| one.cpu_request_milli);
            for (id, proc) in state.procs.iter().filter(|(_, proc)| proc.runs()) {
                // A resize changes the stored spec of a process that keeps running.
                let mut stored = state.spec.iter().flat_map(|spec| &spec.instances);
                let stored = stored.find(|spec| spec.id == *id);
                let resized = stored.map_or(u64::MAX, cpu);
                // After a restore, a process counts again once a spec of the new epoch wants it as it is.
                let is_confirmed = state.epoch() == self.epoch()
                    && !proc.is_leaving
                    && stored.is_some_and(|spec| {
                        spec.wanted() != Wanted::Offline && spec.spec_version == proc.spec_version
                    });
                let is_unconfirmed = proc.epoch < self.epoch() && !is_confirmed;
                let is_recorded =
                    || checks.restored.as_ref().is_none_or(|backup| backup.has(id, &node));
                all.push(Process {
                    spec: proc.spec.clone(),
                    machine: machine.name.clone(),
                    node: node.clone(),
                    boot: state.boot,
                    cpu_milli: cpu(&proc.spec).min(resized),
                    is_abandoned: is_unconfirmed || checks.losses.may_have_abandoned(&node, id),
                    was_removed: checks.losses.was_removed(id),
                    is_unconfirmed,
                    is_forgotten: is_unconfirmed && !is_recorded(),
                });
            }
        }
        all
    }

    /// Reads the cluster's state until the run ends.
    pub(super) async fn observe_always(self: Arc<Self>) {
        self.is_observed.store(true, Ordering::Relaxed);
        loop {
            world_sleep(POLL).await;
            self.observe();
            self.count_overlaps();
        }
    }

    /// Reads the newest state, if a replica has it, and checks it. Returns the newest that was ever read.
    pub(super) fn observe(&self) -> Arc<Snapshot> {
        let before = self.checks().snapshot.clone();
        let view = self.newest_replica().map(|(_, held)| held.view());
        let Some(view) = view.filter(|view| view.applied().index > before.index) else {
            return before;
        };
        let Some(snapshot) = Snapshot::read(self, &view).map(Arc::new) else { return before };
        self.nodes.tell_all(|| snapshot.changes(&before));
        let lost = self.checks().read_events(&view);
        lost.iter().for_each(|node| self.check_loss(node));
        {
            let mut checks = self.checks();
            checks.losses.observe(&snapshot);
            checks.moves.observe(&snapshot);
            checks.moves.observe_drains(&before, &snapshot);
            checks.snapshot = snapshot.clone();
        }
        let (running, unaware) = (self.processes(), self.nodes_unaware_of_restore());
        let checks = &mut *self.checks();
        rollouts::check(&self.eyes, &checks.moves, &before, &snapshot);
        checks.proven.check(&self.eyes, &before, &snapshot);
        checks.quotas.observe(&checks.moves, &snapshot);
        checks.protections.observe(&self.eyes, &view);
        checks.addresses.check(self, &view);
        checks.stops.observe(&snapshot, &running);
        checks.status.observe(&snapshot, &running, self.grace_period(), &unaware);
        snapshot
    }

    /// Checks a process that has just started.
    pub(super) fn check_begun(&self, machine: &Machine, id: &str) {
        if self.has_pairs() {
            self.write_to_database();
        }
        if self.is_observed() {
            self.observe();
        }
        self.checks().losses.begun(id);
        for other in self.machines() {
            let lost = std::mem::take(&mut other.state().lost_tasks);
            lost.iter().for_each(|spec| self.checks().tasks.forget(spec));
        }
        let running = self.processes();
        let is_new = |one: &&Process| one.spec.id == id && one.machine == machine.name;
        let Some(new) = running.iter().find(is_new) else { return };
        writers::check(&self.eyes, new, &running);
        self.check_release(new);
        if !self.has_operator || variable(&new.spec, TENANT).is_empty() {
            return;
        }
        let stored = new.is_task().then(|| self.stored_task(&new.spec));
        let checks = &mut *self.checks();
        checks.data.begun(new, &checks.moves, &checks.losses);
        if new.is_unconfirmed {
            // Its agent follows the old cluster, whose records the remaining checks would need.
            return;
        }
        checks.quotas.begun(new, &running, &checks.snapshot);
        match stored {
            Some(stored) => {
                // The control plane cannot know of a success on a node that it has lost.
                for done in checks.tasks.repeated(new) {
                    let is_unknown = checks.losses.may_have_abandoned(&done.node, &done.spec.id);
                    self.eyes.verify("JOB-5", is_unknown, || format!("{new} repeats {done}"));
                }
                checks.tasks.begun(new, &running, stored);
            }
            None => {
                checks.migrations.begun(&self.eyes, new);
                checks.stops.begun(new);
                checks.status.begun(new);
            }
        }
    }

    /// What the newest state has about a task, if a replica has that state and the task's job.
    fn stored_task(&self, spec: &InstanceSpec) -> Option<tasks::Stored> {
        let input = json!({ "job": tasks::job_of(spec), "tenant": variable(spec, TENANT) });
        let steps = self.read("jobs.steps", input)?.ok()?;
        let process = rows::one(&self.newest_replica()?.1.view(), "job_processes", &spec.id);
        Some(tasks::Stored { steps, process: process.unwrap_or_default() })
    }

    /// Records that a process is about to exit with code 0.
    pub(super) fn record_success(&self, machine: &Machine, id: &str, run: u32) {
        let state = machine.state();
        if let Some(proc) = state.procs.get(id).filter(|proc| proc.run == run && proc.runs()) {
            self.checks().tasks.succeeded(&proc.spec, proc.is_leaving);
            self.checks().migrations.succeeded(&proc.spec);
        }
    }

    /// `SAFE-3`: checks a machine that is about to be deleted with its disk.
    pub(super) fn check_return(&self, machine: &Machine) {
        let snapshot = self.observe();
        let mut running = self.processes();
        running.retain(|one| one.machine == machine.name && !one.is_abandoned);
        self.checks().data.returned(&machine.name, &running, &snapshot);
    }

    /// What is not yet as it must be when the operator has finished.
    pub(super) fn unsettled_by_operator(&self, view: &View) -> Vec<Breach> {
        let (snapshot, running) = (self.observe(), self.processes());
        let cpu = super::operator::CPU_MILLI;
        let full = self.machines().filter(|machine| !judge::has_room(machine, view, cpu, 0));
        let full = Vec::from_iter(full.map(|machine| machine.name.clone()));
        let mut unsettled = status::unsettled(self, &snapshot, &running, &full);
        let reservation = self.pair().and_then(|pair| pair.reservation);
        let has_owner = |id: &str| {
            let is_reserved = reservation.as_ref().is_some_and(|held| held.id.as_str() == id);
            is_reserved || snapshot.instances.iter().any(|one| one.id == id)
        };
        unsettled.extend(judge::leaked(view, has_owner));
        unsettled.extend(network::unsettled(self));
        if let Some(volumes) = self.list("volumes.list", json!({})) {
            unsettled.extend(self.checks().data.unsettled(&volumes));
        }
        unsettled
    }
}

/// Whether something that happened at `at` was at most `limit` ago.
fn is_recent(at: Option<&Duration>, limit: Duration) -> bool {
    at.is_some_and(|at| now() <= *at + limit)
}
