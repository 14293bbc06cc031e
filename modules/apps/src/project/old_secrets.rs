//! Deletes the values of an app's Compose secrets that nothing can return to.
//!
//! Each new value of a Compose secret is a new secret, such as `shop--key--4`, which counts against the tenant's limit.
//! Users create secrets with the same prefix, so only those are deleted that the app's files account for.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{
    Code, Context, Result, SecretRef,
    app_access::SECRET_SEPARATOR,
    secrets::{APP_FILES_PREFIX, AppSecrets},
};
use palisade_state::{Tx, View};
use serde_json::json;

use super::{
    record::Record,
    secrets_in,
    vault::{self, UNUSED_MS, Vault},
};
use crate::{
    deploy::HISTORY_MAX,
    records::{AppRow, DOCUMENTS, scoped},
    snapshots::SNAPSHOTS,
};

/// Splits `shop--key--4` into `shop--key` and the number of the deploy that brought it. A first value has no number.
fn split<'a>(app: &str, name: &'a str) -> (&'a str, Option<u64>) {
    let numbered = name.rsplit_once(SECRET_SEPARATOR).filter(|(base, _)| base.len() > app.len());
    match numbered.map(|(base, number)| (base, number.parse())) {
        Some((base, Ok(number))) => (base, Some(number)),
        _ => (name, None),
    }
}

/// `named` has the secrets that the app's kept deploys and snapshots name, among them those with their files.
pub(super) fn collect(
    cx: &Context,
    tx: &mut Tx,
    app: &AppRow,
    named: &BTreeSet<String>,
) -> Result<()> {
    let view = tx.view().clone();
    let service = cx.service::<dyn AppSecrets>()?;
    let all =
        service.with_prefix(&view, &app.tenant, &format!("{}{SECRET_SEPARATOR}", app.name))?;
    let mut old = Vec::new();
    for (name, set_at_ms) in &all {
        // A client may be about to deploy a new secret, but not one whose deploy has left the history.
        let is_past = split(&app.name, name)
            .1
            .is_some_and(|number| app.version.saturating_sub(number) >= HISTORY_MAX as u64);
        if !named.contains(name)
            && (is_past || view.clock().wall_ms.saturating_sub(*set_at_ms) >= UNUSED_MS)
        {
            old.push(name);
        }
    }
    if old.is_empty() {
        return Ok(());
    }

    let listed = match listed_by_files(cx, &view, app, named) {
        // This replica lacks a key for now. The next deploy tries again.
        Err(error) if error.code == Code::Unavailable => return Ok(()),
        listed => listed?,
    };
    let bases = BTreeSet::from_iter(listed.keys().map(|name| split(&app.name, name).0));
    old.retain(|name| match (listed.get(*name), split(&app.name, name)) {
        (Some(is_kept), _) => !is_kept,
        (None, (base, number)) => number.is_some() && bases.contains(base),
    });
    // The last values outlast their app, because the cluster may have their only copy.
    if tx.scan(&DOCUMENTS, format!("{}/", app.key()).as_bytes())?.is_empty() {
        let mut by_age = Vec::from_iter(&all);
        by_age.sort_by_key(|(name, set_at_ms)| (*set_at_ms, split(&app.name, name).1));
        let last =
            BTreeMap::from_iter(by_age.iter().map(|(name, _)| (split(&app.name, name).0, name)));
        old.retain(|name| last.get(split(&app.name, name).0) != Some(name));
    }
    if old.is_empty() {
        return Ok(());
    }

    let elsewhere = named_by_other_apps(&view, app)?;
    for name in old.into_iter().filter(|name| !elsewhere.contains(*name)) {
        let secret = SecretRef { secret: name.clone() };
        let facts = cx.ports.secrets.get()?.facts(&view, &app.tenant, &secret)?;
        // A later version is a value that a user has set.
        if facts.is_some_and(|facts| facts.version == 1) {
            service.remove_if_unused(cx, tx, &app.tenant, name)?;
        }
    }
    Ok(())
}

/// The Compose secrets of all stored files of the app, each with whether files that are kept have it.
fn listed_by_files(
    cx: &Context,
    view: &View,
    app: &AppRow,
    named: &BTreeSet<String>,
) -> Result<BTreeMap<String, bool>> {
    let vault = Vault::new(cx, view, app)?;
    let prefix = vault::prefix(APP_FILES_PREFIX, &app.name);
    let mut listed = BTreeMap::new();
    for (name, _) in cx.service::<dyn AppSecrets>()?.with_prefix(view, &app.tenant, &prefix)? {
        let is_kept = named.contains(&name);
        let files = vault.files(&Record { files: Some(name), ..Record::default() })?;
        for secret in files.unwrap_or_default().secrets {
            *listed.entry(secret).or_default() |= is_kept;
        }
    }
    Ok(listed)
}

/// Another app can use such a secret as an external one. A snapshot in the trash still has its row.
fn named_by_other_apps(view: &View, app: &AppRow) -> Result<BTreeSet<String>> {
    let tenant = scoped(&app.tenant, "");
    let own = format!("{}/", app.key());
    let mut named = BTreeSet::new();
    for (key, row) in DOCUMENTS.with_prefix(view, tenant.as_bytes())? {
        if !key.starts_with(&own) {
            named.extend(secrets_in(json!(row.value)));
        }
    }
    for (key, row) in SNAPSHOTS.with_prefix(view, tenant.as_bytes())? {
        if !key.starts_with(&own) {
            named.extend(secrets_in(json!(row.value.document)));
        }
    }
    Ok(named)
}
