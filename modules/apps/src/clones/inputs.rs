//! Gives a clone its own copies of a snapshot's secrets, variables and Compose files.

use std::collections::BTreeMap;

use palisade_contract::{Code, Error, MethodContext, Result, app_access::SECRET_SEPARATOR};
use palisade_state::{Tx, View, json::from_value};
use serde_json::{Value, json};

use super::create::Origin;
use crate::{
    access,
    document::Document,
    preview,
    project::{
        carry::Carry,
        convert::{Held, refuse},
        each_secret, patch,
        record::{Record, Variable},
        secrets_in,
        vault::{self, Vault},
    },
    records::AppRow,
};

/// The name of an app's secret with this content. An earlier app of its name may have left one with another.
pub(crate) fn claim(vault: &mut Vault, app: &str, key: &str, content: &[u8]) -> Result<String> {
    let base = format!("{app}{SECRET_SEPARATOR}{key}");
    let (mut name, mut number) = (base.clone(), 0);
    while !vault.claim(&name, content)? {
        number += 1;
        name = format!("{base}{SECRET_SEPARATOR}{number}");
    }
    Ok(name)
}

/// Returns the snapshot's document for the new app in `held`, which gets its record. Variables that it has already stay.
pub(super) fn copy(
    cx: &MethodContext,
    tx: &mut Tx,
    origin: &Origin,
    held: &mut Held,
) -> Result<Document> {
    let record = &origin.snapshot.record;
    let mut document = json!(origin.snapshot.document);
    let mut files = held.vault.files(record)?;

    let mut names = secrets_in(document.clone());
    names.extend(record.variables.values().map(|variable| variable.secret.clone()));
    let mut copies = BTreeMap::new();
    for name in names {
        copies.extend(copy_secret(cx, tx.view(), origin, held, &name)?.map(|copy| (name, copy)));
    }
    let mut rename = |name: &mut String| {
        if let Some(copy) = copies.get(name) {
            name.clone_from(copy);
        }
    };

    each_secret(&mut document, &mut rename);
    let own = std::mem::replace(&mut held.record, record.clone()).variables;
    for variable in held.record.variables.values_mut() {
        rename(&mut variable.secret);
        variable.is_copied = true;
    }
    if let Some(files) = &mut files {
        files.bundle.is_copy = true;
        files.bundle.original = Some(origin.app.name.clone());
        files.bundle.changed_later.extend(own.keys().cloned());
        files.secrets = files.secrets.iter().filter_map(|name| copies.get(name).cloned()).collect();
    }
    held.record.files = files.as_ref().map(|files| held.vault.add_files(files)).transpose()?;
    held.files = files;

    if !own.is_empty() {
        held.options = Held::read(cx, tx, &origin.app.tenant, &origin.app.name)?.options;
        held.options.name = Some(held.row.name.clone());
        document = with_variables(cx, tx.view(), held, document, own)?;
    }
    from_value(&document).map_err(Error::internal)
}

/// Drops from a clone's record the variables that it has copied, and keeps those that were set for it.
pub(crate) fn drop_copied(tx: &mut Tx, clone: &AppRow, record: &mut Record) -> Result<()> {
    record.variables.retain(|_, variable| !variable.is_copied);
    if palisade_state::planted::named("clone-forgets-own-values") {
        record.variables.clear();
    }
    crate::stored::drop_unmarked_copies(tx, clone, record)
}

/// The name of the clone's copy of a secret. `None` if it is not the source's own, and so stays shared.
fn copy_secret(
    cx: &MethodContext,
    view: &View,
    origin: &Origin,
    held: &mut Held,
    name: &str,
) -> Result<Option<String>> {
    let (source, app) = (&origin.app.name, &held.row.name);
    let lost = || {
        Error::new(
            Code::InvalidState,
            format!(
                "snapshot {} needs the secret {name}, which cannot be read",
                origin.snapshot.id
            ),
        )
    };
    if vault::is_value_of(source, name) {
        let value = held.vault.open_text(name)?.ok_or_else(lost)?;
        let value = preview::with_own_hosts(&value, app, &origin.snapshot.document);
        return held.vault.add_value(&value).map(Some);
    }

    let Some(key) = name.strip_prefix(&format!("{source}{SECRET_SEPARATOR}")) else {
        return Ok(None);
    };
    let content = held.vault.open(name)?.ok_or_else(lost)?;
    let copy = claim(&mut held.vault, app, key, &content)?;
    access::authorize_secret(cx, view, &held.row.tenant, &copy)?;
    Ok(Some(copy))
}

/// Changes a document as `env set` would.
fn with_variables(
    cx: &MethodContext,
    view: &View,
    held: &mut Held,
    deployed: Value,
    variables: BTreeMap<String, Variable>,
) -> Result<Value> {
    let converted = held.convert_recorded(cx, view)?;
    held.record.variables.extend(variables);
    let Some((converted, files)) = converted.zip(held.files.clone()) else { return Ok(deployed) };

    held.options.served.clear();
    let conversion = held.convert(cx, view, &files.bundle, &held.record.clone())?;
    refuse(&conversion.refusals)?;
    let carry = Carry { converted, deployed };
    let new = carry.complete(&conversion.app);
    let patched =
        patch::apply(&carry.deployed, &carry.complete(&carry.converted).document, &new.document);
    new.check(|service| patched.changed.contains(service))?;
    Ok(patched.document)
}
