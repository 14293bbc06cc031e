//! The plans of jobs that wait for approval (`QUO-7`), and the identity of their creators.

use std::{collections::BTreeSet, sync::PoisonError};

use palisade_approvals::gates::GatePlans;
use palisade_contract::{
    Code, Context, Error, Principal, Result, approvals::Scoped, effects::Effect,
};
use palisade_scheduler::dag;
use palisade_state::Tx;
use serde_json::Value;

use crate::{
    Jobs, Step,
    records::{JOBS, JobRow},
    runner::WAKE_KIND,
};

/// A job at an [approval step](crate::approval_step).
#[derive(Debug)]
pub struct HeldJob {
    /// Its id.
    pub id: String,
    /// Its tenant; empty for the cluster.
    pub tenant: String,
    /// See [`JobRequest::template`](crate::JobRequest::template).
    pub template: String,
    /// See [`JobRequest::data`](crate::JobRequest::data).
    pub data: Value,
    /// Its steps.
    pub steps: Vec<dag::Step>,
}

/// Computes what a job would do if it were approved now. It writes nothing.
pub type Planner = fn(&Context, &mut Tx, &HeldJob) -> Result<Vec<Effect>>;

impl Jobs {
    /// Sets the planner for approvals whose subject is `<resource_type>/…`. Without one, a job's plan is its data.
    pub fn register_planner(&self, resource_type: &'static str, planner: Planner) {
        self.planners
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(resource_type, planner);
    }
}

impl GatePlans for Jobs {
    fn plan(
        &self,
        cx: &Context,
        tx: &mut Tx,
        scope: &Scoped,
        (kind, key): &(String, String),
    ) -> Result<Vec<Effect>> {
        let Some((id, _)) = key.split_once('/').filter(|_| kind == WAKE_KIND) else {
            return Ok(Vec::new());
        };
        let JobRow { id, tenant, template, .. } = with_same_creator(cx, tx, id)?;
        let (data, steps) = Self::plan(self, tx.view(), &id)?;
        let resource_type = scope.subject.split('/').next().unwrap_or_default();
        let planner = self
            .planners
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .get(resource_type)
            .copied();
        match planner {
            Some(planner) => planner(cx, tx, &HeldJob { id, tenant, template, data, steps }),
            None => Ok(vec![
                Effect::new("run", scope.subject.clone())
                    .setting(&data)
                    .noting(images_note(&data, "")),
            ]),
        }
    }
}

/// Names the images of a spec or a pipeline for approvers, and says which of them the approval does not fix. `digest` is
/// the one that was chosen for `task.image`, or empty.
#[must_use]
pub fn images_note(spec: &Value, digest: &str) -> String {
    let (mut notes, mut left) = (BTreeSet::new(), vec![("", spec)]);
    let chosen = spec.pointer("/task/image").filter(|_| !digest.is_empty());
    while let Some((field, value)) = left.pop() {
        match (field, value) {
            // The user chooses their keys.
            ("env" | "labels", _) => {}
            ("image", Value::String(image)) => {
                let is_fixed =
                    image.contains('@') || chosen.is_some_and(|one| std::ptr::eq(one, value));
                let warning = if is_fixed { "" } else { " (not fixed: its tag can move)" };
                notes.insert(format!("image {image}{warning}"));
            }
            (_, Value::Object(all)) => {
                left.extend(all.iter().map(|(key, one)| (key.as_str(), one)))
            }
            (_, Value::Array(all)) => left.extend(all.iter().map(|one| ("", one))),
            _ => {}
        }
    }
    Vec::from_iter(notes).join(", ")
}

/// A job, unless another principal has taken its creator's name.
fn with_same_creator(cx: &Context, tx: &mut Tx, id: &str) -> Result<JobRow> {
    let job = JOBS.get(tx.view(), &id.to_owned())?.ok_or_else(|| Error::not_found("job", id))?;
    let name = &job.value.created_by;
    if cx.ports.access.get()?.is_newer_than(tx, name, job.stamp.created_rev)? {
        let detail = format!("{name} was removed and created again after it submitted job {id}");
        return Err(Error::new(Code::Unauthenticated, detail));
    }
    Ok(job.value)
}

impl Step<'_> {
    /// The principal that submitted the job, with the permissions that it has now.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if it was disabled or removed, also if another has its name now.
    pub fn creator(&self, tx: &mut Tx) -> Result<Principal> {
        with_same_creator(self.cx, tx, &self.reference.job)?;
        self.cx.ports.access.get()?.standing(tx, self.created_by)
    }
}
