//! The parts of the API's responses that the commands for apps decide by.
//!
//! A replica may be older or newer than the CLI. So an unknown field is ignored, one that is null or absent has its
//! default, and no state is refused. A field named `json` has the whole response, for printing and passing on.

use std::collections::BTreeSet;

use palisade_contract::scope;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{commit::Commit, items, remembered::Flags, snapshots::record::AppSnapshot};
pub(super) use crate::commands::responses::{JobState, parse, parse_all};
use crate::{
    commands::{
        plan_warnings::Warnings,
        responses::{
            DeployRecord, Volume,
            document::{Source, Spec},
            lenient,
        },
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

/// The settings that a new app would have.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Defaults {
    pub network: String,
    /// The replica lacks the encryption key, so it cannot keep projects or variables.
    pub awaits_key: bool,
    /// Names the cluster and the tenant. Absent until the whole cluster compares checkouts.
    pub checkout_scope: Option<String>,
}

/// An app. The default stands for one that does not exist.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct AppRecord {
    #[serde(skip)]
    pub json: Value,
    pub id: String,
    pub name: String,
    pub tenant: Option<String>,
    pub version: u64,
    pub state: String,
    pub network: String,
    pub message: String,
    pub healthy: u32,
    pub desired: u32,
    /// Apps that 0.3.0 stored lack this until their next deploy.
    pub source: Option<Source>,
    /// Absent until a client of the present release deploys it.
    pub flags: Option<Flags>,
    /// The one that its files were last deployed or sent from.
    pub commit: Option<Commit>,
    pub lock: Option<Lock>,
    pub preview: Option<Preview>,
    /// The app of which it is a preview, a staging copy or a clone.
    pub copy_of: Option<String>,
    pub clone: Option<CloneRecord>,
    condition: Option<Condition>,
    /// Its newest deploy.
    pub deploy: DeployRecord,
    /// The newest is first. An app in a list has no history, volumes, members or instances.
    pub history: Vec<DeployRecord>,
    pub volumes: Vec<Volume>,
    pub members: Vec<Member>,
    pub urls: Vec<Url>,
    #[serde(skip)]
    pub instances: Vec<Instance>,
}

impl AppRecord {
    pub fn new(json: Value) -> Outcome<Self> {
        let fields: Self = parse(&json)?;
        let instances = Instance::all(items(&json, "instances").to_vec())?;
        Ok(Self { json, instances, ..fields })
    }

    pub fn exists(&self) -> bool {
        !self.json.is_null()
    }

    /// Whether it exists, and more than its volumes is left.
    pub fn is_up(&self) -> bool {
        self.exists() && self.state != "down"
    }

    /// Whether its last deploy has succeeded, and its workloads are as they should be.
    pub fn is_running(&self) -> bool {
        self.state == "running"
    }

    /// Its condition, or its own state if a replica of the last release has sent it.
    pub fn condition(&self) -> Condition {
        self.condition.clone().unwrap_or_else(|| Condition {
            version: self.version,
            state: self.state.clone(),
            message: self.message.clone(),
        })
    }

    /// Its condition, for a table.
    pub fn shown_condition(&self) -> Condition {
        let Condition { version, state, message } = self.condition();
        Condition { version, state: printable(&state), message: printable(&message) }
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

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Lock {
    pub locked_by: String,
    pub locked_at: String,
    pub message: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Preview {
    pub lifetime: String,
    pub expires_at: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct CloneRecord {
    /// The snapshot that its data comes from.
    pub snapshot: String,
    /// The limits that are lifted.
    pub permits: BTreeSet<String>,
}

/// How an app is.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Condition {
    pub version: u64,
    pub state: String,
    pub message: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Url {
    pub service: String,
    pub url: String,
    pub problem: String,
    pub awaits_certificate: bool,
}

/// A workload, a one-off step or a schedule of an app.
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Member {
    pub kind: String,
    /// Its short name.
    pub service: String,
    pub name: String,
    pub image: Option<String>,
    pub state: String,
    pub condition: Option<String>,
    pub healthy: u32,
    pub desired: u32,
    pub message: String,
    /// The job that ran a step last.
    pub job: Option<String>,
    pub has_image_data: bool,
}

impl Member {
    pub(crate) fn condition(&self) -> &str {
        self.condition.as_deref().unwrap_or(&self.state)
    }

    pub(crate) fn is_workload(&self) -> bool {
        self.kind == "workload"
    }

    pub(crate) fn is_step(&self) -> bool {
        self.kind == "step"
    }

    pub(crate) fn is_schedule(&self) -> bool {
        self.kind == "schedule"
    }

    /// Whether the app lists it although it does not exist.
    pub(crate) fn is_missing(&self) -> bool {
        self.state == "missing"
    }

    pub fn is_stopped(&self) -> bool {
        self.state == "stopped"
    }
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Instance {
    #[serde(skip)]
    pub json: Value,
    pub id: String,
    pub name: String,
    pub workload: String,
    pub node_name: String,
    pub version: u64,
    pub status: InstanceStatus,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct InstanceStatus {
    pub phase: String,
    pub code: String,
    pub pid: Option<u32>,
    pub started_at: String,
    pub last_exit: Value,
}

impl Instance {
    /// The phases in which its process can run, the best first.
    pub(crate) const RUNNING_PHASES: [&'static str; 3] = ["healthy", "unhealthy", "starting"];

    pub fn new(json: Value) -> Outcome<Self> {
        let fields: Self = parse(&json)?;
        Ok(Self { json, ..fields })
    }

    pub fn all(records: Vec<Value>) -> Outcome<Vec<Self>> {
        records.into_iter().map(Self::new).collect()
    }

    pub fn whose(&self) -> Whose {
        Whose::of(&self.json)
    }

    pub fn phase(&self) -> &str {
        &self.status.phase
    }

    pub fn is_running(&self) -> bool {
        Self::RUNNING_PHASES.contains(&self.phase())
    }

    pub(crate) fn has_process(&self) -> bool {
        self.status.pid.is_some() && (self.is_running() || self.phase() == "stopping")
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Workload {
    pub id: String,
    pub name: String,
    pub tenant: String,
    pub count: u64,
    pub spec: Spec,
}

impl Workload {
    /// Whether it has an init task or a sidecar of this name.
    pub(crate) fn has_task(&self, name: &str) -> bool {
        self.spec.init.iter().chain(&self.spec.sidecars).any(|task| task.name == name)
    }
}

/// What a call does to an app, or to one of its members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Change {
    Created,
    Updated,
    Unchanged,
    Removed,
    /// The one-off step runs.
    Run,
    /// The volume stays, although nothing will mount it.
    Kept,
    /// A job is already doing the same.
    Running,
    /// It is unchanged, and what is down starts.
    Started,
    /// Only a later release knows the change.
    #[default]
    #[serde(other)]
    Other,
}

/// The response of `up`, `rollback` or `down`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Plan {
    #[serde(skip)]
    pub json: Value,
    tenant: Option<String>,
    pub change: Change,
    pub version: u64,
    /// Empty in a dry run, and if there is nothing to do.
    pub job: String,
    pub approvals: u64,
    pub rollback_to: Option<u64>,
    /// The snapshot whose data the app gets.
    pub snapshot: Option<AppSnapshot>,
    pub members: Vec<MemberChange>,
    pub warnings: Vec<String>,
    pub harms: Vec<Harm>,
}

impl Plan {
    pub fn new(json: Value) -> Outcome<Self> {
        let fields: Self = parse(&json)?;
        Ok(Self { json, ..fields })
    }

    pub(crate) fn is_unchanged(&self) -> bool {
        self.change == Change::Unchanged
    }

    pub(crate) fn has_member_with(&self, change: Change) -> bool {
        self.members.iter().any(|member| member.change == change)
    }

    /// As much of its job's record as a request about that job needs.
    pub(crate) fn job_reference(&self) -> Option<Value> {
        if self.job.is_empty() {
            return None;
        }
        Some(json!({ "id": self.job, "tenant": self.tenant }))
    }

    /// Drops the warnings that the user has seen in a dry run.
    pub(crate) fn omit_warnings_of(&mut self, preview: &Self) {
        self.warnings.retain(|warning| !preview.warnings.contains(warning));
        for member in &mut self.members {
            for seen in preview.members.iter().filter(|seen| seen.name == member.name) {
                member.plan.warnings.0.retain(|warning| !seen.plan.warnings.0.contains(warning));
            }
        }
    }

    pub(crate) fn omit_kept_volumes(&mut self) {
        if let Some(Value::Array(members)) = self.json.get_mut("members") {
            members.retain(|member| lenient::read::<MemberChange>(member).change != Change::Kept);
        }
        self.members.retain(|member| member.change != Change::Kept);
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Harm {
    pub subject: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct MemberChange {
    pub kind: String,
    pub service: String,
    pub name: String,
    pub change: Change,
    pub differences: Vec<Difference>,
    /// Lines for people about what changes.
    pub summary: Vec<String>,
    pub plan: InstanceChanges,
}

/// A field of a spec that changes.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Difference {
    pub path: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct InstanceChanges {
    replace: Vec<String>,
    restart: Vec<String>,
    stop: Vec<String>,
    #[serde(flatten)]
    pub warnings: Warnings,
}

impl MemberChange {
    /// Whether it gets new instances in place of those that it has.
    pub(crate) fn replaces_instances(&self) -> bool {
        !self.plan.replace.is_empty() || !self.plan.restart.is_empty()
    }

    pub(crate) fn stops_instances(&self) -> bool {
        self.replaces_instances() || !self.plan.stop.is_empty()
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Job {
    pub subject: String,
    pub state: JobState,
    pub error: String,
    pub cancelled_by: Option<String>,
    pub created_at: String,
    finished_at: Option<String>,
}

impl Job {
    pub(crate) fn has_ended(&self) -> bool {
        self.finished_at.is_some()
    }
}

/// A step of a job.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Step {
    pub name: String,
    pub kind: String,
    pub state: JobState,
    pub message: String,
    /// How many of its attempts have a log.
    pub logs: u64,
    /// Its fields depend on the kind.
    pub output: Value,
    pub finished_at: Option<String>,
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

impl Step {
    /// Another kind of step may use the same names for values of other types, so this refuses nothing.
    pub fn outputs(&self) -> StepOutput {
        lenient::read(&self.output)
    }
}

/// The id of the snapshot that a job's steps have taken.
pub(super) fn snapshot_taken_by(steps: &[Step]) -> Option<String> {
    steps.iter().filter_map(|step| step.outputs().snapshot).find(|id| !id.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_can_have_null_absent_and_unknown_fields() {
        let instance =
            json!({"workload": "shop-web", "nodeName": null, "status": {"phase": "new"}});
        let member =
            json!({"kind": "workload", "service": "web", "name": "shop-web", "healthy": null});
        let response =
            json!({"members": [member], "instances": [instance], "urls": null, "new": 1});

        let app = AppRecord::new(response.clone()).unwrap();
        assert!(app.is_up() && app.lock.is_none());
        assert_eq!(app.json, response);
        assert_eq!(app.instances_of(app.workload("web").unwrap()).next().unwrap().json, instance);
        assert!(!AppRecord::new(Value::Null).unwrap().exists());
    }

    #[test]
    fn a_plan_can_have_no_job_and_an_unknown_change() {
        let members = json!([{"change": "new", "plan": null}, {"change": "kept"}]);
        let mut plan =
            Plan::new(json!({"change": "unchanged", "job": null, "members": members})).unwrap();
        assert!(plan.is_unchanged() && plan.job_reference().is_none());

        plan.omit_kept_volumes();
        assert!(plan.has_member_with(Change::Other) && !plan.has_member_with(Change::Kept));
        assert_eq!(plan.json["members"], json!([members[0]]));
    }
}
