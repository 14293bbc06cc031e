//! Operations on instances that run as jobs: start, stop, restart, rebuild, updates in place and builds.
//!
//! # Invariants
//! - `OPS-1` An instance is stopped for an update only after its new version has been prepared on its node.
//! - `OPS-2` An instance whose new version fails goes back to the version and the build that it had.
//! - `OPS-3` However a job ends, the reconciler brings the instance to its wanted state. If it is in that state, nothing
//!   is written.

pub(crate) mod methods;
mod power;
mod rebuild;
pub(crate) mod templates;

use palisade_contract::{
    Context, Result,
    instance_options::{InstanceOptions, Mount},
    node::{InstancePhase, InstanceSpec, Node, Wanted},
    node_spec,
};
use palisade_jobs::{Jobs, Outcome, Step, StepRef};
use palisade_state::{Tx, View};
use serde::{Deserialize, Serialize};

use crate::{
    RECONCILE_KIND,
    records::{INSTANCES, InstanceRow, Seen, WORKLOADS, WorkloadRow},
    spec::Spec,
    versions,
};

/// How often a waiting step checks what does not wake it, such as the removal of its instance.
const POLL_MS: u64 = 5000;
/// The label by which an agent learns which builds to keep although the instance does not mount them.
const KEEP_LABEL: &str = "palisade.builds";

/// What jobs keep about an instance.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Ops {
    /// A user wants it stopped.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// Its node's spec keeps it stopped.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub down: bool,
    /// It still runs, but has left service discovery.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub draining: bool,
    /// The step that waits for its agent's reports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiter: Option<StepRef>,
    /// The job that the reconciler submitted for it, until the reconciler has seen its end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<OwnJob>,
    /// The volume that holds its build.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub build: String,
    /// What unfinished jobs have prepared for it. After a swap, what it had before.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prepared: Vec<Prepared>,
    /// The progress of a pull or a build.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub preparing: String,
    /// The version whose image its node has pulled for its replacement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pulled: Option<u64>,
    /// Why its first build failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub build_error: String,
    /// Logical milliseconds at which it was stopped for a restart or an update, until it is healthy again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub down_at_ms: Option<u64>,
    /// The downtime of the swap to its version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub downtime_ms: Option<u64>,
}

/// A job that the reconciler submitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnJob {
    pub id: String,
    /// The version that it is to bring the instance to.
    pub version: u64,
}

/// A version that a job has prepared, or is preparing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Prepared {
    pub job: String,
    /// 0 for the version of a deploy that is not committed yet.
    pub version: u64,
    /// The volume of its build; empty if it has none.
    pub build: String,
}

impl Ops {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// A new instance stays down until it is built.
    pub fn of_new(spec: &Spec) -> Self {
        Self { down: spec.task.build.is_some(), ..Self::default() }
    }

    /// Whether what its agent is sent differs from what is wanted.
    pub fn has_drifted(&self) -> bool {
        self.down != self.stopped || self.draining
    }

    /// Adds its part to what the agent is sent.
    pub fn apply(&self, spec: &Spec, instance: &mut InstanceSpec, options: &mut InstanceOptions) {
        if self.down {
            instance.wanted = Wanted::Offline;
        }
        if !self.build.is_empty() {
            options.mounts.push(build_mount(spec, &self.build, true));
        }
        let kept = self.prepared.iter().map(|one| one.build.as_str()).filter(|id| !id.is_empty());
        let kept: Vec<&str> = kept.collect();
        if !kept.is_empty() {
            instance.labels.insert(KEEP_LABEL.to_owned(), kept.join(","));
        }
    }

    /// The phase, code and message to show in place of the agent's. `is_new`: it has never been started.
    pub fn shown(
        &self,
        phase: InstancePhase,
        is_new: bool,
    ) -> Option<(InstancePhase, &'static str, String)> {
        let is_stopped = self.down && phase == InstancePhase::Stopped;
        Some(match self {
            _ if !self.preparing.is_empty() => {
                let phase =
                    if is_stopped && !self.stopped { InstancePhase::Pending } else { phase };
                (phase, "PREPARING", self.preparing.clone())
            }
            Self { draining: true, .. } => (
                InstancePhase::Stopping,
                "",
                "keeps running until its shutdownDelay ends".to_owned(),
            ),
            Self { stopped: true, .. } if is_stopped => {
                (phase, "INSTANCE_STOPPED", "stopped by `palisade instance stop`".to_owned())
            }
            _ if !self.build_error.is_empty() => {
                (InstancePhase::Failed, "BUILD_FAILED", self.build_error.clone())
            }
            Self { job: Some(_), .. } if is_stopped && is_new => {
                (InstancePhase::Pending, "", "waits for its build".to_owned())
            }
            _ => return None,
        })
    }
}

fn build_mount(spec: &Spec, id: &str, must_exist: bool) -> Mount {
    let mut mount = Mount::default();
    (mount.volume, mount.path) = (id.to_owned(), spec.build_path().to_owned());
    (mount.volume_name, mount.must_exist) = ("build".to_owned(), must_exist);
    mount
}

pub(crate) fn register(jobs: &Jobs) {
    jobs.register(templates::SET_WANTED, on_instance(power::set_wanted));
    jobs.register(templates::SIGNAL, on_instance(power::signal));
    jobs.register(templates::DRAIN, on_instance(power::drain));
    jobs.register(templates::STOP_FOR_UPDATE, on_instance(power::stop_for_update));
    jobs.register(templates::RECONCILE, on_instance(power::reconcile));
    jobs.register(templates::WRITE_CONFIG, on_instance(rebuild::write_config));
    jobs.register(templates::PREPARE, on_instance(rebuild::prepare));
    jobs.register(templates::SWAP, on_instance(rebuild::swap));
    jobs.register(templates::INSTALL, on_instance(rebuild::install));
    jobs.register(templates::FAN_OUT, methods::fan_out);
    crate::methods::deploy::register(jobs);
}

type InstanceStep = fn(&mut Step<'_>, &mut Tx, &mut InstanceRow, &WorkloadRow) -> Result<Outcome>;

/// Gives a step its instance, and stores what the step changed.
fn on_instance(run: InstanceStep) -> impl Fn(&mut Step<'_>, &mut Tx) -> Result<Outcome> {
    move |step: &mut Step<'_>, tx: &mut Tx| {
        let found =
            tx.get(&INSTANCES, &step.spec.target)?.filter(|row| row.is_live() && !row.finished);
        let workload = found.as_ref().map(|row| WORKLOADS.get(tx.view(), &row.workload.key()));
        let (Some(before), Some(workload)) = (found, workload.transpose()?.flatten()) else {
            let why = "the instance was removed, replaced or has finished";
            // A deploy only tries its version on the instances that there are.
            if step.spec.input == 0 {
                step.say(why);
                return Ok(Outcome::Done);
            }
            return Ok(Outcome::Failed(why.to_owned()));
        };
        let mut row = before.clone();
        let outcome = run(step, tx, &mut row, &workload.value)?;
        if step.spec.leased {
            row.lease = Some(step.reference.job.clone());
            row.ops.waiter = (outcome == Outcome::Waiting).then(|| step.reference.clone());
        }
        if outcome == Outcome::Waiting {
            step.poll_within(POLL_MS);
        }
        store(step.cx, tx, &workload.value, &before, &row)?;
        Ok(outcome)
    }
}

fn store(
    cx: &Context,
    tx: &mut Tx,
    workload: &WorkloadRow,
    before: &InstanceRow,
    row: &InstanceRow,
) -> Result<()> {
    if row == before {
        return Ok(());
    }
    tx.put(&INSTANCES, &row.id.key(), row)?;
    let (old, new) = (&before.ops, &row.ops);
    let is_news = (before.generation, before.version, old.down, &old.build, &old.prepared)
        != (row.generation, row.version, new.down, &new.build, &new.prepared);
    if let Some(node) = row.node().filter(|_| is_news) {
        node_spec::invalidate(tx, node)?;
        if before.version != row.version {
            crate::directory::node_changed(cx, tx, node.as_str())?;
            crate::directory::converged(cx, tx, workload, std::iter::once(row))?;
        }
    }
    if is_news || old.draining != new.draining {
        crate::directory::reported(cx, tx, row)?;
        tx.enqueue(RECONCILE_KIND, row.workload.as_str())?;
    }
    Ok(())
}

/// Wakes the step that waits for an instance, if its agent's report may end the wait.
pub(crate) fn reported(cx: &Context, tx: &mut Tx, row: &InstanceRow, before: &Seen) -> Result<()> {
    let run = |seen: &Seen| (seen.phase, seen.generation, seen.restarts);
    let is_passing = matches!(row.seen.phase, InstancePhase::Pending | InstancePhase::Stopping);
    match &row.ops.waiter {
        Some(step) if !is_passing && run(before) != run(&row.seen) => {
            cx.service::<Jobs>()?.wake(tx, step)
        }
        _ => Ok(()),
    }
}

/// The spec that an instance runs.
fn spec_of(view: &View, row: &InstanceRow, workload: &WorkloadRow) -> Result<Spec> {
    let version = versions::get(view, &row.workload, row.version)?;
    Ok(version.map_or_else(|| workload.spec.clone(), |version| version.spec))
}

/// Whether an instance cannot start before it is built.
pub(crate) fn needs_build(view: &View, row: &InstanceRow, workload: &WorkloadRow) -> Result<bool> {
    Ok(row.ops.down
        && row.ops.build.is_empty()
        && spec_of(view, row, workload)?.task.build.is_some())
}

/// Whether a node's agent can run a spec.
pub(crate) fn can_run(node: &Node, spec: &Spec) -> bool {
    let offers = |name: &str| node.facts.drivers.iter().any(|driver| driver == name);
    offers(&spec.wanted_driver()) && (!spec.needs_plan() || offers(palisade_plan::CAPABILITY))
}

/// Whether an instance can switch to a spec and keep its allocation.
pub(crate) fn fits(cx: &Context, view: &View, row: &InstanceRow, spec: &Spec) -> Result<bool> {
    let Some(node) = row.node().filter(|_| !row.finished) else { return Ok(false) };
    let old = versions::get(view, &row.workload, row.version)?;
    Ok(old.is_some_and(|old| old.spec.same_allocation(spec))
        && cx
            .ports
            .nodes
            .get()?
            .find(view, node.as_str())?
            .is_some_and(|node| can_run(&node, spec)))
}

/// Whether a rollout to the workload's latest version is in place. `decided` is what the rollout has stored.
pub(crate) fn is_in_place(
    cx: &Context,
    view: &View,
    workload: &WorkloadRow,
    decided: Option<bool>,
) -> Result<bool> {
    if cx.optional_service::<Jobs>().is_none() {
        return Ok(false);
    }
    if let Some(known) = decided.or(workload.spec.updates_in_place()) {
        return Ok(known);
    }
    let asked = crate::reconcile::demand(workload, palisade_contract::InstanceId::mint(&*cx.rt));
    Ok(cx.ports.capacity.get()?.dry_run(cx, view, &asked, 1)?.0.is_empty())
}
