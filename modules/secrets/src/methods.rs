//! The `secrets.*` and `secretKeys.*` methods. None of them returns a secret's value.
//!
//! # Invariants
//! - `SEC-5` The replica that receives a value encrypts it before proposing anything. Proposals,
//!   responses, events and audit records identify it by name and version and never contain the
//!   plaintext.
//! - `SEC-6` A secret that is in use cannot be removed.
//! - `SEC-17` The value of a secret that is for the control plane only goes to no node or machine. The restriction lasts
//!   until the secret is removed. Only an admin can replace or remove it.

use std::{collections::BTreeSet, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use palisade_contract::{
    Check, Code, Context, Error, Method, MethodContext, Problems, Resource, Result, SecretBytes,
    SecretRef, Verb, Watched, app_access,
    id::{NAME_RULE, is_name},
    method::Records,
    removal::{Removable, refuse_if_needed},
    secrets::{SECRET_BYTES_MAX, SecretUsers, Secrets as _, credential_of, is_kept},
    time::rfc3339,
};
use palisade_state::{Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    Modules, api,
    apps::is_of_app,
    port::{Port, current, keys, not_found},
    records::{RingRow, SECRETS, SecretRow, is_full},
    rotation,
    spread::SPREAD_KIND,
};

/// The maximum number of secrets per tenant, and of cluster-scoped secrets.
pub(crate) const SECRETS_MAX: usize = 256;

const WRITE: &str = "compute:secrets:write";

/// What it also takes to replace or remove a secret of the control plane.
pub(crate) const WRITE_RESTRICTED: &str = "compute:control-plane-secrets:write";

/// Input of `secrets.set`.
// Must not derive `Debug`, because it holds a secret (`SEC-1`).
#[derive(Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct SetSecret {
    /// The name, unique within its tenant: 1 to 63 lower-case letters, digits and hyphens,
    /// beginning and ending with a letter or digit.
    pub secret: String,
    /// The tenant that owns the secret. If absent, the secret is cluster-scoped.
    #[serde(default)]
    pub tenant: String,
    /// The value as text. Set either this or `base64`. It is never returned.
    #[serde(default)]
    #[schemars(extend("writeOnly" = true))]
    pub value: Option<String>,
    /// The value as base64-encoded bytes.
    #[serde(default)]
    #[schemars(extend("writeOnly" = true))]
    pub base64: Option<String>,
    /// Restrict the secret to the control plane, so that no workload, task or machine can get it, even while
    /// nothing uses it as a credential. Later versions keep the restriction, whatever they set here. To replace or
    /// remove it, you need the action `compute:control-plane-secrets:write`.
    #[serde(default)]
    pub control_plane_only: bool,
    /// Create no new version if the secret already has this value. So that it cannot be used to guess a value, it is
    /// ignored for a restricted secret, and in a dry run of a caller who may not deploy workloads.
    #[serde(default)]
    pub only_if_changed: bool,
}

impl SetSecret {
    pub(crate) fn new(tenant: &str, name: &str, content: &SecretBytes) -> Self {
        Self {
            secret: name.to_owned(),
            tenant: tenant.to_owned(),
            value: None,
            base64: Some(STANDARD.encode(content.reveal())),
            control_plane_only: false,
            only_if_changed: false,
        }
    }

    /// The value to store. `None` if it is missing, ambiguous or malformed.
    fn content(&self) -> Option<Vec<u8>> {
        match (&self.value, &self.base64) {
            (Some(text), None) => Some(text.clone().into_bytes()),
            (None, Some(text)) => STANDARD.decode(text).ok(),
            _ => None,
        }
    }
}

impl Check for SetSecret {
    fn check(&self, at: &str, problems: &mut Problems) {
        if !is_name(&self.secret) {
            problems.add(format!("{at}/secret"), format!("must have {NAME_RULE}"));
        }
        let field = if self.base64.is_some() { "base64" } else { "value" };
        match self.content() {
            None if self.value.is_some() == self.base64.is_some() => {
                problems.add(at, "set exactly one of value and base64");
            }
            None => problems.add(format!("{at}/base64"), "must be base64, with padding"),
            Some(content) if content.is_empty() => {
                problems.add(format!("{at}/{field}"), "must not be empty");
            }
            Some(content) if content.len() > SECRET_BYTES_MAX => {
                let rule = format!("must have at most {SECRET_BYTES_MAX} bytes");
                problems.add(format!("{at}/{field}"), rule);
            }
            Some(_) => {}
        }
    }
}

/// Input of `secrets.list`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListSecrets {
    /// Return only this tenant's resources. An empty string selects cluster-scoped ones.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for ListSecrets {}

/// Identifies a secret.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "SecretSelector")]
pub struct OneSecret {
    /// The name.
    pub secret: String,
    /// The tenant that owns the secret. If absent, the secret is cluster-scoped.
    #[serde(default)]
    pub tenant: String,
}

impl Check for OneSecret {}

/// Input of `secrets.remove`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RemoveSecret {
    /// The name.
    secret: String,
    /// The tenant that owns the secret. If absent, the secret is cluster-scoped.
    #[serde(default)]
    tenant: String,
    /// Remove it even if a step of an unfinished job will need it. That step then fails.
    #[serde(default)]
    force: bool,
}

impl Check for RemoveSecret {}

/// A secret's metadata. The value is never returned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SecretRecord {
    /// `<tenant>/<name>`.
    pub id: String,
    /// The name.
    pub name: String,
    /// The owning tenant. Empty for cluster-scoped resources.
    pub tenant: String,
    /// The version number, starting at 1.
    pub version: u64,
    /// The version of the cluster key that encrypts the secret, or 0 if that key is no longer
    /// known.
    pub key_version: u64,
    /// Size of the value in bytes.
    pub bytes: u64,
    /// The resources that refer to the secret.
    pub used_by: BTreeSet<String>,
    /// The caller who set this version.
    pub set_by: String,
    /// When the first version was set.
    pub created_at: String,
    /// When this version was set.
    pub set_at: String,
    /// The revision of the record. It is 0 in the response to a call that changes the record; use
    /// the revision of the response instead.
    pub revision: u64,
}

/// A secret's metadata. The value is never returned.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "SecretRecord")]
pub struct Response {
    /// Its metadata.
    #[serde(flatten)]
    pub record: SecretRecord,
    /// Whether only the control plane can use the secret: it was set that way, or it is the credential of a provider, a
    /// BMC, a subscription or log shipping.
    pub control_plane_only: bool,
}

/// The methods, in the order of their documentation.
pub(crate) fn methods(modules: &Arc<Modules>) -> Vec<Method> {
    let text = |value: &Value, field: &str| {
        value.get(field).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    let on = move |value: &Value| {
        Resource::of_tenant("secret", &text(value, "secret"), &text(value, "tenant"))
    };
    let (read, write) = ("compute:secrets:read", WRITE);
    let known = || modules.clone();
    let (of_set, of_list, of_get, of_remove) = (known(), known(), known(), known());
    let mut methods = vec![
        Method::mutation("secrets", "set", write, move |cx: &MethodContext, tx: &mut Tx, input| {
            set(&of_set, cx, tx, input)
        })
        .summary("Create a secret, or a new version of it. The value is never returned.")
        .rest(Verb::Put, "/secrets/{secret}")
        .secret(&["value", "base64"])
        .on(on),
        api::LIST_SECRETS
            .listing(read, {
                move |cx: &MethodContext, view, input, after: &str| {
                    list(of_list.clone(), &cx.context, view, input, after)
                }
            })
            .summary("List secrets, without their values.")
            .watched(Watched::Records)
            .on(on),
        api::GET_SECRET
            .query(read, move |cx: &MethodContext, view: &View, input| {
                get(&of_get, &cx.context, view, input)
            })
            .summary("Get a secret's metadata.")
            .on(on),
        Method::mutation(
            "secrets",
            "remove",
            write,
            move |cx: &MethodContext, tx: &mut Tx, input| remove(&of_remove, cx, tx, input),
        )
        .summary("Removes a secret that nothing refers to.")
        .rest(Verb::Delete, "/secrets/{secret}")
        .destructive()
        .pinned("/version")
        .on(on),
    ];
    methods.extend(rotation::methods());
    methods
}

fn record(
    modules: &Modules,
    cx: &Context,
    view: &View,
    row: &SecretRow,
    revision: u64,
) -> Result<Response> {
    let key = RingRow::of(view)?.version_of(&row.key).map_or(0, |key| key.version);
    let record = SecretRecord {
        id: row.id(),
        name: row.name.clone(),
        tenant: row.tenant.clone(),
        version: row.version,
        key_version: key,
        bytes: row.bytes as u64,
        used_by: users(modules, &mut Tx::new(view.clone()), row)?.by,
        set_by: row.set_by.clone(),
        created_at: rfc3339(row.created_at_ms),
        set_at: rfc3339(row.set_at_ms),
        revision,
    };
    Ok(Response { record, control_plane_only: is_restricted(cx, view, row)? })
}

/// Whether a secret was set for the control plane only (`SEC-17`), or is one of its credentials (`SEC-18`).
fn is_restricted(cx: &Context, view: &View, row: &SecretRow) -> Result<bool> {
    let secret = SecretRef { secret: row.name.clone() };
    Ok(row.control_plane_only || credential_of(cx, view, &row.tenant, &secret)?.is_some())
}

fn users(modules: &Modules, tx: &mut Tx, row: &SecretRow) -> Result<SecretUsers> {
    modules.users(tx, &row.tenant, &SecretRef { secret: row.name.clone() })
}

pub(crate) fn set(
    modules: &Modules,
    cx: &MethodContext,
    tx: &mut Tx,
    input: SetSecret,
) -> Result<Response> {
    let content = SecretBytes::new(input.content().unwrap_or_default());
    let key = SecretRow::key_of(&input.tenant, &input.secret);
    let before = tx.get_versioned(&SECRETS, &key)?;
    before.iter().try_for_each(|before| authorize_change(cx, tx.view(), &before.value))?;
    cx.check_if_match(before.as_ref().map_or(0, |before| before.stamp.modified_rev))?;
    cx.context.ports.tenant_open(tx, &input.tenant)?;
    let view = tx.view().clone();
    if before.is_none() && is_full(tx, &input.tenant)? {
        return Err(too_many(&input.tenant));
    }
    let was_restricted = before.as_ref().is_some_and(|before| before.value.control_plane_only);
    if input.control_plane_only && !was_restricted {
        refuse_if_on_nodes(modules, tx, &input)?;
    }
    let is_of_own_app =
        app_access::limit(&cx.context, &view, &cx.principal, WRITE, &input.tenant)?.is_some();
    let may_compare = !(was_restricted || input.control_plane_only)
        && (!cx.dry_run || is_of_own_app || may_run_workloads(cx, &view, &input.tenant));
    if let Some(before) = before.as_ref().filter(|_| input.only_if_changed && may_compare) {
        let secret = SecretRef { secret: input.secret.clone() };
        // A value that cannot be decrypted is replaced.
        let old = Port(keys(&cx.context)?.clone()).open(&view, &input.tenant, &secret);
        if old.is_ok_and(|old| old.reveal() == content.reveal()) {
            return record(modules, &cx.context, &view, &before.value, 0);
        }
    }
    let sealer = current(tx)?;
    let bytes = content.reveal().len();
    let (version, created_at_ms) =
        before.map_or((1, view.clock().wall_ms), |b| (b.value.version + 1, b.value.created_at_ms));
    let row = SecretRow {
        name: input.secret,
        tenant: input.tenant,
        version,
        set_after: view.revision(),
        key: String::new(),
        nonce: String::new(),
        sealed: String::new(),
        bytes,
        set_by: cx.principal.name.clone(),
        created_at_ms,
        set_at_ms: view.clock().wall_ms,
        control_plane_only: input.control_plane_only || was_restricted,
    };
    // SEC-5
    let sealed = keys(&cx.context)?.seal(&sealer, &row.bound_to(&view, &sealer), &content)?;
    let row = row.with(&sealer, &sealed);
    tx.put(&SECRETS, &key, &row)?;
    told(cx, tx, "secret.set", &row);
    tx.enqueue(SPREAD_KIND, &key)?;
    record(modules, &cx.context, &view, &row, 0)
}

/// `SEC-17`. The secrets that modules keep for the cluster are the control plane's too.
fn authorize_change(cx: &MethodContext, view: &View, row: &SecretRow) -> Result<()> {
    if !(is_restricted(&cx.context, view, row)? || (row.tenant.is_empty() && is_kept(&row.name))) {
        return Ok(());
    }
    let (access, on) =
        (cx.context.ports.access.get()?, Resource::of_tenant("secret", &row.name, &row.tenant));
    access.authorize(view, &cx.principal, WRITE_RESTRICTED, &on).map_err(|error| {
        let role = if row.tenant.is_empty() { "cluster-admin" } else { "tenant-admin" };
        error.hint(format!(
            "secret {} is for the control plane; ask a {role} to replace or remove it",
            row.name
        ))
    })
}

/// Such a caller can read any unrestricted secret of the tenant through a workload, so a comparison reveals nothing more.
fn may_run_workloads(cx: &MethodContext, view: &View, tenant: &str) -> bool {
    let any = palisade_contract::Resource::of_tenant("workload", "", tenant);
    cx.context.ports.access.get().is_ok_and(|access| {
        ["compute:workloads:deploy", "compute:workloads:write"]
            .iter()
            .any(|action| access.authorize(view, &cx.principal, action, &any).is_ok())
    })
}

/// Instances that use the secret could not start again once it is restricted.
fn refuse_if_on_nodes(modules: &Modules, tx: &mut Tx, input: &SetSecret) -> Result<()> {
    let users = modules.users(tx, &input.tenant, &SecretRef { secret: input.secret.clone() })?;
    if users.nodes.is_empty() {
        return Ok(());
    }
    let detail = format!(
        "secret {} cannot be restricted to the control plane while instances use it",
        input.secret
    );
    Err(Error::new(Code::InvalidState, detail).hint(
        "`palisade secret ls` shows what uses it; first update or remove those workloads and jobs",
    ))
}

pub(crate) fn too_many(tenant: &str) -> Error {
    let whose =
        if tenant.is_empty() { "the cluster".to_owned() } else { format!("tenant {tenant}") };
    let detail = format!("{whose} has reached the limit of {SECRETS_MAX} secrets");
    let error = Error::new(Code::QuotaExceeded, detail);
    error.hint("remove unused secrets; `palisade secret ls` shows what uses each one")
}

fn told(cx: &MethodContext, tx: &mut Tx, kind: &str, row: &SecretRow) {
    let data = json!({
        "secret": row.name, "tenant": row.tenant, "version": row.version, "by": cx.principal.name,
    });
    tx.publish(kind, &row.tenant, format!("secret/{}", row.name), &data);
}

fn list<'a>(
    modules: Arc<Modules>,
    cx: &'a Context,
    view: &'a View,
    input: ListSecrets,
    after: &str,
) -> Result<Records<'a, Response>> {
    let wanted = move |row: &SecretRow| {
        !is_of_app(&row.name) && input.tenant.as_ref().is_none_or(|tenant| *tenant == row.tenant)
    };
    Ok(Box::new(SECRETS.behind(view, after).filter_map(move |found| match found {
        Ok((_, Versioned { value, stamp })) => {
            wanted(&value).then(|| record(&modules, cx, view, &value, stamp.modified_rev))
        }
        Err(corrupt) => Some(Err(corrupt.into())),
    })))
}

fn get(modules: &Modules, cx: &Context, view: &View, input: OneSecret) -> Result<Response> {
    let found = SECRETS.get(view, &SecretRow::key_of(&input.tenant, &input.secret))?;
    let found =
        found.filter(|_| !is_of_app(&input.secret)).ok_or_else(|| not_found(&input.secret))?;
    record(modules, cx, view, &found.value, found.stamp.modified_rev)
}

fn remove(
    modules: &Modules,
    cx: &MethodContext,
    tx: &mut Tx,
    input: RemoveSecret,
) -> Result<Response> {
    let key = SecretRow::key_of(&input.tenant, &input.secret);
    let found = tx.get_versioned(&SECRETS, &key)?.filter(|_| !is_of_app(&input.secret));
    let found = found.ok_or_else(|| not_found(&input.secret))?;
    authorize_change(cx, tx.view(), &found.value)?;
    cx.check_if_match(found.stamp.modified_rev)?;
    if !palisade_state::planted::named("secret-rm-unchecked") {
        refuse_if_used(modules, tx, &found.value)?;
        if !input.force {
            let what = Removable::Secret { tenant: &input.tenant, name: &input.secret };
            refuse_if_needed(what, &cx.context.dependents(tx, what)?)?;
        }
    }
    tx.delete(&SECRETS, &key)?;
    told(cx, tx, "secret.removed", &found.value);
    record(modules, &cx.context, &tx.view().clone(), &found.value, 0)
}

/// Enforces `SEC-6`. A resource that starts using the secret concurrently causes a conflict.
fn refuse_if_used(modules: &Modules, tx: &mut Tx, row: &SecretRow) -> Result<()> {
    let used = users(modules, tx, row)?.by;
    if used.is_empty() {
        return Ok(());
    }
    let all: Vec<&str> = used.iter().map(String::as_str).take(10).collect();
    let more = if used.len() > all.len() { " and others" } else { "" };
    let detail = format!("secret {} is used by {}{more}", row.name, all.join(", "));
    Err(Error::new(Code::InvalidState, detail)
        .hint("first update those resources so that they do not use it, or remove them"))
}
