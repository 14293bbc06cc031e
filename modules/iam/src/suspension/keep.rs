//! The method `auth.keep`, which ends suspensions and adopts tokens (`IAM-15`).

use palisade_contract::{
    Check, Error, Method, MethodContext, Problems, Resource, Result, Verb, suspension::Suspension,
};
use palisade_state::Tx;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Credential, owners::owner_of};
use crate::sessions::require_cluster_admin;

/// How many credentials one call changes, so that they fit into a transaction.
const TOGETHER_MAX: usize = 500;

/// Input of `auth.keep`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct KeepCredentials {
    /// The credentials: `api-token/NAME`, `join-token/ID`, `principal/NAME` for a principal's
    /// certificates, or `signin-rule/ID`. A bare name is an API token's.
    #[serde(default)]
    pub credentials: Vec<String>,
    /// Keep every credential that a restore has suspended.
    #[serde(default)]
    pub restored: bool,
}

impl Check for KeepCredentials {
    fn check(&self, at: &str, problems: &mut Problems) {
        let at = format!("{at}/credentials");
        if self.credentials.is_empty() != self.restored {
            problems.add(at, "must list credentials, or be omitted if restored is set");
        } else if self.credentials.len() > TOGETHER_MAX {
            problems.add(at, format!("must list at most {TOGETHER_MAX} credentials"));
        }
    }
}

/// The credentials that were kept.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct KeptCredentials {
    /// Their names.
    pub kept: Vec<String>,
    /// Whether there were too many for one call. Repeat the call to keep the rest.
    pub has_more: bool,
}

pub(crate) fn method() -> Method {
    Method::mutation("auth", "keep", "compute:api-tokens:write", keep)
        .summary("Keep suspended credentials, or adopt tokens that someone else created.")
        .rest(Verb::Post, "/auth/keep")
        .on(|_| Resource::cluster("api-token", ""))
}

fn is_named(credential: &Credential, given: &str) -> bool {
    let whole = if given.contains('/') { given.to_owned() } else { format!("api-token/{given}") };
    credential.name() == whole || credential.id() == whole
}

fn keep(cx: &MethodContext, tx: &mut Tx, input: KeepCredentials) -> Result<KeptCredentials> {
    require_cluster_admin(cx, tx.view())?;
    let mut chosen = Credential::all(tx)?;
    for given in &input.credentials {
        if !chosen.iter().any(|credential| is_named(credential, given)) {
            return Err(Error::not_found("credential", given).hint(
                "`palisade doctor` names the suspended credentials; an expired or revoked one cannot be kept",
            ));
        }
    }
    chosen.retain(|credential| {
        (input.restored && credential.suspension() == Some(&Suspension::Restored))
            || input.credentials.iter().any(|given| is_named(credential, given))
    });
    if cx.dry_run {
        let kept = chosen.iter().map(Credential::name).collect();
        return Ok(KeptCredentials { kept, has_more: false });
    }

    let has_more = chosen.len() > TOGETHER_MAX;
    let keeper = owner_of(tx, &cx.principal.name)?;
    let mut kept = Vec::new();
    for mut credential in chosen.into_iter().take(TOGETHER_MAX) {
        // A restore has not changed whose token it is, so it still ends when that principal leaves.
        if credential.suspension() != Some(&Suspension::Restored) {
            adopt(&mut credential, &keeper);
        }
        kept.push(credential.name());
        credential.store(tx, None, &cx.principal.name)?;
    }
    Ok(KeptCredentials { kept, has_more })
}

fn adopt(credential: &mut Credential, owner: &str) {
    match credential {
        Credential::ApiToken(row) if row.principal.is_empty() => row.owner = Some(owner.to_owned()),
        Credential::JoinToken(token) => owner.clone_into(&mut token.owner),
        _ => {}
    }
}
