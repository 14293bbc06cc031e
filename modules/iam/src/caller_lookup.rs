//! Looks up an earlier caller's current permissions and creators, for deferred work and approvals.

use std::collections::BTreeSet;

use palisade_contract::{Code, Error, Principal, Resource, Result, ports::TOO_MANY_MAKERS};
use palisade_state::{Tx, View};

use crate::{
    access::{ADMIN, authorize},
    records::{API_TOKENS, CUSTOM_ROLES, PRINCIPALS, PrincipalRow, ROLE_BINDINGS, TokenRow},
    rights::{prefix, principal_of},
    sessions::{GRANTS, SIGNINS},
};

pub(crate) const TOKEN: &str = "token/";
pub(crate) const USER: &str = "user/";
/// The maximum number of creators found for one principal. Real chains are short; this guarantees that the search ends.
pub(crate) const MAKERS_MAX: usize = 200;

fn gone(name: &str) -> Error {
    Error::new(Code::Unauthenticated, format!("{name} can no longer authenticate"))
}

fn of_token(row: TokenRow) -> Principal {
    Principal { name: format!("{TOKEN}{}", row.id), roles: row.roles, tenant: row.tenant }
}

/// See [`palisade_contract::ports::Access::token_name`].
pub(crate) fn token_name(view: &View, principal: &str, tenant: &str) -> Result<Option<String>> {
    let Some(id) = principal.strip_prefix(TOKEN) else { return Ok(None) };
    let row = API_TOKENS.get(view, &id.to_owned())?.map(|found| found.value);
    Ok(row.filter(|row| row.tenant == tenant).map(|row| row.name))
}

/// See [`palisade_contract::ports::Access::standing`].
pub(crate) fn standing(tx: &mut Tx, name: &str) -> Result<Principal> {
    if let Some(id) = name.strip_prefix(TOKEN) {
        let now_ms = tx.view().clock().now_ms;
        let row = tx.get(&API_TOKENS, &id.to_owned())?;
        let row = row.filter(|row| row.principal.is_empty() && row.has_standing(now_ms));
        return row.map(of_token).ok_or_else(|| gone(name));
    }
    let user = name.strip_prefix(USER).ok_or_else(|| gone(name))?;
    let row = match tx.get(&PRINCIPALS, &user.to_owned())? {
        None if user == ADMIN => PrincipalRow::admin(),
        row => row.filter(|row| !row.disabled).ok_or_else(|| gone(name))?,
    };
    // Read only to add these rows to the read set. The permissions are looked up in the view.
    let earlier = tx.get(&SIGNINS, &row.name)?.map(|signin| signin.continues).unwrap_or_default();
    for name in earlier.iter().chain([&row.name]) {
        for (_, binding) in tx.scan(&ROLE_BINDINGS, prefix(name).as_bytes())? {
            tx.get(&CUSTOM_ROLES, &binding.role)?;
        }
    }
    for id in tx.get(&SIGNINS, &row.name)?.map(|signin| signin.grants).unwrap_or_default() {
        if let Some(grant) = tx.get(&GRANTS, &id)? {
            tx.get(&CUSTOM_ROLES, &grant.role)?;
        }
    }
    principal_of(tx.view(), row)
}

/// See [`palisade_contract::ports::Access::is_newer_than`]. A token's name has its id, and `admin` always exists.
pub(crate) fn is_newer_than(tx: &mut Tx, name: &str, revision: u64) -> Result<bool> {
    let Some(user) = name.strip_prefix(USER).filter(|user| *user != ADMIN) else {
        return Ok(false);
    };
    let row = tx.get_versioned(&PRINCIPALS, &user.to_owned())?;
    Ok(row.is_some_and(|row| row.stamp.created_rev > revision))
}

/// See [`palisade_contract::ports::Access::able`].
pub(crate) fn able(view: &View, action: &str, resource: &Resource) -> Result<Vec<String>> {
    let now_ms = view.clock().now_ms;
    let mut known = vec![];
    for (_, found) in API_TOKENS.all(view)? {
        if found.value.principal.is_empty() && found.value.has_standing(now_ms) {
            known.push(of_token(found.value));
        }
    }
    let people = PRINCIPALS.all(view)?;
    if !people.iter().any(|(name, _)| name == ADMIN) {
        known.push(principal_of(view, PrincipalRow::admin())?);
    }
    for (_, found) in people {
        if !found.value.disabled {
            known.push(principal_of(view, found.value)?);
        }
    }
    known.retain(|principal| authorize(view, principal, action, resource).is_ok());
    let mut names: Vec<String> = known.into_iter().map(|principal| principal.name).collect();
    names.sort_unstable();
    Ok(names)
}

/// See [`palisade_contract::ports::Access::makers`].
pub(crate) fn makers(tx: &mut Tx, name: &str) -> Result<BTreeSet<String>> {
    let (mut found, mut next) = (BTreeSet::new(), vec![name.to_owned()]);
    while let Some(one) = next.pop() {
        for maker in made_by(tx, &one)? {
            if maker == name || found.contains(&maker) {
                continue;
            }
            if found.len() >= MAKERS_MAX {
                found.insert(TOO_MANY_MAKERS.to_owned());
                return Ok(found);
            }
            found.insert(maker.clone());
            next.push(maker);
        }
    }
    Ok(found)
}

/// A principal and its creators, to be stored with whatever it creates now.
pub(crate) fn hand_of(tx: &mut Tx, name: &str) -> Result<BTreeSet<String>> {
    let mut all = makers(tx, name)?;
    all.insert(name.to_owned());
    Ok(all)
}

/// The principals that created this one, chose its keys or created one of its unrevoked tokens, and their creators at
/// that time.
fn made_by(tx: &mut Tx, name: &str) -> Result<BTreeSet<String>> {
    if let Some(id) = name.strip_prefix(TOKEN) {
        let row = tx.get(&API_TOKENS, &id.to_owned())?;
        return Ok(row.map(hand_of_token).unwrap_or_default());
    }
    let Some(user) = name.strip_prefix(USER) else { return Ok(BTreeSet::new()) };
    let mut all = BTreeSet::new();
    if let Some(row) = tx.get(&PRINCIPALS, &user.to_owned())? {
        all = row.makers;
        all.insert(row.created_by);
    }
    for (_, token) in tx.by_index(&API_TOKENS, "principal", user)? {
        all.append(&mut hand_of_token(token));
    }
    Ok(all)
}

fn hand_of_token(row: TokenRow) -> BTreeSet<String> {
    let mut all = row.makers;
    all.insert(row.created_by);
    all
}
