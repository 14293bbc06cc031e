//! Which files and variables each deploy has, and which are the app's now.
//!
//! `APP-11`: a deploy's become the app's when it succeeds, so those of a failed deploy reach no later one. An app with
//! no successful deploy to return to takes them at once.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Code, Error, Result, secrets::APP_VALUE_PREFIX};
use palisade_state::{Table, Tx};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{entries, entry, secrets_in, vault::short_hash};
use crate::{
    document::Document,
    records::{AppRow, numbered},
};

/// The number under which an app's present record is stored. It can exist before the app does, and after it.
pub(crate) const CURRENT: u64 = 0;

/// Records by [`numbered`] key.
pub(crate) const RECORDS: Table<String, RecordRow> = Table::new("app_records", &[]);

/// A stored record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordRow {
    pub tenant: String,
    pub app: String,
    pub record: Record,
}

/// A variable of an app.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Variable {
    /// The secret that has its value.
    pub secret: String,
    pub set_by: String,
    /// Wall-clock milliseconds.
    pub set_at_ms: u64,
    /// A clone has got it from its source, and nobody has set it since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_copied: bool,
    /// It comes from a file, so it must not replace the values of other files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_imported: bool,
    /// Its secret has a text that refers to other variables.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_template: bool,
}

/// The inputs of a deploy. Its document names its images and sent files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Record {
    /// The secret that has its [`super::vault::Files`]. A deploy of a document has none.
    pub files: Option<String>,
    pub variables: BTreeMap<String, Variable>,
}

impl Record {
    pub fn read(tx: &mut Tx, app: &AppRow, version: u64) -> Result<Self> {
        Ok(tx.get(&RECORDS, &numbered(&app.key(), version))?.unwrap_or_default().record)
    }

    /// An empty record has no row.
    pub fn write(&self, tx: &mut Tx, app: &AppRow, version: u64) -> Result<()> {
        let key = numbered(&app.key(), version);
        if Self::read(tx, app, version)? == *self {
            return Ok(());
        }
        if *self == Self::default() {
            return Ok(tx.delete(&RECORDS, &key)?);
        }
        let row =
            RecordRow { tenant: app.tenant.clone(), app: app.name.clone(), record: self.clone() };
        Ok(tx.put(&RECORDS, &key, &row)?)
    }

    pub fn secrets(self) -> impl Iterator<Item = String> {
        self.variables.into_values().map(|variable| variable.secret).chain(self.files)
    }

    /// The names of the variables that refer to others.
    pub fn templates(&self) -> BTreeSet<String> {
        let templates = self.variables.iter().filter(|(_, variable)| variable.is_template);
        templates.map(|(name, _)| name.clone()).collect()
    }

    /// The names of the variables that differ.
    pub fn differences<'a>(&'a self, other: &'a Self) -> Vec<&'a str> {
        let secret = |record: &'a Self, name: &str| {
            record.variables.get(name).map(|variable| (&variable.secret, variable.is_template))
        };
        let names = BTreeSet::from_iter(
            self.variables.keys().chain(other.variables.keys()).map(String::as_str),
        );
        names.into_iter().filter(|name| secret(self, name) != secret(other, name)).collect()
    }

    /// What a client passes from its conversion to its deploy.
    pub fn id(&self) -> String {
        let variables = short_hash(&json!(self.variables).to_string());
        format!("{}/{variables}", self.files.as_deref().unwrap_or_default())
    }

    /// The record with this id, which must have been converted with these variables.
    pub(crate) fn with_id(self, id: &str) -> Result<Self> {
        let record = Self { files: id.split_once('/').map(|(files, _)| files.to_owned()), ..self };
        if record.id() == id { Ok(record) } else { Err(outdated()) }
    }
}

pub(crate) fn outdated() -> Error {
    let mut error = Error::new(
        Code::Conflict,
        "the app's variables or files have changed since this command began",
    )
    .hint("run it again");
    error.retryable = false;
    error
}

/// Refuses a document from a client that does not know the app's variables, and has put its own in their place.
pub(crate) fn check_keeps_variables(old: &Document, new: &Document) -> Result<()> {
    let has_values = |member: &serde_json::Value| {
        secrets_in(member.clone()).iter().any(|name| name.starts_with(APP_VALUE_PREFIX))
    };
    let (old, new) = (json!(old), json!(new));

    for before in entries(&old).into_iter().filter(|before| has_values(before.value)) {
        if entry(&new, before.name).is_some_and(|after| !has_values(after.value)) {
            let detail = format!("{} would lose the app's variables", before.name);
            return Err(Error::new(Code::InvalidState, detail).hint(
                "deploy its Compose file with `palisade up`, or first remove the variables with `palisade env unset`",
            ));
        }
    }
    Ok(())
}
