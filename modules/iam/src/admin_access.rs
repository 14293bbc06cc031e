//! Ensures that at least one credential can always administer the cluster (`IAM-3`).
//!
//! Only tokens count, because the cluster cannot know whether an issued certificate still exists.

use palisade_contract::{Code, Error, Result};
use palisade_state::{Tx, View};

use crate::{
    access::ADMIN,
    records::{API_TOKENS, PRINCIPALS, PrincipalRow, ROLE_BINDINGS, TokenRow, binding_id},
    roles::Role,
};

/// How long a token must remain valid to count as admin access, in logical milliseconds. Any less leaves no time to
/// create another.
const LIFE_MS_MIN: u64 = 60 * 60 * 1000;

/// The binding that makes a principal a cluster-admin.
fn admin_binding(principal: &str) -> String {
    binding_id(principal, Role::ClusterAdmin.word(), "")
}

/// The valid tokens with cluster-admin permissions.
pub(crate) fn all(view: &View) -> Result<Vec<TokenRow>> {
    let now_ms = view.clock().now_ms;
    let mut found = vec![];
    for (_, token) in API_TOKENS.all(view)? {
        let token = token.value;
        let principal = PRINCIPALS.get(view, &token.principal)?.map(|of| of.value);
        let is_bound = ROLE_BINDINGS.get(view, &admin_binding(&token.principal))?.is_some();
        if token.is_valid(now_ms) && administrates(&token, principal, is_bound) {
            found.push(token);
        }
    }
    Ok(found)
}

fn administrates(token: &TokenRow, of: Option<PrincipalRow>, is_bound: bool) -> bool {
    if token.principal.is_empty() {
        return token.is_cluster_admin();
    }
    // A session cannot be renewed while its identity provider is down.
    !crate::sessions::is_session(&token.id)
        && of.is_some_and(|of| !of.disabled && (is_bound || of.is_cluster_admin()))
}

/// Whether a principal is a cluster-admin after this transaction's writes, even if it is disabled.
pub(crate) fn is_admin(tx: &mut Tx, row: &PrincipalRow) -> Result<bool> {
    Ok(row.is_cluster_admin() || tx.get(&ROLE_BINDINGS, &admin_binding(&row.name))?.is_some())
}

/// Whether a token gives admin access after this transaction's writes, and still does in `life_ms` logical
/// milliseconds.
pub(crate) fn is_one(tx: &mut Tx, token: &TokenRow, life_ms: u64) -> Result<bool> {
    if !token.is_valid(tx.view().clock().now_ms.saturating_add(life_ms)) {
        return Ok(false);
    }
    let (mut of, mut is_bound) = (None, false);
    if !token.principal.is_empty() {
        of = tx.get(&PRINCIPALS, &token.principal)?;
        is_bound = tx.get(&ROLE_BINDINGS, &admin_binding(&token.principal))?.is_some();
    }
    Ok(administrates(token, of, is_bound))
}

/// Whether a token other than `except` gives lasting admin access after this transaction's writes. Everything checked
/// joins the read set, so two concurrent changes cannot each rely on the access that the other removes.
pub(crate) fn has_one(tx: &mut Tx, except: Option<&str>) -> Result<bool> {
    // The CA's key restores access only through the principal `admin`.
    let is_closed = tx
        .get(&PRINCIPALS, &ADMIN.to_owned())?
        .is_some_and(|row| row.disabled || row.keys.is_some());
    let life_ms = if is_closed { u64::MAX } else { LIFE_MS_MIN };
    for (id, token) in tx.scan(&API_TOKENS, &[])? {
        if except != Some(id.as_str()) && is_one(tx, &token, life_ms)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Rejects a transaction that removes the last admin access. `what` describes the removal.
pub(crate) fn keep_one(tx: &mut Tx, what: &str) -> Result<()> {
    if has_one(tx, None)? {
        return Ok(());
    }
    let detail = format!(
        "{what} provides the last cluster-admin access; without it nobody could create another credential"
    );
    Err(Error::new(Code::InvalidState, detail).hint(
        "create a new token first with `palisade api-token create NAME --role cluster-admin`; \
             a token that expires within an hour does not count, nor does any with --ttl while `admin` is disabled or restricted",
    ))
}
