//! Which tenant a name means. The request pipeline decides it here for every method, and puts the result in the input's
//! `tenant` field. The first of these that applies wins:
//!
//! 1. The `tenant` field, or a name that is written `TENANT/NAME`. [`CLUSTER`] stands for the cluster.
//! 2. The owner of an id.
//! 3. The request's [`DEFAULT_FIELD`], or else the tenant that the caller is bound to.
//! 4. The only scope that [has the name](crate::Module::scopes_with), for the kinds that are searched.
//!
//! If none does, the field stays unset. A list then covers all tenants, and a name means the cluster's.
//!
//! # Invariants
//! - `TEN-12` A change never reaches into a tenant by a bare name that could also mean the cluster's resource.

use std::collections::BTreeSet;

use palisade_node_config::uploads::UploadId;
use palisade_state::{Table, View, planted};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    Code, Context, Error, Method, MethodKind, Principal, Problem, Resource, Result, abridged,
    id::is_name,
};

/// The name of the cluster's own scope. It is not a valid name for a tenant.
pub const CLUSTER: &str = "_";

/// The parameter with the tenant for a call that names none. Every method that needs a credential accepts it.
pub(crate) const DEFAULT_FIELD: &str = "defaultTenant";

const TENANT: &str = "tenant";

/// How many tenants an error lists.
const LISTED_MAX: usize = 5;

/// Whether each tenant has its own names for this kind of resource. They can be written `TENANT/NAME`.
#[must_use]
pub fn is_per_tenant(kind: &str) -> bool {
    let deployed = ["app", "instance", "schedule", "service", "upload", "volume", "workload"];
    let others = ["image", "machine", "profile", "secret", "signer", "subscription"];
    deployed.contains(&kind) || others.contains(&kind)
}

/// A record's tenant as a user writes it.
#[must_use]
pub fn label(tenant: &str) -> &str {
    if tenant.is_empty() { CLUSTER } else { tenant }
}

/// The reverse of [`label`].
#[must_use]
pub fn stored(label: &str) -> &str {
    if label == CLUSTER { "" } else { label }
}

/// A bare name or an id, given by a caller who may act in every tenant.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Lookup<'a> {
    /// The method that was called.
    pub method: &'a Method,
    /// Its input.
    pub input: &'a Value,
    /// The kind of resource, such as `volume`.
    pub kind: &'a str,
    /// The name or id.
    pub name: &'a str,
}

/// Implements [`crate::Module::owner`] for a table whose keys are ids.
///
/// # Errors
/// The row cannot be read.
pub fn owner_in<V: Serialize + DeserializeOwned>(
    view: &View,
    table: &Table<String, V>,
    id: &str,
    tenant: impl FnOnce(V) -> String,
) -> Result<Option<String>> {
    Ok(table.get(view, &id.to_owned())?.map(|row| tenant(row.value)))
}

/// The one scope among those that have a name, or `None` if none has it.
///
/// # Errors
/// `CONFLICT` if there are several.
pub fn only<'a>(
    kind: &str,
    name: &str,
    scopes: impl IntoIterator<Item = &'a String>,
) -> Result<Option<String>> {
    let mut scopes = BTreeSet::from_iter(scopes);
    // TEN-12
    if scopes.len() < 2 || planted::named("bare-name-reaches-tenant") {
        return Ok(scopes.pop_last().cloned());
    }
    let flag = |tenant: &&String| match tenant.as_str() {
        "" => format!("`--tenant {CLUSTER}` for the cluster's own"),
        tenant => format!("`--tenant {tenant}`"),
    };
    let mut flags = Vec::from_iter(scopes.iter().take(LISTED_MAX).map(flag));
    flags.extend((scopes.len() > LISTED_MAX).then(|| "another".to_owned()));
    let detail = format!("{kind} {:?} could belong to more than one tenant", abridged(name));
    let hint = format!("specify the tenant: {}", flags.join(", or "));
    // Unlike a conflict with another writer, this one does not go away.
    Err(Error { retryable: false, ..Error::new(Code::Conflict, detail).hint(hint) })
}

fn invalid(field: &str, message: String) -> Error {
    Error::invalid(vec![Problem { pointer: format!("/{field}"), message }])
}

/// The fields that name what a method acts on, each with the kind of resource.
fn subjects<'a>(cx: &Context, method: &'a Method) -> Vec<(&'a str, String)> {
    // A plugin's names are its own, and may contain a slash.
    let area = method.action.split(':').nth(1);
    if cx.modules().any(|module| module.plugin().is_some_and(|id| Some(id) == area)) {
        return Vec::new();
    }
    if let Some(first) = method.binding.as_ref().and_then(|binding| binding.parameters().next()) {
        return vec![(first, (method.resource)(&serde_json::json!({})).kind)];
    }
    let fields: &[(&str, &str)] = match method.group.as_str() {
        "timeline" => &[("name", "workload"), ("name", "instance"), ("name", "node")],
        "jobs" => &[("job", "job")],
        "instances" | "logs" | "usage" => &[
            ("workload", "workload"),
            ("instance", "instance"),
            ("instances", "instance"),
            ("app", "app"),
        ],
        _ => &[],
    };
    fields.iter().map(|(field, kind)| (*field, (*kind).to_owned())).collect()
}

/// The names in a field, which holds one or a list.
fn names<'a>(input: &'a Value, field: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let value = &input[field];
    let all = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    all.iter().filter_map(Value::as_str)
}

/// The tenant and the name in `TENANT/NAME`, or in an id that contains both.
fn split(kind: &str, given: &str) -> Option<(String, String)> {
    if let Some(id) = UploadId::parse(given).filter(|_| kind == "upload") {
        return Some((id.tenant().to_owned(), format!("sha256:{}", id.hex())));
    }
    let (tenant, name) = given.split_once('/').map(|(tenant, name)| (stored(tenant), name))?;
    (tenant.is_empty() || is_name(tenant)).then(|| (tenant.to_owned(), name.to_owned()))
}

/// Moves the tenant of each name in a field to the `tenant` field.
fn unqualify(input: &mut Value, field: &str, kind: &str) -> Result<()> {
    let stated = input[TENANT].as_str().map(str::to_owned);
    let (mut tenant, mut has_bare) = (stated.clone(), false);
    let values = match input.get_mut(field) {
        Some(Value::Array(all)) => all.as_mut_slice(),
        Some(one) => std::slice::from_mut(one),
        None => return Ok(()),
    };
    for value in values {
        let Some((own, name)) = value.as_str().and_then(|given| split(kind, given)) else {
            has_bare = true;
            continue;
        };
        let wanted = tenant.get_or_insert_with(|| own.clone());
        if *wanted != own {
            let (own, wanted) = (label(&own), abridged(label(wanted)));
            let message = format!("belongs to tenant {own}, but the request is for {wanted}");
            return Err(invalid(field, message).hint("make one request for each tenant"));
        }
        *value = name.into();
    }
    match tenant {
        Some(_) if has_bare && stated.is_none() => {
            Err(invalid(field, "must give the tenant of every name, or of none".to_owned()))
        }
        Some(tenant) if input[TENANT].is_null() => {
            input[TENANT] = tenant.into();
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Step 1, for a method with a `tenant` field: sets that field to the tenant that the input states, if it states one.
///
/// # Errors
/// `INVALID_INPUT` if it states two.
pub fn normalize(cx: &Context, method: &Method, input: &mut Value) -> Result<()> {
    let subjects = subjects(cx, method);
    // In `/tenants/{tenant}` it is the resource, not a scope.
    if !input.is_object() || subjects.iter().any(|(field, _)| *field == TENANT) {
        return Ok(());
    }
    if input[TENANT] == CLUSTER {
        input[TENANT] = "".into();
    }
    for (field, kind) in subjects.iter().filter(|(_, kind)| is_per_tenant(kind)) {
        unqualify(input, field, kind)?;
        if kind == "volume" {
            if input[TENANT].is_null() && names(input, "with").any(|name| name.contains('/')) {
                return Err(invalid(field, "must give its tenant, as the others do".to_owned()));
            }
            unqualify(input, "with", kind)?;
        }
    }
    Ok(())
}

/// Removes [`DEFAULT_FIELD`] from an input, and returns its value.
///
/// # Errors
/// `INVALID_INPUT` if it cannot be a tenant.
pub fn take_default(input: &mut Value) -> Result<Option<String>> {
    match input.as_object_mut().and_then(|fields| fields.remove(DEFAULT_FIELD)) {
        None => Ok(None),
        Some(Value::String(tenant)) if tenant == CLUSTER || is_name(&tenant) => Ok(Some(tenant)),
        Some(_) => Err(invalid(
            DEFAULT_FIELD,
            format!("must be a tenant's name, or {CLUSTER} for the cluster"),
        )),
    }
}

/// Whether a call grants a role that, without a tenant, applies in all of them. Of `cluster-admin` that is expected.
fn grants_role(method: &Method, input: &Value) -> bool {
    let roles = || names(input, "role").chain(names(input, "roles"));
    ["apiTokens", "roleBindings", "signinRules"].contains(&method.group.as_str())
        && method.name == "create"
        && roles().any(|role| role != "cluster-admin")
}

/// Steps 1 to 3, for a method with a `tenant` field. They come before authorization.
///
/// # Errors
/// As [`normalize`], or the call grants a role in [`CLUSTER`], or a record cannot be read.
pub fn resolve(
    cx: &Context,
    view: &View,
    (principal, default): (&Principal, Option<String>),
    method: &Method,
    input: &mut Value,
) -> Result<()> {
    if !input.is_object() {
        return Ok(());
    }
    let is_bound = !principal.tenant.is_empty();
    let is_cluster = input[TENANT].as_str().or(default.as_deref()) == Some(CLUSTER);
    if is_cluster && !is_bound && grants_role(method, input) {
        let detail = format!(
            "a role cannot be limited to the cluster itself ({CLUSTER}): it would apply in all tenants"
        );
        return Err(Error::new(Code::InvalidInput, detail).hint(
            "name a tenant; for all tenants, omit --tenant and unset any default with \
             `palisade context set-tenant --unset`",
        ));
    }
    // These refuse an empty tenant, so that an unset shell variable cannot create a cluster-wide credential.
    let is_credential = ["apiTokens", "joinTokens", "principals"].contains(&method.group.as_str());
    if is_cluster && is_credential && method.name == "create" && !is_bound {
        input[TENANT] = Value::Null;
        return Ok(());
    }
    normalize(cx, method, input)?;
    if !input[TENANT].is_null() {
        return Ok(());
    }
    let may = |tenant: &str| {
        let on = Resource { tenant: tenant.to_owned(), ..(method.resource)(input) };
        let access = cx.ports.access.filled();
        access.is_none_or(|access| access.authorize(view, principal, &method.action, &on).is_ok())
    };
    let own = cx.ports.access.filled().map(|access| access.default_tenant(view, principal));
    let default = default.or(own.transpose()?.filter(|own| !own.is_empty()));
    let tenant = if is_bound {
        default.or_else(|| Some(principal.tenant.clone()))
    } else {
        // An id that the caller may not use is treated like one that does not exist.
        match owner(cx, view, method, input)?.filter(|owner| may(owner)) {
            // A scope would only hide things from such a caller, like the other tenants' instances on a node.
            Some(_) if may("") => None,
            owner => owner.or(default),
        }
    };
    if let Some(tenant) = tenant {
        input[TENANT] = stored(&tenant).into();
    }
    Ok(())
}

/// The tenant of the resources that an input names, if it names them all by id.
fn owner(cx: &Context, view: &View, method: &Method, input: &Value) -> Result<Option<String>> {
    for (field, kind) in subjects(cx, method) {
        let mut found = None;
        for id in names(input, field) {
            let answer = cx.modules().find_map(|one| one.owner(cx, view, &kind, id).transpose());
            found = answer.transpose()?.filter(|own| found.as_ref().is_none_or(|all| all == own));
            if found.is_none() {
                break;
            }
        }
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Step 4: the tenant for a valid and authorized input that has none after [`resolve`].
///
/// # Errors
/// `CONFLICT` if a name could belong to several; `INVALID_INPUT` if the names belong to different ones.
pub fn search(cx: &Context, view: &View, method: &Method, input: &Value) -> Result<Option<String>> {
    if !input[TENANT].is_null() {
        return Ok(None);
    }
    let (mut found, mut is_searched) = (BTreeSet::new(), false);
    for (field, kind) in &subjects(cx, method) {
        for name in names(input, field) {
            let mut scopes = BTreeSet::new();
            for module in cx.modules() {
                let more = module.scopes_with(cx, view, Lookup { method, input, kind, name })?;
                is_searched |= more.is_some();
                scopes.extend(more.into_iter().flatten());
            }
            found.extend(only(kind, name, &scopes)?);
        }
        if found.len() > 1 {
            let detail = format!("the {kind}s belong to different tenants");
            return Err(
                Error::new(Code::InvalidInput, detail).hint("make one request for each tenant")
            );
        }
    }
    // A change may run on a later view, in which a tenant has taken the name.
    let changes = matches!(method.kind, MethodKind::Mutation | MethodKind::Destructive);
    Ok(found.pop_first().or_else(|| (is_searched && changes).then(String::new)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_two_tenants_have_is_not_worth_a_retry() {
        let error = only("volume", "data", &["north".to_owned(), "south".to_owned()]).unwrap_err();
        assert_eq!((error.code, error.retryable), (Code::Conflict, false));
    }
}
