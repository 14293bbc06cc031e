//! The methods `roleBindings.*`, which grant roles to principals.

use palisade_contract::{
    Check, Code, Error, Method, MethodContext, Problem, Problems, Resource, Result, Verb, Watched,
    app_access::AppRole, time::rfc3339,
};
use palisade_state::{Tx, Versioned, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    admin_access,
    custom_roles::unknown,
    principals::{check_name, not_found},
    records::{BindingRow, CUSTOM_ROLES, PRINCIPALS, PrincipalRow, ROLE_BINDINGS},
    rights::{Allows, Rights, is_self, prefix},
    roles::Role,
};

/// The maximum number of bindings per principal. Each of its calls reads all of them.
const BINDINGS_MAX: usize = 64;

const READ: &str = "compute:role-bindings:read";
const WRITE: &str = "compute:role-bindings:write";

/// Input of `roleBindings.create`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct CreateBinding {
    /// The principal to grant the role to.
    pub principal: String,
    /// A built-in or custom role.
    pub role: String,
    /// The tenant in which the role applies. Default: the principal's tenant, or the whole cluster
    /// if the principal has none. An empty string is refused if the role would apply in all tenants.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for CreateBinding {
    fn check(&self, at: &str, problems: &mut Problems) {
        check_name(&self.principal, &format!("{at}/principal"), problems);
        check_name(&self.role, &format!("{at}/role"), problems);
        if let Some(tenant) = self.tenant.as_ref().filter(|tenant| !tenant.is_empty()) {
            check_name(tenant, &format!("{at}/tenant"), problems);
        }
    }
}

/// Input of `roleBindings.list`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ListBindings {
    /// Return only resources in this tenant.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Return only bindings of this principal.
    #[serde(default)]
    pub principal: Option<String>,
    /// Return only bindings of this role.
    #[serde(default)]
    pub role: Option<String>,
}

impl Check for ListBindings {}

/// Input of `roleBindings.get` and `roleBindings.remove`.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "BindingSelector")]
pub(crate) struct NameBinding {
    /// The unique ID.
    pub binding: String,
    /// The tenant that the resource must belong to.
    #[serde(default)]
    pub tenant: Option<String>,
}

impl Check for NameBinding {}

/// A role binding, which grants a role to a principal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BindingRecord {
    /// `<principal>.<role>`, followed by `.<tenant>` for a binding in a tenant.
    pub id: String,
    /// The principal that has the role.
    pub principal: String,
    /// The role.
    pub role: String,
    /// The tenant in which the role applies. Empty means all tenants and the cluster.
    pub tenant: String,
    /// The creator.
    pub created_by: String,
    /// The time at which this happened.
    pub created_at: String,
    /// The revision of the record. It is 0 in the response to a call that changes the record; use
    /// the revision of the response instead.
    pub revision: u64,
}

/// The methods, in the order of their documentation.
pub(crate) fn methods() -> Vec<Method> {
    let on = |value: &Value| {
        let text = |field| value.get(field).and_then(Value::as_str).unwrap_or_default();
        let id = match text("binding") {
            "" => text("principal"),
            id => id,
        };
        Resource::of_tenant("role-binding", id, text("tenant"))
    };
    vec![
        Method::mutation("roleBindings", "create", WRITE, create)
            .summary("Grant a role to a principal, in one tenant or in the whole cluster.")
            .rest(Verb::Post, "/role-bindings")
            .on(on),
        Method::query("roleBindings", "list", READ, list)
            .summary("List role bindings.")
            .rest(Verb::Get, "/role-bindings")
            .list()
            .watched(Watched::Records)
            .on(on),
        Method::query("roleBindings", "get", READ, get)
            .summary("Get a role binding.")
            .rest(Verb::Get, "/role-bindings/{binding}")
            .on(on),
        Method::mutation("roleBindings", "remove", WRITE, remove)
            .summary("Remove a role binding. This takes effect immediately.")
            .rest(Verb::Delete, "/role-bindings/{binding}")
            .on(on),
    ]
}

fn wrong(field: &str, message: impl Into<String>) -> Error {
    Error::invalid(vec![Problem { pointer: format!("/{field}"), message: message.into() }])
}

/// Keeps a client's unset variable from granting `role` in all tenants. `asked` is the request's tenant, and `tenant` the
/// one in which the role would apply.
///
/// # Errors
/// `INVALID_INPUT` if both are empty strings, unless the role cannot have a tenant.
pub fn refuse_empty_tenant(asked: Option<&str>, role: &str, tenant: &str) -> Result<()> {
    let is_global = matches!(Role::parse(role), Some(Role::ClusterAdmin));
    if asked == Some("") && tenant.is_empty() && !is_global {
        return Err(wrong("tenant", "must not be empty")
            .hint("name the tenant, or omit it to grant the role in all tenants"));
    }
    Ok(())
}

/// The tenant in which a principal is to be bound, or why it cannot be. `IAM-5`
fn place(own: &Rights, asked: &str, principal: Option<PrincipalRow>) -> Option<Result<String>> {
    let principal = principal?;
    let belongs = principal.tenant;
    if belongs == asked {
        return Some(Ok(belongs));
    }
    // Do not reveal other tenants' principals, or even their existence, to a caller bound to a tenant.
    if !own.may(WRITE, "") {
        return None;
    }
    Some(match (belongs.as_str(), asked) {
        ("", asked) => Ok(asked.to_owned()),
        (_, "") => Ok(belongs),
        (belongs, _) => {
            let name = principal.name;
            Err(wrong(
                "tenant",
                format!("{name} belongs to tenant {belongs} and can only have roles there"),
            ))
        }
    })
}

/// Whether a principal signs in and has a role in a tenant, which can therefore see it. `IAM-5`
fn signs_in_to(view: &View, principal: &PrincipalRow, tenant: &str) -> Result<bool> {
    let grants = crate::sessions::grants(view, &principal.name)?;
    if grants.is_empty() || !principal.tenant.is_empty() {
        return Ok(false);
    }
    let bindings = crate::signin_scope::bindings(view, &principal.name)?;
    Ok(grants.iter().any(|one| one.tenant == tenant)
        || bindings.iter().any(|one| one.tenant == tenant))
}

/// Looks up a role and checks that it can be granted in `tenant`. A custom role's row joins the read set, so that it
/// cannot be removed concurrently.
pub(crate) fn role(tx: &mut Tx, name: &str, tenant: &str) -> Result<Allows> {
    if let Some(role) = AppRole::parse(name) {
        return Ok(Allows::App(role));
    }

    match Role::parse(name) {
        Some(Role::TenantAdmin) if tenant.is_empty() => {
            Err(wrong("role", "tenant-admin needs a tenant"))
        }
        Some(Role::ClusterAdmin) if !tenant.is_empty() => {
            Err(wrong("role", "cluster-admin cannot be granted within a tenant; use tenant-admin"))
        }
        Some(role) => Ok(Allows::BuiltIn(role)),
        None => match tx.get(&CUSTOM_ROLES, &name.to_owned())? {
            Some(row) => Ok(Allows::Custom(row)),
            None => Err(wrong("role", unknown(tx.view(), name)?)),
        },
    }
}

fn create(cx: &MethodContext, tx: &mut Tx, input: CreateBinding) -> Result<BindingRecord> {
    let own = Rights::of(tx.view(), &cx.principal)?;
    let principal = tx.get(&PRINCIPALS, &input.principal)?;
    let asked = input.tenant.as_deref().unwrap_or_default();
    let tenant = match principal {
        Some(row) if signs_in_to(tx.view(), &row, asked)? => Some(Ok(asked.to_owned())),
        principal => place(&own, asked, principal),
    };
    let tenant = tenant.ok_or_else(|| not_found(&input.principal))??;
    let role = role(tx, &input.role, &tenant)?;
    own.give(&cx.principal, &role, &tenant)?;
    refuse_empty_tenant(input.tenant.as_deref(), &input.role, &tenant)?;
    cx.context.ports.tenant_open(tx, &tenant)?;
    let signin = tx.get(&crate::sessions::SIGNINS, &input.principal)?;
    let grants = signin.map(|signin| crate::signin_scope::needed(tx.view(), &signin, &tenant));
    let row = BindingRow {
        grants: grants.transpose()?,
        principal: input.principal,
        role: input.role,
        tenant,
        created_by: cx.principal.name.clone(),
        created_at_ms: tx.view().clock().wall_ms,
    };
    let id = row.id();
    let old = tx.get_versioned(&ROLE_BINDINGS, &id)?;
    if let Some(old) = old.as_ref().filter(|old| old.value.grants == row.grants) {
        return Ok(record(&old.value, old.stamp.modified_rev));
    }
    if old.is_none()
        && tx.scan(&ROLE_BINDINGS, prefix(&row.principal).as_bytes())?.len() >= BINDINGS_MAX
    {
        let detail =
            format!("{} has reached the limit of {BINDINGS_MAX} role bindings", row.principal);
        return Err(Error::new(Code::TooLarge, detail)
            .hint("remove a binding that it does not need, or combine several roles into one"));
    }
    tx.put(&ROLE_BINDINGS, &id, &row)?;
    told(cx, tx, "role-binding.created", &row);
    Ok(record(&row, 0))
}

fn told(cx: &MethodContext, tx: &mut Tx, kind: &str, row: &BindingRow) {
    let by = &cx.principal.name;
    let data =
        json!({"principal": row.principal, "role": row.role, "tenant": row.tenant, "by": by});
    tx.publish(kind, &row.tenant, format!("role-binding/{}", row.id()), &data);
}

fn list(_cx: &MethodContext, view: &View, input: ListBindings) -> Result<Vec<BindingRecord>> {
    let is = |wanted: &Option<String>, own: &String| wanted.as_ref().is_none_or(|one| one == own);
    let mut all = ROLE_BINDINGS.all(view)?;
    all.retain(|(_, Versioned { value, .. })| {
        is(&input.tenant, &value.tenant)
            && is(&input.principal, &value.principal)
            && is(&input.role, &value.role)
    });
    Ok(all.iter().map(|(_, found)| record(&found.value, found.stamp.modified_rev)).collect())
}

fn named(
    found: Option<Versioned<BindingRow>>,
    input: &NameBinding,
) -> Result<Versioned<BindingRow>> {
    let is_meant = |found: &Versioned<BindingRow>| {
        input.tenant.as_ref().is_none_or(|tenant| *tenant == found.value.tenant)
    };
    found.filter(is_meant).ok_or_else(|| {
        Error::not_found("role binding", &input.binding)
            .hint("run `palisade binding ls` to list role bindings")
    })
}

fn get(_cx: &MethodContext, view: &View, input: NameBinding) -> Result<BindingRecord> {
    let found = named(ROLE_BINDINGS.get(view, &input.binding)?, &input)?;
    Ok(record(&found.value, found.stamp.modified_rev))
}

fn remove(cx: &MethodContext, tx: &mut Tx, input: NameBinding) -> Result<BindingRecord> {
    let found = named(tx.get_versioned(&ROLE_BINDINGS, &input.binding)?, &input)?;
    cx.check_if_match(found.stamp.modified_rev)?;
    let row = found.value;
    if !is_self(&cx.principal, &row.principal)
        && let Some(taken) = Allows::find(tx.view(), &row.role)?
    {
        Rights::of(tx.view(), &cx.principal)?.take(&cx.principal, &taken, &row.tenant)?;
    }
    tx.delete(&ROLE_BINDINGS, &input.binding)?;
    if row.role == Role::ClusterAdmin.word() {
        admin_access::keep_one(tx, &format!("binding {}", input.binding))?;
    }
    told(cx, tx, "role-binding.removed", &row);
    Ok(record(&row, 0))
}

fn record(row: &BindingRow, revision: u64) -> BindingRecord {
    BindingRecord {
        id: row.id(),
        principal: row.principal.clone(),
        role: row.role.clone(),
        tenant: row.tenant.clone(),
        created_by: row.created_by.clone(),
        created_at: rfc3339(row.created_at_ms),
        revision,
    }
}
