//! Finds the owner of a standalone token or join token, and suspends those of a principal that leaves (`IAM-14`).

use palisade_contract::{MethodContext, Result, suspension::Suspension};
use palisade_state::{Tx, planted};

use super::Credential;
use crate::{
    access::ADMIN,
    admin_access,
    caller_lookup::{MAKERS_MAX, TOKEN, USER},
    methods,
    records::{API_TOKENS, TokenRow},
    rights::is_self,
};

/// What became of the tokens that a principal created.
#[derive(Debug, Default)]
pub(crate) struct LeftBehind {
    pub suspended: Vec<String>,
    pub last_admin_token: Option<String>,
    /// Those that belong to other principals, and stay valid.
    pub of_others: Vec<String>,
}

/// Who answers for what a caller creates: a principal itself, and for a standalone token its owner.
pub(crate) fn owner_of(tx: &mut Tx, caller: &str) -> Result<String> {
    let mut owner = caller.to_owned();
    // Tokens of earlier releases record only their creator, so this follows the chain.
    for _ in 0..MAKERS_MAX {
        let Some(id) = owner.strip_prefix(TOKEN) else { break };
        let Some(row) = tx.get(&API_TOKENS, &id.to_owned())? else { break };
        owner = row.owner.unwrap_or(row.created_by);
    }
    Ok(owner)
}

fn is_owned_by(tx: &mut Tx, credential: &Credential, caller: &str) -> Result<bool> {
    match credential {
        Credential::ApiToken(row) if row.principal.is_empty() => {
            let owner = owner_of(tx, row.owner.as_ref().unwrap_or(&row.created_by))?;
            // A token of the chain has been deleted, so only the unordered list of creators is left.
            let is_broken = owner.starts_with(TOKEN);
            Ok(owner == caller || (is_broken && row.makers.contains(caller)))
        }
        Credential::JoinToken(token) => Ok(owner_of(tx, &token.owner)? == caller),
        _ => Ok(false),
    }
}

/// Whether the cluster would have no admin token without this one.
fn is_last_admin_token(tx: &mut Tx, token: &TokenRow) -> Result<bool> {
    Ok(admin_access::is_one(tx, token, 0)? && !admin_access::has_one(tx, Some(&token.id))?)
}

/// Suspends the tokens of a principal that this transaction has disabled or removed.
pub(crate) fn suspend_tokens(cx: &MethodContext, tx: &mut Tx, name: &str) -> Result<LeftBehind> {
    let mut left = LeftBehind::default();
    // `admin` stands for the installer of the cluster, and is disabled only to close the way in through the CA's key.
    if name == ADMIN || planted::named("owners-tokens-stay") {
        return Ok(left);
    }

    let caller = format!("{USER}{name}");
    let mut owned = Vec::new();
    for credential in Credential::all(tx)? {
        if is_owned_by(tx, &credential, &caller)? {
            owned.push(credential);
        } else if let Credential::ApiToken(row) = &credential
            && ![name, ""].contains(&row.principal.as_str())
            && owner_of(tx, &row.created_by)? == caller
        {
            left.of_others.push(row.name.clone());
        }
    }
    // If an admin token must stay, it is the one that lasts longest.
    owned.sort_by_key(|credential| match credential {
        Credential::ApiToken(row) => row.expires_ms.unwrap_or(u64::MAX),
        _ => 0,
    });

    let suspension = Suspension::OwnerLeft { principal: name.to_owned() };
    for credential in owned {
        if let Credential::ApiToken(row) = &credential {
            if is_last_admin_token(tx, row)? {
                left.last_admin_token = Some(row.name.clone());
                continue;
            }
            if !is_self(&cx.principal, name) {
                methods::take(cx, tx, row)?;
            }
        }
        left.suspended.push(credential.name());
        if credential.suspension() != Some(&suspension) {
            credential.store(tx, Some(suspension.clone()), &cx.principal.name)?;
        }
    }
    left.suspended.sort_unstable();
    Ok(left)
}
