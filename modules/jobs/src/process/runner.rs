//! Runners: the processes of a [sweep](crate::sweep). Each holds an allocation, and runs the tasks that it is granted.
//!
//! A runner gets its first task once it has a node. Where the agent cannot run several tasks in one instance, as with
//! containers, that task is its only one, and is part of its spec.

use palisade_capacity::service::Pools;
use palisade_contract::{
    Context, InstanceId, Result,
    node::{InstanceSpec, Node},
    node_spec,
};
use palisade_inventory::NodeQuestions;
use palisade_node_config::{Capability, wire};
use palisade_runner::{End, GRANT_LABEL, Grant, Task};
use palisade_state::{Tx, View};
use serde::{Deserialize, Serialize};

use super::{DUE, PROCESSES, Phase, Process, RUNNERS};
use crate::{StepRef, records::is_default};

/// What a runner has besides the rest of its process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Runner {
    /// Wall-clock milliseconds of its request, or of its latest progress.
    pub since_ms: u64,
    /// Logical milliseconds since which its first task can have been under way.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress_ms: Option<u64>,
    /// How many tasks it has been granted.
    pub next_serial: u32,
    pub grant: Grant,
    /// The ends that its agent has reported, until the sweep stores them.
    #[serde(skip_serializing_if = "is_default")]
    pub ends: Vec<End>,
    /// Where the output of its first task begins in its log.
    pub log_position: u64,
    /// Its process is its only task.
    #[serde(skip_serializing_if = "is_default")]
    pub is_single: bool,
    /// It is not single, and the sweep has yet to see it run.
    #[serde(skip_serializing_if = "is_default")]
    pub is_starting: bool,
    /// It has ended without its agent's report, so any of its tasks may have run.
    #[serde(skip_serializing_if = "is_default")]
    pub is_lost: bool,
}

impl Runner {
    /// Whether it has yet to get its first task.
    pub fn is_new(&self) -> bool {
        self.next_serial == 0
    }

    /// Adds its grant to the spec that its node gets.
    pub(super) fn add_grant(&self, spec: &mut InstanceSpec) {
        if !self.is_single {
            spec.labels.insert(GRANT_LABEL.to_owned(), serde_json::json!(self.grant).to_string());
        }
    }
}

/// The runners of a sweep that [`RUNNERS`] keeps together.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Group {
    /// They have had no task.
    New,
    /// They have had one.
    Working,
    /// They are stopping, or have ended.
    Stopped,
}

impl Group {
    pub fn key(self, step: &StepRef) -> String {
        format!("{step}/{}", self as u8)
    }

    /// Its runners in a view, oldest first.
    pub fn read(self, view: &View, step: &StepRef) -> Result<Vec<Process>> {
        let rows = PROCESSES.by_index(view, RUNNERS, &self.key(step))?;
        Ok(rows.into_iter().map(|(_, row)| row.value).collect())
    }

    /// Its runners with the transaction's changes, oldest first.
    pub fn read_in(self, tx: &mut Tx, step: &StepRef) -> Result<Vec<Process>> {
        let rows = tx.by_index(&PROCESSES, RUNNERS, &self.key(step))?;
        Ok(rows.into_iter().map(|(_, row)| row).collect())
    }
}

/// The runners that a sweep must attend to, each with the logical milliseconds from which it must, earliest first.
pub(crate) fn due<'a>(
    view: &'a View,
    step: &'a StepRef,
) -> impl Iterator<Item = Result<(u64, InstanceId)>> + 'a {
    let rows = PROCESSES.in_order_of(view, DUE, &step.to_string());
    rows.map_while(move |found| match found {
        Ok((_, row)) if row.value.step != *step => None,
        Ok((_, row)) => Some(Ok((row.value.due_ms().unwrap_or(0), row.value.spec.id))),
        Err(corrupt) => Some(Err(corrupt.into())),
    })
}

impl Process {
    pub(crate) fn id(&self) -> &InstanceId {
        &self.spec.id
    }

    pub(super) fn runner_keys(&self) -> Vec<String> {
        let group = self.runner.as_ref().map(|runner| match self.is_wanted() {
            true if runner.is_new() => Group::New,
            true => Group::Working,
            false => Group::Stopped,
        });
        Vec::from_iter(group.map(|group| group.key(&self.step)))
    }

    pub(super) fn due_keys(&self) -> Vec<String> {
        Vec::from_iter(self.due_ms().map(|at_ms| format!("{}/{at_ms:020}", self.step)))
    }

    fn due_ms(&self) -> Option<u64> {
        let runner = self.runner.as_ref()?;
        let has_news = self.phase == Phase::Ended
            || !runner.ends.is_empty()
            || (runner.is_new() && self.phase == Phase::Assigned)
            || (runner.is_starting && self.phase == Phase::Running);
        if has_news { Some(0) } else { self.times_out_at_ms() }
    }

    /// When the control plane stops a runner for its task's time limit. A runner that runs enforces that itself.
    pub(crate) fn times_out_at_ms(&self) -> Option<u64> {
        let runner =
            self.runner.as_ref().filter(|runner| runner.is_single || runner.is_starting)?;
        let at_ms = self.assigned_ms?.saturating_add(runner.grant.timeout_ms?);
        self.is_wanted().then_some(at_ms)
    }

    /// Whether this node would run several tasks in it. References are expanded once, and can name one task.
    pub(crate) fn can_take_grants(&self, node: &Node) -> bool {
        node.supports(Capability::Runners)
            && wire::driver(self.driver()) == "process"
            && self.options.companions.is_empty()
            && !self.options.expand
    }

    /// Makes its process this task.
    pub(crate) fn become_task(&mut self, task: &Task) {
        self.spec.name = format!("{}.{}", self.spec.name, task.index);
        for (name, value) in task.variables() {
            let value =
                if self.options.expand { palisade_values::template::escape(&value) } else { value };
            self.spec.env.insert(name.to_owned(), value);
        }
    }

    /// The name of the task that it runs now.
    pub(super) fn task_name(&self) -> String {
        let runner = self.runner.as_ref().filter(|runner| !runner.is_single);
        match runner.and_then(|runner| runner.grant.tasks.0.first()) {
            Some(task) => format!("{}.{}", self.spec.name, task.index),
            None => self.spec.name.clone(),
        }
    }

    /// Stores a change that its own sweep has made, and has it sent to its node.
    pub(crate) fn publish(&self, tx: &mut Tx) -> Result<()> {
        if let Some(node) = &self.node {
            node_spec::invalidate(tx, node)?;
        }
        Ok(tx.put(&PROCESSES, &self.spec.id.key(), self)?)
    }

    /// Removes a runner that has had no task. No agent has heard of it.
    pub(crate) fn withdraw(mut self, cx: &Context, tx: &mut Tx) -> Result<()> {
        self.switch_off(cx, tx, "it is not needed", true)?;
        Ok(tx.delete(&PROCESSES, &self.spec.id.key())?)
    }

    /// Whether a runner should take no more tasks, because its node closes or other work comes first.
    pub(crate) fn must_give_back(&self, cx: &Context, view: &View, node: &Node) -> Result<bool> {
        Ok(!node.can_take_work()
            || self.holds_quota_of_others(view)?
            || cx.service::<dyn Pools>()?.is_wanted_by_others(view, &self.spec.id)?)
    }
}

/// Stops the runners of a step that has ended, which only an error leaves behind.
pub(crate) fn stop_all(cx: &Context, tx: &mut Tx, step: &StepRef) -> Result<()> {
    for group in [Group::New, Group::Working] {
        for runner in group.read_in(tx, step)? {
            super::stop(cx, tx, runner.id(), "its step has ended")?;
        }
    }
    Ok(())
}
