//! Processes that steps run once on a node, such as batch tasks and builds. A process is an
//! [instance](palisade_instances) that is never restarted. After its end it stays in its node's spec, switched off, which
//! keeps its log.

pub(crate) mod avoid;
mod engine;
mod nodes;
pub(crate) mod quota;
pub(crate) mod runner;
mod running;
mod silence;
pub(crate) mod waiting;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use avoid::Avoided;
pub(crate) use nodes::{NodeWatch, PLACE_KIND, contribution, place, secret_users, take_in};
use palisade_capacity::service::{Rules, Tasks};
use palisade_contract::{
    Context, InstanceId, NodeId, Result,
    instance_options::{InstanceOptions, Mount},
    node::{InstanceSpec, Node, RestartMode, Wanted},
    node_spec,
    ports::Demand,
    tenants::{Amounts, Charging},
};
use palisade_instances::{Event, Instance, InstanceData, Place, Placements, State, Stop, volumes};
use palisade_inventory::NodeQuestions;
use palisade_state::{Index, Table, Tx, View};
pub use running::{RunningTask, find_running, running};
use serde::{Deserialize, Serialize};
use serde_json::Value;
pub use silence::Patience;
pub use waiting::stuck_jobs;

use crate::{
    Jobs, Step, StepRef,
    records::{index_entries, is_default},
    service::wake_step,
    step::shortened,
};

/// The message of a process that was stopped at its time limit.
pub const TIMED_OUT: &str = "it exceeded its timeout";

/// The label that keeps an agent from starting a process again after it has stopped it for lack of contact.
const ONCE_LABEL: &str = "palisade.once";

/// The most processes that one call interrupts.
const GIVE_WAY_MAX: usize = 100;

/// Where a process runs.
#[derive(Clone, Debug)]
pub enum Site<'a> {
    /// On this node, within resources that something else has reserved.
    Node(&'a Node),
    /// Wherever the placer finds capacity. The amounts are charged to the job's tenant until the process ends. At the
    /// tenant's quota, the process waits.
    Placed(Box<Demand>, Amounts),
}

/// What a placed process needs besides a node. Start from `default()` and set the fields that you need.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Needs {
    /// The mounts of its volumes, by the volumes' names. Each process of the same name gets them in turn.
    pub volumes: BTreeMap<String, Mount>,
    /// Its other mounts of those volumes, each with the volume's key there.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub further_mounts: Vec<(String, Mount)>,
    /// It writes to a path of its node.
    pub writes_host_path: bool,
    /// It is exclusive, and has stopped this many milliseconds after its node's disconnection.
    pub stops_within_ms: Option<u64>,
    /// The services that it requires, for the module that lists them. See [`needs_on`].
    pub services: Option<Value>,
    /// Orders it among the tasks of its tenant.
    #[serde(skip_serializing_if = "is_default")]
    pub priority: i64,
    /// It gives way to more important work and to a drain.
    #[serde(skip_serializing_if = "is_default")]
    pub interruptible: bool,
    /// For how long it waits for a silent node.
    #[serde(skip_serializing_if = "is_default")]
    pub patience: Patience,
}

impl Needs {
    /// All mounts of its volumes. Only the first mount of each volume has its id, so the others copy that.
    fn into_mounts(self) -> Vec<Mount> {
        let mut mounts = Vec::from_iter(self.volumes.values().cloned());
        for (name, mut mount) in self.further_mounts {
            if let Some(first) = self.volumes.get(&name) {
                mount.volume.clone_from(&first.volume);
                mounts.push(mount);
            }
        }
        mounts
    }
}

/// How far a process has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// It waits for a node, or for its tenant's quota.
    Placing,
    /// It is in its node's spec.
    Assigned,
    /// Its agent has started it.
    Running,
    /// Its agent has not yet confirmed that it stopped.
    Stopping,
    /// It will not run again.
    Ended,
}

/// One run of a program.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Process {
    /// How far it has come.
    pub phase: Phase,
    /// Why it is not running yet. From `Stopping` on, why it did not succeed; empty if it did.
    pub message: String,
    /// Its exit code, or 128 plus the signal that ended it.
    pub exit_code: Option<i32>,
    /// Its agent's code for why it failed, such as `COMMAND_NOT_FOUND`. Empty if it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub failure_code: String,
    /// The name of its node; empty until it has one.
    pub node_name: String,
    /// Logical milliseconds at which it got its node.
    pub assigned_ms: Option<u64>,
    /// Logical milliseconds at which it asked for a node, if it has volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_ms: Option<u64>,
    /// The image that it was started from.
    pub image_digest: String,
    /// It was stopped to give way. That is no failure, and its step should start another.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_interrupted: bool,
    /// It has failed because its node could not start it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_not_started: bool,
    /// Once it has ended, for how long it had its node.
    #[serde(default, skip_serializing_if = "is_default")]
    ran_ms: u64,
    pub(crate) node: Option<NodeId>,
    pub(crate) has_log: bool,
    /// It has left its node's spec.
    pub(crate) forgotten: bool,
    step: StepRef,
    tenant: String,
    is_allocated: bool,
    spec: InstanceSpec,
    options: InstanceOptions,
    #[serde(default, skip_serializing_if = "is_default")]
    needs: Needs,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cut_off_at_ms: Option<u64>,
    /// Absent once it has ended, without a tenant, and if it began while a replica ran release 0.7.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    claim: Option<quota::Claim>,
    /// The outputs that it has written, if it has succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<palisade_runner::Output>,
    /// Present if its step is a sweep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) runner: Option<runner::Runner>,
}

/// Processes without a node, by job. Those that wait for their quota are under [`at_quota_key`].
const PLACING: &str = "placing";
/// Processes that wait for their tenant's quota, by [`Process::quota_key`].
const AT_QUOTA: &str = "at-quota";
/// Processes that hold some of it, by the same key.
const CHARGED: &str = "charged";
/// Processes that have not ended, by node.
const ACTIVE: &str = "active";
/// Ended processes whose logs are kept, by node.
const KEPT: &str = "kept";
/// Processes that have not ended, by `<tenant>/<secret>`.
const BY_SECRET: &str = "secret";
/// Runners, by [`runner::Group::key`].
const RUNNERS: &str = "runners";
/// Runners that their sweep must attend to, by step and time.
const DUE: &str = "due";

/// Processes by id.
pub(crate) const PROCESSES: Table<String, Process> = Table::new(
    "job_processes",
    &[
        Index {
            name: PLACING,
            keys: |row: &Process| {
                let job = &row.step.job;
                let key = || if row.is_at_quota() { at_quota_key(job) } else { job.clone() };
                Vec::from_iter((row.phase == Phase::Placing).then(key))
            },
        },
        Index {
            name: AT_QUOTA,
            keys: |row: &Process| Vec::from_iter(row.is_at_quota().then(|| row.quota_key())),
        },
        Index {
            name: CHARGED,
            keys: |row: &Process| Vec::from_iter(row.is_charged().then(|| row.quota_key())),
        },
        Index { name: RUNNERS, keys: Process::runner_keys },
        Index { name: DUE, keys: Process::due_keys },
        Index { name: ACTIVE, keys: |row: &Process| row.node_if(row.phase != Phase::Ended) },
        Index {
            name: KEPT,
            keys: |row: &Process| row.node_if(row.phase == Phase::Ended && !row.forgotten),
        },
        Index {
            name: BY_SECRET,
            keys: |row: &Process| {
                let uses = row.spec.secret_env.values();
                uses.map(|one| format!("{}/{}", one.tenant, one.secret)).collect()
            },
        },
    ],
);

/// The keys of an index that begin with `prefix`, each with the id of its process. Nothing is decoded.
fn entries<'a>(view: &'a View, index: &str, prefix: &'a str) -> Vec<(&'a str, &'a str)> {
    index_entries(view, PROCESSES.name(), index, prefix)
}

/// The key in [`PLACING`] of a job's processes that wait for their quota.
fn at_quota_key(job: &str) -> String {
    format!("{job}/quota")
}

impl Process {
    /// Whether nothing has stopped it yet.
    pub(crate) fn is_wanted(&self) -> bool {
        !matches!(self.phase, Phase::Stopping | Phase::Ended)
    }

    fn node_if(&self, condition: bool) -> Vec<String> {
        self.node.iter().filter(|_| condition).map(NodeId::key).collect()
    }

    /// Whether it has ended with exit code 0.
    #[must_use]
    pub fn has_succeeded(&self) -> bool {
        self.phase == Phase::Ended && self.message.is_empty()
    }

    /// What its step says while it has not ended.
    #[must_use]
    pub fn describe(&self) -> String {
        let node = &self.node_name;
        match (self.phase, self.message.as_str()) {
            (Phase::Placing, "") => "waiting for a node".to_owned(),
            (Phase::Running, _) => format!("running on {node}"),
            (Phase::Stopping, why) => format!("stopping on {node}: {why}"),
            (_, "") => format!("starting on {node}"),
            (_, why) => why.to_owned(),
        }
    }

    /// Whether a client may ask for its streams. One that is switched off has dropped its options, so its agent decides.
    pub(crate) fn takes_client(&self) -> bool {
        self.options.settings.attach.is_some() || self.spec.wanted == Wanted::Offline
    }

    pub(crate) fn driver(&self) -> &str {
        &self.spec.driver
    }

    fn subject(&self) -> String {
        format!("task/{}", self.spec.id)
    }

    /// The instance that this record stores.
    fn instance(&self) -> Instance {
        let mut data = InstanceData::new(self.spec.id.clone());
        data.state = match self.phase {
            Phase::Placing => State::Pending,
            Phase::Assigned => State::Assigned,
            Phase::Running => State::Running,
            Phase::Stopping => State::Stopping(Stop::SwitchedOff),
            Phase::Ended => State::Finished,
        };
        data.place = self.node.clone().map(|node| Place::on(node, self.node_name.clone()));
        (data.generation, data.is_off) =
            (self.spec.spec_version, self.spec.wanted == Wanted::Offline);
        (data.stops_within_ms, data.cut_off_at_ms) =
            (self.needs.stops_within_ms, self.cut_off_at_ms);
        let id = |(name, mount): (&String, &Mount)| (name.clone(), mount.volume.clone());
        data.volumes = self.needs.volumes.iter().map(id).collect();
        // It gets its volumes together with its quota.
        data.volumes.retain(|_, id| !id.is_empty());
        data.into()
    }

    /// Changes the instance, and does what that means for its node, its quota and its volumes.
    fn change(
        &mut self,
        cx: &Context,
        tx: &mut Tx,
        change: impl FnOnce(&mut Instance),
    ) -> Result<()> {
        let before = self.instance();
        let mut after = before.clone();
        change(&mut after);
        palisade_instances::commit(cx, tx, &before, Some(&after))?;
        self.phase = match after.state {
            State::Pending => Phase::Placing,
            State::Finished => Phase::Ended,
            _ if after.is_off => Phase::Stopping,
            State::Running => Phase::Running,
            _ if self.phase == Phase::Placing => Phase::Assigned,
            _ => self.phase,
        };
        (self.spec.spec_version, self.cut_off_at_ms) = (after.generation, after.cut_off_at_ms);
        if let Some(place) = after.place.as_ref().filter(|_| before.place.is_none()) {
            (self.node, self.node_name) = (Some(place.node.clone()), place.node_name.clone());
            (self.assigned_ms, self.message) = (Some(tx.view().clock().now_ms), String::new());
            tx.enqueue_after(nodes::NODES_KIND, place.node.as_str(), nodes::CHECK_MS)?;
        }
        let has_ended = self.phase == Phase::Ended && before.state != State::Finished;
        if let Some(node) = after.node().filter(|_| self.needs.services.is_some())
            && (has_ended || before.place.is_none())
        {
            cx.service::<dyn Placements>()?.changed(cx, tx, node)?;
        }
        if after.is_off {
            // What it needed to start is dropped.
            (self.spec.wanted, self.options) = (Wanted::Offline, InstanceOptions::default());
            (self.spec.env, self.spec.secret_env, self.spec.files) = Default::default();
            self.spec.command.truncate(1);
        }
        if has_ended {
            let now_ms = tx.view().clock().now_ms;
            self.ran_ms = now_ms.saturating_sub(self.assigned_ms.unwrap_or(now_ms));
            self.needs = Needs::default();
            self.claim = None;
            self.spec.labels.remove(palisade_runner::OUTPUT_LABEL);
            volumes::claim(tx, &after, false)?;
        }
        if has_ended && self.is_allocated {
            cx.ports.charge(
                tx,
                &self.tenant,
                &self.subject(),
                Amounts::default(),
                Charging::Settled,
            )?;
        }
        Ok(())
    }

    /// Has its agent stop it. It ends at once if it `is_gone`, or has no node. `why` becomes its message.
    pub(crate) fn switch_off(
        &mut self,
        cx: &Context,
        tx: &mut Tx,
        why: &str,
        is_gone: bool,
    ) -> Result<()> {
        let now_ms = tx.view().clock().now_ms;
        self.message = shortened(why);
        self.change(cx, tx, |instance| {
            instance.apply(Event::SwitchOff, now_ms);
            if is_gone || instance.place.is_none() {
                instance.apply(Event::Finish, now_ms);
            }
        })
    }

    /// Stops it so that its step starts another, without using a retry.
    fn interrupt(&mut self, cx: &Context, tx: &mut Tx, why: &str) -> Result<()> {
        self.is_interrupted = true;
        self.switch_off(cx, tx, &format!("interrupted, because {why}"), false)
    }

    fn require_volumes(&self, tx: &mut Tx) -> Result<()> {
        let mut mounts = self.needs.volumes.values();
        mounts.try_for_each(|mount| volumes::require_free(tx, &self.tenant, &mount.volume_name))
    }

    fn charge(&self, cx: &Context, tx: &mut Tx, amounts: Amounts) -> Result<()> {
        cx.ports.charge(tx, &self.tenant, &self.subject(), amounts, Charging::Asked)
    }

    /// Claims its volumes, and asks the placer for a node.
    fn request(&mut self, cx: &Context, tx: &mut Tx, mut demand: Demand) -> Result<()> {
        let mut rules = Rules::of(&demand)?;
        // The priority of workloads would let a task displace the work of other tenants.
        rules.priority = 0;
        rules.task_priority = self.needs.priority;
        rules.interruptible = self.needs.interruptible;
        rules.attach(&mut demand);
        (demand.id, demand.group) = (self.spec.id.clone(), self.step.job.clone());
        demand.wake = (PLACE_KIND.to_owned(), self.step.job.clone());
        for (name, id) in
            volumes::attach(cx, tx, &self.spec.name, self.needs.volumes.keys(), &mut demand)?
        {
            self.needs.volumes.entry(name).or_default().volume = id;
        }
        volumes::claim(tx, &self.instance(), true)?;
        cx.ports.capacity.get()?.demand(tx, &demand)
    }

    /// Stores it and wakes its step.
    fn save(&self, tx: &mut Tx) -> Result<()> {
        tx.put(&PROCESSES, &self.spec.id.key(), self)?;
        wake_step(tx, &self.step)
    }
}

#[expect(clippy::missing_errors_doc, reason = "each fails if a record cannot be read or written")]
impl Step<'_> {
    /// Starts a process, whose log becomes the step's. The step is woken whenever the process changes.
    pub fn start_process(
        &mut self,
        tx: &mut Tx,
        (spec, options): (InstanceSpec, InstanceOptions),
        site: Site<'_>,
    ) -> Result<()> {
        self.start_process_with(tx, (spec, options), site, Needs::default())
    }

    /// As [`Step::start_process`], for a process with more needs. If this fails with `CONFLICT`, another process holds one
    /// of its volumes, and nothing was written.
    pub fn start_process_with(
        &mut self,
        tx: &mut Tx,
        (mut spec, options): (InstanceSpec, InstanceOptions),
        site: Site<'_>,
        needs: Needs,
    ) -> Result<()> {
        (spec.restart.mode, spec.wanted) = (RestartMode::Never, Wanted::Up);
        (spec.health, spec.fence) = (None, self.fence);
        if needs.stops_within_ms.is_some() {
            spec.labels.insert(ONCE_LABEL.to_owned(), "true".to_owned());
        }
        if !self.tenant.is_empty() {
            let key = palisade_history_wire::TENANT_LABEL.to_owned();
            spec.labels.insert(key, self.tenant.to_owned());
        }
        let mut row = Process {
            phase: Phase::Placing,
            message: String::new(),
            exit_code: None,
            failure_code: String::new(),
            node_name: String::new(),
            assigned_ms: None,
            requested_ms: (!needs.volumes.is_empty()).then_some(self.now_ms),
            image_digest: String::new(),
            is_interrupted: false,
            has_not_started: false,
            ran_ms: 0,
            node: None,
            has_log: false,
            forgotten: false,
            step: self.reference.clone(),
            tenant: self.tenant.to_owned(),
            is_allocated: matches!(site, Site::Placed(..)),
            spec,
            options,
            needs,
            cut_off_at_ms: None,
            claim: None,
            output: None,
            runner: self.spec.copies.map(|_| runner::Runner {
                since_ms: tx.view().clock().wall_ms,
                ..runner::Runner::default()
            }),
        };
        match site {
            Site::Node(node) => {
                row.change(self.cx, tx, |one| {
                    one.assign(Place::on(node.id.clone(), node.name.clone()))
                })?;
            }
            Site::Placed(mut demand, amounts) => {
                self.avoided.apply(&mut demand)?;
                row.enqueue(self.cx, tx, demand, amounts)?;
            }
        }
        match row.runner {
            Some(_) => self.runners_started += 1,
            None => self.row.processes.push(row.spec.id.clone()),
        }
        Ok(tx.put(&PROCESSES, &row.spec.id.key(), &row)?)
    }

    /// How many processes the step has started.
    #[must_use]
    pub fn attempts(&self) -> usize {
        self.row.processes.len()
    }

    /// How many of those count against its retries.
    #[must_use]
    pub fn counted_attempts(&self) -> usize {
        self.attempts().saturating_sub(self.row.interruptions.len())
    }

    /// Keeps a process that gave way from counting as a retry. One that never had a node is no attempt at all.
    pub fn excuse(&mut self, tx: &mut Tx, process: &Process) -> Result<()> {
        let id = &process.spec.id;
        if process.node.is_some() {
            self.row.interruptions.insert(self.attempts());
            self.output(
                "interruption",
                format!("attempt {} was {}", self.attempts(), process.message),
            );
        } else if delete(tx, id)? {
            self.row.processes.retain(|other| other != id);
        }
        Ok(())
    }

    /// The process that it started last.
    pub fn process(&self, tx: &mut Tx) -> Result<Option<Process>> {
        let Some(id) = self.row.processes.last() else { return Ok(None) };
        match get(tx.view(), id)? {
            // A change wakes the step again, so the row need not be in the read set.
            Some(process) => Ok(Some(process)),
            None => Ok(tx.get(&PROCESSES, &id.key())?),
        }
    }

    /// The name of a volume that ties an unplaced process to an open node, if no other process there will end and make room.
    pub fn crowded_volume(&self, view: &View, process: &Process) -> Result<Option<String>> {
        for volume in volumes::of(view, &process.instance())? {
            let Some(id) = volume.node.filter(|_| process.phase == Phase::Placing) else {
                continue;
            };
            let node = self.cx.ports.nodes.get()?.find(view, id.as_str())?;
            if node.is_some_and(|node| node.can_take_work())
                && PROCESSES.by_index_behind(view, ACTIVE, id.as_str(), "").next().is_none()
            {
                return Ok(Some(volume.name));
            }
        }
        Ok(None)
    }

    /// Stops the latest process, unless it has ended. `why` becomes its message.
    pub fn stop_process(&mut self, tx: &mut Tx, why: &str) -> Result<()> {
        self.row.processes.last().map_or(Ok(()), |id| stop(self.cx, tx, id, why))
    }
}

pub(crate) fn get(view: &View, id: &InstanceId) -> Result<Option<Process>> {
    Ok(PROCESSES.get(view, &id.key())?.map(|row| row.value))
}

/// Stops a process of any job. Its step sees a failed attempt with the message `why`.
///
/// # Errors
/// A record cannot be read or written.
pub fn stop(cx: &Context, tx: &mut Tx, id: &InstanceId, why: &str) -> Result<()> {
    let Some(mut row) = tx.get(&PROCESSES, &id.key())? else { return Ok(()) };
    if !row.is_wanted() {
        return Ok(());
    }
    row.switch_off(cx, tx, why, false)?;
    row.save(tx)
}

impl Tasks for Jobs {
    fn interrupt(&self, cx: &Context, tx: &mut Tx, id: &InstanceId, why: &str) -> Result<()> {
        let is_allowed = get(tx.view(), id)?.is_some_and(|task| task.needs.interruptible)
            || palisade_state::planted::named("uninterruptible-task-killed");
        if is_allowed { give_way(cx, tx, id, why) } else { Ok(()) }
    }
}

/// Interrupts a process, unless something has stopped it already.
fn give_way(cx: &Context, tx: &mut Tx, id: &InstanceId, why: &str) -> Result<()> {
    let Some(mut row) = tx.get(&PROCESSES, &id.key())?.filter(Process::is_wanted) else {
        return Ok(());
    };
    row.interrupt(cx, tx, why)?;
    row.save(tx)
}

/// The tasks on a node that [`Tasks::interrupt`] would stop.
///
/// # Errors
/// A record cannot be read.
pub fn interruptible_on(view: &View, node: &NodeId) -> Result<BTreeSet<InstanceId>> {
    let rows =
        PROCESSES.by_index(view, ACTIVE, node.as_str())?.into_iter().map(|(_, row)| row.value);
    Ok(rows
        .filter(|row| row.needs.interruptible && row.is_wanted())
        .map(|row| row.spec.id)
        .collect())
}

/// Interrupts the next batch of interruptible tasks on a node.
///
/// # Errors
/// A record cannot be read or written.
pub fn interrupt_on(cx: &Context, tx: &mut Tx, node: &NodeId, why: &str) -> Result<()> {
    let tasks = interruptible_on(tx.view(), node)?;
    tasks.iter().take(GIVE_WAY_MAX).try_for_each(|id| give_way(cx, tx, id, why))
}

/// Interrupts the next batch of these processes, but only if none of them has a node. They lose no work, so
/// they need not be interruptible. Other ids are ignored. Returns whether it has interrupted any.
///
/// # Errors
/// A record cannot be read or written.
pub fn interrupt_unplaced(
    cx: &Context,
    tx: &mut Tx,
    ids: &BTreeSet<InstanceId>,
    why: &str,
) -> Result<bool> {
    let mut unplaced = Vec::new();
    for id in ids {
        match get(tx.view(), id)? {
            Some(process) if process.phase == Phase::Placing => unplaced.push(id),
            Some(_) => return Ok(false),
            None => {}
        }
    }
    unplaced.iter().take(GIVE_WAY_MAX).try_for_each(|id| give_way(cx, tx, id, why))?;
    Ok(!unplaced.is_empty())
}

/// Deletes a process and its log, unless it has not ended. Returns whether it is gone.
pub(crate) fn delete(tx: &mut Tx, id: &InstanceId) -> Result<bool> {
    let Some(row) = tx.get(&PROCESSES, &id.key())? else { return Ok(true) };
    if row.phase != Phase::Ended {
        return Ok(false);
    }
    if let Some(node) = row.node.filter(|_| !row.forgotten) {
        node_spec::invalidate(tx, &node)?;
    }
    tx.delete(&PROCESSES, &id.key())?;
    Ok(true)
}

/// The runners that a job has left, which only an error in a sweep does.
pub(crate) fn runners_of(view: &View, job: &str) -> Vec<InstanceId> {
    let prefix = format!("{job}/");
    entries(view, RUNNERS, &prefix)
        .into_iter()
        .filter_map(|(_, id)| InstanceId::parse(id))
        .collect()
}

/// The processes on a node that have not ended, by id and name.
///
/// # Errors
/// A record cannot be read.
pub fn active_on(view: &View, node: &NodeId) -> Result<Vec<(InstanceId, String)>> {
    let rows = PROCESSES.by_index(view, ACTIVE, node.as_str())?.into_iter();
    Ok(rows.map(|(_, row)| (row.value.spec.id, row.value.spec.name)).collect())
}

/// [`Needs::services`] of each process on a node that has them and has not ended.
///
/// # Errors
/// A record cannot be read.
pub fn needs_on(view: &View, node: &NodeId) -> Result<Vec<(InstanceId, Value)>> {
    let rows = PROCESSES.by_index(view, ACTIVE, node.as_str())?.into_iter();
    Ok(rows.filter_map(|(_, row)| Some((row.value.spec.id, row.value.needs.services?))).collect())
}
