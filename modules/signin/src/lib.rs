//! Sign-in through OpenID Connect providers, for people and for CI jobs.
//!
//! A replica verifies the provider's token, matches its claims against the rules, and starts a session: a short-lived
//! API token whose secret the client chose. Nothing is stored until then, so each step can reach another replica.
//!
//! # Invariants
//! - `SIGN-1` A session starts only for an unexpired token that one of the provider's published keys has signed, with
//!   the provider's issuer and audience.
//! - `SIGN-2` No token, code or client secret appears in a log, an error or an unencrypted record.
//! - `SIGN-3` A rule for a CI provider names the repositories that it admits, or their owner.
//! - `SIGN-4` Only sign-ins wait for a provider, and the time, size and number of its calls are bounded.

pub mod api;
mod claims;
mod cli;
mod client_auth;
mod flows;
mod http;
mod oauth;
mod providers;
mod rules;
mod session;
mod verify;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use palisade_contract::{
    Catalog, Context, Method, Module, Result, Sweep,
    cli::CliGroup,
    method::PUBLIC,
    restored::{Change, Trust},
    secrets::{SecretRef, SecretUsers},
    tenants::sweep,
};
use palisade_state::{Declared, Tx, View};

/// The changes that remove a restored state's rules which `trust` does not cover. The iam module removes their grants.
///
/// # Errors
/// A record cannot be read.
pub fn revocations(view: &View, trust: Trust<'_>) -> Result<Vec<Change>> {
    let mut all = Vec::new();
    for (id, row) in rules::RULES.all(view)? {
        let rules::Rule { provider, claims, role, grant, .. } = row.value;
        let is_kept = trust.keeps(|newer| {
            Ok(rules::RULES.get(newer, &id)?.is_some_and(|now| now.value.grant == grant))
        })?;
        if !is_kept {
            let summary = format!(
                "signin-rule/{id} removed (provider {provider}, role {role}, claims {claims:?})"
            );
            all.push(Change::new(summary, move |tx| Ok(tx.delete(&rules::RULES, &id)?)));
        }
    }
    Ok(all)
}

/// The module `signin`.
#[derive(Default)]
pub struct SigninModule {
    issuers: Arc<verify::Issuers>,
}

impl Module for SigninModule {
    fn name(&self) -> &'static str {
        "signin"
    }

    fn requires(&self) -> &'static [&'static str] {
        &["iam"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![providers::PROVIDERS.declared(), rules::RULES.declared()]
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::providers(), cli::rules()]
    }

    fn methods(&self) -> Vec<Method> {
        [providers::methods(), rules::methods(), flows::methods(&self.issuers)].concat()
    }

    fn catalog(&self) -> Catalog {
        Catalog {
            actions: vec![providers::READ, providers::WRITE, PUBLIC],
            resource_types: vec!["identity-provider", "signin-rule", "session"],
        }
    }

    fn secret_users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        let mut users = SecretUsers::default();
        if let Some(name) = secret.secret.strip_prefix(providers::SECRET_PREFIX)
            && tenant.is_empty()
            && tx.get(&providers::PROVIDERS, &name.to_owned())?.is_some()
        {
            users.by.insert(format!("identity-provider/{name}"));
        }
        Ok(users)
    }

    fn tenant_deleted(&self, _cx: &Context, tx: &mut Tx, tenant: &str) -> Result<Sweep> {
        sweep(tx, &rules::RULES, |row| row.tenant == tenant)
    }
}
