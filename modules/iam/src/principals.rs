//! The methods `principals.*`, which manage users and service accounts.
//!
//! Creating a principal needs a cluster permission, whichever tenant it belongs to. Names are unique across the
//! cluster, because a client certificate identifies a principal by name. A caller with read access to a tenant sees
//! that tenant's principals, and those that sign in and have a role in it.

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problems, Resource, Result, Verb, Watched,
    id::{NAME_RULE, is_name},
    time::rfc3339,
};
use palisade_state::{Stamp, Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    access::ADMIN,
    admin_access, api,
    caller_lookup::hand_of,
    methods::revoke_row,
    records::{API_TOKENS, PRINCIPALS, PrincipalRow, ROLE_BINDINGS, is_sha256_hex},
    rights::{Held, Rights, is_self, prefix},
    sessions,
    suspension::owners::{LeftBehind, suspend_tokens},
};

/// The maximum number of keys per principal.
const KEYS_MAX: usize = 16;
/// The maximum length of a description.
pub(crate) const DESCRIPTION_MAX: usize = 256;

/// Input of `principals.create`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct CreatePrincipal {
    /// The name, unique in the cluster.
    pub name: String,
    /// The tenant that the principal belongs to. It can only have roles in that tenant. If absent,
    /// the principal is cluster-scoped.
    #[serde(default)]
    pub tenant: Option<String>,
    /// A free-form description.
    #[serde(default)]
    pub description: String,
    /// Hex SHA-256 hashes of the public keys (SPKI, DER) whose client certificates are accepted.
    #[serde(default)]
    pub keys: Vec<String>,
}

impl Check for CreatePrincipal {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_name(&self.name, &format!("{at}/name"), problems);
        if self.name == ADMIN {
            problems.add(
                format!("{at}/name"),
                "admin already exists: it is the holder of a certificate from the cluster CA with \
                 that name",
            );
        }
        if let Some(tenant) = &self.tenant {
            check_name(tenant, &format!("{at}/tenant"), problems);
        }
        check_description(&self.description, at, problems);
        check_keys(&self.keys, at, problems);
    }
}

pub(crate) fn check_name(name: &str, at: &str, problems: &mut Problems) {
    if !is_name(name) {
        problems.add(at, format!("must have {NAME_RULE}"));
    }
}

pub(crate) fn check_description(text: &str, at: &str, problems: &mut Problems) {
    if text.chars().count() > DESCRIPTION_MAX || text.chars().any(char::is_control) {
        problems.add(
            format!("{at}/description"),
            format!("must be one line of at most {DESCRIPTION_MAX} characters"),
        );
    }
}

fn check_keys(keys: &[String], at: &str, problems: &mut Problems) {
    if keys.len() > KEYS_MAX {
        problems.add(format!("{at}/keys"), format!("must list at most {KEYS_MAX} keys"));
    }
    for (position, key) in keys.iter().enumerate() {
        if !is_sha256_hex(key) {
            problems.add(
                format!("{at}/keys/{position}"),
                "must be 64 lower-case hexadecimal digits: the SHA-256 of the public key (SPKI, DER)",
            );
        }
    }
}

/// Input of `principals.list`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ListPrincipals {
    /// Return only resources that belong to this tenant.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for ListPrincipals {}

/// Input of `principals.get`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GetPrincipal {
    /// The name.
    pub principal: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for GetPrincipal {}

/// Input of `principals.update`. Omitted fields are unchanged.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct UpdatePrincipal {
    /// The name.
    pub principal: String,
    /// Whether the principal's certificates and tokens are rejected.
    #[serde(default)]
    pub disabled: Option<bool>,
    /// A free-form description.
    #[serde(default)]
    pub description: Option<String>,
    /// The complete new list of keys whose client certificates are accepted.
    #[serde(default)]
    pub keys: Option<Vec<String>>,
}

impl Check for UpdatePrincipal {
    fn check(&self, at: &str, problems: &mut Problems) {
        if let Some(description) = &self.description {
            check_description(description, at, problems);
        }
        check_keys(self.keys.as_deref().unwrap_or_default(), at, problems);
    }
}

/// Input of `principals.remove`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct RemovePrincipal {
    /// The name.
    pub principal: String,
}

impl Check for RemovePrincipal {}

/// A principal: a user or service account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PrincipalRecord {
    /// The name.
    pub name: String,
    /// The owning tenant. Empty for cluster-scoped resources.
    pub tenant: String,
    /// `active` or `disabled`.
    pub status: String,
    /// A free-form description.
    pub description: String,
    /// The principal's roles, with the tenant in which each applies.
    pub roles: Vec<Held>,
    /// SHA-256 hashes of the keys whose client certificates are accepted. If absent, any
    /// certificate that the CA issued for this name is accepted.
    pub keys: Option<Vec<String>>,
    /// The creator.
    pub created_by: String,
    /// Creation time. Absent if the principal was created with the cluster.
    pub created_at: Option<String>,
    /// The revision of the record. It is 0 for `admin` until it is first changed. It is also 0 in
    /// the response to a call that changes the record; use the revision of the response instead.
    pub revision: u64,
    /// In the response to disabling or removing it: the tokens that it created, which are now
    /// suspended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspended_tokens: Vec<String>,
    /// In the same response: a token that it created and that stays valid, because it is the last
    /// cluster-admin token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_admin_token: Option<String>,
    /// In the same response: the tokens that it created for other principals. They stay valid.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tokens_of_others: Vec<String>,
}

impl PrincipalRecord {
    fn with(self, left: LeftBehind) -> Self {
        Self {
            suspended_tokens: left.suspended,
            last_admin_token: left.last_admin_token,
            tokens_of_others: left.of_others,
            ..self
        }
    }
}

/// The methods, in the order of their documentation.
pub(crate) fn methods() -> Vec<Method> {
    let text = |value: &Value, field: &str| {
        value.get(field).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    let read = "compute:principals:read";
    let write = "compute:principals:write";
    let of = move |value: &Value| {
        Resource::of_tenant("principal", &text(value, "principal"), &text(value, "tenant"))
    };
    vec![
        Method::mutation("principals", "create", write, create)
            .summary(
                "Create a principal: a user or service account that gets roles through bindings \
                 and authenticates with tokens or certificates.",
            )
            .rest(Verb::Post, "/principals")
            .on(move |value| Resource::cluster("principal", &text(value, "name"))),
        Method::query("principals", "list", read, list)
            .summary("List principals and their roles.")
            .rest(Verb::Get, "/principals")
            .list()
            .watched(Watched::Records)
            .on(of),
        api::GET_PRINCIPAL.query(read, get).summary("Get a principal.").on(of),
        Method::mutation("principals", "update", write, update)
            .summary("Disable or enable a principal, or update its keys or description.")
            .rest(Verb::Patch, "/principals/{principal}")
            .on(move |value| Resource::cluster("principal", &text(value, "principal"))),
        Method::mutation("principals", "remove", write, remove)
            .summary("Remove a principal and its bindings, and revoke its tokens.")
            .rest(Verb::Delete, "/principals/{principal}")
            .on(move |value| Resource::cluster("principal", &text(value, "principal"))),
    ]
}

/// The error for an unknown principal. Another tenant's principal gets the same one.
pub(crate) fn not_found(name: &str) -> Error {
    Error::not_found("principal", name).hint("run `palisade principal ls` to list principals")
}

/// A principal after this transaction's writes, with its row's revision, or 0 if it has no row.
fn find(tx: &mut Tx, name: &str) -> Result<(PrincipalRow, u64)> {
    match tx.get_versioned(&PRINCIPALS, &name.to_owned())? {
        Some(Versioned { value, stamp }) => Ok((value, stamp.modified_rev)),
        None if name == ADMIN => Ok((PrincipalRow::admin(), 0)),
        None => Err(not_found(name)),
    }
}

fn create(cx: &MethodContext, tx: &mut Tx, input: CreatePrincipal) -> Result<PrincipalRecord> {
    if tx.get(&PRINCIPALS, &input.name)?.is_some() {
        let detail = format!("principal {:?} already exists", input.name);
        let error = Error::new(Code::Conflict, detail).hint("choose another name");
        // A retry would find the same principal.
        return Err(Error { retryable: false, ..error });
    }
    cx.context.ports.tenant_open(tx, input.tenant.as_deref().unwrap_or_default())?;
    let row = PrincipalRow {
        name: input.name,
        tenant: input.tenant.unwrap_or_default(),
        keys: Some(sorted(input.keys)),
        description: input.description,
        created_by: cx.principal.name.clone(),
        makers: hand_of(tx, &cx.principal.name)?,
        created_at_ms: tx.view().clock().wall_ms,
        ..PrincipalRow::default()
    };
    tx.put(&PRINCIPALS, &row.name, &row)?;
    told(cx, tx, "principal.created", &row);
    record(tx.view(), &row, 0)
}

fn sorted(mut words: Vec<String>) -> Vec<String> {
    words.sort_unstable();
    words.dedup();
    words
}

fn told(cx: &MethodContext, tx: &mut Tx, kind: &str, row: &PrincipalRow) {
    let data = json!({"principal": row.name, "disabled": row.disabled, "by": cx.principal.name});
    tx.publish(kind, &row.tenant, format!("principal/{}", row.name), &data);
}

fn list(_cx: &MethodContext, view: &View, input: ListPrincipals) -> Result<Vec<PrincipalRecord>> {
    let mut all = PRINCIPALS.all(view)?;
    if !all.iter().any(|(name, _)| name == ADMIN) {
        let admin = Versioned { value: PrincipalRow::admin(), stamp: Stamp::default() };
        all.insert(0, (ADMIN.to_owned(), admin));
    }
    let tenant = input.tenant.as_ref();
    let seen = all.iter().map(|(_, row)| seen_in(view, tenant, &row.value, row.stamp.modified_rev));
    seen.filter_map(Result::transpose).collect()
}

/// What a tenant sees of a principal. Of one that signs in, it sees only the roles in the tenant.
fn seen_in(
    view: &View,
    tenant: Option<&String>,
    row: &PrincipalRow,
    revision: u64,
) -> Result<Option<PrincipalRecord>> {
    let Some(tenant) = tenant.filter(|tenant| **tenant != row.tenant) else {
        return record(view, row, revision).map(Some);
    };
    if sessions::grants(view, &row.name)?.is_empty() {
        return Ok(None);
    }
    let mut seen = record(view, row, revision)?;
    seen.roles.retain(|held| held.tenant == *tenant);
    Ok((!seen.roles.is_empty()).then_some(seen))
}

fn get(_cx: &MethodContext, view: &View, input: GetPrincipal) -> Result<PrincipalRecord> {
    let found = PRINCIPALS.get(view, &input.principal)?;
    let (row, revision) = match found {
        Some(found) => (found.value, found.stamp.modified_rev),
        None if input.principal == ADMIN => (PrincipalRow::admin(), 0),
        None => return Err(not_found(&input.principal)),
    };
    seen_in(view, input.tenant.as_ref(), &row, revision)?.ok_or_else(|| not_found(&input.principal))
}

fn update(cx: &MethodContext, tx: &mut Tx, input: UpdatePrincipal) -> Result<PrincipalRecord> {
    let (before, revision) = find(tx, &input.principal)?;
    cx.check_if_match(revision)?;
    let mut row = before.clone();
    row.disabled = input.disabled.unwrap_or(before.disabled);
    row.description = input.description.unwrap_or(row.description);
    if let Some(keys) = input.keys {
        row.keys = Some(sorted(keys));
    }
    let disables = input.disabled == Some(true);
    if row == before {
        // An earlier release may have disabled it, and left its tokens valid.
        let left =
            if disables { suspend_tokens(cx, tx, &row.name)? } else { LeftBehind::default() };
        return Ok(record(tx.view(), &row, revision)?.with(left));
    }
    if row.keys != before.keys {
        sessions::refuse_credential(tx, &row.name)?;
    }
    let opens = before.disabled && !row.disabled;
    if opens || row.keys != before.keys {
        // A caller who chooses its keys or re-enables it can act as it.
        let (own, its) = (Rights::of(tx.view(), &cx.principal)?, Rights::of_row(tx.view(), &row)?);
        own.give_all(&cx.principal, &its)?;
        row.makers.append(&mut hand_of(tx, &cx.principal.name)?);
    }
    if row.disabled && !before.disabled {
        take_all(cx, tx, &row)?;
    }
    tx.put(&PRINCIPALS, &row.name, &row)?;
    if row.disabled != before.disabled {
        // Enabling does it too, for a principal that an older release has disabled.
        sessions::end_all(tx, &row.name, &cx.principal.name)?;
    }
    let left = if disables { suspend_tokens(cx, tx, &row.name)? } else { LeftBehind::default() };
    let closes = (row.disabled && !before.disabled) || row.keys != before.keys;
    if closes && admin_access::is_admin(tx, &row)? {
        admin_access::keep_one(tx, &format!("principal {}", row.name))?;
    }
    told(cx, tx, "principal.changed", &row);
    Ok(record(tx.view(), &row, 0)?.with(left))
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: RemovePrincipal) -> Result<PrincipalRecord> {
    let (row, revision) = find(tx, &input.principal)?;
    cx.check_if_match(revision)?;
    if row.name == ADMIN {
        // Without its row, its certificate would have cluster-admin permissions again.
        let detail =
            "admin cannot be removed, because its certificate would then be accepted again";
        return Err(Error::new(Code::InvalidState, detail)
            .hint("disable it instead with `palisade principal disable admin`"));
    }
    let signs_in = tx.get(&sessions::SIGNINS, &row.name)?.is_some();
    if signs_in && row.disabled {
        let detail = format!("removing {} would let it sign in again", row.name);
        return Err(Error::new(Code::InvalidState, detail).hint(
            "leave it disabled; or, once the provider refuses it, enable and then remove it",
        ));
    }
    take_all(cx, tx, &row)?;
    let gone = record(tx.view(), &row, 0)?;
    let was_admin = admin_access::is_admin(tx, &row)?;
    for (_, token) in tx.by_index(&API_TOKENS, "principal", &row.name)? {
        revoke_row(cx, tx, token)?;
    }
    for (id, _) in tx.scan(&ROLE_BINDINGS, prefix(&row.name).as_bytes())? {
        tx.delete(&ROLE_BINDINGS, &id)?;
    }
    tx.delete(&PRINCIPALS, &row.name)?;
    if signs_in {
        tx.delete(&sessions::SIGNINS, &row.name)?;
    }
    let left = suspend_tokens(cx, tx, &row.name)?;
    if was_admin {
        admin_access::keep_one(tx, &format!("principal {}", row.name))?;
    }
    told(cx, tx, "principal.removed", &row);
    Ok(gone.with(left))
}

/// Checks that the caller may revoke all of a principal's roles. `IAM-7`
fn take_all(cx: &MethodContext, tx: &Tx, row: &PrincipalRow) -> Result<()> {
    if is_self(&cx.principal, &row.name) {
        return Ok(());
    }
    let (own, its) = (Rights::of(tx.view(), &cx.principal)?, Rights::of_row(tx.view(), row)?);
    own.take_all(&cx.principal, &its)
}

fn record(view: &View, row: &PrincipalRow, revision: u64) -> Result<PrincipalRecord> {
    Ok(PrincipalRecord {
        name: row.name.clone(),
        tenant: row.tenant.clone(),
        status: if row.disabled { "disabled" } else { "active" }.to_owned(),
        description: row.description.clone(),
        roles: Rights::of_row(view, row)?.held(),
        keys: row.keys.clone(),
        created_by: row.created_by.clone(),
        created_at: (row.created_at_ms > 0).then(|| rfc3339(row.created_at_ms)),
        revision,
        suspended_tokens: Vec::new(),
        last_admin_token: None,
        tokens_of_others: Vec::new(),
    })
}
