//! The `access` port: authenticates credentials and authorizes their principals.

use palisade_contract::{
    Code, Error, Principal, Resource, Result, abridged, app_access, ports::Credential,
};
use palisade_state::View;
use subtle::ConstantTimeEq;

use crate::{
    decoded::Decoded,
    records::{API_TOKENS, PRINCIPALS, PrincipalRow, TokenRow, parse_token},
    rights::{Rights, principal_of},
    sessions,
    uses::Uses,
};

/// The principal that the CA's holder can always issue a certificate for, unless it is disabled.
pub(crate) const ADMIN: &str = "admin";

/// The single error for every invalid credential (`IAM-1`).
fn refused() -> Error {
    Error::new(Code::Unauthenticated, "the credential is invalid, expired or revoked").hint(
        "run `palisade context show` to see which credential is in use; an authenticated user can \
         create a new one with `palisade api-token create`",
    )
}

/// See [`palisade_contract::ports::Access::authenticate`].
pub(crate) fn authenticate(
    view: &View,
    tokens: &Decoded<TokenRow>,
    uses: &Uses,
    credential: &Credential,
) -> Result<Principal> {
    match credential {
        Credential::Token(text) => by_token(view, tokens, uses, text),
        Credential::Certificate { uri, key } => by_certificate(view, uri, key),
    }
}

fn by_token(view: &View, tokens: &Decoded<TokenRow>, uses: &Uses, text: &str) -> Result<Principal> {
    let (id, presented) = parse_token(text).ok_or_else(refused)?;
    // The ID is the caller's own text, so this hint reveals nothing.
    let is_session = sessions::is_session(&id);
    let refused = || match refused() {
        error if is_session => error.hint("the session has ended; run `palisade login` again"),
        error => error,
    };
    let row = tokens.get(&API_TOKENS, view, &id)?;
    // An unknown id goes through the same comparison as a known one.
    let mut wanted = [0; 32];
    let readable = row
        .as_ref()
        .is_some_and(|row| hex::decode_to_slice(&row.secret_sha256, &mut wanted).is_ok());
    let equal: bool = presented.ct_eq(&wanted).into();
    let clock = view.clock();
    let row =
        row.filter(|row| readable && equal && !row.has_ended(clock.now_ms)).ok_or_else(refused)?;
    // IAM-10
    if is_session && sessions::grants(view, &row.principal)?.is_empty() {
        return Err(refused());
    }
    let principal = if row.principal.is_empty() {
        Principal {
            name: ["token/", &row.id].concat(),
            roles: row.roles.clone(),
            tenant: row.tenant.clone(),
        }
    } else {
        let of = PRINCIPALS.get(view, &row.principal)?.map(|found| found.value);
        principal_of(view, of.filter(|of| !of.disabled).ok_or_else(refused)?)?
    };
    if let Some(suspension) = &row.suspended {
        return Err(suspension.refusal(&format!("api-token/{}", row.name)));
    }
    uses.note(&row.id, clock.wall_ms);
    Ok(principal)
}

fn by_certificate(view: &View, uri: &str, key: &str) -> Result<Principal> {
    let lineage =
        view.formation().map(|formation| formation.lineage.as_str()).ok_or_else(refused)?;
    let name = uri
        .strip_prefix("palisade://")
        .and_then(|rest| rest.strip_prefix(lineage))
        .and_then(|rest| rest.strip_prefix("/user/"))
        .filter(|name| palisade_contract::id::is_name(name))
        .ok_or_else(refused)?;
    match PRINCIPALS.get(view, &name.to_owned())?.map(|found| found.value) {
        Some(row) if !row.disabled && row.accepts(key) => match &row.suspended {
            Some(suspension) => Err(suspension.refusal(&format!("principal/{name}"))),
            None => principal_of(view, row),
        },
        None if name == ADMIN => principal_of(view, PrincipalRow::admin()),
        _ => Err(refused()),
    }
}

/// See [`palisade_contract::ports::Access::authorize`].
pub(crate) fn authorize(
    view: &View,
    principal: &Principal,
    action: &str,
    resource: &Resource,
) -> Result<()> {
    let rights = Rights::of(view, principal)?;
    if let Err(denied) = decide(principal, &rights, action, resource) {
        let tenant = resource.tenant.as_str();
        let is_lost = tenant != principal.tenant
            && !rights.tenants().contains(&tenant)
            && tenant == crate::signin_scope::default_tenant(view, principal)?;
        return Err(match is_lost {
            true => denied.hint(format!(
                "your role in tenant {tenant} has been removed; run `palisade login` again, or choose a tenant with --tenant"
            )),
            false => denied,
        });
    }
    sessions::check_job(view, principal, action)
}

/// Checks whether these permissions allow an action.
pub(crate) fn decide(
    principal: &Principal,
    rights: &Rights,
    action: &str,
    resource: &Resource,
) -> Result<()> {
    let owner = resource.tenant.as_str();
    let is_on_app = resource.kind == "app" && app_access::ACTIONS.contains(&action);
    if rights.may(action, owner) || (is_on_app && rights.apps(owner).covers(&resource.id)) {
        return Ok(());
    }

    let scope = if !owner.is_empty() {
        format!(" of tenant {}", abridged(owner))
    } else if rights.tenants().iter().any(|tenant| !tenant.is_empty()) {
        " of the cluster".to_owned()
    } else {
        String::new()
    };
    let detail = format!("{} may not {action} on {resource}{scope}", described(principal, rights));
    Err(Error::new(Code::AccessDenied, detail).hint(hint(principal, rights, owner)))
}

/// Describes a principal by its name, its roles and their scopes.
pub(crate) fn described(principal: &Principal, rights: &Rights) -> String {
    format!("{} ({})", principal.name, rights.words())
}

fn hint(principal: &Principal, rights: &Rights, owner: &str) -> String {
    let bound = principal.tenant.as_str();
    let tenants = rights.tenants();
    if rights.is_empty() {
        "the caller has no role; an administrator can grant one with `palisade binding create`"
            .to_owned()
    } else if rights.is_only_for_apps() {
        "this credential is only for the apps that its roles name; check --app and --tenant, or use another credential"
            .to_owned()
    } else if bound.is_empty() && !tenants.contains(&"") {
        format!(
            "you have roles in the tenants {}; specify one of them with --tenant",
            tenants.join(", ")
        )
    } else if bound.is_empty() && owner.is_empty() && tenants.len() > 1 {
        "this call is for the cluster; to use your role in a tenant, add --tenant".to_owned()
    } else if bound.is_empty() || bound == owner {
        "ask a cluster-admin for a token with a role that allows this".to_owned()
    } else if owner.is_empty() {
        format!(
            "this resource is cluster-scoped, and you are bound to tenant {bound}; use a \
             credential that is not bound to a tenant"
        )
    } else {
        format!("you are bound to tenant {bound}; specify that tenant, or none")
    }
}
