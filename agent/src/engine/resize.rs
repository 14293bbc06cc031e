//! Gives running instances the CPU, memory and cores that a new spec has for them.

use std::{collections::BTreeMap, time::Duration};

use palisade_node_config::{
    facts::Facts,
    released_text::{Remark, Resize},
};
use palisade_proto::agent::{Condition, InstanceSpec, InstanceStatus};

use super::{Engine, Input};
use crate::driver::{Problem, Process, Size};

const CONDITION: &str = "RESIZE_FAILED";
const AGAIN_MS: u64 = 5000;

/// What has been sent to the drivers.
#[derive(Default)]
pub(super) struct Sizes {
    applied: BTreeMap<String, Size>,
    /// The amounts that a spec has changed, until they are in force. A size that is only unknown is not among them.
    changing: BTreeMap<String, [u64; 3]>,
    /// When to try again, and why.
    failed: BTreeMap<String, (Duration, Problem)>,
}

fn amounts(size: &Size) -> [u64; 3] {
    [size.cpu_milli, size.weight_milli, size.memory_bytes]
}

impl Sizes {
    pub(super) fn starts(&mut self, spec: &InstanceSpec) {
        self.applied.insert(spec.id.clone(), Size::of(spec));
        self.changing.remove(&spec.id);
    }

    /// Says in the status of a running instance that its new size is not in force.
    pub(super) fn explain(&self, mut status: InstanceStatus) -> InstanceStatus {
        if status.pid != 0 && self.changing.contains_key(&status.id) {
            let text = match self.failed.get(&status.id) {
                Some((_, problem)) => Remark::Resize(Resize::Failed(&problem.message)),
                None => Remark::Resize(Resize::Awaited),
            };
            let separator = if status.message.is_empty() { "" } else { "; " };
            status.message = format!("{}{separator}{text}", status.message);
        }
        status
    }

    /// Says the same as fields.
    pub(super) fn add_facts(&self, status: &InstanceStatus, facts: &mut Facts) {
        facts.resizing = status.pid != 0 && self.changing.contains_key(&status.id);
        facts.resize_failed = facts.resizing && self.failed.contains_key(&status.id);
    }
}

impl Engine {
    /// Begins to resize the instance if it runs with another size than its spec has, or with an unknown one.
    pub(super) fn resize(&mut self, id: &str, now: Duration) {
        let Some((spec, seen)) = self.instance_spec(id).zip(self.observed.get(id)) else { return };
        let continues = seen.instance.as_ref().is_some_and(|run| {
            matches!(run.process, Process::Running { .. })
                && run.stop_asked.is_none()
                && run.spec_version == spec.spec_version
        });
        let size = Size::of(spec);
        if !continues || seen.track.busy {
            return;
        }
        let applied = self.sizes.applied.get(id);
        if applied == Some(&size) {
            // A new run has the size that the last one could not get.
            if self.sizes.failed.remove(id).is_some() {
                self.report_sizes();
            }
            return;
        }
        let (wanted, last) = (amounts(&size), self.sizes.changing.get(id).copied());
        let is_new = last.or(applied.map(amounts)).is_some_and(|last| last != wanted);
        if let Some((at, _)) = self.sizes.failed.get(id).filter(|(at, _)| *at > now && !is_new) {
            return self.agenda.at(id, *at);
        }
        let work = self.driver(id).and_then(|driver| driver.resize(spec));
        self.sizes.applied.insert(id.to_owned(), size);
        let Some(work) = work else { return };
        if is_new {
            self.sizes.failed.remove(id);
            self.sizes.changing.insert(id.to_owned(), wanted);
        }
        self.observed.entry(id.to_owned()).or_default().track.busy = true;
        let (id, inputs) = (id.to_owned(), self.handle.inputs.clone());
        let task = async move {
            let _ = inputs.send(Input::Resized(id, work.await.err())).await;
        };
        self.parts.rt.spawn("resize an instance", Box::pin(task));
    }

    /// A failure leaves the instance running as it is, and is a condition of the node until a later try succeeds.
    pub(super) async fn resized(&mut self, id: &str, problem: Option<Problem>, now: Duration) {
        self.sizes.failed.remove(id);
        if let Some(problem) = problem {
            tracing::warn!(instance = id, %problem, "cannot resize");
            self.sizes.applied.remove(id);
            let again = now + Duration::from_millis(AGAIN_MS);
            self.sizes.failed.insert(id.to_owned(), (again, problem));
        } else {
            self.sizes.changing.remove(id);
        }
        self.report_sizes();
        self.done(id, None, now).await;
    }

    pub(super) fn forget_unused_sizes(&mut self) {
        self.sizes.applied.retain(|id, _| self.positions.contains_key(id));
        self.sizes.changing.retain(|id, _| self.positions.contains_key(id));
        self.sizes.failed.retain(|id, _| self.positions.contains_key(id));
        self.report_sizes();
    }

    fn report_sizes(&mut self) {
        let condition = self.sizes.failed.first_key_value().map(|(id, (_, problem))| Condition {
            code: CONDITION.to_owned(),
            message: format!("cannot change the CPU or memory of {id}: {}", problem.message),
            next_try_in_ms: AGAIN_MS,
        });
        if self.conditions.get(CONDITION) != condition.as_ref() {
            self.conditions.remove(CONDITION);
            self.conditions.extend(condition.map(|condition| (CONDITION.to_owned(), condition)));
            self.reporter.changed();
        }
    }
}
