//! Keeps a tenant's sign-in rule from changing what a principal can do elsewhere.
//!
//! # Invariants
//! - `IAM-12` A new rule of a tenant activates no binding outside that tenant, and takes away no binding or default
//!   tenant in which the principal can make changes.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Principal, Result};
use palisade_state::{Tx, View};

use crate::{
    records::{BindingRow, ROLE_BINDINGS},
    rights::{Rights, prefix},
    roles::Role,
    sessions::{GRANTS, GrantRow, SIGNINS, SigninRow},
};

/// The grants among `ids` whose rules still exist.
pub(crate) fn live(view: &View, ids: &[String]) -> Result<BTreeMap<String, GrantRow>> {
    let mut found = BTreeMap::new();
    for id in ids {
        found.extend(GRANTS.get(view, id)?.map(|row| (id.clone(), row.value)));
    }
    Ok(found)
}

fn covers(grants: &BTreeMap<String, GrantRow>, tenant: &str) -> bool {
    grants.values().any(|grant| grant.tenant.is_empty() || grant.tenant == tenant)
}

/// [`BindingRow::grants`] for a binding in `tenant` that is created after this sign-in.
pub(crate) fn needed(view: &View, signin: &SigninRow, tenant: &str) -> Result<Vec<String>> {
    Ok(if covers(&live(view, &signin.grants)?, tenant) { vec![] } else { signin.grants.clone() })
}

/// Fills in [`BindingRow::grants`] where an older release left it out, before a sign-in replaces `before`.
pub(crate) fn pin_bindings(tx: &mut Tx, name: &str, before: &SigninRow) -> Result<()> {
    for (id, mut row) in tx.scan(&ROLE_BINDINGS, prefix(name).as_bytes())? {
        if row.grants.is_none() {
            row.grants = Some(needed(tx.view(), before, &row.tenant)?);
            tx.put(&ROLE_BINDINGS, &id, &row)?;
        }
    }
    Ok(())
}

/// The bindings that apply to a principal now.
pub(crate) fn bindings(view: &View, name: &str) -> Result<Vec<BindingRow>> {
    let of = |name: &str| -> Result<Vec<BindingRow>> {
        let all = ROLE_BINDINGS.with_prefix(view, prefix(name).as_bytes())?;
        Ok(all.into_iter().map(|(_, row)| row.value).collect())
    };
    let mut all = of(name)?;
    let Some(signin) = SIGNINS.get(view, &name.to_owned())? else { return Ok(all) };
    for earlier in &signin.value.continues {
        all.extend(of(earlier)?);
    }
    let grants = live(view, &signin.value.grants)?;
    all.retain(|binding| {
        let needed = binding.grants.as_ref().unwrap_or(&signin.value.grants);
        covers(&grants, &binding.tenant)
            || !needed.is_empty() && needed.iter().all(|id| grants.contains_key(id))
    });
    Ok(all)
}

/// Whether a job with `grants` differs from an earlier one with its subject only by the rules of further tenants.
pub(crate) fn continues(grants: &BTreeMap<String, GrantRow>, earlier: &SigninRow) -> bool {
    let scopes: Option<BTreeSet<&String>> =
        earlier.grants.iter().map(|id| Some(&grants.get(id)?.tenant)).collect();
    let mut added = grants.iter().filter(|(id, _)| !earlier.grants.contains(id));
    scopes.is_some_and(|scopes| {
        added.all(|(_, grant)| !grant.tenant.is_empty() && !scopes.contains(&grant.tenant))
    })
}

fn only<'a>(mut tenants: impl Iterator<Item = &'a String>) -> Option<&'a String> {
    tenants.next().filter(|first| tenants.all(|other| other == *first))
}

/// [`SigninRow::tenant`] for a sign-in with `grants`. Tenants in which it is only a viewer count if there is no other.
/// Among several, it stays in that of the `earlier` sign-ins.
pub(crate) fn home<'a>(
    view: &View,
    grants: &BTreeMap<String, GrantRow>,
    earlier: impl Iterator<Item = &'a SigninRow>,
) -> Result<String> {
    let writes = |grant: &&GrantRow| grant.role != Role::Viewer.word();
    let mut tenants = BTreeSet::from_iter(grants.values().filter(writes).map(|one| &one.tenant));
    if tenants.is_empty() {
        tenants.extend(grants.values().map(|grant| &grant.tenant));
    }
    let mut before = vec![];
    for signin in earlier {
        let had = live(view, &signin.grants)?;
        let stored = Some(&signin.tenant).filter(|tenant| !tenant.is_empty());
        before.extend(stored.or(only(had.values().map(|grant| &grant.tenant))).cloned());
    }
    let kept = only(before.iter().filter(|tenant| tenants.contains(tenant)));
    Ok(kept.or(only(tenants.iter().copied())).cloned().unwrap_or_default())
}

/// See [`palisade_contract::ports::Access::default_tenant`].
pub(crate) fn default_tenant(view: &View, principal: &Principal) -> Result<String> {
    if principal.tenant.is_empty()
        && let Some(name) = principal.name.strip_prefix("user/")
        && let Some(signin) = SIGNINS.get(view, &name.to_owned())?
        && let rights = Rights::of(view, principal)?
        && let tenants = rights.tenants()
        && !tenants.contains(&"")
        && tenants.contains(&signin.value.tenant.as_str())
    {
        return Ok(signin.value.tenant);
    }
    Ok(principal.tenant.clone())
}
