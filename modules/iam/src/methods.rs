//! The methods `apiTokens.*` and `auth.whoami`. The caller generates a token's secret and sends only its hash.

use std::sync::Arc;

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Principal, Problem, Problems, Resource, Result,
    Verb, Watched,
    app_access::{AppRole, ROLE_PREFIX, ROLE_RULE},
    id::{NAME_RULE, is_name},
    input::{Nothing, nearest},
};
use palisade_state::{Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    admin_access, api,
    caller_lookup::hand_of,
    principals::not_found,
    records::{
        API_TOKENS, PRINCIPALS, Revocation, TOKEN_USES, TokenRow, is_sha256_hex, mint_id, rfc3339,
    },
    rights::{Held, Rights, is_self},
    roles::{ROLES, Role},
    suspension::owners::owner_of,
    uses::Uses,
};

const TTL_SECONDS_MAX: u64 = 366 * 24 * 60 * 60;
/// How long an expired or revoked token is kept, in logical milliseconds.
const KEPT_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// The maximum number of old tokens deleted when a token is created.
const FORGET_MAX: usize = 100;
/// How many tokens are scanned for that. The scan starts at a random position, so it eventually covers all of them.
const LOOK_MAX: usize = 200;
/// The maximum number of valid tokens per principal.
const OF_ONE_MAX: usize = 64;

/// Input of `apiTokens.create`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "CreateApiToken")]
pub struct CreateToken {
    /// SHA-256 of the secret's 32 raw bytes (not of their text encoding), in lower-case hex.
    pub secret_sha256: String,
    /// The token name, unique among tokens that are not revoked.
    pub name: String,
    /// The token's roles: viewer, operator, tenant-admin, cluster-admin, `app:NAME` or
    /// `app:PREFIX-*`. Omit for a principal's token.
    #[serde(default)]
    pub roles: Vec<String>,
    /// The principal that the token authenticates as, with that principal's current permissions. If
    /// absent, the token has its own roles.
    #[serde(default)]
    pub principal: Option<String>,
    /// The tenant to bind the token to. Default: none. A principal's token uses the principal's
    /// tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Time to live in seconds. If absent, the token is valid until revoked.
    #[serde(default)]
    pub ttl_seconds: Option<u64>,
}

impl Check for CreateToken {
    fn check(&self, at: &str, problems: &mut Problems) {
        if !is_sha256_hex(&self.secret_sha256) {
            problems.add(
                format!("{at}/secretSha256"),
                "must be 64 lower-case hexadecimal digits: the SHA-256 of the secret's 32 bytes",
            );
        }
        if !is_name(&self.name) {
            problems.add(format!("{at}/name"), format!("must have {NAME_RULE}"));
        }
        if self.tenant.as_ref().is_some_and(|tenant| !is_name(tenant)) {
            problems.add(format!("{at}/tenant"), format!("must have {NAME_RULE}"));
        }
        if self.ttl_seconds.is_some_and(|ttl| !(1..=TTL_SECONDS_MAX).contains(&ttl)) {
            problems.add(format!("{at}/ttlSeconds"), format!("must be 1 to {TTL_SECONDS_MAX}"));
        }
        if self.principal.is_some() {
            if !self.roles.is_empty() {
                problems.add(
                    format!("{at}/roles"),
                    "must be omitted, because a principal's token has the principal's permissions",
                );
            }
        } else if self.roles.is_empty() {
            problems
                .add(format!("{at}/roles"), "must list at least one role, unless principal is set");
        }
        for (position, word) in self.roles.iter().enumerate() {
            self.check_role(word, &format!("{at}/roles/{position}"), problems);
        }
    }
}

impl CreateToken {
    fn check_role(&self, word: &str, at: &str, problems: &mut Problems) {
        let known = || ROLES.into_iter().map(Role::word);
        match Role::parse(word) {
            Some(Role::TenantAdmin) if self.tenant.is_none() => {
                problems.add(at, "tenant-admin needs a tenant");
            }
            Some(Role::ClusterAdmin) if self.tenant.is_some() => {
                problems.add(at, "cluster-admin cannot be bound to a tenant; use tenant-admin");
            }
            Some(_) => {}
            None if AppRole::parse(word).is_some() => {}
            None if word.starts_with(ROLE_PREFIX) => problems.add(at, ROLE_RULE),
            None => {
                let all = known().collect::<Vec<_>>().join(", ");
                let near = nearest(word, known())
                    .map_or(String::new(), |near| format!("; did you mean {near:?}?"));
                problems.add(at, format!("must be one of {all}{near}"));
            }
        }
    }
}

/// Input of `apiTokens.list`.
pub(crate) type ListTokens = Nothing;

/// Input of `apiTokens.revoke`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "RevokeApiToken")]
pub(crate) struct RevokeToken {
    /// The ID or name.
    pub token: String,
}

impl Check for RevokeToken {}

/// An API token. The cluster never receives its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ApiTokenRecord")]
pub struct TokenRecord {
    /// The token ID: the part of the token between `pal_` and the secret.
    pub id: String,
    /// The token name.
    pub name: String,
    /// The token's roles. Empty if it uses its principal's roles.
    pub roles: Vec<String>,
    /// The tenant of the token or of its principal. Empty if there is none.
    pub tenant: String,
    /// The principal that the token authenticates as. Empty for a standalone token.
    pub principal: String,
    /// `active`, `suspended`, `expired` or `revoked`.
    pub status: String,
    /// Time of last use as known to the responding replica, to the minute. Absent if never used.
    pub last_used_at: Option<String>,
    /// The creator.
    pub created_by: String,
    /// The time at which this happened.
    pub created_at: String,
    /// Expiry time. Absent if the token does not expire.
    pub expires_at: Option<String>,
    /// When it was revoked, and by whom.
    pub revoked: Option<String>,
    /// The revision of the record. It is 0 in the response to a call that changes the record; use
    /// the revision of the response instead.
    pub revision: u64,
}

/// The identity of the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "CallerIdentity")]
pub struct Whoami {
    /// `token/<id>` or `user/<name>`.
    pub name: String,
    /// The caller's distinct roles, across all tenants.
    pub roles: Vec<String>,
    /// The tenant that the caller is bound to. Empty if there is none.
    pub tenant: String,
    /// Each role, with the tenant in which it applies.
    pub holds: Vec<Held>,
}

/// The methods, in the order of their documentation.
pub(crate) fn methods(uses: &Arc<Uses>) -> Vec<Method> {
    let uses = uses.clone();
    let on = |value: &Value| {
        let id = value.get("token").or_else(|| value.get("name"));
        // Tokens are cluster resources, regardless of their principal. A tenant cannot create its own.
        Resource::cluster("api-token", id.and_then(Value::as_str).unwrap_or_default())
    };
    vec![
        api::CREATE_TOKEN
            .mutation("compute:api-tokens:write", create)
            .summary("Create an API token. The caller generates and keeps the secret.")
            .on(on),
        api::LIST_TOKENS
            .query_list(
                "compute:api-tokens:read",
                move |_: &MethodContext, view: &View, _: ListTokens| list(&uses, view),
            )
            .summary("List API tokens, without their secrets.")
            .watched(Watched::Records)
            .on(on),
        Method::mutation("apiTokens", "revoke", "compute:api-tokens:write", revoke)
            .summary("Revoke an API token. This takes effect immediately.")
            .rest(Verb::Delete, "/api-tokens/{token}")
            .on(on),
        api::WHOAMI
            .query("compute:auth:read", whoami)
            .summary("Get the caller's identity and roles.")
            .on(|_| Resource::cluster("principal", "self")),
    ]
}

fn whoami(cx: &MethodContext, view: &View, _input: Nothing) -> Result<Whoami> {
    let Principal { name, tenant, .. } = cx.principal.clone();
    let holds = Rights::of(view, &cx.principal)?.held();
    let mut roles: Vec<String> = vec![];
    for held in &holds {
        if !roles.contains(&held.role) {
            roles.push(held.role.clone());
        }
    }
    Ok(Whoami { name, roles, tenant, holds })
}

/// Checks that the caller may grant a new token's permissions, and returns the token's tenant. `IAM-4`
fn given(cx: &MethodContext, tx: &mut Tx, input: &CreateToken) -> Result<String> {
    let own = Rights::of(tx.view(), &cx.principal)?;
    let Some(name) = &input.principal else {
        let tenant = input.tenant.clone().unwrap_or_default();
        own.give_all(&cx.principal, &Rights::built_in(&input.roles, &tenant))?;
        return Ok(tenant);
    };
    let principal = tx.get(&PRINCIPALS, name)?.ok_or_else(|| not_found(name))?;
    if input.tenant.as_ref().is_some_and(|tenant| *tenant != principal.tenant) {
        let message = format!("must be omitted, or be the tenant that {name} belongs to");
        return Err(Error::invalid(vec![Problem { pointer: "/tenant".to_owned(), message }]));
    }
    crate::sessions::refuse_credential(tx, name)?;
    if principal.disabled {
        return Err(Error::new(Code::InvalidState, format!("principal {name} is disabled"))
            .hint(format!("enable it first with `palisade principal enable {name}`")));
    }
    own.give_all(&cx.principal, &Rights::of_row(tx.view(), &principal)?)?;
    if tx.by_index(&API_TOKENS, "principal", name)?.len() >= OF_ONE_MAX {
        let detail = format!("principal {name} has reached the limit of {OF_ONE_MAX} tokens");
        return Err(Error::new(Code::TooLarge, detail)
            .hint("revoke unused tokens; `palisade api-token ls` shows when each was last used"));
    }
    Ok(principal.tenant)
}

fn create(cx: &MethodContext, tx: &mut Tx, input: CreateToken) -> Result<TokenRecord> {
    let clock = tx.view().clock();
    let tenant = given(cx, tx, &input)?;
    if let Some((taken, _)) = tx.by_index(&API_TOKENS, "name", &input.name)?.into_iter().next() {
        let error = Error::new(
            Code::Conflict,
            format!("API token {:?} already exists, with ID {taken}", input.name),
        )
        .hint("choose another name, or revoke the existing token first");
        // A retry would find the same token.
        return Err(Error { retryable: false, ..error });
    }
    // An id is looked up first, so this name would mean the other token.
    if tx.get(&API_TOKENS, &input.name)?.is_some() {
        let message = "is the ID of another API token".to_owned();
        return Err(Error::invalid(vec![Problem { pointer: "/name".to_owned(), message }]));
    }
    cx.context.ports.tenant_open(tx, &tenant)?;
    let id = mint_id(&*cx.context.rt);
    if tx.get(&API_TOKENS, &id)?.is_some() {
        return Err(
            Error::new(Code::Conflict, "the generated ID is already in use").hint("try again")
        );
    }
    let ttl_ms = input.ttl_seconds.map(|ttl| ttl.saturating_mul(1000));
    let owner = match &input.principal {
        Some(_) => None,
        None => Some(owner_of(tx, &cx.principal.name)?),
    };
    let row = TokenRow {
        id: id.clone(),
        secret_sha256: input.secret_sha256,
        name: input.name,
        roles: input.roles,
        tenant,
        principal: input.principal.unwrap_or_default(),
        created_by: cx.principal.name.clone(),
        makers: hand_of(tx, &cx.principal.name)?,
        created_at_ms: clock.wall_ms,
        ttl_ms,
        expires_ms: ttl_ms.map(|ttl_ms| clock.now_ms.saturating_add(ttl_ms)),
        revoked: None,
        owner,
        suspended: None,
    };
    tx.put(&API_TOKENS, &id, &row)?;
    forget_old(tx, &id)?;
    let data = json!({
        "token": id, "name": row.name, "roles": row.roles, "principal": row.principal,
        "by": row.created_by,
    });
    tx.publish("api-token.created", &row.tenant, format!("api-token/{id}"), &data);
    Ok(record(&row, clock.now_ms, 0, None))
}

/// Deletes some tokens that expired or were revoked long ago.
pub(crate) fn forget_old(tx: &mut Tx, newest: &str) -> Result<()> {
    let now_ms = tx.view().clock().now_ms;
    let ended_ms = |row: &TokenRow| {
        row.revoked.as_ref().map(|revoked| revoked.at_logical_ms).or(row.expires_ms)
    };
    let view = tx.view();
    let mut old: Vec<String> = vec![];
    let behind = API_TOKENS.page(view, newest.as_bytes(), None);
    for found in behind.chain(API_TOKENS.page(view, &[], None)).take(LOOK_MAX) {
        let (id, found) = found?;
        let ended_ms = ended_ms(&found.value);
        let is_old = ended_ms.is_some_and(|at| at.saturating_add(KEPT_MS) <= now_ms);
        if id != newest && is_old && old.len() < FORGET_MAX && !old.contains(&id) {
            old.push(id);
        }
    }
    for id in old {
        let principal = tx.get(&API_TOKENS, &id)?.map(|row| row.principal).unwrap_or_default();
        tx.delete(&API_TOKENS, &id)?;
        tx.delete(&TOKEN_USES, &id)?;
        crate::sessions::forget_job(tx, &principal)?;
    }
    Ok(())
}

fn list(uses: &Uses, view: &View) -> Result<Vec<TokenRecord>> {
    let now_ms = view.clock().now_ms;
    let one = |(id, found): (String, Versioned<TokenRow>)| {
        let used_ms = uses.shown(view, &id)?;
        Ok(record(&found.value, now_ms, found.stamp.modified_rev, used_ms))
    };
    API_TOKENS.all(view)?.into_iter().map(one).collect()
}

fn find(tx: &mut Tx, id_or_name: &str) -> Result<Versioned<TokenRow>> {
    if let Some(found) = tx.get_versioned(&API_TOKENS, &id_or_name.to_owned())? {
        return Ok(found);
    }
    let named = if is_name(id_or_name) {
        tx.by_index(&API_TOKENS, "name", id_or_name)?.into_iter().next()
    } else {
        None
    };
    let found = match named {
        Some((id, _)) => tx.get_versioned(&API_TOKENS, &id)?,
        None => None,
    };
    found.ok_or_else(|| {
        Error::not_found("API token", id_or_name)
            .hint("run `palisade api-token ls` to list API tokens")
    })
}

fn revoke(cx: &MethodContext, tx: &mut Tx, input: RevokeToken) -> Result<TokenRecord> {
    let found = find(tx, &input.token)?;
    cx.check_if_match(found.stamp.modified_rev)?;
    let now_ms = tx.view().clock().now_ms;
    let row = found.value;
    if row.revoked.is_some() {
        return Ok(record(&row, now_ms, found.stamp.modified_rev, None));
    }
    take(cx, tx, &row)?;
    let is_way = admin_access::is_one(tx, &row, 0)?;
    let row = revoke_row(cx, tx, row)?;
    if is_way {
        admin_access::keep_one(tx, &format!("API token {}", row.id))?;
    }
    Ok(record(&row, now_ms, 0, None))
}

/// Checks that the caller may revoke a valid token's permissions. `IAM-7`
pub(crate) fn take(cx: &MethodContext, tx: &mut Tx, row: &TokenRow) -> Result<()> {
    let is_own =
        cx.principal.name == format!("token/{}", row.id) || is_self(&cx.principal, &row.principal);
    if is_own || row.has_ended(tx.view().clock().now_ms) {
        return Ok(());
    }
    let its = match row.principal.as_str() {
        "" => Rights::built_in(&row.roles, &row.tenant),
        name => match tx.get(&PRINCIPALS, &name.to_owned())? {
            Some(principal) => Rights::of_row(tx.view(), &principal)?,
            None => return Ok(()),
        },
    };
    Rights::of(tx.view(), &cx.principal)?.take_all(&cx.principal, &its)
}

/// Revokes a token that is not yet revoked.
pub(crate) fn revoke_row(cx: &MethodContext, tx: &mut Tx, row: TokenRow) -> Result<TokenRow> {
    revoke_as(&cx.principal.name, tx, row)
}

pub(crate) fn revoke_as(by: &str, tx: &mut Tx, mut row: TokenRow) -> Result<TokenRow> {
    let clock = tx.view().clock();
    row.revoked =
        Some(Revocation { by: by.to_owned(), at_ms: clock.wall_ms, at_logical_ms: clock.now_ms });
    tx.put(&API_TOKENS, &row.id.clone(), &row)?;
    let data = json!({"token": row.id, "name": row.name, "by": by});
    tx.publish("api-token.revoked", &row.tenant, format!("api-token/{}", row.id), &data);
    Ok(row)
}

fn record(row: &TokenRow, now_ms: u64, revision: u64, used_ms: Option<u64>) -> TokenRecord {
    let status = match &row.revoked {
        Some(_) => "revoked",
        None if row.has_ended(now_ms) => "expired",
        None if row.suspended.is_some() => "suspended",
        None => "active",
    };
    TokenRecord {
        id: row.id.clone(),
        name: row.name.clone(),
        roles: row.roles.clone(),
        tenant: row.tenant.clone(),
        principal: row.principal.clone(),
        status: status.to_owned(),
        last_used_at: used_ms.map(rfc3339),
        created_by: row.created_by.clone(),
        created_at: rfc3339(row.created_at_ms),
        expires_at: row.ttl_ms.map(|ttl_ms| rfc3339(row.created_at_ms.saturating_add(ttl_ms))),
        revoked: row
            .revoked
            .as_ref()
            .map(|revoked| format!("{} ({})", rfc3339(revoked.at_ms), revoked.by)),
        revision,
    }
}
