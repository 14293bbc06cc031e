//! The responses that the commands for apps decide by. A field named `json` has the whole response, for printing and
//! passing on.

use std::{collections::BTreeSet, ops::Deref};

use palisade_apps::api::{self, AppState, Changed, DeployRecord, MemberChange};
pub(super) use palisade_apps::api::{AppDefaults as Defaults, Change, MemberRecord as Member};
use palisade_client::{Client, Record, Request, typed};
use palisade_contract::scope;
use palisade_jobs::api::{GET_JOB, JobRecord, LIST_STEPS, ListSteps, OneJob};
pub(super) use palisade_jobs::api::{JobState, StepRecord as Step};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{commit::Commit, items, remembered::Flags};
pub(super) use crate::commands::responses::{Instance, parse, parse_all};
use crate::{
    commands::{
        job::selector,
        responses::{Volume, decode, document::Source, lenient},
    },
    output::{self, Outcome},
    session::Whose,
};

/// Free text, as [`output::cell`] prints it.
pub(super) fn printable(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { output::on_one_line(text.to_owned()) }
}

/// What identifies a record of any kind.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Identity {
    pub id: String,
    pub name: String,
    pub tenant: Option<String>,
}

/// An app, which may not exist. Its lists are moved out of its record, where they are optional.
#[derive(Default)]
pub(in crate::commands) struct AppRecord {
    pub json: Value,
    pub record: api::AppRecord,
    /// For an app that does not exist, the tenant in which it was looked for, if one was named.
    pub tenant: Option<String>,
    /// This and the next two describe a checkout, in the types in which this client finds its own.
    pub source: Option<Source>,
    pub(super) flags: Option<Flags>,
    pub(super) commit: Option<Commit>,
    /// The newest is first. An app in a list has no history, volumes, members or instances.
    pub history: Vec<DeployRecord>,
    pub volumes: Vec<Volume>,
    pub members: Vec<Member>,
    pub instances: Vec<Instance>,
}

impl Deref for AppRecord {
    type Target = api::AppRecord;

    fn deref(&self) -> &api::AppRecord {
        &self.record
    }
}

impl AppRecord {
    /// Null stands for an app that does not exist.
    pub fn new(json: Value) -> Outcome<Self> {
        if json.is_null() {
            return Ok(Self::default());
        }
        let Record { value: mut record, body: json } = typed::read(api::GET_APP, json)?;
        let instances =
            record.instances.take().into_iter().flatten().zip(items(&json, "instances"));
        Ok(Self {
            tenant: Some(record.tenant.clone()),
            source: decode(&json!(record.source))?,
            flags: decode(&json!(record.flags))?,
            commit: decode(&json!(record.commit))?,
            history: record.history.take().unwrap_or_default(),
            volumes: record.volumes.take().unwrap_or_default(),
            members: record.members.take().unwrap_or_default(),
            instances: instances
                .map(|(value, body)| Record { value, body: body.clone() })
                .collect(),
            record,
            json,
        })
    }

    /// An app that does not exist.
    pub fn absent(name: String, tenant: Option<String>) -> Self {
        let record = api::AppRecord { name, ..api::AppRecord::default() };
        Self { record, tenant, ..Self::default() }
    }

    #[cfg(test)]
    pub fn sample(fields: Value) -> Self {
        Self::new(crate::samples::complete::<api::AppRecord>(fields)).unwrap()
    }

    pub fn exists(&self) -> bool {
        !self.json.is_null()
    }

    /// Whether it exists, and more than its volumes is left.
    pub fn is_up(&self) -> bool {
        self.state != AppState::Down
    }

    /// Whether its last deploy has succeeded, and its workloads are as they should be.
    pub fn is_running(&self) -> bool {
        self.state == AppState::Running
    }

    pub fn whose(&self) -> Whose {
        Whose { tenant: self.tenant.as_deref().map(scope::label).map(str::to_owned) }
    }

    /// The short names of its members.
    pub fn services(&self) -> BTreeSet<String> {
        self.members.iter().map(|member| member.service.clone()).collect()
    }

    pub fn member(&self, service: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.service == service)
    }

    pub fn workloads(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_workload())
    }

    pub fn workload(&self, service: &str) -> Option<&Member> {
        self.workloads().find(|member| member.service == service)
    }

    pub(crate) fn instances_of<'a>(
        &'a self,
        member: &'a Member,
    ) -> impl Iterator<Item = &'a Instance> {
        self.instances.iter().filter(move |instance| instance.workload == member.name)
    }
}

/// The response of `up`, `rollback` or `down`.
pub(super) struct Plan {
    pub json: Value,
    changed: Changed,
    /// The request pipeline adds them to the response of any write.
    pub harms: Vec<Harm>,
    /// The warnings that the user has seen in a dry run.
    pub seen_warnings: Vec<String>,
}

#[derive(Deserialize)]
pub(super) struct Harm {
    pub subject: String,
}

impl Deref for Plan {
    type Target = Changed;

    fn deref(&self) -> &Changed {
        &self.changed
    }
}

impl Plan {
    pub fn new(json: Value) -> Outcome<Self> {
        let Record { value: changed, body: json } = typed::read(api::DEPLOY_APP, json)?;
        let harms = items(&json, "harms").iter().map(decode).collect::<Outcome<_>>()?;
        Ok(Self { json, changed, harms, seen_warnings: Vec::new() })
    }

    #[cfg(test)]
    pub fn sample(fields: Value) -> Self {
        Self::new(crate::samples::complete::<Changed>(fields)).unwrap()
    }

    /// The id of its job, for a message.
    pub(crate) fn shown_job(&self) -> String {
        printable(self.job.as_deref().unwrap_or_default())
    }

    pub(crate) fn is_unchanged(&self) -> bool {
        self.change == Change::Unchanged
    }

    pub(crate) fn has_member_with(&self, change: Change) -> bool {
        self.members.iter().any(|member| member.change == change)
    }

    /// As much of its job's record as a request about that job needs.
    pub(crate) fn job_reference(&self) -> Option<Value> {
        let id = self.job.as_ref().filter(|id| !id.is_empty())?;
        Some(json!({ "id": id, "tenant": self.tenant }))
    }

    /// Drops the warnings that the user has seen in a dry run.
    pub(crate) fn omit_warnings_of(&mut self, preview: &Self) {
        self.seen_warnings = super::plan::warnings(preview, true);
    }

    pub(crate) fn omit_kept_volumes(&mut self) {
        let is_kept = |member: &MemberChange| member.change == Change::Kept;
        if let Some(Value::Array(bodies)) = self.json.get_mut("members") {
            let mut members = self.changed.members.iter();
            bodies.retain(|_| !members.next().is_some_and(is_kept));
        }
        self.changed.members.retain(|member| !is_kept(member));
    }
}

/// The present record of a job.
pub(super) async fn read_job(client: &Client, job: &Value) -> Outcome<JobRecord> {
    Ok(client.fetch(GET_JOB, &selector(job)).await?.value)
}

/// The steps of a job.
pub(super) async fn read_steps(client: &Client, job: &Value) -> Outcome<Vec<Step>> {
    let OneJob { job, tenant } = selector(job);
    let request = ListSteps { job, tenant, ..ListSteps::default() };
    let steps = client.records(Request::new(LIST_STEPS, &request)?).await?;
    Ok(steps.into_iter().map(|step| step.value).collect())
}

/// The outputs of the built-in steps. Each kind of step sets only some of them.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StepOutput {
    /// The id of the approval that the step has asked for.
    pub approval: Option<String>,
    /// Whether it has found that its deploy changes nothing.
    pub unchanged: bool,
    /// The id of the snapshot that it has taken.
    pub snapshot: Option<String>,
    /// The result of a backup's test, which `app verify -o json` prints whole.
    pub test: Option<Value>,
    pub warning: Option<String>,
    pub note: Option<String>,
}

impl StepOutput {
    /// Another kind of step may use the same names for values of other types, so this refuses nothing.
    pub fn of(step: &Step) -> Self {
        lenient::read(&json!(step.output))
    }
}

/// The id of the snapshot that a job's steps have taken.
pub(super) fn snapshot_taken_by(steps: &[Step]) -> Option<String> {
    steps.iter().filter_map(|step| StepOutput::of(step).snapshot).find(|id| !id.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_keeps_the_fields_of_a_newer_release_for_printing() {
        let instance = json!({"workload": "shop-web", "new": 1});
        let member = json!({"kind": "workload", "service": "web", "name": "shop-web"});
        let app =
            AppRecord::sample(json!({"members": [member], "instances": [instance], "new": 2}));

        assert!(app.is_up() && app.lock.is_none());
        assert_eq!(app.json["new"], 2);
        assert_eq!(app.instances_of(app.workload("web").unwrap()).next().unwrap().body["new"], 1);
        let absent = AppRecord::new(Value::Null).unwrap();
        assert!(!absent.exists() && !absent.is_up());
    }

    #[test]
    fn kept_volumes_leave_both_forms_of_a_plan() {
        let members = json!([{"name": "a", "change": "kept"}, {"name": "b", "change": "removed"}]);
        let mut plan = Plan::sample(json!({"change": "unchanged", "members": members}));
        assert!(plan.is_unchanged() && plan.job_reference().is_none());

        plan.omit_kept_volumes();
        assert!(plan.has_member_with(Change::Removed) && !plan.has_member_with(Change::Kept));
        assert_eq!(items(&plan.json, "members").len(), 1);
        assert_eq!(plan.json["members"][0]["name"], "b");
    }
}
