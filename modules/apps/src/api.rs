//! The methods that the CLI and the console call, with their requests and responses.

use palisade_contract::{
    Open, Verb,
    endpoint::{Endpoint, Page},
};
use palisade_workloads::api::{InstanceResponse, MovedTags, VolumeStatus};
use serde_json::Value;

pub use crate::{
    clones::{CloneRecord, OnlyIn, Permit, Permits},
    commit::Commit,
    condition::{Condition as OverallCondition, OverallState},
    differences::Difference,
    document::{After, Condition, Document, Network, Source, StepEntry, VolumeEntry, Written},
    methods::clone::{CloneApp, ClonePassword, PermitClone},
    methods::down::RemoveApp,
    methods::project::{AppProject, DeployProject},
    methods::read::{AppDefaults, AppSelector, GetAppDocument, ListApps},
    methods::rollback::{PlanAppRestore, RollBackApp},
    methods::snapshots::{
        AppRollback, AppSnapshot, AppSnapshotVolume, AppSnapshots, SetAppSnapshotMode,
        SetAppSnapshots,
    },
    methods::values::{AppVariableValues, GetAppVariableValues},
    methods::variables::{AppVariable, AppVariables, AppVariablesChange, SetAppVariables},
    origin::{Flags, SentFiles},
    records::{Kind, State},
    responses::{
        AppRecord, AppState, Change, Changed, DeployRecord, LockRecord, MemberChange, MemberRecord,
        PreviewRecord, Restored, Url,
    },
    snapshots::chooser::RestorePlan,
    snapshots::{BeforeDeploy, Occasion},
    take_over::leftovers::findings::{AppLeftover, Kind as AppLeftoverKind},
    take_over::leftovers::{AppLeftovers, FindLeftovers},
    verify::{Test, Tests},
};

/// `apps.clone`.
pub static CLONE_APP: Endpoint<CloneApp, Changed> =
    Endpoint::new("apps.clone", Verb::Post, "/apps/{app}/clone");

/// `apps.defaults`.
pub static GET_DEFAULTS: Endpoint<ListApps, AppDefaults> =
    Endpoint::new("apps.defaults", Verb::Get, "/app-defaults");

/// `apps.deploy`.
pub static DEPLOY_PROJECT: Endpoint<DeployProject, Changed> =
    Endpoint::new("apps.deploy", Verb::Post, "/apps/{app}/deploy");

/// `apps.document`.
pub static GET_DOCUMENT: Endpoint<GetAppDocument, Document> =
    Endpoint::new("apps.document", Verb::Get, "/apps/{app}/document");

/// `apps.down`.
pub static REMOVE_APP: Endpoint<RemoveApp, Changed> =
    Endpoint::new("apps.down", Verb::Delete, "/apps/{app}");

/// `apps.get`.
pub static GET_APP: Endpoint<AppSelector, AppRecord> =
    Endpoint::new("apps.get", Verb::Get, "/apps/{app}");

/// `apps.images`.
pub static GET_MOVED_TAGS: Endpoint<AppSelector, MovedTags> =
    Endpoint::new("apps.images", Verb::Get, "/apps/{app}/images");

/// `apps.leftovers`.
pub static FIND_LEFTOVERS: Endpoint<FindLeftovers, AppLeftovers> =
    Endpoint::new("apps.leftovers", Verb::Get, "/app-leftovers");

/// `apps.list`.
pub static LIST_APPS: Endpoint<ListApps, Page<AppRecord>> =
    Endpoint::new("apps.list", Verb::Get, "/apps");

/// `apps.password`.
pub static GET_PASSWORD: Endpoint<AppSelector, ClonePassword> =
    Endpoint::new("apps.password", Verb::Get, "/apps/{app}/password");

/// `apps.permit`.
pub static PERMIT_CLONE: Endpoint<PermitClone, Changed> =
    Endpoint::new("apps.permit", Verb::Post, "/apps/{app}/permit");

/// `apps.project`.
pub static GET_PROJECT: Endpoint<GetAppDocument, AppProject> =
    Endpoint::new("apps.project", Verb::Get, "/apps/{app}/project");

/// `apps.restorePlan`.
pub static GET_RESTORE_PLAN: Endpoint<PlanAppRestore, RestorePlan> =
    Endpoint::new("apps.restorePlan", Verb::Get, "/apps/{app}/restore-plan");

/// `apps.rollback`.
pub static ROLL_BACK_APP: Endpoint<RollBackApp, Changed> =
    Endpoint::new("apps.rollback", Verb::Post, "/apps/{app}/rollback");

/// `apps.setSnapshotMode`.
pub static SET_SNAPSHOT_MODE: Endpoint<SetAppSnapshotMode, Changed> =
    Endpoint::new("apps.setSnapshotMode", Verb::Post, "/apps/{app}/snapshot-mode");

/// `apps.setSnapshots`.
pub static SET_SNAPSHOTS: Endpoint<SetAppSnapshots, AppSnapshots> =
    Endpoint::new("apps.setSnapshots", Verb::Put, "/apps/{app}/snapshot-settings");

/// `apps.setVariables`.
pub static SET_VARIABLES: Endpoint<SetAppVariables, AppVariablesChange> =
    Endpoint::new("apps.setVariables", Verb::Post, "/apps/{app}/variables");

/// `apps.snapshots`.
pub static LIST_SNAPSHOTS: Endpoint<AppSelector, AppSnapshots> =
    Endpoint::new("apps.snapshots", Verb::Get, "/apps/{app}/snapshots");

/// `apps.variableValues`.
pub static GET_VARIABLE_VALUES: Endpoint<GetAppVariableValues, AppVariableValues> =
    Endpoint::new("apps.variableValues", Verb::Get, "/apps/{app}/variable-values");

/// `apps.variables`.
pub static LIST_VARIABLES: Endpoint<AppSelector, AppVariables> =
    Endpoint::new("apps.variables", Verb::Get, "/apps/{app}/variables");

/// `apps.up`. Its request is a user's document, which a client sends as it was written.
pub static DEPLOY_APP: Endpoint<Value, Changed> =
    Endpoint::new("apps.up", Verb::Put, "/apps/{app}");

impl AppRecord {
    /// Its members. An app in a list has none, nor any of the next three.
    pub fn members(&self) -> &[MemberRecord] {
        self.members.as_deref().unwrap_or_default()
    }

    /// Its first instances.
    pub fn instances(&self) -> &[InstanceResponse] {
        self.instances.as_deref().unwrap_or_default()
    }

    /// Its volumes.
    pub fn volumes(&self) -> &[VolumeStatus] {
        self.volumes.as_deref().unwrap_or_default()
    }

    /// Its deploys, the newest first.
    pub fn history(&self) -> &[DeployRecord] {
        self.history.as_deref().unwrap_or_default()
    }
}

impl AppSnapshots {
    /// The snapshot that a rollback with data to this deploy returns to.
    pub fn for_rollback_to(&self, deploy: u64) -> Option<&AppSnapshot> {
        let rollback = self.rollbacks.iter().find(|rollback| rollback.deploy == deploy)?;
        self.snapshots.iter().find(|snapshot| snapshot.id == rollback.snapshot)
    }
}

impl MemberRecord {
    /// Whether it is a workload.
    pub fn is_workload(&self) -> bool {
        self.kind == Kind::Workload
    }

    /// Whether it is a one-off step.
    pub fn is_step(&self) -> bool {
        self.kind == Kind::Step
    }

    /// Whether it is a schedule.
    pub fn is_schedule(&self) -> bool {
        self.kind == Kind::Schedule
    }

    /// Whether the app lists it although it does not exist.
    pub fn is_missing(&self) -> bool {
        self.state == "missing"
    }

    /// Whether it is a workload that was stopped.
    pub fn is_stopped(&self) -> bool {
        self.state == "stopped"
    }
}

impl DeployRecord {
    /// Whether it has removed the app.
    pub fn is_removal(&self) -> bool {
        self.cause == "down"
    }

    /// Whether it may have deployed a member.
    pub fn may_include(&self, member: &str) -> bool {
        !self.is_removal() && !self.untouched.iter().any(|name| name == member)
    }
}

impl MemberChange {
    /// Whether it gets new instances in place of those that it has.
    pub fn replaces_instances(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| !plan.replace.is_empty() || !plan.restart.is_empty())
    }

    /// Whether any of its instances stops.
    pub fn stops_instances(&self) -> bool {
        self.replaces_instances() || self.plan.as_ref().is_some_and(|plan| !plan.stop.is_empty())
    }
}

impl AppSnapshot {
    /// Why it was taken, for people.
    pub fn shown_cause(&self) -> String {
        let cause = match self.cause {
            Open::Known(cause) => cause,
            Open::Unknown(text) => return text.to_owned(),
        };
        let words = match (cause, self.before_deploy) {
            (Occasion::Deploy, Some(number)) => return format!("before deploy {number}"),
            (Occasion::Deploy, None) => "deploy",
            (Occasion::Restore, _) if self.partial => "set aside",
            (Occasion::Restore, _) => "before a restore",
            (Occasion::Manual, _) => "manual",
            (Occasion::Hourly, _) => "hourly",
            (Occasion::Backup, _) => "backup",
        };
        words.to_owned()
    }
}
