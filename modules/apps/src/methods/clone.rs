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
    clones::{Cloned, Permit, Permits, create::Origin, password, refresh},
    part,
    project::record::{CURRENT, Record},
    records::{APPS, AppRow, scoped},
    responses::Changed,
};

/// Input of `apps.clone`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CloneApp {
    /// The name of the clone: lower-case letters, digits and hyphens.
    pub app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
    /// The app of the tenant whose deploy, secrets and data it starts with.
    pub from: String,
    /// The id of a snapshot of that app. Default: the newest.
    #[serde(default)]
    pub snapshot: Option<String>,
    /// Makes it a preview, which is removed with its volumes this long after its last deploy.
    #[serde(default)]
    pub expires: Option<Span>,
    /// The limits of a clone that it starts without. One that cannot be enforced must be listed.
    #[serde(default)]
    pub permit: Permits,
    /// Replace the data of a clone that exists, and run its steps again. It keeps its deploy, variables, permits and password.
    #[serde(default)]
    pub refresh: bool,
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
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PermitClone {
    /// The name of a clone, a preview or a staging copy.
    pub app: String,
    /// The owning tenant. Default: the caller's tenant, or the cluster.
    #[serde(default)]
    pub tenant: String,
    /// The limits to lift, in addition to those that are lifted already.
    #[schemars(length(min = 1))]
    pub permit: Permits,
}

impl Check for PermitClone {}

/// What the routes of a clone ask for.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct ClonePassword {
    /// The user name.
    pub user: String,
    /// The password.
    pub password: String,
}

/// The response is that of a deploy. `apps.password` returns the password, because this one is stored for retries.
pub(crate) fn clone(cx: &MethodContext, tx: &mut Tx, input: CloneApp) -> Result<Changed> {
    if input.refresh {
        return refresh_clone(cx, tx, &input);
    }
    let origin = Origin::find(cx, tx, &input.tenant, &input.from, input.snapshot.as_deref())?;
    let request = Request {
        tenant: input.tenant,
        app: input.app,
        lifetime_ms: input.expires.as_ref().map(Span::ms),
        ..Request::default()
    };
    origin.deploy(cx, tx, request, Cloned { permits: input.permit, ..Cloned::default() })
}

fn refresh_clone(cx: &MethodContext, tx: &mut Tx, input: &CloneApp) -> Result<Changed> {
    let (row, mut cloned) = find(tx, &input.tenant, &input.app)?;
    if row.original_name() != input.from {
        let detail = format!("app {} is a clone of {}", row.name, row.original_name());
        return Err(Error::new(Code::InvalidState, detail)
            .hint(format!("`{}` gives it newer data", refresh::command(&row))));
    }
    let origin = Origin::find(cx, tx, &input.tenant, &input.from, input.snapshot.as_deref())?;

    let mut request = as_it_runs(cx, tx, &row)?;
    request.lifetime_ms = input.expires.as_ref().map(Span::ms);
    cloned.permits.extend(&input.permit);
    refresh::start(&lifting(cx, &input.permit), tx, &origin, (row, cloned), request)
}

fn find(tx: &mut Tx, tenant: &str, app: &str) -> Result<(AppRow, Cloned)> {
    let row = super::found(tx.get_versioned(&APPS, &scoped(tenant, app))?, app)?.value;
    match row.cloned.clone() {
        Some(cloned) => Ok((row, cloned)),
        None => Err(Error::new(Code::InvalidState, format!("app {app} is not a clone"))
            .hint("`palisade app clone SOURCE NEW` creates one")),
    }
}

/// The request that deploys again what an app runs. It checks the caller's `If-Match`.
pub(super) fn as_it_runs(cx: &MethodContext, tx: &mut Tx, row: &AppRow) -> Result<Request> {
    up::check_idle(cx, tx, row)?;
    let mut request = Request::default();
    if let Some(good) = row.last_good(&cx.context, tx.view())? {
        let running = part::as_deployed(&cx.context, tx, row)?;
        (request.document, request.digests, request.commit) =
            (running.document, running.digests, good.commit);
    } else if row.is_up(&cx.context, tx.view())? {
        // It may have failed for lack of a permit, or before it got its data.
        let failed = row.latest(tx.view())?;
        (request.document, request.digests, request.commit) =
            (row.last_document(tx.view())?, failed.digests, failed.commit);
    } else {
        return Err(Error::new(Code::InvalidState, format!("app {} is down", row.name))
            .hint(format!("first deploy it with `palisade up --app {}`", row.argument())));
    }

    Ok(Request {
        tenant: row.tenant.clone(),
        app: row.name.clone(),
        record: Some(Record::read(tx, row, CURRENT)?),
        keeps_images: true,
        ..request
    })
}

/// The caller of such a request. Asking for the permit `routes` is consent to opening them.
pub(crate) fn lifting(cx: &MethodContext, permits: &Permits) -> MethodContext {
    let mut caller = without_if_match(cx);
    if permits.contains(&Permit::Routes) {
        let mut kinds = cx.context.consent().explicit_kinds();
        kinds.push(HarmKind::OpenRoute);
        caller.context = caller.context.with_consent(Consent::allowing(&kinds));
    }
    caller
}

/// Deploys what runs again, with fewer limits.
pub(crate) fn permit(cx: &MethodContext, tx: &mut Tx, input: PermitClone) -> Result<Changed> {
    let title = Some(format!("permit {}", Permit::list(&input.permit)));
    let stored = tx.get(&APPS, &scoped(&input.tenant, &input.app))?;
    if let Some(copy) = stored.filter(|row| row.shared_credentials.is_some()) {
        let request = Request { title, permits: input.permit, ..as_it_runs(cx, tx, &copy)? };
        return up::start(cx, tx, request);
    }

    let (row, mut cloned) = find(tx, &input.tenant, &input.app)?;
    cloned.permits.extend(&input.permit);
    let request = Request { title, cloned: Some(cloned), ..as_it_runs(cx, tx, &row)? };
    up::start(&lifting(cx, &input.permit), tx, request)
}

pub(crate) fn password(
    cx: &MethodContext,
    view: &View,
    input: AppSelector,
) -> Result<ClonePassword> {
    let (row, cloned) = find(&mut Tx::new(view.clone()), &input.tenant, &input.app)?;
    Ok(ClonePassword {
        user: password::USER.to_owned(),
        password: password::read(cx, view, &row, &cloned)?,
    })
}
