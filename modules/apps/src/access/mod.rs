//! Keeps a caller with a role such as `app:shop` inside its apps. `calls` decides what it may call, and `specs` what it
//! may run.
//!
//! # Invariants
//! - `IAM-13` A role for an app gives no access to a node, and none to what is another app's unless an operator has
//!   deployed the app with it.

mod calls;
mod outside;
mod specs;

pub use calls::Calls;
use palisade_contract::{
    Code, Context, Error, Principal, Resource, Result,
    app_access::{self, AppRoles, SECRET_SEPARATOR},
};
use palisade_state::View;
use palisade_workloads::apps::access::{live_specs, node_access};
pub(crate) use specs::{
    admit_command, admit_deploy, admit_files, admit_pull, admit_record, authorize_secret,
    is_limited, record_deploy,
};

use crate::{
    methods::{DEPLOY, REMOVE},
    records::{APPS, AppRow, DeployRow, Kind, scoped},
    resolve::{Resolved, Resolver},
};

/// No valid name has more parts. Inputs are authorized before they are validated.
const NAME_PARTS_MAX: usize = 32;

/// Authorizes what a deploy, a removal or a command does to a part of its app. A role for the app includes all of that.
pub(crate) fn authorize_part(
    cx: &Context,
    view: &View,
    caller: &Principal,
    action: &str,
    part: &Resource,
) -> Result<()> {
    let limit = |action: &str| app_access::limit(cx, view, caller, action, &part.tenant);
    if limit(DEPLOY)?.is_some() && limit(REMOVE)?.is_some() {
        return Ok(());
    }
    cx.ports.access.get()?.authorize(view, caller, action, part)
}

/// A caller who acts through roles for apps.
struct Limited<'a> {
    principal: &'a Principal,
    roles: AppRoles,
    tenant: &'a str,
}

impl Limited<'_> {
    fn denial(&self, what: &str) -> Error {
        let Self { principal, roles, tenant } = self;
        let scope = if tenant.is_empty() { String::new() } else { format!(" of tenant {tenant}") };
        let detail = format!("{} is limited to {roles}{scope}, and may not {what}", principal.name);
        Error::new(Code::AccessDenied, detail)
    }

    /// Code, secrets and files in an app that has access to a node would have that access too.
    fn refuse_privileged(&self, view: &View, row: &AppRow) -> Result<()> {
        let mut specs = Vec::new();
        if row.version > 0
            && let Some(latest) = resolve_deploy(view, row, &row.latest(view)?)?
        {
            specs = latest.specs();
        }
        for member in row.members.iter().filter(|member| member.kind == Kind::Workload) {
            specs.extend(live_specs(view, &row.tenant, &member.name)?);
        }

        for spec in &specs {
            if let Some(setting) = node_access(spec) {
                let (app, name) = (&row.name, &spec.name);
                let what = format!("change or enter {app}: {name} reaches its node by {setting}");
                return Err(self
                    .denial(&what)
                    .hint("use the role operator, or move that service to an app of its own"));
            }
        }
        Ok(())
    }
}

/// The members of a deploy, unless it is a removal.
pub(crate) fn resolve_deploy(
    view: &View,
    row: &AppRow,
    deploy: &DeployRow,
) -> Result<Option<Resolved>> {
    let Some(document) = row.document(view, deploy.version)? else { return Ok(None) };
    Ok(Some(Resolver::of(&document, row, deploy.network).exempting(&deploy.exempt).all()?))
}

/// The app that a secret is named after, or the empty string. It need not exist, because secrets are created first.
fn app_of_secret(view: &View, tenant: &str, secret: &str) -> Result<String> {
    let mut app = "";
    // `shop--eu--key` is the secret of `shop`, unless there is an app `shop--eu`.
    for (end, _) in secret.match_indices(SECRET_SEPARATOR).take(NAME_PARTS_MAX) {
        let candidate = &secret[..end];
        if app.is_empty() || APPS.get(view, &scoped(tenant, candidate))?.is_some() {
            app = candidate;
        }
    }
    Ok(app.to_owned())
}

fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.code == Code::NotFound => Ok(None),
        other => other.map(Some),
    }
}
