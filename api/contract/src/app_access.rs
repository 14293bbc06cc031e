//! Roles for single apps, such as `app:shop` and `app:shop-pr-*`.
//!
//! [`Access::authorize`](crate::ports::Access::authorize) allows such a role only the [`ACTIONS`] on its apps. A call on a
//! part of an app, such as an instance, passes only through [`authorize`]. So code that does not know these roles denies
//! them.

use std::fmt;

use palisade_state::View;
use serde_json::Value;

use crate::{Code, Context, Method, Principal, Resource, Result, id::is_name};

/// What the name of an app's role starts with. No other role has a colon.
pub const ROLE_PREFIX: &str = "app:";

/// The rule of [`AppRole::parse`], for messages.
pub const ROLE_RULE: &str =
    "must be app:NAME, or app:PREFIX-* for several apps, without two hyphens in a row";

/// What an app's role allows on a resource of the kind `app`.
pub const ACTIONS: [&str; 3] = ["compute:apps:read", "compute:apps:deploy", "compute:apps:remove"];

/// Separates the app from the rest in the name of its secret.
pub const SECRET_SEPARATOR: &str = "--";

/// The role for one app, or for the apps whose names have a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppRole(String);

impl AppRole {
    /// The role of this name.
    #[must_use]
    pub fn parse(role: &str) -> Option<Self> {
        let pattern = role.strip_prefix(ROLE_PREFIX)?;
        let stem = pattern.strip_suffix("-*").unwrap_or(pattern);
        (is_name(stem) && !stem.contains(SECRET_SEPARATOR)).then(|| Self(role.to_owned()))
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0
    }

    fn pattern(&self) -> &str {
        self.0.trim_start_matches(ROLE_PREFIX)
    }

    fn covers(&self, app: &str) -> bool {
        match self.pattern().strip_suffix('*') {
            // The secrets of an app `shop--x` would look like those of `shop`.
            Some(prefix) => {
                app.starts_with(prefix) && is_name(app) && !app.contains(SECRET_SEPARATOR)
            }
            None => app == self.pattern(),
        }
    }
}

/// A caller's roles for apps of one tenant, or of the cluster itself.
#[derive(Clone, Debug, Default)]
pub struct AppRoles(Vec<AppRole>);

impl AppRoles {
    /// Whether one of them is for this app.
    #[must_use]
    pub fn covers(&self, app: &str) -> bool {
        self.0.iter().any(|role| role.covers(app))
    }
}

impl From<Vec<AppRole>> for AppRoles {
    fn from(roles: Vec<AppRole>) -> Self {
        Self(roles)
    }
}

impl fmt::Display for AppRoles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "app {}", Vec::from_iter(self.0.iter().map(AppRole::pattern)).join(" and "))
    }
}

/// A call that only a role for an app could allow.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AppCall<'a> {
    /// The caller.
    pub principal: &'a Principal,
    /// Its roles for apps in `tenant`.
    pub roles: AppRoles,
    /// The call's tenant; empty for the cluster.
    pub tenant: &'a str,
    /// A built-in method.
    pub method: &'a Method,
    /// Its input, which has not been validated.
    pub input: &'a Value,
    /// The call was allowed earlier, and its stream is still open.
    pub is_recheck: bool,
}

/// How much of its response a caller may get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Permit {
    /// All of it.
    Whole,
    /// The records that [`own_records`] leaves.
    OwnRecords,
}

/// Knows what belongs to which app. The apps module provides it.
pub trait AppAccess: Send + Sync {
    /// Decides a call. `None` if the method is not open to roles for apps.
    ///
    /// # Errors
    /// `ACCESS_DENIED`, or `NOT_FOUND` if the call names something that does not exist.
    fn permit(&self, cx: &Context, view: &View, call: &AppCall<'_>) -> Result<Option<Permit>>;

    /// Whether a record of a list belongs to one of the caller's apps.
    ///
    /// # Errors
    /// A record cannot be read.
    fn is_own(&self, cx: &Context, view: &View, call: &AppCall<'_>, record: &Value)
    -> Result<bool>;
}

impl<'a> AppCall<'a> {
    fn new(
        cx: &Context,
        view: &View,
        principal: &'a Principal,
        method: &'a Method,
        input: &'a Value,
    ) -> Result<Self> {
        let tenant = input["tenant"].as_str().unwrap_or_default();
        let roles = cx.ports.access.get()?.app_roles(view, principal, tenant)?;
        Ok(Self { principal, roles, tenant, method, input, is_recheck: false })
    }

    fn permit(&self, cx: &Context, view: &View) -> Result<Option<Permit>> {
        if self.roles.0.is_empty() || !self.input.is_object() {
            return Ok(None);
        }

        // A plugin's method can have the name of a built-in one.
        let area = self.method.action.split(':').nth(1);
        let is_plugin =
            cx.modules().any(|module| module.plugin().is_some_and(|id| Some(id) == area));
        match cx.optional_service::<dyn AppAccess>() {
            Some(apps) if !is_plugin => apps.permit(cx, view, self),
            _ => Ok(None),
        }
    }
}

/// Authorizes a call by any of the caller's roles. If it takes a role for an app, the input gets that role's tenant.
///
/// # Errors
/// As [`AppAccess::permit`].
pub fn authorize(
    cx: &Context,
    view: &View,
    principal: &Principal,
    method: &Method,
    input: &mut Value,
) -> Result<Permit> {
    let resource = (method.resource)(input);
    let denial = match cx.ports.access.get()?.authorize(view, principal, &method.action, &resource)
    {
        Err(error) if error.code == Code::AccessDenied => error,
        decided => return decided.map(|()| Permit::Whole),
    };

    let call = AppCall::new(cx, view, principal, method, input)?;
    let permit = call.permit(cx, view)?.ok_or(denial)?;
    // Without a tenant, the method would look for the name in all of them.
    if input["tenant"].is_null() {
        input["tenant"] = "".into();
    }
    Ok(permit)
}

/// Whether a role for an app still allows a call whose stream is open.
///
/// # Errors
/// `ACCESS_DENIED` if a name in the call has passed to another app.
pub fn still_allows(
    cx: &Context,
    view: &View,
    principal: &Principal,
    method: &Method,
    input: &Value,
) -> Result<bool> {
    let call = AppCall { is_recheck: true, ..AppCall::new(cx, view, principal, method, input)? };
    match call.permit(cx, view) {
        // The stream of something that was removed ends by itself.
        Err(error) if error.code == Code::NotFound => Ok(true),
        permit => Ok(permit? == Some(Permit::Whole)),
    }
}

/// Those records of a list that belong to the caller's apps.
///
/// # Errors
/// A record cannot be read.
pub fn own_records(
    cx: &Context,
    view: &View,
    principal: &Principal,
    method: &Method,
    input: &Value,
    records: &Value,
) -> Result<Value> {
    let call = AppCall::new(cx, view, principal, method, input)?;
    let apps = cx.service::<dyn AppAccess>()?;

    let mut own = Vec::new();
    for record in records.as_array().into_iter().flatten() {
        if apps.is_own(cx, view, &call, record)? {
            own.push(record.clone());
        }
    }
    Ok(Value::Array(own))
}

/// The caller's roles for apps, if it has any and no other role allows it `action` in the tenant. In the handler of a
/// method with that action, this means that the call is for one of those apps.
///
/// # Errors
/// A record cannot be read.
pub fn limit(
    cx: &Context,
    view: &View,
    principal: &Principal,
    action: &str,
    tenant: &str,
) -> Result<Option<AppRoles>> {
    let Some(access) = cx.ports.access.filled() else { return Ok(None) };
    let roles = access.app_roles(view, principal, tenant)?;
    if roles.0.is_empty() {
        return Ok(None);
    }

    match access.authorize(view, principal, action, &Resource::of_tenant("app", "", tenant)) {
        Ok(()) => Ok(None),
        Err(error) if error.code == Code::AccessDenied => Ok(Some(roles)),
        Err(error) => Err(error),
    }
}
