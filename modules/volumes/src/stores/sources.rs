//! Sources: the stores of other clusters, which are open for one restore of an app.
//!
//! A source is only a secret, and its id is that secret's name. No setting, schedule or backup can choose it.
//!
//! # Invariants
//! - `UNDO-4` A node gets a source's credentials only for work that neither writes nor locks.
#![expect(clippy::missing_errors_doc, reason = "each fails if a record cannot be read or written")]

use palisade_contract::{
    Check, Code, Context, Error, MethodContext, NodeId, Problems, Result, SecretBytes, SecretRef,
    node::Node,
    secrets::{AppSecrets, KeptSecret},
};
use palisade_jobs::{JobRecord, JobRequest, Jobs, Outcome, Step, StepSpec};
use palisade_node_config::volumes::{Order, StoreAccess, Work};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    DEFAULT, StoreRow,
    methods::{STALL_SECONDS, SetVolumeStore},
};
use crate::{
    claims,
    errand::{Errand, PATIENT},
    uploads::routes::able_nodes,
};

pub(crate) const READ: &str = "volume.readManifest";
/// No store's name has a dot.
const PREFIX: &str = "backup-source.";
const MANIFEST_PREFIX: &str = "backup-manifest.";

/// The store of another cluster, as its recovery file describes it.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BackupSource {
    /// That cluster's lineage.
    lineage: String,
    /// `s3:https://HOST/BUCKET/PREFIX`, or the absolute path of a directory that every node has mounted.
    url: String,
    /// The password of its repositories.
    password: String,
    /// The id of an S3 access key, which only needs to read and list.
    #[serde(default)]
    access_key_id: Option<String>,
    /// Its secret.
    #[serde(default)]
    secret_access_key: Option<String>,
    /// The S3 region.
    #[serde(default)]
    region: Option<String>,
}

impl Check for BackupSource {
    fn check(&self, at: &str, problems: &mut Problems) {
        let store = SetVolumeStore {
            store: DEFAULT.to_owned(),
            url: Some(self.url.clone()),
            password: Some(self.password.clone()),
            access_key_id: self.access_key_id.clone(),
            secret_access_key: self.secret_access_key.clone(),
            region: self.region.clone(),
            ..SetVolumeStore::default()
        };
        store.check(at, problems);

        // Without a key, restic would ask the machine's metadata service for one.
        let has_key = self.access_key_id.is_some() && self.secret_access_key.is_some();
        if self.url.starts_with("s3:") && !has_key {
            problems.add(format!("{at}/accessKeyId"), "is required for S3, with secretAccessKey");
        }
    }
}

impl BackupSource {
    /// Opens it, and submits the job that reads the manifest of a tenant's app: that of a snapshot, or else the newest
    /// until a time.
    pub fn open(
        &self,
        cx: &MethodContext,
        tx: &mut Tx,
        (tenant, app): (&str, &str),
        snapshot: Option<String>,
        until_ms: Option<u64>,
    ) -> Result<JobRecord> {
        let node = able_nodes(&cx.context, tx.view(), "")?.into_iter().next().ok_or_else(|| {
            Error::new(Code::InvalidState, "no node can read the backup")
                .hint("that needs a connected node of no tenant")
        })?;

        let mut request = JobRequest::new("read-backup", app, vec![StepSpec::new("read", READ)])?;
        tenant.clone_into(&mut request.tenant);
        request.created_by.clone_from(&cx.principal.name);
        let (app, cluster) = (app.to_owned(), self.lineage.clone());
        request.data = json!(Reading { node: node.id, app, cluster, snapshot, until_ms });
        let job = cx.context.service::<Jobs>()?.submit(&cx.context, tx, request)?;

        let content = &SecretBytes::new(json!(self).to_string().into_bytes());
        let secret =
            KeptSecret { tenant: "", name: &Self::id(&job.id), content, by: &cx.principal.name };
        cx.context.ports.secrets.get()?.keep(tx, &secret)?;
        Ok(job)
    }

    /// The id of the source that a job has read.
    #[must_use]
    pub fn id(job: &str) -> String {
        format!("{PREFIX}{}", job.replace('_', "-"))
    }

    /// The id of each open source, and when it was opened, in wall-clock milliseconds.
    pub fn all(cx: &Context, view: &View) -> Result<Vec<(String, u64)>> {
        match cx.optional_service::<dyn AppSecrets>() {
            Some(secrets) => secrets.with_prefix(view, "", PREFIX),
            None => Ok(Vec::new()),
        }
    }

    /// The manifest that was read from a source. Fails with `NOT_FOUND` until then, and once the source is closed.
    pub fn manifest(cx: &Context, tx: &mut Tx, id: &str) -> Result<SecretBytes> {
        let (secrets, secret) = (cx.ports.secrets.get()?, SecretRef { secret: manifest_name(id) });
        secrets.require(tx, "", &secret)?;
        secrets.open(tx.view(), "", &secret)
    }

    /// Forgets a source's credentials and its manifest.
    pub fn close(cx: &Context, tx: &mut Tx, id: &str) -> Result<()> {
        cx.ports.secrets.get()?.discard(tx, "", id)?;
        cx.ports.secrets.get()?.discard(tx, "", &manifest_name(id))
    }
}

/// The data of the job that reads a manifest. See [`Work::ReadManifest`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Reading {
    node: NodeId,
    app: String,
    cluster: String,
    snapshot: Option<String>,
    until_ms: Option<u64>,
}

fn manifest_name(id: &str) -> String {
    format!("{MANIFEST_PREFIX}{}", id.trim_start_matches(PREFIX))
}

pub(crate) fn is_source(store: &str) -> bool {
    store.starts_with(PREFIX)
}

pub(crate) fn read(step: &mut Step<'_>, tx: &mut Tx) -> Result<Outcome> {
    let Reading { node, app, cluster, snapshot, until_ms } = claims::data(step)?;
    let id = BackupSource::id(&step.reference.job);
    let work = Work::ReadManifest { store: id.clone(), app, cluster, snapshot, until_ms };

    let mut errand: Errand = step.memo()?.unwrap_or_default();
    let polled = errand.poll(step, tx, (&node, PATIENT), work)?;
    step.remember(&errand)?;

    let outcome = polled.break_value().unwrap_or(Outcome::Done);
    if matches!(outcome, Outcome::Failed(_) | Outcome::Cancelled) {
        BackupSource::close(step.cx, tx, &id)?;
    }
    Ok(outcome)
}

pub(crate) fn keep_manifest(
    cx: &Context,
    tx: &mut Tx,
    id: &str,
    content: &SecretBytes,
) -> Result<()> {
    let secrets = cx.ports.secrets.get()?;
    secrets.require(tx, "", &SecretRef { secret: id.to_owned() })?;
    secrets.keep(tx, &KeptSecret { tenant: "", name: &manifest_name(id), content, by: "" })
}

/// `UNDO-4`
pub(crate) fn access(
    cx: &Context,
    view: &View,
    id: &str,
    node: &Node,
    order: &Order,
) -> Result<StoreAccess> {
    let only_reads = matches!(
        order.work,
        Work::ReadManifest { .. } | Work::Restore { .. } | Work::RestoreUploads { .. }
    );
    if !only_reads || !node.tenant.is_empty() {
        let detail = "another cluster's store is only read, and only by nodes of no tenant";
        return Err(Error::new(Code::AccessDenied, detail));
    }

    let content = cx.ports.secrets.get()?.open(view, "", &SecretRef { secret: id.to_owned() })?;
    let source: BackupSource = serde_json::from_slice(content.reveal())
        .map_err(|_| Error::internal(format!("the secret {id} describes no store")))?;
    let store = StoreRow {
        url: source.url,
        access_key_id: source.access_key_id.unwrap_or_default(),
        region: source.region.unwrap_or_default(),
        timeout_seconds: STALL_SECONDS,
        ..StoreRow::default()
    };
    Ok(store.access(&order.tenant, source.password, source.secret_access_key))
}
