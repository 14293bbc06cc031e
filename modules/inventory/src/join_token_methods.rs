//! The methods `joinTokens.*`. The caller generates the secret and sends only its hash, so that no secret reaches a
//! log, an audit record, an idempotency record or the state.

use palisade_contract::{
    Check, Code, Context, Error, Method, MethodContext, NodeId, Problems, Resource, Result,
    Watched,
    id::{NAME_RULE, is_name},
    method::Records,
};
use palisade_state::{Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    api,
    identity::ProductUuid,
    records::{Expect, JOIN_TOKENS, Revocation, TokenRow, rfc3339},
    token,
};

const TTL_SECONDS: u64 = 2 * 60 * 60;
const TTL_SECONDS_MAX: u64 = 24 * 60 * 60;
const USES_MAX: u32 = 1000;
/// Logical milliseconds for which a token is kept after it expires.
const KEPT_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// Maximum number of old tokens deleted each time a token is created.
const FORGET_MAX: usize = 100;
/// Maximum number of tokens scanned for deletion. The scan starts at a random key, so it eventually covers all.
const LOOK_MAX: usize = 200;

/// Input of `joinTokens.create`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "CreateJoinToken")]
pub struct CreateToken {
    /// SHA-256 of the secret's 32 raw bytes (not of their text encoding), in lower-case hex.
    pub secret_sha256: String,
    /// The pool that the nodes join.
    #[serde(default = "default_pool")]
    pub pool: String,
    /// The tenant that owns the nodes. If absent, they are cluster-scoped.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Time to live in seconds.
    #[serde(default = "default_ttl")]
    pub ttl_seconds: u64,
    /// Maximum number of nodes that can join with the token.
    #[serde(default = "default_uses")]
    pub uses: u32,
    /// Restricts which machine can use the token. Default: any machine.
    #[serde(default)]
    pub expect: Option<Expect>,
}

fn default_pool() -> String {
    "default".to_owned()
}

fn default_ttl() -> u64 {
    TTL_SECONDS
}

fn default_uses() -> u32 {
    1
}

impl Check for CreateToken {
    fn check(&self, at: &str, problems: &mut Problems) {
        if !token::is_sha256_hex(&self.secret_sha256) {
            problems.add(
                format!("{at}/secretSha256"),
                "must be 64 lower-case hexadecimal digits: the SHA-256 of the secret's 32 bytes",
            );
        }
        if !is_name(&self.pool) {
            problems.add(format!("{at}/pool"), format!("must have {NAME_RULE}"));
        }
        if self.tenant.as_ref().is_some_and(|tenant| !is_name(tenant)) {
            problems.add(format!("{at}/tenant"), format!("must have {NAME_RULE}"));
        }
        if !(1..=TTL_SECONDS_MAX).contains(&self.ttl_seconds) {
            problems.add(format!("{at}/ttlSeconds"), format!("must be 1 to {TTL_SECONDS_MAX}"));
        }
        if !(1..=USES_MAX).contains(&self.uses) {
            problems.add(format!("{at}/uses"), format!("must be 1 to {USES_MAX}"));
        }
        if let Some(expect) = &self.expect {
            check_expect(expect, self.uses, &format!("{at}/expect"), problems);
        }
    }
}

fn check_expect(expect: &Expect, uses: u32, at: &str, problems: &mut Problems) {
    if let Some(text) = &expect.product_uuid {
        let pointer = format!("{at}/productUuid");
        match ProductUuid::parse(text) {
            None => {
                problems.add(pointer, "must be a UUID, as printed by `dmidecode -s system-uuid`")
            }
            Some(uuid) if !uuid.identifies() => {
                problems.add(
                    pointer,
                    "is a placeholder that many mainboards share, so it does not identify a \
                         machine",
                );
            }
            Some(_) if uses > 1 => {
                problems.add(pointer, "identifies one machine, so uses must be 1")
            }
            Some(_) => {}
        }
    }
    let is_address = |text: &String| text.parse::<std::net::IpAddr>().is_ok();
    if expect.address.as_ref().is_some_and(|address| !is_address(address)) {
        problems.add(format!("{at}/address"), "must be an IP address");
    }
}

/// Input of `joinTokens.list`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "ListJoinTokens")]
pub struct ListTokens {
    /// Return only tokens for this tenant's nodes.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for ListTokens {}

/// Input of `joinTokens.revoke`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "RevokeJoinToken")]
pub struct RevokeToken {
    /// The unique ID.
    pub token: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for RevokeToken {}

/// A join token. The cluster does not store its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "JoinTokenRecord")]
pub struct TokenRecord {
    /// The token ID: the part of the token between the dots.
    pub id: String,
    /// The pool that the nodes join.
    pub pool: String,
    /// The tenant that owns the nodes. Empty if they are cluster-scoped.
    pub tenant: String,
    /// `active`, `suspended`, `used`, `expired` or `revoked`.
    pub status: String,
    /// Maximum number of nodes that can join with the token.
    pub uses: u32,
    /// The nodes that joined with the token.
    pub nodes: Vec<NodeId>,
    /// Restricts which machine can use the token.
    pub expect: Expect,
    /// The creator.
    pub created_by: String,
    /// The time at which this happened.
    pub created_at: String,
    /// Expiry time.
    pub expires_at: String,
    /// When the token was revoked, and by whom or why.
    pub revoked: Option<String>,
    /// The revision of the record. It is 0 in the response to a call that changes the record; use
    /// the revision of the response instead.
    pub revision: u64,
}

/// The methods, in the order of their documentation.
pub(crate) fn methods() -> Vec<Method> {
    let on = |value: &Value| {
        let text = |field| value.get(field).and_then(Value::as_str).unwrap_or_default();
        Resource::of_tenant("join-token", text("token"), text("tenant"))
    };
    vec![
        api::CREATE_JOIN_TOKEN
            .mutation("compute:join-tokens:write", create)
            .summary(
                "Create a token that lets machines join as nodes. The caller generates and keeps \
                 the secret.",
            )
            .on(on),
        api::LIST_JOIN_TOKENS
            .listing("compute:join-tokens:read", list)
            .summary("List join tokens, without their secrets.")
            .watched(Watched::Records)
            .on(on),
        api::REVOKE_JOIN_TOKEN
            .mutation("compute:join-tokens:write", revoke)
            .summary("Revoke a join token. Nodes that already joined are not affected.")
            .on(on),
    ]
}

fn create(cx: &MethodContext, tx: &mut Tx, input: CreateToken) -> Result<TokenRecord> {
    create_as(&cx.context, tx, input, &cx.principal.name)
}

pub(crate) fn create_as(
    cx: &Context,
    tx: &mut Tx,
    input: CreateToken,
    by: &str,
) -> Result<TokenRecord> {
    cx.ports.tenant_open(tx, input.tenant.as_deref().unwrap_or_default())?;
    let clock = tx.view().clock();
    let id = token::mint_id(&*cx.rt);
    if tx.get(&JOIN_TOKENS, &id)?.is_some() {
        return Err(
            Error::new(Code::Conflict, "the generated ID is already in use").hint("try again")
        );
    }
    let ttl_ms = input.ttl_seconds.saturating_mul(1000);
    let row = TokenRow {
        id: id.clone(),
        secret_sha256: input.secret_sha256,
        pool: input.pool,
        tenant: input.tenant.unwrap_or_default(),
        uses: input.uses,
        expect: input.expect.unwrap_or_default(),
        created_by: by.to_owned(),
        created_at_ms: clock.wall_ms,
        ttl_ms,
        expires_ms: clock.now_ms.saturating_add(ttl_ms),
        revoked: None,
        suspended: None,
        adopted_by: None,
        redemptions: vec![],
        replay: None,
        too_old: None,
    };
    tx.put(&JOIN_TOKENS, &id, &row)?;
    forget_old(tx, &id)?;
    Ok(record(&row, clock.now_ms, 0))
}

/// Deletes some tokens that expired long ago.
fn forget_old(tx: &mut Tx, newest: &str) -> Result<()> {
    let now_ms = tx.view().clock().now_ms;
    let view = tx.view();
    let mut old: Vec<String> = vec![];
    let behind = JOIN_TOKENS.page(view, newest.as_bytes(), None);
    for found in behind.chain(JOIN_TOKENS.page(view, &[], None)).take(LOOK_MAX) {
        let (id, found) = found?;
        let is_old = found.value.expires_ms.saturating_add(KEPT_MS) <= now_ms;
        if id != newest && is_old && old.len() < FORGET_MAX && !old.contains(&id) {
            old.push(id);
        }
    }
    for id in old {
        tx.delete(&JOIN_TOKENS, &id)?;
    }
    Ok(())
}

fn list<'a>(
    _cx: &'a MethodContext,
    view: &'a View,
    input: ListTokens,
    after: &str,
) -> Result<Records<'a, TokenRecord>> {
    let now_ms = view.clock().now_ms;
    Ok(Box::new(JOIN_TOKENS.behind(view, after).filter_map(move |row| match row {
        Ok((_, found)) if within(input.tenant.as_ref(), &found.value) => {
            Some(Ok(record(&found.value, now_ms, found.stamp.modified_rev)))
        }
        Ok(_) => None,
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}

fn within(tenant: Option<&String>, row: &TokenRow) -> bool {
    tenant.is_none_or(|tenant| *tenant == row.tenant)
}

fn revoke(cx: &MethodContext, tx: &mut Tx, input: RevokeToken) -> Result<TokenRecord> {
    let found = tx.get_versioned(&JOIN_TOKENS, &input.token)?;
    let found = found.filter(|found| within(input.tenant.as_ref(), &found.value));
    let found = found.ok_or_else(|| {
        Error::not_found("join token", &input.token).hint(
            "run `palisade join-token ls` to list join tokens; a token's ID is the part between \
                 its dots",
        )
    })?;
    cx.check_if_match(found.stamp.modified_rev)?;
    let clock = tx.view().clock();
    let mut row = found.value;
    if row.revoked.is_some() {
        return Ok(record(&row, clock.now_ms, found.stamp.modified_rev));
    }
    row.revoked = Some(Revocation { by: cx.principal.name.clone(), at_ms: clock.wall_ms });
    tx.put(&JOIN_TOKENS, &row.id.clone(), &row)?;
    let data = json!({"token": row.id, "by": cx.principal.name});
    tx.publish("join.token.revoked", &row.tenant, format!("join-token/{}", row.id), &data);
    Ok(record(&row, clock.now_ms, 0))
}

fn record(row: &TokenRow, now_ms: u64, revision: u64) -> TokenRecord {
    let status = match () {
        () if row.revoked.is_some() => "revoked",
        () if token::is_used_up(row) => "used",
        () if now_ms >= row.expires_ms => "expired",
        () if row.suspended.is_some() => "suspended",
        () => "active",
    };
    TokenRecord {
        id: row.id.clone(),
        pool: row.pool.clone(),
        tenant: row.tenant.clone(),
        status: status.to_owned(),
        uses: row.uses,
        nodes: row.redemptions.iter().map(|redemption| redemption.node.clone()).collect(),
        expect: row.expect.clone(),
        created_by: row.created_by.clone(),
        created_at: rfc3339(row.created_at_ms),
        expires_at: rfc3339(row.created_at_ms.saturating_add(row.ttl_ms)),
        revoked: row
            .revoked
            .as_ref()
            .map(|revoked| format!("{} ({})", rfc3339(revoked.at_ms), revoked.by)),
        revision,
    }
}
