//! Takes from a restored state the access that may have ended since its backup. It never adds any.

use std::collections::BTreeMap;

use palisade_contract::{
    Result,
    restored::{Change, Trust},
    suspension::Suspension,
};
use palisade_state::{Tx, View, planted};

use crate::{
    access::ADMIN,
    methods::revoke_as,
    records::{API_TOKENS, CUSTOM_ROLES, PRINCIPALS, PrincipalRow, ROLE_BINDINGS},
    sessions::{GRANTS, is_session},
    suspension::Credential,
};

/// The changes that end the access which `trust` does not cover at the wall-clock time `now_ms`.
///
/// # Errors
/// A record cannot be read.
pub fn revocations(view: &View, trust: Trust<'_>, now_ms: u64) -> Result<Vec<Change>> {
    let mut all = Vec::new();
    for (id, found) in API_TOKENS.all(view)? {
        let row = found.value;
        // Logical time has stood still since the backup.
        let has_expired =
            row.ttl_ms.is_some_and(|ttl| row.created_at_ms.saturating_add(ttl) <= now_ms);
        let is_kept = trust.keeps(|newer| {
            Ok(API_TOKENS.get(newer, &id)?.is_some_and(|now| now.value.revoked.is_none()))
        })?;
        if !row.has_ended(view.clock().now_ms) && (is_session(&id) || has_expired || !is_kept) {
            let summary = match is_session(&id) {
                true => String::new(),
                false => format!(
                    "api-token/{} {}",
                    row.name,
                    if has_expired { "expired" } else { "revoked" }
                ),
            };
            all.push(Change::new(summary, move |tx| {
                revoke_as("restore", tx, row.clone()).map(drop)
            }));
        }
    }
    for (id, _) in GRANTS.all(view)? {
        if !trust.keeps(|newer| Ok(GRANTS.get(newer, &id)?.is_some()))? {
            all.push(Change::new(String::new(), move |tx| Ok(tx.delete(&GRANTS, &id)?)));
        }
    }
    match trust {
        Trust::Backup => {}
        Trust::NewerBackup(newer) | Trust::LastState(newer) => {
            all.extend(limit_principals(view, &principals(newer)?)?);
            all.extend(limit_roles(view, newer)?);
        }
        _ => all.extend(limit_principals(view, &BTreeMap::new())?),
    }
    Ok(all)
}

/// The changes that suspend the credentials of `backup` whose fate `trust` does not know. `view` is the restored state
/// after [`revocations`]. A credential that only it has, such as the new admin token, stays valid.
///
/// # Errors
/// A record cannot be read.
pub fn suspensions(backup: &View, view: &View, trust: Trust<'_>) -> Result<Vec<Change>> {
    let is_unknown = matches!(trust, Trust::Backup | Trust::NewerBackup(_))
        && !planted::named("restore-suspends-nothing");
    let earlier = suspensions_by_id(backup)?;
    let later = trust.newer().map(suspensions_by_id).transpose()?.unwrap_or_default();

    let mut all = Vec::new();
    for credential in Credential::all(&mut Tx::new(view.clone()))? {
        let id = credential.id();
        let suspension = match (later.get(&id), credential.suspension()) {
            _ if !earlier.contains_key(&id) => continue,
            // It stays suspended for its own cause, which `auth keep --restored` does not end.
            (_, Some(Suspension::OwnerLeft { .. })) => continue,
            (Some(Some(since)), _) => since.clone(),
            _ if is_unknown => Suspension::Restored,
            _ => continue,
        };
        let summary = format!("{} suspended", credential.name());
        all.push(Change::new(summary, move |tx| {
            credential.clone().store(tx, Some(suspension.clone()), "restore")
        }));
    }
    Ok(all)
}

fn suspensions_by_id(view: &View) -> Result<BTreeMap<String, Option<Suspension>>> {
    let all = Credential::all(&mut Tx::new(view.clone()))?;
    Ok(all.iter().map(|credential| (credential.id(), credential.suspension().cloned())).collect())
}

fn principals(view: &View) -> Result<BTreeMap<String, PrincipalRow>> {
    let mut all = BTreeMap::from([(ADMIN.to_owned(), PrincipalRow::admin())]);
    all.extend(PRINCIPALS.all(view)?.into_iter().map(|(name, row)| (name, row.value)));
    Ok(all)
}

fn limit_principals(view: &View, newer: &BTreeMap<String, PrincipalRow>) -> Result<Vec<Change>> {
    let mut all = Vec::new();
    for (name, before) in principals(view)? {
        let mut row = before.clone();
        // One that was created again is someone else.
        match newer
            .get(&name)
            .filter(|now| name == ADMIN || now.created_at_ms == before.created_at_ms)
        {
            Some(now) => {
                row.disabled |= now.disabled;
                row.roles.retain(|role| now.roles.contains(role));
                row.keys = before.keys.clone().or_else(|| now.keys.clone());
                if let Some(keys) = &mut row.keys {
                    keys.retain(|key| now.accepts(key));
                }
            }
            None => row.disabled = true,
        }
        if row != before {
            let what = if row.disabled { "disabled" } else { "has fewer keys or roles" };
            let summary = format!("principal/{name} {what}");
            all.push(Change::new(summary, move |tx| Ok(tx.put(&PRINCIPALS, &name, &row)?)));
        }
    }
    Ok(all)
}

fn limit_roles(view: &View, newer: &View) -> Result<Vec<Change>> {
    let mut all = Vec::new();
    for (id, _) in ROLE_BINDINGS.all(view)? {
        if ROLE_BINDINGS.get(newer, &id)?.is_none() {
            let summary = format!("binding/{id} removed");
            all.push(Change::new(summary, move |tx| Ok(tx.delete(&ROLE_BINDINGS, &id)?)));
        }
    }
    for (name, found) in CUSTOM_ROLES.all(view)? {
        // A role is removed only when nobody holds it.
        let Some(now) = CUSTOM_ROLES.get(newer, &name)? else { continue };
        let mut row = found.value.clone();
        row.actions.retain(|action| now.value.actions.contains(action));
        if row != found.value {
            let summary = format!("role/{name} has fewer actions");
            all.push(Change::new(summary, move |tx| Ok(tx.put(&CUSTOM_ROLES, &name, &row)?)));
        }
    }
    Ok(all)
}
