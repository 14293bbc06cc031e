//! Applies the rules to verified claims, and starts or ends a session.

use std::collections::BTreeSet;

use palisade_contract::{Code, Error, MethodContext, Result, Warnings, time::rfc3339};
use palisade_iam::{
    Held,
    sessions::{self, Identity},
};
use palisade_state::{Tx, View, command::AuditDraft};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    claims::{self, Conditions, text},
    providers::{self, Kind, PROVIDERS, Provider},
    rules::{RULES, Rule},
};

/// The claims from which a principal's name is made, in order of preference.
pub(crate) const LABELS: [&str; 5] =
    ["repository", "project_path", "preferred_username", "email", "name"];

/// A session. Its token is `pal_<id>_<secret>`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SigninSession {
    /// The token's ID.
    pub id: String,
    /// The name under which the audit log lists the caller.
    pub principal: String,
    /// Each role, with the tenant in which it applies.
    pub holds: Vec<Held>,
    /// Expiry time.
    pub expires_at: String,
    /// Reasons why roles may be missing.
    pub warnings: Warnings,
}

/// A request for a session.
pub(crate) struct Request<'a> {
    /// The method's name, for the audit log.
    pub method: &'a str,
    /// A value that starts one session at most.
    pub once: &'a str,
    pub secret_sha256: &'a str,
}

/// The claims that a provider's rules use.
pub(crate) fn used_claims(view: &View, provider: &str) -> Result<BTreeSet<String>> {
    let mut rules: Vec<Rule> = RULES.all(view)?.into_iter().map(|(_, row)| row.value).collect();
    rules.retain(|rule| rule.provider == provider);
    let names = rules.iter().flat_map(|rule| Conditions::of(&rule.claims).claims());
    Ok(names.map(str::to_owned).collect())
}

fn identity(tx: &mut Tx, verified_by: &Provider, claims: &Value) -> Result<Identity> {
    let provider = tx.get(&PROVIDERS, &verified_by.name)?.filter(|now| now == verified_by);
    let provider = provider.ok_or_else(|| providers::not_found(&verified_by.name))?;
    let subject = text(claims, "sub");
    let label = LABELS.iter().map(|name| text(claims, name)).find(|label| !label.is_empty());
    let mut identity = Identity::default();
    identity.is_job = provider.kind == Kind::Ci;
    identity.label = label.unwrap_or(subject).to_owned();
    identity.description = format!("{} ({}, subject {subject})", identity.label, provider.name);
    identity.subject = subject.to_owned();
    identity.project = crate::claims::project(claims);
    identity.issuer = provider.issuer;
    identity.creators = provider.configured_by;
    for (_, rule) in tx.by_index(&RULES, "provider", &provider.name)? {
        if Conditions::of(&rule.claims).matches(claims) {
            identity.grants.insert(rule.grant);
        }
    }
    Ok(identity)
}

/// Whether incomplete claims admit a person, and decide each rule that matched last time. An outage must not take roles
/// from open sessions.
pub(crate) fn suffices(view: View, provider: &Provider, claims: &Value) -> Result<bool> {
    let mut trial = Tx::new(view);
    let identity = identity(&mut trial, provider, claims)?;
    let earlier = identity.earlier_grants(&mut trial)?;
    let rules = trial.by_index(&RULES, "provider", &provider.name)?;
    let held = rules.iter().filter(|(_, rule)| earlier.contains(&rule.grant));
    let mut needed = held.flat_map(|(_, rule)| Conditions::of(&rule.claims).claims());
    Ok(!identity.grants.is_empty() && needed.all(|name| claims::unusable(claims, name).is_none()))
}

/// The refusal shows the caller's own claims, and nothing of the patterns.
fn no_rule(provider: &Provider, claims: &Value, used: &BTreeSet<String>) -> Error {
    let fact = |name: &String| {
        let value = claims::find(claims, name).map(Value::to_string).unwrap_or_default();
        claims::unusable(claims, name).unwrap_or_else(|| format!("{name} is {value:.400}"))
    };
    let facts: Vec<String> = used.iter().take(16).map(fact).collect();
    let facts = if facts.is_empty() { "it has no rules".to_owned() } else { facts.join("; ") };
    let (name, subject) = (&provider.name, format!("{:.200}", text(claims, "sub")));
    let detail = format!("no sign-in rule of provider {name} matches subject {subject:?}: {facts}");
    Error::new(Code::AccessDenied, detail).hint(format!(
        "an administrator can add one: `palisade signin-rule create NAME --provider {name} \
         --claim CLAIM=VALUE --role ROLE --tenant TENANT`"
    ))
}

fn audit(cx: &MethodContext, tx: &mut Tx, method: &str, name: &str, on: String, outcome: &str) {
    tx.audit(AuditDraft {
        actor: format!("user/{name}"),
        method: format!("signin.{method}"),
        resource: on,
        tenant: String::new(),
        outcome: outcome.to_owned(),
        request_id: cx.request_id.clone(),
    });
}

impl Request<'_> {
    /// The session of an earlier, identical request.
    pub fn started(&self, view: &View, warnings: Vec<String>) -> Result<Option<SigninSession>> {
        Ok(sessions::started(view, self.once, self.secret_sha256)?.map(|session| SigninSession {
            id: session.id,
            principal: format!("user/{}", session.principal),
            holds: session.holds,
            expires_at: rfc3339(session.expires_at_ms),
            warnings: Warnings::harmless(warnings),
        }))
    }

    pub async fn start(
        &self,
        cx: &MethodContext,
        provider: &Provider,
        claims: &Value,
    ) -> Result<SigninSession> {
        let view = cx.context.store.view();
        let used = used_claims(&view, &provider.name)?;
        // Strangers can have valid tokens, so their attempts must not reach the log.
        let mut trial = Tx::new(view);
        let stranger = identity(&mut trial, provider, claims)?;
        if sessions::record(&mut trial, &stranger)?.is_none() {
            return Err(no_rule(provider, claims, &used));
        }
        let mut is_admitted = false;
        let commit = cx.context.commit(|tx| {
            let identity = identity(tx, provider, claims)?;
            is_admitted = !identity.grants.is_empty();
            let Some(name) = sessions::record(tx, &identity)? else { return Ok(()) };
            let outcome = if is_admitted { "ok" } else { Code::AccessDenied.as_str() };
            audit(
                cx,
                tx,
                self.method,
                &name,
                format!("identity-provider/{}", provider.name),
                outcome,
            );
            if is_admitted {
                let ttl_ms = provider.session_seconds * 1000;
                sessions::start(tx, &name, self.once, self.secret_sha256, ttl_ms)?;
            }
            Ok(())
        });
        commit.await?;
        if !is_admitted {
            return Err(no_rule(provider, claims, &used));
        }
        let left_out = used.iter().filter(|name| claims::is_left_out(claims, name));
        let warnings = left_out.filter_map(|name| claims::unusable(claims, name)).collect();
        let view = cx.context.store.linearizable().await?;
        self.started(&view, warnings)?.ok_or_else(|| Error::internal("the session was not stored"))
    }
}

/// Revokes a session, and returns whether the token was that of a valid one.
pub(crate) async fn end(cx: &MethodContext, token: &str) -> Result<bool> {
    if sessions::end(&mut Tx::new(cx.context.store.view()), token)?.is_none() {
        return Ok(false);
    }
    let commit = cx.context.commit(|tx| {
        if let Some(name) = sessions::end(tx, token)? {
            audit(cx, tx, "logout", &name, format!("principal/{name}"), "ok");
        }
        Ok(())
    });
    commit.await.map(|_| true)
}
