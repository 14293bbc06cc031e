//! `apps.clone`, `apps.permit` and `apps.password`.

use palisade_contract::{
    Check, Code, Error, MethodContext, Problems, Result,
    harms::{Consent, HarmKind},
    id::is_name,
};
use palisade_state::{Tx, View};
use palisade_workloads::spec::Span;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    read::AppSelector,
    up::{self, Request},
};
use crate::{
    admit::without_if_match,
    clones::{Cloned, Permit, Permits, create::Origin, password},
    part,
    project::record::{CURRENT, Record},
    records::{APPS, AppRow, scoped},
    responses::Changed,
};

/// Input of `apps.clone`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CloneApp {
    /// The name of the new app: lower-case letters, digits and hyphens.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The app of the tenant whose deploy, secrets and data it starts with.
    from: String,
    /// The id of a snapshot of that app. Default: the newest.
    #[serde(default)]
    snapshot: Option<String>,
    /// Makes it a preview, which is removed with its volumes this long after its last deploy.
    #[serde(default)]
    expires: Option<Span>,
    /// The limits of a clone that it starts without. One that cannot be enforced must be listed.
    #[serde(default)]
    permit: Permits,
}

impl Check for CloneApp {
    fn check(&self, _: &str, problems: &mut Problems) {
        super::check_names(&self.tenant, &self.app, problems);
        if !is_name(&self.from) || self.from == self.app {
            problems.add("/from", "must be the name of another app");
        }
        match self.expires.as_ref().map(Span::parse) {
            Some(Err(message)) => problems.add("/expires", message),
            Some(Ok(0)) => problems.add("/expires", "must be greater than 0"),
            _ => {}
        }
    }
}

/// Input of `apps.permit`.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PermitClone {
    /// The clone's name.
    app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    tenant: String,
    /// The limits to lift, in addition to those that are lifted already.
    #[schemars(length(min = 1))]
    permit: Permits,
}

impl Check for PermitClone {}

/// What the routes of a clone ask for.
#[derive(Serialize, JsonSchema)]
pub struct ClonePassword {
    /// The user name.
    user: &'static str,
    /// The password.
    password: String,
}

/// The response is that of a deploy. `apps.password` returns the password, because this one is stored for retries.
pub fn clone(cx: &MethodContext, tx: &mut Tx, input: CloneApp) -> Result<Changed> {
    let origin = Origin::find(cx, tx, &input.tenant, &input.from, input.snapshot.as_deref())?;
    let request = Request {
        tenant: input.tenant,
        app: input.app,
        lifetime_ms: input.expires.as_ref().map(Span::ms),
        ..Request::default()
    };
    origin.deploy(cx, tx, request, Cloned { permits: input.permit, ..Cloned::default() })
}

fn find(tx: &mut Tx, tenant: &str, app: &str) -> Result<(AppRow, Cloned)> {
    let row = super::found(tx.get_versioned(&APPS, &scoped(tenant, app))?, app)?.value;
    match row.cloned.clone() {
        Some(cloned) => Ok((row, cloned)),
        None => Err(Error::new(Code::InvalidState, format!("app {app} is not a clone"))
            .hint("`palisade app clone SOURCE NEW` creates one")),
    }
}

/// Deploys what runs again, with fewer limits.
pub fn permit(cx: &MethodContext, tx: &mut Tx, input: PermitClone) -> Result<Changed> {
    let (row, mut cloned) = find(tx, &input.tenant, &input.app)?;
    up::check_idle(cx, tx, &row)?;
    let mut request = Request::default();
    if let Some(good) = row.last_good(&cx.context, tx.view())? {
        let running = part::as_deployed(&cx.context, tx, &row)?;
        (request.document, request.digests, request.commit) =
            (running.document, running.digests, good.commit);
    } else if row.is_up(&cx.context, tx.view())? {
        // It may have failed for lack of this permit.
        let failed = row.latest(tx.view())?;
        (request.document, request.digests, request.commit) =
            (row.last_document(tx.view())?, failed.digests, failed.commit);
    } else {
        return Err(Error::new(Code::InvalidState, format!("app {} is down", row.name))
            .hint(format!("first deploy it with `palisade up --app {}`", row.argument())));
    }

    let mut caller = without_if_match(cx);
    if input.permit.contains(&Permit::Routes) {
        let mut kinds = cx.context.consent().explicit_kinds();
        kinds.push(HarmKind::OpenRoute);
        caller.context = caller.context.with_consent(Consent::allowing(&kinds));
    }
    cloned.permits.extend(&input.permit);
    let request = Request {
        tenant: input.tenant,
        app: input.app,
        title: Some(format!("permit {}", Permit::list(&input.permit))),
        record: Some(Record::read(tx, &row, CURRENT)?),
        keeps_images: true,
        cloned: Some(cloned),
        ..request
    };
    up::start(&caller, tx, request)
}

pub fn password(cx: &MethodContext, view: &View, input: AppSelector) -> Result<ClonePassword> {
    let (row, cloned) = find(&mut Tx::new(view.clone()), &input.tenant, &input.app)?;
    Ok(ClonePassword { user: password::USER, password: password::read(cx, view, &row, &cloned)? })
}
