//! The methods `identityProviders.*`.

use std::collections::BTreeSet;

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Resource, Result, Verb,
    id::{NAME_RULE, is_name},
    input::Nothing,
    secrets::{KeptSecret, SecretBytes, SecretRef},
};
use palisade_iam::sessions;
use palisade_provider::http::{SystemHttp, is_allowed_url};
use palisade_state::{Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::rules::RULES;

pub(crate) const READ: &str = "compute:identity-providers:read";
pub(crate) const WRITE: &str = "compute:identity-providers:write";
pub(crate) const SECRET_PREFIX: &str = "identity-provider.";
const PROVIDERS_MAX: usize = 16;
/// The maximum size of the client secret, and of the CA certificates.
pub(crate) const FILE_BYTES_MAX: usize = 32 * 1024;

/// Who signs in through a provider.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "IdentityProviderKind")]
pub enum Kind {
    /// People, with a browser.
    #[default]
    People,
    /// CI jobs, with the token that their CI system gives them.
    Ci,
}

/// The settings of an identity provider.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(rename = "IdentityProviderRecord")]
pub(crate) struct Provider {
    /// The name.
    pub name: String,
    /// Who signs in through it.
    pub kind: Kind,
    /// The issuer URL.
    pub issuer: String,
    /// The `aud` claim that tokens must have. For people, it is the client ID.
    pub audience: String,
    /// Whether a client secret is stored.
    pub has_client_secret: bool,
    /// The scopes to request in addition to `openid`.
    pub scopes: Vec<String>,
    /// The CA certificates that are trusted for the provider. Empty for the system's.
    pub ca_pem: String,
    /// The console's address, if the console offers this provider.
    pub console_url: String,
    /// How long a session lasts.
    pub session_seconds: u64,
    /// Whether tenant administrators may write rules for it.
    pub tenant_rules: bool,
    /// A further claim that names a CI job's repository or its owner.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub owner_claim: String,
    /// The principals that have changed it, and their creators.
    pub configured_by: BTreeSet<String>,
}

pub(crate) static PROVIDERS: Table<String, Provider> = Table::new("identity_providers", &[]);

impl Provider {
    fn secret_name(&self) -> String {
        format!("{SECRET_PREFIX}{}", self.name)
    }

    pub(crate) fn client_secret(&self, cx: &MethodContext, view: &View) -> Result<Option<String>> {
        if !self.has_client_secret {
            return Ok(None);
        }
        let secret = SecretRef { secret: self.secret_name() };
        let bytes = cx.context.ports.secrets.get()?.open(view, "", &secret)?;
        Ok(Some(String::from_utf8_lossy(bytes.reveal()).into_owned()))
    }
}

/// Input of `identityProviders.set`. Omitted fields are unchanged.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SetIdentityProvider {
    /// The name.
    provider: String,
    /// The issuer URL, exactly as in the `iss` claim. It cannot be changed while the provider has rules.
    issuer: Option<String>,
    /// The OAuth client ID. A provider that has one is for people.
    client_id: Option<String>,
    /// The OAuth client secret. An empty one removes it.
    #[schemars(extend("writeOnly" = true))]
    client_secret: Option<String>,
    /// The audience that jobs request. A provider that has one is for CI jobs.
    audience: Option<String>,
    /// The scopes to request in addition to `openid`. Default: `profile` and `email`.
    scopes: Option<Vec<String>>,
    /// PEM certificates to trust for the provider in place of the system's.
    ca_pem: Option<String>,
    /// The address at which people open the console. An empty one removes the console's button.
    console_url: Option<String>,
    /// How long a session lasts, from 60 to 86400. Default: 8 hours for people, 1 hour for jobs.
    session_seconds: Option<u64>,
    /// Whether tenant administrators may write rules for it. Default: false.
    tenant_rules: Option<bool>,
    /// A claim that names a CI job's repository or its owner, if rules do not accept it by its
    /// name. An empty one removes it.
    owner_claim: Option<String>,
}

/// The console's address without a trailing slash. An address without a path means `/ui`.
fn console_root(url: &str) -> Option<String> {
    let parsed = oauth2::url::Url::parse(url).ok().filter(|_| is_allowed_url(url))?;
    let path = Some(parsed.path().trim_end_matches('/')).filter(|path| !path.is_empty());
    Some(format!("{}{}", parsed.origin().ascii_serialization(), path.unwrap_or("/ui")))
}

impl Check for SetIdentityProvider {
    fn check(&self, at: &str, problems: &mut Problems) {
        let mut refuse = |is_wrong: bool, field: &str, why: &str| {
            if is_wrong {
                problems.add(format!("{at}/{field}"), why);
            }
        };
        let is_word = |text: &String| {
            (1..=256).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_graphic())
        };
        let word = "must be 1 to 256 ASCII characters without spaces";
        refuse(!is_name(&self.provider), "provider", &format!("must have {NAME_RULE}"));
        if let Some(issuer) = &self.issuer {
            let url = "must be an https:// URL without a query, as in the `iss` claim of tokens";
            refuse(!is_word(issuer) || !is_allowed_url(issuer), "issuer", url);
            refuse(issuer.contains("/.well-known/"), "issuer", "must end before /.well-known/");
        }
        refuse(!self.client_id.iter().all(is_word), "clientId", word);
        refuse(!self.audience.iter().all(is_word), "audience", word);
        let is_bad = |claim: &String| !claim.is_empty() && (!is_word(claim) || claim.contains('='));
        refuse(self.owner_claim.iter().any(is_bad), "ownerClaim", "must be a claim's name");
        let both = "is for CI jobs, and clientId is for people; add a provider for each";
        refuse(self.audience.is_some() && self.client_id.is_some(), "audience", both);
        let scopes = self.scopes.as_deref().unwrap_or_default();
        let each = "must be at most 16 scopes, each given separately";
        refuse(scopes.len() > 16 || !scopes.iter().all(is_word), "scopes", each);
        for (field, text) in [("clientSecret", &self.client_secret), ("caPem", &self.ca_pem)] {
            let is_large = text.as_ref().is_some_and(|text| text.len() > FILE_BYTES_MAX);
            refuse(is_large, field, &format!("must be at most {FILE_BYTES_MAX} bytes"));
        }
        let is_bad = |pem: &String| SystemHttp::default().client(pem, None).is_err();
        refuse(self.ca_pem.iter().any(is_bad), "caPem", "must be PEM certificates");
        let is_bad =
            |url: &String| !url.is_empty() && (!is_word(url) || console_root(url).is_none());
        let url = "must be the console's address, such as https://palisade.example.com:7401/ui";
        refuse(self.console_url.iter().any(is_bad), "consoleUrl", url);
        let is_bad = |seconds: u64| !(60..=86_400).contains(&seconds);
        refuse(self.session_seconds.is_some_and(is_bad), "sessionSeconds", "must be 1m to 24h");
    }
}

/// Selects an identity provider.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct IdentityProviderSelector {
    /// The name.
    provider: String,
}

impl Check for IdentityProviderSelector {}

pub(crate) fn methods() -> Vec<Method> {
    let on = |value: &Value| {
        Resource::cluster("identity-provider", crate::claims::text(value, "provider"))
    };
    let (group, one) = ("identityProviders", "/identity-providers/{provider}");
    vec![
        Method::mutation(group, "set", WRITE, set)
            .summary(
                "Add or change an OpenID Connect provider through which people or CI jobs sign in.",
            )
            .rest(Verb::Put, one)
            .secret(&["clientSecret"])
            .on(on),
        Method::query(group, "list", READ, |_: &MethodContext, view: &View, _: Nothing| all(view))
            .summary("List identity providers.")
            .rest(Verb::Get, "/identity-providers")
            .list()
            .on(on),
        Method::query(group, "get", READ, get)
            .summary("Get an identity provider.")
            .rest(Verb::Get, one)
            .on(on),
        Method::mutation(group, "remove", WRITE, remove)
            .summary("Remove an identity provider that has no rules.")
            .rest(Verb::Delete, one)
            .on(on),
    ]
}

pub(crate) fn all(view: &View) -> Result<Vec<Provider>> {
    Ok(PROVIDERS.all(view)?.into_iter().map(|(_, row)| row.value).collect())
}

pub(crate) fn not_found(name: &str) -> Error {
    Error::not_found("identity provider", name)
        .hint("a cluster-admin can list them with `palisade identity-provider ls`")
}

fn get(_: &MethodContext, view: &View, input: IdentityProviderSelector) -> Result<Provider> {
    let found = PROVIDERS.get(view, &input.provider)?;
    found.map(|row| row.value).ok_or_else(|| not_found(&input.provider))
}

/// A provider with the defaults of its kind.
fn new(tx: &mut Tx, input: &SetIdentityProvider, problems: &mut Problems) -> Result<Provider> {
    let kind = if input.audience.is_some() { Kind::Ci } else { Kind::People };
    let issuer = input.issuer.clone().unwrap_or_default();
    if issuer.is_empty() {
        problems.add("/issuer", "is required for a new provider");
    }
    if input.audience.is_none() && input.client_id.is_none() {
        problems.add("/clientId", "is required for people; for CI jobs, give an audience instead");
    }
    if tx.scan(&PROVIDERS, &[])?.len() >= PROVIDERS_MAX {
        problems.add("/provider", format!("would exceed the limit of {PROVIDERS_MAX} providers"));
    }
    let (scopes, session_seconds) = match kind {
        Kind::People => (vec!["profile".to_owned(), "email".to_owned()], 8 * 3600),
        Kind::Ci => (vec![], 3600),
    };
    let name = input.provider.clone();
    Ok(Provider { name, kind, issuer, scopes, session_seconds, ..Provider::default() })
}

fn check_issuer(tx: &mut Tx, old: &Provider, issuer: &str, problems: &mut Problems) -> Result<()> {
    // With or without the slash, discovery is at the same address.
    let is_other = issuer.trim_end_matches('/') != old.issuer.trim_end_matches('/');
    if is_other && !tx.by_index(&RULES, "provider", &old.name)?.is_empty() {
        problems
            .add("/issuer", "cannot be changed while the provider has rules; remove them first");
    }
    for (name, other) in tx.scan(&PROVIDERS, &[])? {
        if name != old.name && other.kind == old.kind && other.issuer == issuer {
            problems.add("/issuer", format!("is already the issuer of provider {name}"));
        }
    }
    Ok(())
}

fn check_kind(old: &Provider, input: &SetIdentityProvider, problems: &mut Problems) {
    let for_people = [
        ("/clientId", input.client_id.is_some()),
        ("/clientSecret", input.client_secret.is_some()),
        ("/scopes", input.scopes.is_some()),
        ("/consoleUrl", input.console_url.is_some()),
    ];
    for (at, _) in for_people.into_iter().filter(|(_, given)| *given && old.kind == Kind::Ci) {
        problems.add(at, "does not apply to a provider for CI jobs");
    }
    for (at, value) in [("/audience", &input.audience), ("/ownerClaim", &input.owner_claim)] {
        if old.kind == Kind::People && value.is_some() {
            problems.add(at, "does not apply to a provider for people");
        }
    }
}

fn set(cx: &MethodContext, tx: &mut Tx, input: SetIdentityProvider) -> Result<Provider> {
    let before = tx.get_versioned(&PROVIDERS, &input.provider)?;
    cx.check_if_match(before.as_ref().map_or(0, |row| row.stamp.modified_rev))?;
    // An admin of a provider can impersonate anyone who signs in through it.
    sessions::require_cluster_admin(cx, tx.view())?;
    let mut problems = Problems::default();
    let old = match before {
        Some(row) => row.value,
        None => new(tx, &input, &mut problems)?,
    };
    check_kind(&old, &input, &mut problems);
    let issuer = input.issuer.unwrap_or_else(|| old.issuer.clone());
    check_issuer(tx, &old, &issuer, &mut problems)?;
    problems.into_result()?;
    let console_url = input.console_url.map(|url| console_root(&url).unwrap_or_default());
    let mut row = Provider {
        issuer,
        audience: input.client_id.or(input.audience).unwrap_or(old.audience),
        scopes: input.scopes.unwrap_or(old.scopes),
        ca_pem: input.ca_pem.unwrap_or(old.ca_pem),
        console_url: console_url.unwrap_or(old.console_url),
        session_seconds: input.session_seconds.unwrap_or(old.session_seconds),
        tenant_rules: input.tenant_rules.unwrap_or(old.tenant_rules),
        owner_claim: input.owner_claim.unwrap_or(old.owner_claim),
        ..old
    };
    row.configured_by.append(&mut sessions::creators(cx, tx)?);
    if let Some(secret) = input.client_secret {
        let (secrets, name) = (cx.context.ports.secrets.get()?, &row.secret_name());
        row.has_client_secret = !secret.is_empty();
        if row.has_client_secret {
            let (content, by) = (&SecretBytes::new(secret.into_bytes()), &cx.principal.name);
            secrets.keep(tx, &KeptSecret { tenant: "", name, content, by })?;
        } else {
            secrets.discard(tx, "", name)?;
        }
    }
    tx.put(&PROVIDERS, &row.name, &row)?;
    publish(cx, tx, "identity-provider.changed", &row);
    Ok(row)
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: IdentityProviderSelector) -> Result<Provider> {
    let found = tx.get_versioned(&PROVIDERS, &input.provider)?;
    let found = found.ok_or_else(|| not_found(&input.provider))?;
    cx.check_if_match(found.stamp.modified_rev)?;
    let row = found.value;
    if let Some((rule, _)) = tx.by_index(&RULES, "provider", &row.name)?.first() {
        let detail = format!("identity provider {} is in use by the rule {rule}", row.name);
        return Err(Error::new(Code::InvalidState, detail)
            .hint("remove its rules first; `palisade signin-rule ls` lists them"));
    }
    if row.has_client_secret {
        cx.context.ports.secrets.get()?.discard(tx, "", &row.secret_name())?;
    }
    tx.delete(&PROVIDERS, &row.name)?;
    publish(cx, tx, "identity-provider.removed", &row);
    Ok(row)
}

fn publish(cx: &MethodContext, tx: &mut Tx, kind: &str, row: &Provider) {
    let data = json!({"provider": row.name, "issuer": row.issuer, "by": cx.principal.name});
    tx.publish(kind, "", format!("identity-provider/{}", row.name), &data);
}
