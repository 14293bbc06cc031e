//! Suspended credentials. One whose access may have ended is refused until an admin keeps it.
//!
//! # Invariants
//! - `IAM-14` Disabling or removing a principal other than `admin` suspends the standalone tokens and join tokens that
//!   it created, directly or through such tokens. It spares only the last cluster-admin token.
//! - `IAM-15` Only a cluster-admin ends a suspension, and one of `IAM-14` only by naming the credential.

pub(crate) mod keep;
pub(crate) mod owners;

use palisade_contract::{Result, suspension::Suspension};
use palisade_inventory::OpenJoinToken;
use palisade_state::Tx;
use serde_json::json;

use crate::{
    access::ADMIN,
    records::{API_TOKENS, PRINCIPALS, PrincipalRow, TokenRow},
    sessions::{GRANTS, GrantRow, is_session},
};

/// Something that lets a caller in, and can be suspended.
#[derive(Clone, Debug)]
pub(crate) enum Credential {
    ApiToken(TokenRow),
    JoinToken(OpenJoinToken),
    /// The client certificates of a principal. Its tokens are credentials of their own.
    Certificates(PrincipalRow),
    /// A sign-in rule, with the ID of its grant.
    SigninRule(String, GrantRow),
}

impl Credential {
    /// All that have not ended for good. Sessions are left out, because their holders can sign in again.
    pub fn all(tx: &mut Tx) -> Result<Vec<Self>> {
        let now_ms = tx.view().clock().now_ms;
        let mut all = Vec::new();
        for (id, row) in tx.scan(&API_TOKENS, &[])? {
            if !row.has_ended(now_ms) && !is_session(&id) {
                all.push(Self::ApiToken(row));
            }
        }
        all.extend(OpenJoinToken::all(tx)?.into_iter().map(Self::JoinToken));
        for (name, row) in tx.scan(&PRINCIPALS, &[])? {
            // A holder of the CA's key regains access as `admin`, and could issue a new certificate anyway.
            let has_certificates = row.keys.as_ref().map_or(name != ADMIN, |keys| !keys.is_empty());
            if has_certificates || row.suspended.is_some() {
                all.push(Self::Certificates(row));
            }
        }
        all.extend(tx.scan(&GRANTS, &[])?.into_iter().map(|(id, row)| Self::SigninRule(id, row)));
        Ok(all)
    }

    /// Its name in messages and for `auth keep`, such as `api-token/ci`.
    pub fn name(&self) -> String {
        match self {
            Self::ApiToken(row) => format!("api-token/{}", row.name),
            Self::JoinToken(token) => format!("join-token/{}", token.id),
            Self::Certificates(row) => format!("principal/{}", row.name),
            Self::SigninRule(_, row) => format!("signin-rule/{}", row.rule),
        }
    }

    /// What tells it from an earlier or later credential with the same name.
    pub fn id(&self) -> String {
        match self {
            Self::ApiToken(row) => format!("api-token/{}", row.id),
            Self::SigninRule(grant, _) => format!("signin-rule/{grant}"),
            Self::JoinToken(_) | Self::Certificates(_) => self.name(),
        }
    }

    pub fn suspension(&self) -> Option<&Suspension> {
        match self {
            Self::ApiToken(row) => row.suspended.as_ref(),
            Self::JoinToken(token) => token.suspended.as_ref(),
            Self::Certificates(row) => row.suspended.as_ref(),
            Self::SigninRule(_, row) => row.suspended.as_ref(),
        }
    }

    /// Stores it with this suspension, or with none, and publishes the event.
    pub fn store(mut self, tx: &mut Tx, suspension: Option<Suspension>, by: &str) -> Result<()> {
        let kind = if suspension.is_some() { "credential.suspended" } else { "credential.kept" };
        let tenant = match &mut self {
            Self::ApiToken(row) => {
                row.suspended = suspension;
                tx.put(&API_TOKENS, &row.id, &*row)?;
                row.tenant.clone()
            }
            Self::JoinToken(token) => {
                token.suspended = suspension;
                token.store(tx)?;
                token.tenant.clone()
            }
            Self::Certificates(row) => {
                row.suspended = suspension;
                tx.put(&PRINCIPALS, &row.name, &*row)?;
                row.tenant.clone()
            }
            Self::SigninRule(grant, row) => {
                row.suspended = suspension;
                tx.put(&GRANTS, &*grant, &*row)?;
                row.tenant.clone()
            }
        };

        tx.publish(kind, &tenant, self.id(), &json!({"credential": self.name(), "by": by}));
        Ok(())
    }
}
