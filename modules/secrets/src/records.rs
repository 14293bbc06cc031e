//! Stored records: secrets, encryption keys, and which replica has which key.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use palisade_contract::{Error, Result, secrets::Sealed};
use palisade_state::{Table, Tx, View};
use serde::{Deserialize, Serialize};

use crate::{apps::is_of_app, methods::SECRETS_MAX};

/// How many dropped keys the ring remembers, so that replicas that were offline delete their files.
const DROPPED_MAX: usize = 32;

/// A stored secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SecretRow {
    pub name: String,
    /// The owning tenant. Empty for a cluster-scoped secret.
    #[serde(default)]
    pub tenant: String,
    /// Starts at 1.
    pub version: u64,
    /// The state revision when this version was created.
    pub set_after: u64,
    /// The ID of the key that encrypts the value.
    pub key: String,
    /// Base64.
    pub nonce: String,
    /// The ciphertext, in base64.
    pub sealed: String,
    /// The size of the plaintext.
    pub bytes: usize,
    /// Who set this version.
    #[serde(default)]
    pub set_by: String,
    /// Wall-clock milliseconds of the first version.
    pub created_at_ms: u64,
    /// Wall-clock milliseconds of this version.
    pub set_at_ms: u64,
    /// No node or machine gets its value.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub control_plane_only: bool,
}

impl SecretRow {
    pub fn key_of(tenant: &str, name: &str) -> String {
        format!("{tenant}/{name}")
    }

    pub fn id(&self) -> String {
        Self::key_of(&self.tenant, &self.name)
    }

    /// Decodes the nonce and ciphertext.
    ///
    /// # Errors
    /// Fails if either is not valid base64, or the nonce has the wrong length.
    pub fn sealed(&self) -> Result<Sealed> {
        let nonce = STANDARD.decode(&self.nonce).map_err(Error::internal)?;
        let nonce =
            nonce.try_into().map_err(|_| Error::internal("a nonce must be 12 bytes long"))?;
        Ok(Sealed { nonce, data: STANDARD.decode(&self.sealed).map_err(Error::internal)? })
    }

    /// Replaces the key ID, nonce and ciphertext.
    pub fn with(self, key: &str, sealed: &Sealed) -> Self {
        Self {
            key: key.to_owned(),
            nonce: STANDARD.encode(sealed.nonce),
            sealed: STANDARD.encode(&sealed.data),
            ..self
        }
    }

    /// `SEC-4` The associated data that a version's ciphertext is bound to. Each part has a length
    /// prefix, so the encoding is unambiguous.
    pub(crate) fn bound_to(&self, view: &View, key: &str) -> Vec<u8> {
        let lineage = view.formation().map_or("", |formation| formation.lineage.as_str());
        let version = self.version.to_string();
        let mut bound = b"palisade secret v1".to_vec();
        // `SEC-17`: the value cannot be decrypted without its restriction.
        let restriction = self.control_plane_only.then_some("control plane only");
        for part in
            [lineage, &self.tenant, &self.name, &version, key].into_iter().chain(restriction)
        {
            bound.extend((part.len() as u64).to_be_bytes());
            bound.extend(part.as_bytes());
        }
        bound
    }
}

/// The state of an encryption key.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "SecretKeyState")]
pub enum KeyState {
    /// Not every voter has the key yet, so it is not in use.
    Pending,
    /// New secret values are encrypted with this key.
    Current,
    /// Secrets are being re-encrypted from this key to the current one.
    Retiring,
    /// No secret uses the key, and replicas delete it.
    Dropped,
    /// No replica has the key. Secrets encrypted with it are lost.
    Lost,
}

/// The metadata of an encryption key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct KeyRow {
    /// Starts at 1.
    pub version: u64,
    /// The ID in the key's file name.
    pub id: String,
    pub state: KeyState,
    /// Who requested the key.
    #[serde(default)]
    pub by: String,
    /// Wall-clock milliseconds.
    pub made_at_ms: u64,
    /// Logical milliseconds.
    #[serde(default)]
    pub made_at_logical_ms: u64,
}

impl KeyRow {
    /// Whether replicas must have the key.
    pub fn is_needed(&self) -> bool {
        matches!(self.state, KeyState::Pending | KeyState::Current | KeyState::Retiring)
    }
}

/// All keys, oldest first. They share one row, so that a transaction that encrypts a secret
/// conflicts with a change of the current key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RingRow {
    pub keys: Vec<KeyRow>,
    /// Who requested a new key. Cleared once the key is created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wanted_by: Option<String>,
}

impl RingRow {
    pub fn of(view: &View) -> Result<Self> {
        Ok(RING.get(view, &RING_KEY.to_owned())?.map(|row| row.value).unwrap_or_default())
    }

    pub(crate) fn in_state(&self, state: KeyState) -> Option<&KeyRow> {
        self.keys.iter().find(|key| key.state == state)
    }

    pub fn version_of(&self, id: &str) -> Option<&KeyRow> {
        self.keys.iter().find(|key| key.id == id)
    }

    /// Moves every key in state `from` to state `to`.
    pub fn turn(&mut self, from: KeyState, to: KeyState) {
        self.keys.iter_mut().filter(|key| key.state == from).for_each(|key| key.state = to);
    }

    pub(crate) fn next_version(&self) -> u64 {
        self.keys.iter().map(|key| key.version).max().unwrap_or(0) + 1
    }

    /// Forgets keys that were dropped long ago.
    pub fn trim(&mut self) {
        let dropped = self.keys.iter().filter(|key| key.state == KeyState::Dropped).count();
        let mut surplus = dropped.saturating_sub(DROPPED_MAX);
        self.keys.retain(|key| {
            let goes = key.state == KeyState::Dropped && surplus > 0;
            surplus -= usize::from(goes);
            !goes
        });
    }
}

/// Which of the needed keys a replica holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HolderRow {
    /// Sorted key IDs.
    pub keys: Vec<String>,
}

pub(crate) const RING_KEY: &str = "ring";

/// By `<tenant>/<name>`.
pub(crate) const SECRETS: Table<String, SecretRow> = Table::new("secrets", &[]);
/// One row.
pub(crate) const RING: Table<String, RingRow> = Table::new("secret_keys", &[]);
/// By replica.
pub(crate) const HOLDERS: Table<u64, HolderRow> = Table::new("secret_key_holders", &[]);

/// Counts the secrets encrypted with each key.
pub(crate) fn sealed_with(view: &View) -> Result<BTreeMap<String, u64>> {
    let mut counts = BTreeMap::new();
    for found in SECRETS.page(view, &[], None) {
        *counts.entry(found?.1.value.key).or_insert(0) += 1;
    }
    Ok(counts)
}

/// How many secrets a tenant has.
pub(crate) fn count_of(view: &View, tenant: &str) -> usize {
    count_keys(view, tenant, |name| is_counted(tenant, name))
}

/// Whether a tenant is at its limit, even without the secrets that this transaction has deleted.
pub(crate) fn is_full(tx: &mut Tx, tenant: &str) -> Result<bool> {
    if count_of(tx.view(), tenant) < SECRETS_MAX {
        return Ok(false);
    }
    let rows = tx.scan(&SECRETS, SecretRow::key_of(tenant, "").as_bytes())?;
    Ok(rows.iter().filter(|(_, row)| is_counted(tenant, row.name.as_bytes())).count()
        >= SECRETS_MAX)
}

/// The cluster's modules keep a key for each certificate, so theirs have a limit of their own.
fn is_counted(tenant: &str, name: &[u8]) -> bool {
    !is_of_app(name) && (!tenant.is_empty() || !name.contains(&b'.'))
}

/// How many secrets modules keep for the cluster.
pub(crate) fn count_kept(view: &View) -> usize {
    count_keys(view, "", |name| !is_of_app(name) && name.contains(&b'.'))
}

/// How many secrets hold the files and variables of a tenant's apps.
pub(crate) fn count_of_apps(view: &View, tenant: &str) -> usize {
    count_keys(view, tenant, |name| is_of_app(name))
}

fn count_keys(view: &View, tenant: &str, counts: impl Fn(&[u8]) -> bool) -> usize {
    // '0' is the byte after '/'.
    let (start, end) = (format!("{tenant}/"), format!("{tenant}0"));
    view.rows(SECRETS.name(), start.as_bytes(), Some(end.as_bytes()))
        .filter(|(key, _)| key.get(start.len()..).is_some_and(&counts))
        .count()
}
