//! The workflow that installs a machine: its record, and what happens when its job ends.

mod command;
mod methods;
mod steps;

use futures::future::BoxFuture;
use palisade_contract::{
    CommandState, Context, NodeId, ReconcileContext, Reconciler, Result, Run, ShardBy, Sweep,
    node_spec, tenants::rows_of,
};
use palisade_inventory::Provisioning;
use palisade_jobs::{JobState, Jobs};
use palisade_metal::Machine;
use palisade_state::{Index, Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use self::{command::kinds as command_kinds, methods::all as methods, steps::register};
use crate::{images::Image, profiles::Profile};

/// The reconciler that cleans up after a workflow's job. Its keys are the names of machines.
const KIND: &str = "provision";
/// How long the record of a finished workflow is kept.
const KEPT_MS: u64 = 30 * 24 * 60 * 60 * 1000;

/// The latest workflow of each machine, by the machine's name.
pub(crate) const WORKFLOWS: Table<String, Workflow> = Table::new(
    "provision_workflows",
    &[Index {
        name: "listed",
        keys: |row: &Workflow| row.is_listed.then(|| row.site.key()).into_iter().collect(),
    }],
);

/// The state of a workflow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "WorkflowState")]
enum State {
    /// Its job is running.
    Running,
    /// The machine is a ready node.
    Done,
    /// A step failed.
    Failed,
    /// It was cancelled.
    Cancelled,
}

/// A workflow. It keeps its own copy of the profile and the image, so that later changes do not affect it.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Workflow {
    machine: String,
    pub tenant: String,
    /// Its job's id, which is also its id at the site.
    job: String,
    state: State,
    uuid: String,
    pool: String,
    site: NodeId,
    profile: Profile,
    image: Image,
    public_key: String,
    /// Whether the site lets the machine boot the installer.
    is_listed: bool,
    created_wall_ms: u64,
    progress: Progress,
}

/// What the steps have learned so far.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Progress {
    /// The key of the last command to the site.
    command: String,
    boot_id: String,
    secret_sha256: String,
    disk: String,
    token: Option<String>,
    node: Option<NodeId>,
    error: String,
    finished_ms: u64,
}

impl Workflow {
    pub(crate) fn for_site(&self) -> palisade_site::Machine {
        palisade_site::Machine {
            workflow: self.job.clone(),
            uuid: self.uuid.clone(),
            image_sha256: self.image.sha256.clone(),
            ..palisade_site::Machine::default()
        }
    }

    fn save(&self, tx: &mut Tx) -> Result<()> {
        Ok(tx.put(&WORKFLOWS, &self.machine, self)?)
    }

    fn publish(&self, tx: &mut Tx, kind: &str) {
        let data = json!({"job": self.job, "state": self.state, "sha256": self.image.sha256});
        tx.publish(kind, &self.tenant, format!("provision/{}", self.machine), &data);
    }

    fn set_listed(&mut self, tx: &mut Tx, is_listed: bool) -> Result<()> {
        self.is_listed = is_listed;
        node_spec::invalidate(tx, &self.site)?;
        self.save(tx)
    }

    /// `PROV-3`
    fn finish(&mut self, cx: &Context, tx: &mut Tx, state: State) -> Result<()> {
        let (commands, tokens) = (cx.ports.commands.get()?, cx.service::<dyn Provisioning>()?);
        let last = commands.by_key(tx.view(), &self.site, &self.progress.command)?;
        if let Some(command) = last.filter(|command| command.state == CommandState::Pending) {
            commands.cancel(tx, &command.id, "its workflow has ended")?;
        }
        if let Some(token) = &self.progress.token {
            self.progress.node = tokens.redeemed(tx, token)?;
            if self.progress.node.is_none() {
                tokens.revoke(tx, token)?;
            }
        }
        if let Some(machine) = Machine::claimed(tx, &self.machine, &self.job)? {
            machine.release(tx, self.progress.node.clone())?;
        }
        (self.state, self.progress.finished_ms) = (state, tx.view().clock().now_ms);
        self.publish(tx, "provision.finished");
        self.set_listed(tx, false)
    }

    fn is_expired(&self, view: &View) -> bool {
        self.state != State::Running && view.clock().now_ms > self.progress.finished_ms + KEPT_MS
    }
}

/// Cancels and removes the workflows of a deleted tenant.
pub(crate) fn abort_all(cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
    let (machines, left) = rows_of(tx.view(), &WORKFLOWS, |row| row.tenant == tenant)?;
    for machine in machines {
        let Some(mut row) = tx.get(&WORKFLOWS, &machine)? else { continue };
        if row.state == State::Running {
            cx.service::<Jobs>()?.cancel(tx, &row.job, "the deletion of its tenant")?;
            row.finish(cx, tx, State::Cancelled)?;
        }
        tx.delete(&WORKFLOWS, &machine)?;
    }
    Ok(left)
}

/// Finishes a workflow whose job has ended, and removes old records.
pub(crate) struct Finisher;

fn finish_if_ended(cx: &Context, tx: &mut Tx, machine: &str) -> Result<()> {
    let Some(mut row) = tx.get(&WORKFLOWS, &machine.to_owned())? else { return Ok(()) };
    if row.is_expired(tx.view()) {
        return Ok(tx.delete(&WORKFLOWS, &row.machine)?);
    }
    let job = cx.service::<Jobs>()?.get(tx.view(), &row.job)?;
    if row.state != State::Running || job.as_ref().is_some_and(|job| !job.is_finished()) {
        return Ok(());
    }
    let state = match job.as_ref().and_then(|job| job.state.known()) {
        Some(JobState::Done) => State::Done,
        Some(JobState::Cancelled) => State::Cancelled,
        _ => State::Failed,
    };
    row.progress.error = job.map_or_else(|| "its job no longer exists".to_owned(), |job| job.error);
    row.finish(cx, tx, state)
}

impl Reconciler for Finisher {
    fn name(&self) -> &'static str {
        KIND
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::Key
    }

    fn keys(&self, view: &View) -> Result<Vec<String>> {
        let mut all = WORKFLOWS.all(view)?;
        all.retain(|(_, row)| row.value.state == State::Running || row.value.is_expired(view));
        Ok(all.into_iter().map(|(machine, _)| machine).collect())
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            cx.finish(|tx| finish_if_ended(&cx.context, tx, key)).await?;
            Ok(Run::Done)
        })
    }
}
