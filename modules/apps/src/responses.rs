//! The response types.

use palisade_contract::{Open, Warnings};
use palisade_jobs::StepRecord;
use palisade_workloads::{InstanceResponse, VolumeStatus, WorkloadCondition, WorkloadPlan};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    commit::Commit,
    condition::Condition,
    differences::Difference,
    document::Network,
    records::{Kind, Member, State},
};

/// What a call does to an app or to one of its members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppChangeKind")]
pub enum Change {
    /// It is created.
    Created,
    /// It is updated.
    Updated,
    /// It already matches.
    Unchanged,
    /// It is removed.
    Removed,
    /// The one-off step runs.
    Run,
    /// The volume stays, although nothing in the app will mount it.
    Kept,
    /// The same request is already being carried out, by the job in the response.
    Running,
    /// It already matches, but instances are down. The job starts them, and waits until they are healthy.
    Started,
}

/// What a call does to one member of an app.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppMemberChange")]
pub struct MemberChange {
    /// What it is.
    pub kind: Open<Kind>,
    /// Its short name. For a volume, the name in its mounts.
    pub service: String,
    /// Its full name.
    pub name: String,
    /// What happens to it.
    pub change: Open<Change>,
    /// The fields that change: at most 40, and fewer if many members change.
    pub differences: Vec<Difference>,
    /// For people: the image, variables and routes that change, and the edits that are undone. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub summary: Vec<String>,
    /// The effect on a workload's instances. Absent if the workload does not change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<WorkloadPlan>,
}

impl MemberChange {
    pub(crate) fn new(member: &Member, change: Change) -> Self {
        let (service, name) = (member.service.clone(), member.name.clone());
        Self {
            kind: member.kind.into(),
            service,
            name,
            change: change.into(),
            differences: Vec::new(),
            summary: Vec::new(),
            plan: None,
        }
    }

    pub(crate) fn of_volume(volume: &VolumeStatus, change: Change) -> Self {
        let service = volume.name.rsplit(['.', '_']).next().unwrap_or_default().to_owned();
        Self::new(
            &Member { kind: Kind::Volume, service, name: volume.name.clone(), image: None },
            change,
        )
    }
}

/// The response of the methods that change an app.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppChangeResult")]
pub struct Changed {
    /// The app's name.
    pub name: String,
    /// The owning tenant. Empty for cluster-scoped resources.
    pub tenant: String,
    /// The number of the deploy.
    pub version: u64,
    /// Where its containers are.
    pub network: Open<Network>,
    /// What happens to the app.
    pub change: Open<Change>,
    /// The ID of the job that makes the changes. Null if there are none, and in a dry run.
    pub job: Option<String>,
    /// How many approvals the job waits for.
    pub approvals: u32,
    /// What happens to each member, those that are removed first.
    pub members: Vec<MemberChange>,
    /// For a rollback, the number of the deploy that it returns to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback_to: Option<u64>,
    /// The snapshot whose data it gets. What its volumes have now is set aside.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<crate::methods::AppSnapshot>,
    /// What else the user should know.
    pub warnings: Warnings,
}

/// The state of an app.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AppState {
    /// A deploy is running.
    Deploying,
    /// Its last deploy succeeded, and its workloads are as they should be.
    Running,
    /// Its last deploy succeeded, but a workload is missing or has a problem.
    Degraded,
    /// Its last deploy or its removal failed or was cancelled. What ran before may still serve.
    Failed,
    /// It is being removed.
    Removing,
    /// It was removed, and only its volumes are left.
    #[default]
    Down,
}

/// An app: workloads, one-off steps and schedules that are deployed together.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AppRecord {
    /// `<tenant>/<name>`.
    pub id: String,
    /// The name, unique within its tenant.
    pub name: String,
    /// The owning tenant. Empty for cluster-scoped resources.
    pub tenant: String,
    /// The number of its newest deploy.
    pub version: u64,
    /// The project from which it was last deployed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<crate::document::Source>,
    /// The flags that chose its files, if a client has reported them. Not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flags: Option<crate::origin::Flags>,
    /// The commit that its files were last deployed or sent from. Not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<Commit>,
    /// Its deploy lock, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock: Option<LockRecord>,
    /// Its expiry, if it is a preview.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preview: Option<PreviewRecord>,
    /// The app of which it is a preview or a staging copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<String>,
    /// Present if it is a clone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clone: Option<crate::clones::CloneRecord>,
    /// Where its containers are.
    pub network: Open<Network>,
    /// How its newest deploy has ended, and whether its workloads are as they were asked to be.
    pub state: Open<AppState>,
    /// What to show. It also knows a stopped app, and a crash loop between its crashes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
    /// What runs, if its newest deploy was cancelled and every change since the last successful one was taken back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored: Option<Restored>,
    /// What it is doing, or what is wrong. Empty if there is nothing to say.
    pub message: String,
    /// The number of healthy instances.
    pub healthy: u32,
    /// The desired number of instances.
    pub desired: u32,
    /// Where clients reach it.
    pub urls: Vec<Url>,
    /// Its newest deploy.
    pub deploy: DeployRecord,
    /// Its workloads, steps and schedules. Absent in lists, as are the next three.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub members: Option<Vec<MemberRecord>>,
    /// The first 1,000 instances of its workloads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instances: Option<Vec<InstanceResponse>>,
    /// Its volumes, including those that nothing mounts any more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volumes: Option<Vec<VolumeStatus>>,
    /// The deploys that are kept, newest first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<Vec<DeployRecord>>,
    /// Creation time.
    pub created_at: String,
    /// When its newest deploy was submitted.
    pub updated_at: String,
    /// The revision of the record.
    pub revision: u64,
}

/// A lock that refuses deploys, rollbacks and the removal of an app.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppLock")]
pub struct LockRecord {
    /// The reason.
    pub message: String,
    /// Who locked the app.
    pub locked_by: String,
    /// When it was locked.
    pub locked_at: String,
}

/// The expiry of a preview.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppPreview")]
pub struct PreviewRecord {
    /// How long it stays after each `up`, such as `3d`.
    pub lifetime: String,
    /// When it is removed with its volumes. A lock or an outage of the cluster delays that.
    pub expires_at: String,
}

/// The deploy to which a cancel has returned an app.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppRestored")]
pub struct Restored {
    /// Its number.
    pub version: u64,
    /// `running` or `degraded`.
    pub state: Open<AppState>,
}

/// A route of an app.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppUrl")]
pub struct Url {
    /// The short name of the workload that has it.
    pub service: String,
    /// Where clients reach it.
    pub url: String,
    /// What is wrong with it, or what it waits for. Empty if nothing is.
    pub problem: String,
    /// Present if its only problem is that its first certificate is being ordered.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_certificate: bool,
}

/// A workload, one-off step or schedule of an app.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppMemberRecord")]
pub struct MemberRecord {
    /// What it is.
    pub kind: Open<Kind>,
    /// Its short name.
    pub service: String,
    /// Its full name.
    pub name: String,
    /// Its image. Null if it is not a container.
    pub image: Option<String>,
    /// A workload's phase, the state of a step's last run, or `scheduled`. It is `missing` for a workload or schedule
    /// that does not exist, and `pending` for a step that has not run.
    pub state: String,
    /// For a workload that exists, what to show in place of `state`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Open<WorkloadCondition>>,
    /// The number of healthy instances.
    pub healthy: u32,
    /// The desired number of instances.
    pub desired: u32,
    /// Details about the state. Empty if there are none.
    pub message: String,
    /// For a step, the ID of the job that ran it last. That job has its log.
    pub job: Option<String>,
    /// Whether it keeps data in a `VOLUME` of its image, which no deploy after its removal gets.
    #[serde(rename = "hasImageData")]
    pub has_image_data: bool,
}

/// One deploy of an app, or its removal.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppDeployRecord")]
pub struct DeployRecord {
    /// Its number.
    pub version: u64,
    /// `up`, `rollback to N` or `down`. A partial deploy adds its services, as in `up web`.
    pub cause: String,
    /// The services that a partial deploy has left as they were. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub untouched: Vec<String>,
    /// The ID of its job.
    pub job: String,
    /// Its state.
    pub state: Open<State>,
    /// What it is doing, or why it did not succeed.
    pub message: String,
    /// Who submitted it.
    pub created_by: String,
    /// In `history`, the name of the API token that submitted it, while that token's record is kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_name: Option<String>,
    /// The commit that it comes from, if the client has reported one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<Commit>,
    /// The last times that mounted files were sent after it, newest first. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sent_files: Vec<crate::origin::SentFiles>,
    /// When it was submitted.
    pub created_at: String,
    /// When it ended.
    pub finished_at: Option<String>,
    /// The steps of its job, while that is kept. Only for the newest deploy, and not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub steps: Option<Vec<StepRecord>>,
}
