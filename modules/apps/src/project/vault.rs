//! Keeps an app's files and values in secrets, which are rotated and backed up with all others.
//!
//! `APP-12`: no row, event or response has them in plain text, apart from the Compose files and the variables for those
//! who may deploy.
//! A secret never changes. A new content gets a new name, so it is rolled out and taken back like any other change.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use palisade_compose::Bundle;
use palisade_contract::{
    Code, Context, Error, MethodContext, Result, SecretBytes, SecretRef,
    secrets::{APP_FILES_PREFIX, APP_VALUE_PREFIX, AppSecrets, KeptSecret, Secrets, is_kept},
};
use palisade_state::{Tx, View};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{
    old_secrets,
    record::{RECORDS, Record},
    secrets_in,
};
use crate::records::{AppRow, DOCUMENTS};

/// Of a project's files together. They are one row, which has them in base64.
const FILES_BYTES_MAX: usize = 320 * 1024;
/// How long a secret that nothing names stays, because its client may be about to deploy it.
pub(crate) const UNUSED_MS: u64 = 10 * 60 * 1000;

/// The files of a deploy.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Files {
    pub bundle: Bundle,
    /// The secrets that have the values of its secret files.
    pub secrets: BTreeSet<String>,
}

/// 96 bits, so that a name with two of them fits into the 63 bytes of a secret's name.
pub(crate) fn short_hash(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..12])
}

pub(super) fn prefix(kind: &str, app: &str) -> String {
    format!("{kind}{}.", short_hash(app))
}

/// Whether a secret has a value of this app's variables.
pub(crate) fn is_value_of(app: &str, secret: &str) -> bool {
    secret.starts_with(&prefix(APP_VALUE_PREFIX, app))
}

/// Whether a secret has a value of this app's variables, or its files.
pub(crate) fn belongs_to(app: &str, secret: &str) -> bool {
    is_value_of(app, secret) || secret.starts_with(&prefix(APP_FILES_PREFIX, app))
}

/// The secrets of one app at one view, and those that a call is about to add.
pub struct Vault {
    secrets: Arc<dyn Secrets>,
    service: Arc<dyn AppSecrets>,
    view: View,
    tenant: String,
    app: String,
    /// For each kind that has been searched, the names by content. A rotation of keys changes the digests of new names.
    known: BTreeMap<&'static str, BTreeMap<Vec<u8>, String>>,
    pending: BTreeMap<String, SecretBytes>,
}

impl Vault {
    pub fn new(cx: &Context, view: &View, app: &AppRow) -> Result<Self> {
        Ok(Self {
            secrets: cx.ports.secrets.get()?.clone(),
            service: cx.service::<dyn AppSecrets>()?,
            view: view.clone(),
            tenant: app.tenant.clone(),
            app: app.name.clone(),
            known: BTreeMap::new(),
            pending: BTreeMap::new(),
        })
    }

    /// Whether this replica has the key. `None` without the module of secrets.
    pub(crate) fn can_encrypt(cx: &Context, view: &View) -> Option<bool> {
        Self::new(cx, view, &AppRow::default())
            .ok()
            .map(|vault| vault.secrets.blind(view, "").is_ok())
    }

    /// `None` if there is no such secret, it is the control plane's, or its key is lost.
    pub fn open(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let secret = SecretRef { secret: name.to_owned() };
        if let Some(content) = self.pending.get(name) {
            return Ok(Some(content.reveal().to_vec()));
        }
        if self.secrets.is_control_plane_only(&self.view, &self.tenant, &secret)? {
            return Ok(None);
        }
        match self.secrets.open(&self.view, &self.tenant, &secret) {
            Err(error) if matches!(error.code, Code::NotFound | Code::InvalidState) => Ok(None),
            found => Ok(Some(found?.reveal().to_vec())),
        }
    }

    pub(crate) fn open_text(&self, name: &str) -> Result<Option<String>> {
        Ok(self.open(name)?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    pub fn files(&self, record: &Record) -> Result<Option<Files>> {
        let Some(name) = &record.files else { return Ok(None) };
        let parsed = self.open(name)?.map(|bytes| serde_json::from_slice(&bytes));
        parsed
            .transpose()
            .map_err(|_| Error::internal(format!("the secret {name} is not a project")))
    }

    /// The stored text of each variable, which for [`Record::templates`] is not yet its value.
    pub fn variables(&self, record: &Record) -> Result<BTreeMap<String, String>> {
        let mut values = BTreeMap::new();
        for (name, variable) in &record.variables {
            let value = self.open_text(&variable.secret)?.ok_or_else(|| {
                let detail = format!(
                    "the variable {name} was encrypted with a key that this cluster does not have"
                );
                Error::new(Code::InvalidState, detail)
                    .hint("set the app's variables again with `palisade env import`")
            })?;
            values.insert(name.clone(), value);
        }
        Ok(values)
    }

    /// The name of the secret that has this value, or will have it.
    pub(crate) fn add_value(&mut self, value: &str) -> Result<String> {
        self.add(APP_VALUE_PREFIX, value)
    }

    /// As [`Self::add_value`].
    pub(crate) fn add_files(&mut self, files: &Files) -> Result<String> {
        let text = json!(files).to_string();
        if text.len() > FILES_BYTES_MAX {
            let detail = format!(
                "the project's files have {} bytes, but the limit is {FILES_BYTES_MAX}",
                text.len()
            );
            return Err(Error::new(Code::TooLarge, detail)
                .hint("mount a directory in place of many single files"));
        }
        self.add(APP_FILES_PREFIX, &text)
    }

    fn add(&mut self, kind: &'static str, text: &str) -> Result<String> {
        let prefix = prefix(kind, &self.app);
        if !self.known.contains_key(kind) {
            let mut names = BTreeMap::new();
            for (name, _) in self.service.with_prefix(&self.view, &self.tenant, &prefix)? {
                names.extend(self.open(&name)?.map(|content| (content, name)));
            }
            self.known.insert(kind, names);
        }
        if let Some(name) = self.known.get(kind).and_then(|names| names.get(text.as_bytes())) {
            return Ok(name.clone());
        }

        let digest = self.secrets.blind(&self.view, &format!("{}/{prefix}{text}", self.tenant))?;
        let name = format!("{prefix}{}", short_hash(&digest));
        self.pending.insert(name.clone(), SecretBytes::new(text.into()));
        Ok(name)
    }

    /// Whether an ordinary secret has this content. If the name is free, it is about to.
    pub fn claim(&mut self, name: &str, content: &[u8]) -> Result<bool> {
        if !self.pending.contains_key(name) && !self.is_stored(name)? {
            self.pending.insert(name.to_owned(), SecretBytes::new(content.to_vec()));
        }
        Ok(self.open(name)?.as_deref() == Some(content))
    }

    pub fn is_stored(&self, name: &str) -> Result<bool> {
        let secret = SecretRef { secret: name.to_owned() };
        Ok(self.secrets.facts(&self.view, &self.tenant, &secret)?.is_some())
    }

    /// Refuses a record whose files are another app's, or are not stored.
    pub(crate) fn require_files(&self, tx: &mut Tx, record: &Record) -> Result<()> {
        let secret = record
            .files
            .clone()
            .filter(|name| name.starts_with(&prefix(APP_FILES_PREFIX, &self.app)));
        let secret = SecretRef { secret: secret.ok_or_else(super::record::outdated)? };
        self.secrets
            .require(tx, &self.tenant, &secret)
            .map_err(|error| error.hint("run the command again"))
    }

    /// The secrets that are not stored yet.
    pub fn pending(&self) -> Vec<String> {
        self.pending.keys().cloned().collect()
    }

    /// Those secrets with their contents.
    pub(crate) fn pending_contents(&self) -> BTreeMap<String, SecretBytes> {
        self.pending.clone()
    }

    /// Lets it open secrets that its view lacks, because the same call stores them.
    pub(crate) fn with_pending(self, pending: BTreeMap<String, SecretBytes>) -> Self {
        Self { pending, ..self }
    }

    /// Stores those of the pending secrets that have these names.
    pub fn store(&self, cx: &MethodContext, tx: &mut Tx, names: &BTreeSet<String>) -> Result<()> {
        let (tenant, by) = (self.tenant.as_str(), cx.principal.name.as_str());
        cx.context.ports.tenant_open(tx, tenant)?;
        // The app's old values must not keep a new one out of a tenant that is at its limit.
        if self.pending.keys().any(|name| names.contains(name) && !is_kept(name)) {
            let app = AppRow::read_or_new(tx, tenant, &self.app)?;
            let mut named = named_secrets(tx, &app)?;
            named.extend(names.iter().cloned());
            old_secrets::collect(&cx.context, tx, &app, &named)?;
        }
        for (name, content) in self.pending.iter().filter(|(name, _)| names.contains(*name)) {
            if is_kept(name) {
                self.secrets.keep(tx, &KeptSecret { tenant, name, content, by })?;
            } else {
                self.service.create(cx, tx, tenant, name, content)?;
            }
        }
        Ok(())
    }
}

/// Deletes an app's files and values that have reached an age, and its old Compose secrets, unless a record, a document or
/// anything else names them.
pub(crate) fn collect(cx: &Context, tx: &mut Tx, app: &AppRow, age_ms: u64) -> Result<()> {
    let Some(service) = cx.optional_service::<dyn AppSecrets>() else { return Ok(()) };
    let mut stored = Vec::new();
    for kind in [APP_FILES_PREFIX, APP_VALUE_PREFIX] {
        stored.extend(service.with_prefix(tx.view(), &app.tenant, &prefix(kind, &app.name))?);
    }
    if stored.is_empty() {
        return Ok(());
    }

    let named = named_secrets(tx, app)?;
    old_secrets::collect(cx, tx, app, &named)?;
    for (name, set_at_ms) in stored {
        let is_old = tx.view().clock().wall_ms.saturating_sub(set_at_ms) >= age_ms;
        if is_old && !named.contains(&name) && !service.is_needed(cx, tx, &app.tenant, &name)? {
            cx.ports.secrets.get()?.discard(tx, &app.tenant, &name)?;
        }
    }
    Ok(())
}

/// The secrets that an app's records, kept deploys and snapshots name.
fn named_secrets(tx: &mut Tx, app: &AppRow) -> Result<BTreeSet<String>> {
    let of_app = format!("{}/", app.key());
    let mut named = BTreeSet::new();
    for (_, row) in tx.scan(&RECORDS, of_app.as_bytes())? {
        named.extend(row.record.secrets());
    }
    for (_, document) in tx.scan(&DOCUMENTS, of_app.as_bytes())? {
        named.extend(secrets_in(json!(document)));
    }
    for snapshot in crate::snapshots::Snapshot::all(tx, app)? {
        named.extend(secrets_in(json!(snapshot.document)));
        named.extend(snapshot.record.secrets());
    }
    Ok(named)
}
