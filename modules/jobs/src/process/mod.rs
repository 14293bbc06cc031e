//! Processes that steps run once on a node, such as batch tasks and builds. To its agent a process is an instance that
//! is never restarted, so every driver can run it. After its end it stays in the node's spec as a stopped instance,
//! which keeps its log.

mod nodes;

pub(crate) use nodes::{NodeWatch, PLACE_KIND, contribution, place, secret_users, take_in};
use palisade_contract::{
    Context, InstanceId, NodeId, Result,
    instance_options::InstanceOptions,
    node::{InstanceSpec, Node, RestartMode, Wanted},
    node_spec,
    ports::Demand,
    tenants::{Amounts, Charging},
};
use palisade_state::{Index, Table, Tx, View};
use serde::{Deserialize, Serialize};

use crate::{Step, StepRef, service::wake_step, step::shortened};

/// How many finished processes a node keeps the logs of.
pub const LOGS_KEPT: usize = 256;

/// Where a process runs.
#[derive(Clone, Debug)]
pub enum Site<'a> {
    /// On this node, within resources that something else has reserved.
    Node(&'a Node),
    /// Wherever the placer finds capacity. The amounts are charged to the job's tenant until the process ends.
    Placed(Box<Demand>, Amounts),
}

/// How far a process has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// It waits for a node.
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
    /// The name of its node; empty until it has one.
    pub node_name: String,
    /// Logical milliseconds at which it got its node.
    pub assigned_ms: Option<u64>,
    /// The image that it was started from.
    pub image_digest: String,
    pub(crate) node: Option<NodeId>,
    pub(crate) has_log: bool,
    /// It has left its node's spec.
    pub(crate) forgotten: bool,
    step: StepRef,
    tenant: String,
    is_allocated: bool,
    spec: InstanceSpec,
    options: InstanceOptions,
}

/// Processes without a node, by job.
const PLACING: &str = "placing";
/// Processes that have not ended, by node.
const ACTIVE: &str = "active";
/// Ended processes whose logs are kept, by node.
const KEPT: &str = "kept";
/// Processes that have not ended, by `<tenant>/<secret>`.
const BY_SECRET: &str = "secret";

/// Processes by id.
pub(crate) const PROCESSES: Table<String, Process> = Table::new(
    "job_processes",
    &[
        Index {
            name: PLACING,
            keys: |row: &Process| {
                Vec::from_iter((row.phase == Phase::Placing).then(|| row.step.job.clone()))
            },
        },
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

impl Process {
    fn node_if(&self, condition: bool) -> Vec<String> {
        self.node.iter().filter(|_| condition).map(NodeId::key).collect()
    }

    /// Whether it has ended with exit code 0.
    #[must_use]
    pub fn has_succeeded(&self) -> bool {
        self.phase == Phase::Ended && self.message.is_empty()
    }

    fn subject(&self) -> String {
        format!("task/{}", self.spec.id)
    }

    fn assign(&mut self, tx: &mut Tx, node: &NodeId, name: &str) -> Result<()> {
        (self.phase, self.node) = (Phase::Assigned, Some(node.clone()));
        (self.node_name, self.message) = (name.to_owned(), String::new());
        self.assigned_ms = Some(tx.view().clock().now_ms);
        tx.enqueue_after(nodes::NODES_KIND, node.as_str(), nodes::CHECK_MS)?;
        node_spec::invalidate(tx, node)
    }

    /// Tells the agent to stop it. What it needed to start is dropped.
    fn turn_off(&mut self, tx: &mut Tx, phase: Phase, message: &str) -> Result<()> {
        (self.phase, self.message) = (phase, shortened(message));
        let spec = &mut self.spec;
        (spec.wanted, self.options) = (Wanted::Offline, InstanceOptions::default());
        (spec.env, spec.secret_env, spec.files) = Default::default();
        // A new revision makes the agent forget a failed start, so that it reports the instance as stopped.
        spec.spec_version += 1;
        spec.command.truncate(1);
        self.node.as_ref().map_or(Ok(()), |node| node_spec::invalidate(tx, node))
    }

    fn end(&mut self, cx: &Context, tx: &mut Tx, message: &str) -> Result<()> {
        if self.is_allocated {
            cx.ports.capacity.get()?.release(tx, &self.spec.id)?;
            let nothing = Amounts::default();
            cx.ports.charge(tx, &self.tenant, &self.subject(), nothing, Charging::Settled)?;
        }
        self.turn_off(tx, Phase::Ended, message)
    }

    /// Stores it and wakes its step.
    fn save(&self, tx: &mut Tx) -> Result<()> {
        tx.put(&PROCESSES, &self.spec.id.key(), self)?;
        wake_step(tx, &self.step)
    }
}

#[expect(clippy::missing_errors_doc, reason = "each fails if a record cannot be read or written")]
impl Step<'_> {
    /// Starts a process, whose log becomes the step's. The step is woken whenever the process changes. If this fails
    /// with `QUOTA_EXCEEDED`, it has written nothing.
    pub fn start_process(
        &mut self,
        tx: &mut Tx,
        (mut spec, options): (InstanceSpec, InstanceOptions),
        site: Site<'_>,
    ) -> Result<()> {
        (spec.restart.mode, spec.wanted) = (RestartMode::Never, Wanted::Up);
        (spec.health, spec.fence) = (None, self.fence);
        let mut row = Process {
            phase: Phase::Placing,
            message: String::new(),
            exit_code: None,
            node_name: String::new(),
            assigned_ms: None,
            image_digest: String::new(),
            node: None,
            has_log: false,
            forgotten: false,
            step: self.reference.clone(),
            tenant: self.tenant.to_owned(),
            is_allocated: matches!(site, Site::Placed(..)),
            spec,
            options,
        };
        match site {
            Site::Node(node) => row.assign(tx, &node.id, &node.name)?,
            Site::Placed(mut demand, amounts) => {
                self.cx.ports.charge(tx, self.tenant, &row.subject(), amounts, Charging::Asked)?;
                demand.id = row.spec.id.clone();
                demand.group.clone_from(&row.step.job);
                demand.wake = (PLACE_KIND.to_owned(), row.step.job.clone());
                self.cx.ports.capacity.get()?.demand(tx, &demand)?;
            }
        }
        self.row.processes.push(row.spec.id.clone());
        Ok(tx.put(&PROCESSES, &row.spec.id.key(), &row)?)
    }

    /// How many processes the step has started.
    #[must_use]
    pub fn attempts(&self) -> usize {
        self.row.processes.len()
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
    match row.phase {
        Phase::Placing => row.end(cx, tx, why)?,
        Phase::Assigned | Phase::Running => row.turn_off(tx, Phase::Stopping, why)?,
        Phase::Stopping | Phase::Ended => return Ok(()),
    }
    row.save(tx)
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

/// The processes on a node that have not ended, by id and name.
///
/// # Errors
/// A record cannot be read.
pub fn active_on(view: &View, node: &NodeId) -> Result<Vec<(InstanceId, String)>> {
    let rows = PROCESSES.by_index(view, ACTIVE, node.as_str())?.into_iter();
    Ok(rows.map(|(_, row)| (row.value.spec.id, row.value.spec.name)).collect())
}
