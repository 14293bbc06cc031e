//! The pipeline file, and the job that it becomes.

mod admit;
mod copies;
mod graph;
mod step;

use std::collections::BTreeMap;

pub(crate) use graph::{Layout, SEPARATE_COPIES_MAX};
use palisade_contract::{
    Check, Error, Problems, Result,
    id::{NAME_RULE, is_name},
    input::{nearest, pointer_segment},
};
use palisade_jobs::{Dag, JobRequest, PlanError, StepSpec};
use palisade_scheduler::placement::rules::PRIORITY_MAX;
use palisade_state::json::from_value;
use palisade_workloads::spec::Span;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
pub(crate) use step::PipelineStep;

use crate::schedule::ScheduleSpec;

const BYTES_MAX: usize = 256 * 1024;
/// A template repeats the pipeline, and adds its declarations.
const TEMPLATE_BYTES_MAX: usize = BYTES_MAX + 64 * 1024;
const REASON_BYTES_MAX: usize = 500;

/// A pipeline: batch tasks and the order in which they run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "PipelineSpec")]
pub struct Pipeline {
    /// Its name: 1 to 63 lower-case letters, digits and hyphens.
    pub name: String,
    /// The tenant that owns it and is charged for its tasks. If absent, it is cluster-scoped.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub tenant: String,
    /// Why it is run, which the job shows: one line of at most 500 bytes. Not for schedules.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) reason: String,
    /// Its tasks start before those of its tenant that have a lower priority. It has no effect on other tenants, or
    /// on workloads. Default: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = -PRIORITY_MAX, max = PRIORITY_MAX))]
    pub(crate) priority: Option<i64>,
    /// The time limit of a whole run, from when its first step starts. The job then fails, and its steps are
    /// cancelled. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) deadline: Option<Span>,
    /// How many tasks may hold each named slot at once. All jobs of a tenant share a slot of the same name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) slots: BTreeMap<String, u32>,
    /// When it runs. Only for schedules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<ScheduleSpec>,
    /// Its steps. Steps without dependencies start at once.
    pub(crate) steps: Vec<PipelineStep>,
    /// For a schedule with variables: `variables`, each with a default, and the fields of the pipeline that refer to
    /// them as `${var.NAME}`. Send an empty `steps` to get them from here. `palisade job submit` sets it. Omit it in
    /// pipeline files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) template: Option<Map<String, Value>>,
}

fn bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |bytes| bytes.len())
}

pub(crate) fn check_reason(reason: &str, at: &str, problems: &mut Problems) {
    if reason.len() > REASON_BYTES_MAX || reason.contains(char::is_control) {
        let rule = format!("must be one line of at most {REASON_BYTES_MAX} bytes");
        problems.add(format!("{at}/reason"), rule);
    }
}

impl Check for Pipeline {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_reason(&self.reason, at, problems);
        if self.schedule.is_some() && !self.reason.is_empty() {
            let rule = "is for a single run: remove it, or run the schedule once with --now";
            problems.add(format!("{at}/reason"), rule);
        }
        if !is_name(&self.name) {
            problems.add(format!("{at}/name"), format!("must be {NAME_RULE}"));
        }
        if !self.tenant.is_empty() && !is_name(&self.tenant) {
            problems.add(format!("{at}/tenant"), format!("must be {NAME_RULE}"));
        }
        self.check_deadline(&format!("{at}/deadline"), problems);
        if let Some(template) = &self.template {
            self.check_template(template, at, problems);
            // They are checked once they have been taken from the template.
            if self.steps.is_empty() {
                return;
            }
        }
        if let Err(message) = self.check_size(Layout::Sweeps) {
            return problems.add(format!("{at}/steps"), message);
        }
        let size = bytes(self) - self.template.as_ref().map_or(0, bytes);
        if size > BYTES_MAX {
            return problems.add(
                at,
                format!("the pipeline is {size} bytes long, but the limit is {BYTES_MAX}"),
            );
        }
        for (name, _) in self.slots.iter().filter(|(name, limit)| !is_name(name) || **limit == 0) {
            let rule = format!("must be at least 1, under a name of {NAME_RULE}");
            problems.add(format!("{at}/slots/{}", pointer_segment(name)), rule);
        }
        for (position, step) in self.steps.iter().enumerate() {
            step.check(self, &format!("{at}/steps/{position}"), problems);
        }
        if let Some(schedule) = &self.schedule {
            schedule.check(&format!("{at}/schedule"), problems);
        }
        self.check_cleanup(&format!("{at}/steps"), problems);
        self.check_order(&format!("{at}/steps"), problems);
    }
}

impl Pipeline {
    /// The key of the schedule that has its name.
    pub(crate) fn key(&self) -> String {
        format!("{}/{}", self.tenant, self.name)
    }

    fn check_deadline(&self, at: &str, problems: &mut Problems) {
        match self.deadline.as_ref().map(Span::parse) {
            Some(Err(message)) => problems.add(at, message),
            Some(Ok(0)) => problems.add(at, "must be greater than 0; omit it for no limit"),
            _ => {}
        }
    }

    fn check_template(&self, template: &Map<String, Value>, at: &str, problems: &mut Problems) {
        if self.schedule.is_none() {
            problems.add(format!("{at}/schedule"), "is required with `template`");
        }
        let size = bytes(template);
        if size > TEMPLATE_BYTES_MAX {
            let rule =
                format!("`template` is {size} bytes long, but the limit is {TEMPLATE_BYTES_MAX}");
            problems.add(at, rule);
        }
    }

    fn check_cleanup(&self, at: &str, problems: &mut Problems) {
        for last in self.steps.iter().filter(|step| step.cleanup) {
            for (position, step) in self.steps.iter().enumerate().filter(|(_, one)| !one.cleanup) {
                for (field, names) in [("after", &step.after), ("afterAny", &step.after_any)] {
                    if names.contains(&last.name) {
                        let message = format!(
                            "{:?} is a cleanup step and runs last; only other cleanup steps can wait for it",
                            last.name
                        );
                        problems.add(format!("{at}/{position}/{field}"), message);
                    }
                }
            }
        }
    }

    fn check_order(&self, at: &str, problems: &mut Problems) {
        let steps = self.steps.iter().map(|step| step.ordered(StepSpec::new(&step.name, "")));
        let Err(error) = Dag::new(steps.collect()) else { return };
        match &error {
            PlanError::Duplicate { position, .. } => {
                problems.add(format!("{at}/{position}/name"), error.to_string());
            }
            PlanError::Unknown { position, missing, .. } => {
                let near = nearest(missing, self.steps.iter().map(|step| step.name.as_str()));
                let hint = near.map(|near| format!("; did you mean {near:?}?")).unwrap_or_default();
                let is_plain = self.steps[*position].after.contains(missing);
                let field = if is_plain { "after" } else { "afterAny" };
                problems.add(format!("{at}/{position}/{field}"), format!("{error}{hint}"));
            }
            _ => problems.add(at, error.to_string()),
        }
    }

    /// The pipeline that a job ran, from the `data` that [`Self::job_of`] gave it.
    pub(crate) fn of_job(tenant: &str, data: &Value, slots: BTreeMap<String, u32>) -> Result<Self> {
        Ok(Self {
            name: data["name"].as_str().unwrap_or_default().to_owned(),
            tenant: tenant.to_owned(),
            reason: String::new(),
            priority: data["priority"].as_i64(),
            deadline: from_value(&data["deadline"]).map_err(Error::internal)?,
            slots,
            schedule: None,
            steps: from_value(&data["steps"]).map_err(Error::internal)?,
            template: None,
        })
    }

    /// The job that runs it. Jobs with the same `lease` run one after another.
    pub(crate) fn job(&self, layout: Layout, lease: Option<&str>) -> Result<JobRequest> {
        self.job_of(self.step_specs(layout), lease)
    }

    /// A job of these steps.
    pub(crate) fn job_of(
        &self,
        mut steps: Vec<StepSpec>,
        lease: Option<&str>,
    ) -> Result<JobRequest> {
        if let Some(lease) = lease {
            steps = steps.into_iter().map(|step| step.on(lease).leased()).collect();
        }
        let template = if self.schedule.is_some() { "schedule" } else { "pipeline" };
        let mut request = JobRequest::new(template, &self.name, steps)?;
        request.tenant.clone_from(&self.tenant);
        request.data = json!({ "name": self.name, "steps": self.steps });
        if self.steps.iter().any(|step| step.count.is_some() || step.for_each.is_some()) {
            request.data[crate::sweep::PER_CPU] = true.into();
        }
        if let Some(priority) = self.priority {
            request.data["priority"] = priority.into();
        }
        if let Some(deadline) = &self.deadline {
            request.data["deadline"] = json!(deadline);
            request.deadline_ms = deadline.parse().ok();
        }
        request.wake.extend(crate::workspace::waker(self));
        Ok(request)
    }
}
