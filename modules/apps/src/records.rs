//! The tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use palisade_contract::{Context, Error, Result};
use palisade_jobs::{JobState, Jobs};
use palisade_state::{Index, Table, Tx, View};
use palisade_workloads::apps;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    clones::{Cloned, Permit, Trial},
    commit::Commit,
    document::{Document, Network, Source, VolumeEntry},
    exemptions::Exempt,
    journal::Journal,
    origin::{Flags, SentFiles},
    part::Scope,
    preview::{Claim, credentials::SharedCredentials},
    project::record::Record,
    snapshots::{self, restore::Restore},
    take_over::{Completed, TakeOver},
    verify::Verification,
};

/// What a member of an app is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppMemberKind")]
pub enum Kind {
    /// A workload.
    Workload,
    /// A task that runs once in each deploy.
    Step,
    /// A schedule.
    Schedule,
    /// A volume. Only in the list of changes.
    Volume,
}

/// Something that an app owns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    pub kind: Kind,
    /// Its short name.
    pub service: String,
    /// Its full name.
    pub name: String,
    /// The image of a step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}

impl Member {
    pub(crate) fn is_among(&self, others: &[Self]) -> bool {
        others.iter().any(|other| other.kind == self.kind && other.name == self.name)
    }

    /// Whether a volume that is not shared is one of its own. Those of tasks have a step's name in theirs.
    pub(crate) fn owns(&self, volume: &str) -> bool {
        apps::volume_owner(volume) == (self.name.as_str(), false)
            && (self.kind == Kind::Workload) == (volume.matches('.').count() == 1)
    }
}

/// A deploy lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Lock {
    pub message: String,
    pub by: String,
    /// Wall-clock milliseconds.
    pub at_ms: u64,
}

/// What makes an app a preview.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Preview {
    pub lifetime_ms: u64,
    /// When its removal starts or is tried again, in the cluster's running time.
    pub deadline_ms: u64,
    /// Its expiry in wall-clock milliseconds, which is only shown.
    pub expires_at_ms: u64,
    /// The hosts of its files, in place of which it has its own. `apps.run` gets too little of the files to find them.
    pub replaced_hosts: BTreeSet<String>,
}

/// The app of which another is a preview or a staging copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Original {
    pub name: String,
    /// What both have asked for. The copy keeps its own in their place, even if the original gives one up.
    pub contested: BTreeSet<Claim>,
}

/// An app.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AppRow {
    pub tenant: String,
    pub name: String,
    /// The number of its newest deploy.
    pub version: u64,
    /// The members of its last successful deploy, and those of every later one.
    pub members: Vec<Member>,
    /// Members that were removed and left volumes.
    pub former: Vec<Member>,
    /// Further full names that a credential for the app has made it provide or require.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub reserved: BTreeSet<String>,
    /// A credential for the app has deployed it, so its containers on the cluster network may not connect to nodes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_isolated: bool,
    /// The volumes that its files have identified by a name, with their full names in `volume`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub named: Vec<VolumeEntry>,
    /// The node of the members that share something on a host.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<Source>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock: Option<Lock>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preview: Option<Preview>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub original: Option<Original>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cloned: Option<Cloned>,
    /// Present in a preview or a staging copy, unless it is a clone or was created before 0.8.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared_credentials: Option<SharedCredentials>,
    /// Its last take-over that is no longer in its history.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub taken_over: Option<Completed>,
    #[serde(skip_serializing_if = "Verification::is_default")]
    pub verification: Verification,
    #[serde(skip_serializing_if = "snapshots::Settings::is_default")]
    pub snapshots: snapshots::Settings,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
    /// Wall-clock milliseconds.
    pub updated_at_ms: u64,
}

impl AppRow {
    /// An app as it is stored, or a new one.
    pub(crate) fn read_or_new(tx: &mut Tx, tenant: &str, app: &str) -> Result<Self> {
        let new = || Self { tenant: tenant.to_owned(), name: app.to_owned(), ..Self::default() };
        Ok(tx.get(&APPS, &scoped(tenant, app))?.unwrap_or_else(new))
    }

    /// Whether it has been deployed, and not removed since.
    pub fn is_up(&self, cx: &Context, view: &View) -> Result<bool> {
        if self.version == 0 {
            return Ok(false);
        }
        let latest = self.latest(view)?;
        Ok(latest.cause != Cause::Down || latest.progress(cx, view)?.state != State::Done)
    }

    /// Its last deploy that succeeded, unless it was removed after that.
    pub(crate) fn last_good(&self, cx: &Context, view: &View) -> Result<Option<DeployRow>> {
        for deploy in self.deploys(view)?.into_iter().rev() {
            if deploy.progress(cx, view)?.state == State::Done {
                return Ok((deploy.cause != Cause::Down).then_some(deploy));
            }
        }
        Ok(None)
    }

    /// The full names that nothing outside it can take.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        let members = self.members.iter().chain(&self.former);
        members.map(|member| &member.name).chain(&self.reserved)
    }

    /// Whether it is a clone that lacks a permit.
    pub(crate) fn forbids(&self, permit: Permit) -> bool {
        self.cloned.as_ref().is_some_and(|cloned| cloned.forbids(permit))
    }

    /// Whether it is a clone whose data has yet to be prepared by a step with `onlyIn`.
    pub(crate) fn awaits_steps(&self) -> bool {
        self.cloned.as_ref().is_some_and(|cloned| !cloned.pending_steps.is_empty())
    }

    /// The name of the app that it is a copy of. Empty if it is none.
    pub(crate) fn original_name(&self) -> &str {
        self.original.as_ref().map_or("", |original| &original.name)
    }

    /// The test of a backup that it exists for.
    pub fn trial(&self) -> Option<&Trial> {
        self.cloned.as_ref()?.trial.as_ref()
    }

    /// Whether the control plane has created it, and deploys it.
    pub(crate) fn is_weekly_trial(&self) -> bool {
        self.trial().is_some_and(|trial| trial.is_weekly)
    }

    /// Whether it is a preview, a staging copy or a clone.
    pub fn is_copy(&self) -> bool {
        self.is_disposable() || self.original.is_some()
    }

    /// Whether it is a preview or a clone, whose volumes, secrets and variables are its own and go with it.
    pub(crate) fn is_disposable(&self) -> bool {
        self.preview.is_some() || self.cloned.is_some()
    }

    pub fn key(&self) -> String {
        scoped(&self.tenant, &self.name)
    }

    /// What names it in a command.
    pub fn argument(&self) -> String {
        match self.tenant.as_str() {
            "" => self.name.clone(),
            tenant => format!("{} --tenant {tenant}", self.name),
        }
    }

    /// The deploys that are kept, oldest first.
    pub fn deploys(&self, view: &View) -> Result<Vec<DeployRow>> {
        let rows = DEPLOYS.with_prefix(view, format!("{}/", self.key()).as_bytes())?;
        Ok(rows.into_iter().map(|(_, row)| row.value).collect())
    }

    /// Its newest deploy.
    pub fn latest(&self, view: &View) -> Result<DeployRow> {
        let key = numbered(&self.key(), self.version);
        let found = DEPLOYS.get(view, &key)?;
        Ok(found.ok_or_else(|| Error::internal(format!("deploy {key} is missing")))?.value)
    }

    /// The document of a deploy, if that is kept and has one.
    pub fn document(&self, view: &View, version: u64) -> Result<Option<Document>> {
        Ok(DOCUMENTS.get(view, &numbered(&self.key(), version))?.map(|row| row.value))
    }

    /// The document of its newest deploy that is not a removal. It is empty if none is kept.
    pub(crate) fn last_document(&self, view: &View) -> Result<Document> {
        match self.last_deploy(view)? {
            Some(last) => Ok(self.document(view, last.version)?.unwrap_or_default()),
            None => Ok(Document::default()),
        }
    }

    /// Deletes a deploy from its history.
    pub fn forget(&self, tx: &mut Tx, version: u64) -> Result<()> {
        let key = numbered(&self.key(), version);
        Record::default().write(tx, self, version)?;
        tx.delete(&DOCUMENTS, &key)?;
        Ok(tx.delete(&DEPLOYS, &key)?)
    }

    /// Deletes it and its deploys.
    pub fn delete(&self, tx: &mut Tx) -> Result<()> {
        for deploy in self.deploys(tx.view())? {
            self.forget(tx, deploy.version)?;
        }
        Ok(tx.delete(&APPS, &self.key())?)
    }
}

/// What started a deploy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Cause {
    #[default]
    Up,
    Rollback(u64),
    Down,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Up => f.write_str("up"),
            Self::Rollback(version) => write!(f, "rollback to {version}"),
            Self::Down => f.write_str("down"),
        }
    }
}

/// The state of a deploy, or of a one-off step in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AppDeployState")]
pub enum State {
    /// Its job has not ended.
    #[default]
    Running,
    /// It succeeded.
    Done,
    /// It failed.
    Failed,
    /// It was cancelled.
    Cancelled,
}

/// How far a deploy has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    pub state: State,
    pub message: String,
    pub finished_at: Option<String>,
    /// It is still running, but was cancelled.
    #[serde(skip)]
    pub is_cancelling: bool,
}

/// One deploy of an app, or its removal.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DeployRow {
    pub version: u64,
    pub cause: Cause,
    pub network: Network,
    pub job: String,
    pub created_by: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<Commit>,
    /// Another commit that its files have since been sent from, or found equal to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub later_commit: Option<Commit>,
    /// Absent if no client has reported any for the app.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flags: Option<Flags>,
    /// The newest is first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sent_files: Vec<SentFiles>,
    /// Wall-clock milliseconds.
    pub created_at_ms: u64,
    /// Nothing has changed so far, so it goes on only if a tag has moved.
    pub is_tentative: bool,
    /// It is a removal that also deletes the volumes.
    pub removes_volumes: bool,
    /// It is the removal of an expired preview, which needs no user's permissions.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_expiry: bool,
    /// By short name, the images that it is to run. Once it has succeeded, those that it ran.
    pub digests: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Exempt::is_absent")]
    pub exempt: Exempt,
    /// The one-off steps that it has started, by short name.
    pub steps: BTreeMap<String, State>,
    /// By the full name of a workload, the positions of the job's steps that watch it.
    pub watchers: BTreeMap<String, Vec<u32>>,
    /// Its result, which outlasts its job.
    pub result: Option<Progress>,
    /// What it has changed. Absent once it has succeeded, in a removal, and in rows stored while a replica ran 0.4.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub journal: Option<Journal>,
    #[serde(skip_serializing_if = "Scope::is_default")]
    pub scope: Scope,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub take_over: Option<TakeOver>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lookout: Option<crate::take_over::lookout::Lookout>,
}

impl DeployRow {
    /// What the history calls it.
    pub fn title(&self) -> String {
        if self.scope.title.is_empty() { self.cause.to_string() } else { self.scope.title.clone() }
    }

    /// Whether it has replaced the app's specs and data. They stay, even if it has failed since.
    pub(crate) fn has_restored(&self) -> bool {
        self.restore.as_ref().is_some_and(|restore| restore.has_switched)
    }

    /// Whether it only brings back the data of backups, and keeps the deploy before it.
    pub(crate) fn restores_backups(&self) -> bool {
        self.restore.as_ref().is_some_and(|restore| restore.backups.is_some())
    }

    /// Whether a failure takes it back.
    pub fn is_atomic(&self) -> bool {
        self.journal.as_ref().is_some_and(|journal| journal.is_atomic)
    }

    pub fn progress(&self, cx: &Context, view: &View) -> Result<Progress> {
        if let Some(result) = &self.result {
            return Ok(result.clone());
        }
        let Some(job) = cx.service::<Jobs>()?.get(view, &self.job)? else {
            let message = format!("job {} is no longer kept", self.job);
            return Ok(Progress {
                state: State::Failed,
                message,
                finished_at: None,
                is_cancelling: false,
            });
        };

        let (state, mut message) = match job.state.known() {
            _ if !job.is_finished() && job.error.is_empty() => (State::Running, job.message),
            _ if !job.is_finished() => (State::Running, job.error),
            Some(JobState::Done) => (State::Done, String::new()),
            Some(JobState::Failed) => (State::Failed, job.error),
            _ => {
                let by = job.cancelled_by.as_deref().unwrap_or("the control plane");
                (State::Cancelled, format!("cancelled by {by}"))
            }
        };
        if let Some(journal) = self.journal.as_ref().filter(|journal| !journal.summary.is_empty()) {
            message = format!("{message}; {}", journal.summary);
        }

        let is_cancelling = state == State::Running && job.cancelled_by.is_some();
        Ok(Progress { state, message, finished_at: job.finished_at, is_cancelling })
    }
}

/// The index of apps by `<tenant>/<full name>` of their present and former members.
pub(crate) const BY_MEMBER: &str = "member";

/// Apps by [`scoped`] name.
pub(crate) const APPS: Table<String, AppRow> = Table::new(
    "apps",
    &[Index {
        name: BY_MEMBER,
        keys: |row: &AppRow| {
            let keys = BTreeSet::from_iter(row.names().map(|name| scoped(&row.tenant, name)));
            keys.into_iter().collect()
        },
    }],
);

/// Deploys by [`numbered`] key.
pub(crate) const DEPLOYS: Table<String, DeployRow> = Table::new("app_deploys", &[]);

/// Their documents, by the same key.
pub(crate) const DOCUMENTS: Table<String, Document> = Table::new("app_documents", &[]);

pub(crate) fn scoped(tenant: &str, name: &str) -> String {
    format!("{tenant}/{name}")
}

/// The key of a deploy of the app with this key.
pub(crate) fn numbered(app: &str, version: u64) -> String {
    format!("{app}/{version:012}")
}
