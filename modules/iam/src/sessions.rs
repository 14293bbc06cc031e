//! Principals that sign in through an identity provider, their sessions, and the roles that rules grant them.
//!
//! The caller verifies the identity and matches the rules. This file stores the result.
//!
//! # Invariants
//! - `IAM-9` One identity is always the same principal, and has no credential except its sessions.
//! - `IAM-10` A session is valid only while a rule that matched the latest sign-in still exists. One that has ended
//!   stays ended.
//! - `IAM-11` A CI job cannot approve a request, or create a credential or a rule with which someone could.

use std::collections::BTreeSet;

use palisade_contract::{Code, Error, MethodContext, Principal, Result, suspension::Suspension};
use palisade_state::{Index, Table, Tx, View};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use crate::{
    bindings,
    caller_lookup::hand_of,
    methods::{forget_old, revoke_as},
    principals::DESCRIPTION_MAX,
    records::{API_TOKENS, PRINCIPALS, PrincipalRow, TOKEN_USES, TokenRow, mint_id, parse_token},
    rights::{Allows, Held, Rights},
    signin_scope,
};

/// The prefix of a session's token ID. Other IDs have no underscore.
const SESSION: &str = "s_";
/// The maximum number of sessions of one principal. One more ends the oldest.
const SESSIONS_MAX: usize = 128;
/// `IAM-11`
const NOT_FOR_JOBS: [&str; 5] = [
    "compute:quorum:approve",
    "compute:api-tokens:write",
    "compute:principals:write",
    "compute:role-bindings:write",
    "compute:identity-providers:write",
];

/// The role that one rule grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GrantRow {
    pub rule: String,
    pub role: String,
    pub tenant: String,
    /// Set while the rule admits nobody until an admin keeps it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended: Option<Suspension>,
}

/// The latest sign-in of a principal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SigninRow {
    /// See [`Identity::key`].
    pub identity: String,
    pub is_job: bool,
    /// The IDs of the grants whose rules matched.
    pub grants: Vec<String>,
    /// The tenant of calls that name none, if it has roles in several.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub tenant: String,
    /// The principals that this job was before other tenants' rules changed. Their bindings apply to it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub continues: Vec<String>,
}

/// Grants, by a random ID, so that a new rule with an old name inherits nobody.
pub(crate) static GRANTS: Table<String, GrantRow> =
    Table::new("rule_grants", &[Index { name: "role", keys: |row| vec![row.role.clone()] }]);

/// Sign-ins, by principal.
pub(crate) static SIGNINS: Table<String, SigninRow> = Table::new(
    "principal_identities",
    &[Index { name: "identity", keys: |row| vec![row.identity.clone()] }],
);

/// A person or CI job that an identity provider has authenticated.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    /// The `iss` claim.
    pub issuer: String,
    /// The `sub` claim.
    pub subject: String,
    /// What identifies a CI job's repository or project. Empty if that is unknown.
    pub project: String,
    /// Whether it is a CI job.
    pub is_job: bool,
    /// A readable name, from which a new principal's name is made. It identifies nobody.
    pub label: String,
    /// The principal's description.
    pub description: String,
    /// The grants of the rules that match, from [`add_grant`].
    pub grants: BTreeSet<String>,
    /// The principals that configured the provider, from [`creators`].
    pub creators: BTreeSet<String>,
}

impl Identity {
    /// What identifies it. Jobs with one subject can differ in other claims, so jobs that match different rules are
    /// different principals. Otherwise a job would get the roles of the one that signed in after it.
    fn key(&self) -> String {
        self.key_with(&self.grants)
    }

    fn key_with(&self, grants: &impl Serialize) -> String {
        let grants = self.is_job.then_some(grants);
        hex::encode(Sha256::digest(json!([self.issuer, self.subject, grants]).to_string()))
    }

    /// What its default tenant is remembered by. A job's subject changes with each branch, tag or step.
    fn owner(&self) -> Option<String> {
        if !self.is_job {
            return Some(self.key());
        }
        let project = json!([self.issuer, self.project]).to_string();
        (!self.project.is_empty()).then(|| hex::encode(Sha256::digest(project)))
    }

    /// The principals of jobs with its subject that share some of its rules, but not all.
    fn related(&self, view: &View) -> Result<Vec<(String, SigninRow)>> {
        if !self.is_job {
            return Ok(vec![]);
        }
        let (name, key) = (self.new_name(), self.key());
        let label = name.trim_end_matches(|c| c != '-');
        let is_related = |row: &SigninRow| {
            row.identity != key
                && row.grants.iter().any(|id| self.grants.contains(id))
                && row.identity == self.key_with(&row.grants)
        };
        let all = SIGNINS.with_prefix(view, label.as_bytes())?.into_iter();
        Ok(all.map(|(name, row)| (name, row.value)).filter(|(_, row)| is_related(row)).collect())
    }

    /// The grants of its latest sign-in.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn earlier_grants(&self, tx: &mut Tx) -> Result<Vec<String>> {
        let known = tx.by_index(&SIGNINS, "identity", &self.key())?;
        Ok(known.into_iter().flat_map(|(_, row)| row.grants).collect())
    }

    fn new_name(&self) -> String {
        let label = self.label.to_ascii_lowercase();
        let words = label.split(|c: char| !c.is_ascii_alphanumeric()).filter(|w| !w.is_empty());
        let slug: String = words.collect::<Vec<_>>().join("-").chars().take(40).collect();
        let slug = slug.trim_end_matches('-');
        let has_letter = slug.starts_with(|c: char| c.is_ascii_lowercase());
        let parts = [if has_letter { "" } else { "id" }, slug, &self.key()[..8]];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("-")
    }
}

/// A valid session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The token's ID.
    pub id: String,
    /// The principal's name, without `user/`.
    pub principal: String,
    /// The principal's roles.
    pub holds: Vec<Held>,
    /// Wall-clock milliseconds.
    pub expires_at_ms: u64,
}

/// The caller and the principals that created it.
///
/// # Errors
/// A record cannot be read.
pub fn creators(cx: &MethodContext, tx: &mut Tx) -> Result<BTreeSet<String>> {
    hand_of(tx, &cx.principal.name)
}

/// Stores the role that a rule grants, and returns the grant's ID.
///
/// # Errors
/// The role or the tenant does not exist, or the caller could not grant the role itself (`IAM-4`).
pub fn add_grant(cx: &MethodContext, tx: &mut Tx, rule: &str, held: &Held) -> Result<String> {
    let allows = bindings::role(tx, &held.role, &held.tenant)?;
    Rights::of(tx.view(), &cx.principal)?.give(&cx.principal, &allows, &held.tenant)?;
    cx.context.ports.tenant_open(tx, &held.tenant)?;
    let id = mint_id(&*cx.context.rt);
    let Held { role, tenant } = held.clone();
    tx.put(&GRANTS, &id, &GrantRow { rule: rule.to_owned(), role, tenant, suspended: None })?;
    Ok(id)
}

/// Takes a rule's role from everyone who has it through that rule.
///
/// # Errors
/// The caller could not grant the role (`IAM-7`).
pub fn remove_grant(cx: &MethodContext, tx: &mut Tx, id: &str) -> Result<()> {
    let Some(row) = tx.get(&GRANTS, &id.to_owned())? else { return Ok(()) };
    if let Some(allows) = Allows::find(tx.view(), &row.role)? {
        Rights::of(tx.view(), &cx.principal)?.take(&cx.principal, &allows, &row.tenant)?;
    }
    Ok(tx.delete(&GRANTS, &id.to_owned())?)
}

fn session_id(once: &str) -> String {
    format!("{SESSION}{}", &hex::encode(Sha256::digest(format!("session {once}")))[..20])
}

/// The session that an earlier call of [`start`] with the same `once` and secret created.
///
/// # Errors
/// `once` was used with another secret, or its session has ended.
pub fn started(view: &View, once: &str, secret_sha256: &str) -> Result<Option<Session>> {
    let Some(found) = API_TOKENS.get(view, &session_id(once))? else { return Ok(None) };
    let token = found.value;
    let is_same: bool = token.secret_sha256.as_bytes().ct_eq(secret_sha256.as_bytes()).into();
    let principal = PRINCIPALS.get(view, &token.principal)?;
    let Some(principal) = principal.filter(|_| is_same && token.is_valid(view.clock().now_ms))
    else {
        return Err(Error::new(Code::Unauthenticated, "this sign-in was already used")
            .hint("start a new sign-in"));
    };
    Ok(Some(Session {
        holds: Rights::of_row(view, &principal.value)?.held(),
        expires_at_ms: token.created_at_ms.saturating_add(token.ttl_ms.unwrap_or_default()),
        id: token.id,
        principal: token.principal,
    }))
}

/// Replaces the roles that an identity has through rules, and returns its principal's name. An identity gets a
/// principal when a rule first matches.
///
/// # Errors
/// A matching rule is suspended, the principal is disabled, or its name is taken.
pub fn record(tx: &mut Tx, identity: &Identity) -> Result<Option<String>> {
    for id in &identity.grants {
        if let Some(GrantRow { rule, suspended: Some(suspension), .. }) = tx.get(&GRANTS, id)? {
            return Err(suspension.refusal(&format!("signin-rule/{rule}")));
        }
    }

    let key = identity.key();
    let known = tx.by_index(&SIGNINS, "identity", &key)?.into_iter().next();
    if known.is_none() && identity.grants.is_empty() {
        return Ok(None);
    }
    let name = known.as_ref().map_or_else(|| identity.new_name(), |(name, _)| name.clone());
    let before = tx.get(&PRINCIPALS, &name)?;
    let mut row = match &before {
        Some(_) if known.is_none() => {
            let detail = format!("principal {name} exists, but belongs to someone else");
            return Err(Error::new(Code::InvalidState, detail)
                .hint(format!("an administrator can remove it: `palisade principal rm {name}`")));
        }
        Some(row) if row.disabled => return Err(disabled(&name)),
        Some(row) => row.clone(),
        None => PrincipalRow {
            name: name.clone(),
            keys: Some(vec![]),
            created_by: format!("user/{name}"),
            created_at_ms: tx.view().clock().wall_ms,
            ..PrincipalRow::default()
        },
    };
    let printable = identity.description.chars().filter(|c| !c.is_control());
    row.description = printable.take(DESCRIPTION_MAX).collect();
    row.makers.extend(identity.creators.iter().cloned());
    if before.as_ref() != Some(&row) {
        tx.put(&PRINCIPALS, &name, &row)?;
    }
    if before.is_none() {
        let data = json!({"principal": name, "disabled": false, "by": row.created_by});
        tx.publish("principal.created", "", format!("principal/{name}"), &data);
    }
    replace_grants(tx, &name, identity, known.map(|(_, row)| row))?;
    Ok(Some(name))
}

fn disabled(name: &str) -> Error {
    Error::new(Code::AccessDenied, format!("principal {name} is disabled"))
        .hint(format!("an administrator can run `palisade principal enable {name}`"))
}

fn replace_grants(
    tx: &mut Tx,
    name: &String,
    identity: &Identity,
    before: Option<SigninRow>,
) -> Result<()> {
    let grants = Vec::from_iter(identity.grants.iter().cloned());
    let live = signin_scope::live(tx.view(), &grants)?;
    let mut continues = vec![];
    for (other, signin) in identity.related(tx.view())? {
        // Otherwise a new rule would readmit a disabled job as a new principal.
        if tx.get(&PRINCIPALS, &other)?.is_some_and(|row| row.disabled) {
            return Err(disabled(&other));
        }
        if signin_scope::continues(tx.view(), &live, &signin)? {
            continues.push(other);
        }
    }
    if let Some(before) = &before {
        signin_scope::pin_bindings(tx, name, before)?;
        let mut had_rule = false;
        for id in &before.grants {
            had_rule |= tx.get(&GRANTS, id)?.is_some();
        }
        // IAM-10
        if !had_rule || grants.is_empty() {
            end_all(tx, name, &format!("user/{name}"))?;
        }
    }
    let tenant = String::new();
    let mut signin =
        SigninRow { identity: identity.key(), is_job: identity.is_job, grants, tenant, continues };
    signin.tenant = signin_scope::home(tx, name, &signin, identity.owner().as_deref())?;
    if before.as_ref() != Some(&signin) {
        tx.put(&SIGNINS, name, &signin)?;
    }
    for tenant in BTreeSet::from_iter(live.values().map(|grant| &grant.tenant)) {
        let rules = live.values().filter(|grant| grant.tenant == *tenant).map(|grant| &grant.rule);
        let data = json!({"principal": name, "rules": BTreeSet::from_iter(rules)});
        tx.publish("principal.signed-in", tenant, format!("principal/{name}"), &data);
    }
    Ok(())
}

/// Starts a session of a principal from [`record`]. Each value of `once` starts one session at most; read it with
/// [`started`].
///
/// # Errors
/// A record cannot be read or written.
pub fn start(tx: &mut Tx, name: &str, once: &str, secret_sha256: &str, ttl_ms: u64) -> Result<()> {
    let (id, clock) = (session_id(once), tx.view().clock());
    if tx.get(&API_TOKENS, &id)?.is_some() {
        return Ok(());
    }
    let mut own = tx.by_index(&API_TOKENS, "principal", name)?;
    own.sort_by_key(|(_, row)| std::cmp::Reverse(row.expires_ms));
    for (position, (old, row)) in own.iter().enumerate() {
        if position + 1 >= SESSIONS_MAX || !row.is_valid(clock.now_ms) {
            tx.delete(&API_TOKENS, old)?;
            tx.delete(&TOKEN_USES, old)?;
        }
    }
    let row = TokenRow {
        id: id.clone(),
        secret_sha256: secret_sha256.to_owned(),
        name: id.replacen(SESSION, "session-", 1),
        roles: vec![],
        tenant: String::new(),
        principal: name.to_owned(),
        created_by: format!("user/{name}"),
        makers: BTreeSet::new(),
        created_at_ms: clock.wall_ms,
        ttl_ms: Some(ttl_ms),
        expires_ms: Some(clock.now_ms.saturating_add(ttl_ms)),
        revoked: None,
        owner: None,
        suspended: None,
    };
    tx.put(&API_TOKENS, &id, &row)?;
    forget_old(tx, &id)
}

/// Deletes the principal of a CI job that has no session left, unless an administrator has disabled it or given it a role.
pub(crate) fn forget_job(tx: &mut Tx, name: &String) -> Result<()> {
    if !name.is_empty()
        && tx.get(&SIGNINS, name)?.is_some_and(|row| row.is_job)
        && tx.get(&PRINCIPALS, name)?.is_some_and(|row| !row.disabled)
        && tx.by_index(&API_TOKENS, "principal", name)?.is_empty()
        && tx
            .scan(&crate::records::ROLE_BINDINGS, crate::rights::prefix(name).as_bytes())?
            .is_empty()
    {
        tx.delete(&PRINCIPALS, name)?;
        tx.delete(&SIGNINS, name)?;
    }
    Ok(())
}

/// Revokes the session with this token, and returns its principal's name. `None` if the text is not the token of a
/// valid session.
///
/// # Errors
/// A record cannot be read or written.
pub fn end(tx: &mut Tx, token: &str) -> Result<Option<String>> {
    let Some((id, hash)) = parse_token(token).filter(|(id, _)| is_session(id)) else {
        return Ok(None);
    };
    let clock = tx.view().clock();
    let is_right = |row: &TokenRow| {
        let equal: bool = hex::encode(hash).as_bytes().ct_eq(row.secret_sha256.as_bytes()).into();
        equal && row.is_valid(clock.now_ms)
    };
    let Some(row) = tx.get(&API_TOKENS, &id)?.filter(is_right) else { return Ok(None) };
    let name = row.principal.clone();
    revoke_as(&format!("user/{name}"), tx, row)?;
    Ok(Some(name))
}

/// Revokes a principal's open sessions.
pub(crate) fn end_all(tx: &mut Tx, name: &str, by: &str) -> Result<()> {
    for (id, row) in tx.by_index(&API_TOKENS, "principal", name)? {
        if is_session(&id) && row.is_valid(tx.view().clock().now_ms) {
            revoke_as(by, tx, row)?;
        }
    }
    Ok(())
}

/// Whether a token ID has the form of a session's.
pub(crate) fn is_session(id: &str) -> bool {
    id.starts_with(SESSION)
}

/// The grants that a principal holds through rules that still exist.
pub(crate) fn grants(view: &View, name: &str) -> Result<Vec<GrantRow>> {
    let ids = SIGNINS.get(view, &name.to_owned())?.map(|row| row.value.grants).unwrap_or_default();
    Ok(signin_scope::live(view, &ids)?.into_values().collect())
}

/// Refuses another credential for a principal that signs in. It would outlive the person's account. `IAM-9`
pub(crate) fn refuse_credential(tx: &mut Tx, name: &str) -> Result<()> {
    if tx.get(&SIGNINS, &name.to_owned())?.is_none() {
        return Ok(());
    }
    let detail = format!("{name} signs in through an identity provider, and has no tokens or keys");
    Err(Error::new(Code::InvalidState, detail)
        .hint("use `palisade login`, or create a separate principal for a program"))
}

/// `IAM-11`
pub(crate) fn check_job(view: &View, who: &Principal, action: &str) -> Result<()> {
    let Some(name) = who.name.strip_prefix("user/").filter(|_| NOT_FOR_JOBS.contains(&action))
    else {
        return Ok(());
    };
    if SIGNINS.get(view, &name.to_owned())?.is_some_and(|row| row.value.is_job) {
        let detail = format!("{} is a CI job, and may not {action}", who.name);
        return Err(Error::new(Code::AccessDenied, detail)
            .hint("approvals and changes to access need a person, or an API token"));
    }
    Ok(())
}

/// Checks that the caller could grant every role (`IAM-4`).
///
/// # Errors
/// It is not a cluster-admin.
pub fn require_cluster_admin(cx: &MethodContext, view: &View) -> Result<()> {
    let everything = Allows::BuiltIn(crate::Role::ClusterAdmin);
    Rights::of(view, &cx.principal)?.give(&cx.principal, &everything, "")
}
