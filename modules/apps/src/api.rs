//! The methods that the CLI and the console call, with their requests and responses.

use palisade_contract::{
    Verb,
    endpoint::{Endpoint, Page},
};
use palisade_workloads::api::MovedTags;

pub use crate::{
    clones::{CloneRecord, OnlyIn, Permit, Permits},
    commit::Commit,
    differences::Difference,
    document::{After, Condition, Document, Network, Source, StepEntry, VolumeEntry, Written},
    methods::clone::{CloneApp, ClonePassword, PermitClone},
    methods::down::RemoveApp,
    methods::project::{AppProject, DeployProject},
    methods::read::{AppDefaults, AppSelector, GetAppDocument, ListApps},
    methods::rollback::{PlanAppRestore, RollBackApp},
    methods::snapshots::{
        AppSnapshot, AppSnapshotVolume, AppSnapshots, SetAppSnapshotMode, SetAppSnapshots,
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
