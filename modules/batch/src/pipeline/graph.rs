//! The graph of steps that a pipeline becomes.

use palisade_contract::{Result, approvals::Scoped};
use palisade_jobs::{Copies, EDGES_MAX, Edge, PlanError, STEPS_MAX, StepSpec, approval_step};
use serde_json::json;

use super::{Pipeline, PipelineStep};
use crate::task;

/// The most copies of a step that are separate steps of its job.
pub(crate) const SEPARATE_COPIES_MAX: u32 = 4000;
const CLEANUP_STEPS_MAX: usize = 16;
/// The kind that an approval policy knows a pipeline's approvals by.
const APPROVAL_KIND: &str = "jobs.approve";

/// How the copies of a step run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Layout {
    /// As a sweep, unless each has its own volumes or client.
    Sweeps,
    /// Each as a step of the job, as release 0.7.0 has stored them. Only a rerun of such a job has this.
    Separate,
}

impl PipelineStep {
    /// Whether its copies can share runners.
    pub fn can_sweep(&self) -> bool {
        !self.has_own_volumes() && self.attach.is_none()
    }

    /// How many of its copies are separate steps of the job, if they are.
    fn separate_copies(&self, layout: Layout) -> Option<u32> {
        self.count.filter(|_| layout == Layout::Separate || !self.can_sweep())
    }

    /// How many dependencies it adds to the job. Each separate copy has all of them, and the step that joins the copies
    /// has one for each.
    fn dependencies(&self, layout: Layout) -> usize {
        let listed = self.after.len() + self.after_any.len();
        self.separate_copies(layout).map_or(listed, |copies| copies as usize * (listed + 1))
    }
}

impl Pipeline {
    /// Refuses a graph that would exceed a limit, without building it.
    pub(super) fn check_size(&self, layout: Layout) -> Result<(), String> {
        let steps =
            |step: &PipelineStep| step.separate_copies(layout).map_or(1, |n| n as usize + 1);
        let count: usize = self.steps.iter().map(steps).sum();
        if count > STEPS_MAX {
            let error = PlanError::TooMany { what: "steps and copies", count, limit: STEPS_MAX };
            return Err(error.to_string());
        }
        let cleanups = self.steps.iter().filter(|step| step.cleanup).count();
        if cleanups > CLEANUP_STEPS_MAX {
            return Err(format!(
                "has {cleanups} cleanup steps, but the limit is {CLEANUP_STEPS_MAX}"
            ));
        }
        let listed: usize = self.steps.iter().map(|step| step.dependencies(layout)).sum();
        let count = listed + cleanups * (count - cleanups);
        if count > EDGES_MAX {
            let error = PlanError::TooMany { what: "dependencies", count, limit: EDGES_MAX };
            return Err(error.to_string());
        }
        Ok(())
    }

    /// The steps of its job. Cleanup steps come last.
    pub(crate) fn step_specs(&self, layout: Layout) -> Vec<StepSpec> {
        let (mut steps, mut cleanups) = (Vec::new(), Vec::new());
        for (position, step) in self.steps.iter().enumerate() {
            if let Some(least) = step.approvals {
                let subject = format!("pipeline/{}", self.name);
                let scope = Scoped { subject, kind: APPROVAL_KIND.to_owned() };
                let reason = format!("step {} of pipeline {}", step.name, self.name);
                steps.push(step.ordered(approval_step(&step.name, &scope, &reason, least)));
                continue;
            }
            let copy = |id: String, index: u32| {
                let task =
                    step.ordered(StepSpec::new(id, task::KIND)).input(json!([position, index]));
                match step.slot.as_ref().and_then(|name| self.slots.get_key_value(name)) {
                    Some((name, limit)) => {
                        task.slot(format!("slot/{}/{name}", self.tenant), *limit)
                    }
                    None => task,
                }
            };
            let Some(count) = step.separate_copies(layout) else {
                let (own, list) = (
                    copy(step.name.clone(), 0),
                    if step.cleanup { &mut cleanups } else { &mut steps },
                );
                let copies = step
                    .for_each
                    .as_ref()
                    .map(|items| items.copies())
                    .or(step.count.map(Copies::Exactly));
                list.push(copies.into_iter().fold(own, StepSpec::copies));
                continue;
            };
            // Other steps depend on this one, which stands for all copies.
            let mut join = StepSpec::new(&step.name, task::JOIN);
            for index in 0..count {
                steps.push(copy(format!("{}.{index}", step.name), index));
                join = join.after(format!("{}.{index}", step.name), Edge::AfterOk);
            }
            steps.push(join);
        }
        // A cancel ends a queued step at once, so a cleanup step waits for each step and copy directly.
        let after_all = |last: StepSpec| {
            steps.iter().fold(last.cleanup(), |last, one| last.after(one.id(), Edge::AfterAny))
        };
        let cleanups: Vec<StepSpec> = cleanups.into_iter().map(after_all).collect();
        steps.extend(cleanups);
        steps
    }
}
