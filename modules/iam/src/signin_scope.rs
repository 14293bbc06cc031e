//! Keeps a tenant's sign-in rule from changing what a principal can do elsewhere.
//!
//! # Invariants
//! - `IAM-12` A new rule of a tenant activates no binding outside that tenant, takes away no binding, and never
//!   moves a default tenant away from a tenant in which the principal still has a role.

use std::collections::{BTreeMap, BTreeSet};

use palisade_contract::{Principal, Result};
use palisade_state::{Table, Tx, View};
use serde::{Deserialize, Serialize};

use crate::{
    records::{BindingRow, ROLE_BINDINGS},
    rights::{Rights, prefix},
    sessions::{GRANTS, GrantRow, SIGNINS, SigninRow},
};

/// A tenant that has been the default of a person or a CI project. It outlives rules and the principals of jobs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HomeRow {
    pub tenant: String,
}

/// By `<hash of the person or project>/<tenant>`.
pub(crate) static HOMES: Table<String, HomeRow> = Table::new("signin_tenants", &[]);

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
    let mut own = live(view, &signin.grants)?;
    own.retain(|_, grant| grant.tenant.is_empty() || grant.tenant == tenant);
    Ok(if own.is_empty() { signin.grants.clone() } else { own.into_keys().collect() })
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

fn bound_to(view: &View, name: &str) -> Result<Vec<BindingRow>> {
    let all = ROLE_BINDINGS.with_prefix(view, prefix(name).as_bytes())?;
    Ok(all.into_iter().map(|(_, row)| row.value).collect())
}

/// The bindings that apply to a principal now.
pub(crate) fn bindings(view: &View, name: &str) -> Result<Vec<BindingRow>> {
    match SIGNINS.get(view, &name.to_owned())? {
        Some(signin) => bindings_after(view, name, &signin.value),
        None => bound_to(view, name),
    }
}

fn bindings_after(view: &View, name: &str, signin: &SigninRow) -> Result<Vec<BindingRow>> {
    let grants = live(view, &signin.grants)?;
    let has_all =
        |ids: &Vec<String>| !ids.is_empty() && ids.iter().all(|id| grants.contains_key(id));
    let mut all = bound_to(view, name)?;
    for earlier in &signin.continues {
        let Some(other) = SIGNINS.get(view, earlier)? else { continue };
        // A removed rule of the binding's own tenant may have been what limited it to some jobs.
        let is_kept = |one: &BindingRow| {
            has_all(&other.value.grants) || one.grants.as_ref().is_some_and(has_all)
        };
        all.extend(bound_to(view, earlier)?.into_iter().filter(is_kept));
    }
    all.retain(|one| {
        covers(&grants, &one.tenant) || has_all(one.grants.as_ref().unwrap_or(&signin.grants))
    });
    Ok(all)
}

/// Whether a job with `grants` differs from an earlier one with its subject only by the rules of further tenants, or by
/// rules that were removed.
pub(crate) fn continues(
    view: &View,
    grants: &BTreeMap<String, GrantRow>,
    earlier: &SigninRow,
) -> Result<bool> {
    let had = live(view, &earlier.grants)?;
    let is_further =
        |tenant: &str| !tenant.is_empty() && had.values().all(|one| one.tenant != tenant);
    Ok(had.keys().all(|id| grants.contains_key(id))
        && grants.iter().all(|(id, grant)| had.contains_key(id) || is_further(&grant.tenant)))
}

fn only(mut tenants: BTreeSet<String>) -> Option<String> {
    tenants.pop_first().filter(|first| !first.is_empty() && tenants.is_empty())
}

/// The tenants in which a sign-in has a role, through a rule or a binding.
fn tenants_of(view: &View, name: &str, signin: &SigninRow) -> Result<BTreeSet<String>> {
    let bound = bindings_after(view, name, signin)?.into_iter().map(|one| one.tenant);
    Ok(live(view, &signin.grants)?.into_values().map(|one| one.tenant).chain(bound).collect())
}

/// The default tenant of a principal's last sign-in. An older release did not store it.
fn last_home(view: &View, name: &String) -> Result<Option<String>> {
    let Some(last) = SIGNINS.get(view, name)?.map(|row| row.value) else { return Ok(None) };
    if !last.tenant.is_empty() {
        return Ok(Some(last.tenant));
    }
    let is_complete = live(view, &last.grants)?.len() == last.grants.len();
    Ok(only(tenants_of(view, name, &last)?).filter(|_| is_complete))
}

/// Decides [`SigninRow::tenant`] for a new sign-in, and remembers it for `owner`, the person or project.
///
/// Among several tenants it is the only one that was the default before. The age and the role of a rule decide nothing,
/// because another tenant chooses those of its own.
pub(crate) fn home(
    tx: &mut Tx,
    name: &String,
    signin: &SigninRow,
    owner: Option<&str>,
) -> Result<String> {
    let last = last_home(tx.view(), name)?;
    let mut known = BTreeSet::from_iter(last.clone());
    for earlier in &signin.continues {
        known.extend(last_home(tx.view(), earlier)?);
    }
    if let Some(owner) = owner {
        let rows = tx.scan(&HOMES, format!("{owner}/").as_bytes())?;
        known.extend(rows.into_iter().map(|(_, row)| row.tenant));
    }
    let tenants = tenants_of(tx.view(), name, signin)?;
    // A job's principal always has the same rules, so the project's other jobs need not unsettle it.
    let kept = last.filter(|last| signin.is_job && tenants.contains(last));
    let home = kept.or(only(&known & &tenants)).or(only(tenants));
    if let (Some(owner), Some(tenant)) = (owner, &home) {
        let key = format!("{owner}/{tenant}");
        if tx.get(&HOMES, &key)?.is_none() {
            tx.put(&HOMES, &key, &HomeRow { tenant: tenant.clone() })?;
        }
    }
    Ok(home.unwrap_or_default())
}

/// See [`palisade_contract::ports::Access::default_tenant`].
///
/// It stays until the next sign-in even if the role there is gone. A call is then denied, not sent to another tenant.
pub(crate) fn default_tenant(view: &View, principal: &Principal) -> Result<String> {
    if let Some(name) = principal.name.strip_prefix("user/")
        && let Some(signin) = SIGNINS.get(view, &name.to_owned())?
        && !signin.value.tenant.is_empty()
        && !Rights::of(view, principal)?.tenants().contains(&"")
    {
        return Ok(signin.value.tenant);
    }
    Ok(principal.tenant.clone())
}
