//! The checks of a pipeline that depend on the cluster.

use palisade_contract::{Context, Problems, Result};
use palisade_state::{Tx, View};
use palisade_workloads::{
    exemptions,
    task::{OneOff, with_default_limits},
};

use super::{Pipeline, PipelineStep};
use crate::schedule::SCHEDULES;

impl Pipeline {
    /// `EXEMPT-1`: gives each task the exemptions that it keeps from the task of its name in `before`. It also gives
    /// shared volumes their full names, because every pipeline that a caller sends passes here, and no stored one does.
    ///
    /// # Errors
    /// The full name of a volume is too long, or a record cannot be read.
    pub fn admit_exemptions(&mut self, view: &View, before: Option<&Self>) -> Result<()> {
        self.name_shared_volumes(view)?;
        let stored = before.map(Self::tasks).unwrap_or_default();
        for step in &mut self.steps {
            let Some(mut spec) = step.spec(&self.tenant) else { continue };
            exemptions::admit(view, &mut spec, stored.iter().find(|old| old.name == step.name))?;
            step.exemptions = spec.exemptions;
        }
        Ok(())
    }

    /// Whether both run the same programs in the same way.
    pub(crate) fn has_tasks_of(&self, other: &Self) -> bool {
        let task = |step: &PipelineStep| step.task.clone().map(|task| self.with_full_names(task));
        self.steps.iter().map(task).eq(other.steps.iter().map(task))
    }

    /// Checks what depends on the cluster: resources, secrets and the tenant's isolation.
    pub(crate) fn admit(&self, cx: &Context, tx: &mut Tx) -> Result<()> {
        cx.ports.tenant_open(tx, &self.tenant)?;
        let schedule =
            tx.get(&SCHEDULES, &self.key())?.filter(|row| row.pipeline.app() == self.app());
        let steps = schedule.iter().flat_map(|row| &row.pipeline.steps);
        let stored = Vec::from_iter(steps.filter_map(|step| step.spec(&self.tenant)));

        let mut problems = Problems::default();
        for (position, step) in self.steps.iter().enumerate() {
            let Some(spec) = step.spec(&self.tenant) else { continue };
            let spec = with_default_limits(tx.view(), spec)?;
            match OneOff::new(&spec).admit_continuing(cx, tx, &Vec::from_iter(&stored)) {
                Err(error) if !error.problems.is_empty() => {
                    for one in error.problems {
                        problems.add(format!("/steps/{position}{}", one.pointer), one.message);
                    }
                }
                other => other?,
            }
        }
        problems.into_result()?;
        self.admit_shared_volumes(cx, tx, schedule.as_ref().map(|row| &row.pipeline))
    }

    /// Refuses a pipeline with a task that alone exceeds a quota of its tenant.
    pub(crate) fn check_quota(&self, view: &View) -> Result<()> {
        for spec in self.tasks() {
            OneOff::new(&with_default_limits(view, spec)?).check_quota(view)?;
        }
        Ok(())
    }
}
