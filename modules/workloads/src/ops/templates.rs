//! The shapes of the operations on one instance.
//!
//! | template | steps |
//! |---|---|
//! | `rebuild` | prepare, \[signal, drain,\] stop-for-update, swap, and in any case reconcile |
//! | `update` | write-config, then as `rebuild` |
//! | `stop` | set-wanted, \[signal, drain,\] reconcile |
//! | `restart` | set-wanted, \[signal, drain,\] stop-for-update, reconcile |
//! | `start` | set-wanted, then reconcile, or as `rebuild` if the instance is down and stale |
//! | `spawn` | create, write-config, reconcile |

use std::collections::BTreeSet;

use palisade_capacity::service::build_slots;
use palisade_contract::Result;
use palisade_jobs::{Edge, JobRequest, StepSpec};
use palisade_state::View;
use serde_json::Value;

use crate::{
    records::{InstanceRow, RECONCILE_KIND, WorkloadRow},
    versions,
};

pub(crate) const SET_WANTED: &str = "instance.setWanted";
pub(crate) const SIGNAL: &str = "instance.signal";
pub(crate) const DRAIN: &str = "instance.drain";
pub(crate) const STOP_FOR_UPDATE: &str = "instance.stopForUpdate";
pub(crate) const RECONCILE: &str = "instance.reconcile";
pub(crate) const WRITE_CONFIG: &str = "instance.writeConfig";
pub(crate) const PREPARE: &str = "instance.prepare";
pub(crate) const SWAP: &str = "instance.swap";
pub(crate) const INSTALL: &str = "instance.install";
pub(crate) const FAN_OUT: &str = "instance.fanOut";
/// The input of a [`STOP_FOR_UPDATE`] that the agent may undo.
pub(crate) const RESUMABLE: &str = "resumable";

/// The steps for one instance, each after the one before.
pub(crate) struct Chain<'a> {
    row: &'a InstanceRow,
    /// Whether the instance leaves service discovery some time before it stops.
    is_graceful: bool,
    build_slots: u32,
    last: Option<String>,
    pub steps: Vec<StepSpec>,
}

impl<'a> Chain<'a> {
    /// A chain that starts once the step `after` has succeeded.
    pub(crate) fn new(
        view: &View,
        row: &'a InstanceRow,
        workload: &WorkloadRow,
        after: Option<String>,
    ) -> Result<Self> {
        let is_graceful = versions::stop_delay_ms(view, workload, row.version)? > 0
            && !row.is_off
            && workload.is_up();
        let build_slots = match row.node() {
            Some(node) => build_slots(view, node)?,
            None => 1,
        };
        Ok(Self { row, is_graceful, build_slots, last: after, steps: Vec::new() })
    }

    fn push(mut self, mut step: StepSpec, edge: Edge) -> Self {
        if let Some(before) = self.last.replace(step.id().to_owned()) {
            step = step.after(before, edge);
        }
        self.steps.push(step);
        self
    }

    fn step(&self, name: &str, kind: &str) -> StepSpec {
        StepSpec::new(format!("{}.{name}", self.row.name), kind).on(self.row.id.as_str())
    }

    fn leased(self, name: &str, kind: &str, input: impl Into<Value>) -> Self {
        let step = self.step(name, kind).leased().input(input.into());
        self.push(step, Edge::AfterOk)
    }

    /// It takes no lease, but one of the node's build slots.
    pub(crate) fn prepare(self, name: &str, version: u64) -> Self {
        let slot =
            format!("build/{}", self.row.node().map(|node| node.as_str()).unwrap_or_default());
        let step = self.step(name, PREPARE).slot(slot, self.build_slots).input(version.into());
        self.push(step, Edge::AfterOk)
    }

    fn quiesce(self) -> Self {
        if self.is_graceful {
            self.leased("signal", SIGNAL, ()).leased("drain", DRAIN, ())
        } else {
            self
        }
    }

    pub(crate) fn want(self, wanted: &str) -> Self {
        self.leased("set-wanted", SET_WANTED, wanted)
    }

    pub(crate) fn reconcile(self) -> Self {
        self.leased("reconcile", RECONCILE, ())
    }

    /// As [`Chain::reconcile`], but it succeeds only if the instance is then healthy, even if it was already started.
    pub(crate) fn start(self) -> Self {
        self.leased("reconcile", RECONCILE, "healthy")
    }

    pub(crate) fn stop(self) -> Self {
        self.want("offline").quiesce().reconcile()
    }

    /// Stops the process until the job ends or reconciles it.
    pub(crate) fn pause(self) -> Self {
        self.quiesce().leased("stop-for-update", STOP_FOR_UPDATE, ())
    }

    /// As [`Chain::pause`], or until its agent has lost the control plane.
    pub(crate) fn pause_resumably(self) -> Self {
        self.quiesce().leased("stop-for-update", STOP_FOR_UPDATE, RESUMABLE)
    }

    pub(crate) fn restart(self) -> Self {
        self.want("up").pause_resumably().reconcile()
    }

    pub(crate) fn rebuild(self, version: u64) -> Self {
        let swapped = self.prepare("prepare", version).pause_resumably().leased("swap", SWAP, ());
        let last = swapped.step("reconcile", RECONCILE).leased();
        swapped.push(last, Edge::AfterAny)
    }

    pub(crate) fn update(self, version: u64) -> Self {
        let first = self.step("write-config", WRITE_CONFIG).input(version.into());
        self.push(first, Edge::AfterOk).rebuild(version)
    }

    pub(crate) fn spawn(self) -> Self {
        let version = self.row.version;
        self.prepare("create", version).leased("write-config", INSTALL, ()).reconcile()
    }

    /// The job of this chain alone.
    pub(crate) fn job(self, template: &'static str) -> Result<JobRequest> {
        job(template, &self.row.name, self.steps, std::slice::from_ref(self.row))
    }
}

/// A job on instances of one tenant. Its end wakes their reconcilers, which release their leases.
pub(crate) fn job(
    template: &'static str,
    subject: &str,
    steps: Vec<StepSpec>,
    rows: &[InstanceRow],
) -> Result<JobRequest> {
    let mut request = JobRequest::new(template, subject, steps)?;
    request.tenant = rows.first().map(|row| row.tenant.clone()).unwrap_or_default();
    let workloads: BTreeSet<String> = rows.iter().map(|row| row.workload.key()).collect();
    request.wake = workloads.into_iter().map(|id| (RECONCILE_KIND.to_owned(), id)).collect();
    Ok(request)
}
