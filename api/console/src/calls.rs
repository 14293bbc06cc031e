//! What a page's scripts ask for: changes, plans, logs, charts, events and terminals.

use bytes::Bytes;
use http::{Request, StatusCode};
use maud::Markup;
use palisade_contract::{Code, Error, Result};
use palisade_secrets::api::{GET_SECRET, OneSecret};
use serde_json::Value;

use crate::{
    format::Fields as _,
    pages,
    power::Operation,
    respond::{self, Response},
    session::{self, CSRF_HEADER},
    socket,
    visit::{Fetched, Visit},
};

/// The methods behind buttons. A session can call no others, so a stolen cookie cannot create a lasting credential.
const CHANGES: &[&str] = &[
    "apiTokens.revoke",
    "approvals.approve",
    "approvals.reject",
    "approvals.withdraw",
    "apps.deleteSnapshot",
    "apps.deploy",
    "apps.down",
    "apps.rollback",
    "apps.setVariables",
    "apps.snapshot",
    "apps.up",
    "instances.restart",
    "jobs.cancel",
    "jobs.rerun",
    "nodes.cordon",
    "nodes.drain",
    "nodes.uncordon",
    "pins.remove",
    "pins.set",
    "schedules.pause",
    "schedules.resume",
    "schedules.run",
    "secrets.remove",
    "secrets.set",
    "volumes.backup",
    "volumes.remove",
    "volumes.restore",
    "volumes.undelete",
    "workloads.apply",
    "workloads.pause",
    "workloads.promote",
    "workloads.remove",
    "workloads.restart",
    "workloads.resume",
    "workloads.rollback",
    "workloads.scale",
    "workloads.start",
    "workloads.stop",
];
const READS: &[&str] = &["jobs.logs", pages::history::LOGS];
const TERMINAL: &str = "tunnels.exec";

fn not_offered() -> Error {
    Error::new(Code::NotFound, "the console has no such operation").hint("use the CLI or REST")
}

pub(crate) async fn post(visit: &Visit, request: &Request<Bytes>) -> Result<Response> {
    let headers = request.headers();
    let token = headers.get(CSRF_HEADER).and_then(|token| token.to_str().ok());
    visit.session.check_csrf(headers, token)?;
    let input = || palisade_api::json::parse(request.body());
    match visit.at.segments().as_slice() {
        ["sign-out"] => session::sign_out(visit).await,
        ["plan"] => {
            pages::apply::check_permission(visit)?;
            Ok(respond::html(StatusCode::OK, pages::apply::plans(visit, &input()?).await))
        }
        ["diff"] => {
            let input = input()?;
            pages::up::check_permission(visit, input.text("/app"))?;
            let changes = pages::up::changes(visit, &input).await;
            Ok(respond::html(StatusCode::OK, changes))
        }
        [pages::app::variables::PATH] => {
            Ok(result(pages::app::variables::set(visit, input()?).await))
        }
        [pages::snapshot::PLAN_PATH] => Ok(result(pages::snapshot::plan(visit, input()?).await)),
        [pages::clone::PATH] => Ok(result(pages::clone::create(visit, input()?).await)),
        [path] => Ok(Operation::at(path).ok_or_else(not_offered)?.run(visit, &input()?).await),
        ["call", method] if CHANGES.contains(method) => {
            if *method == "secrets.set" {
                refuse_restricted(visit, &input()?).await?;
            }
            let mut call = visit.request(method, input()?, "")?;
            copy_headers(request, &mut call, &["idempotency-key", "if-match", "prefer"]);
            Ok(visit.send(call).await)
        }
        _ => Err(not_offered()),
    }
}

/// What a form shows, or the problem for its error message.
fn result(content: Fetched<Markup>) -> Response {
    match content {
        Ok(content) => respond::html(StatusCode::OK, content),
        Err(problem) => {
            let mut response = respond::json(&problem.0);
            *response.status_mut() = problem.status();
            response
        }
    }
}

/// The control plane's secrets include signing keys, with which a stolen cookie could create a lasting credential.
async fn refuse_restricted(visit: &Visit, input: &Value) -> Result<()> {
    let selector = OneSecret { secret: input.cell("/secret"), tenant: input.cell("/tenant") };
    let why = match visit.query(GET_SECRET, &selector).await {
        Ok(secret) if secret.control_plane_only => "it is for the control plane only".into(),
        Err(problem) if problem.status() != StatusCode::NOT_FOUND => problem.0.cell("/detail"),
        _ => return Ok(()),
    };
    Err(Error::new(Code::AccessDenied, format!("the console cannot set this secret: {why}"))
        .hint("use `palisade secret set`"))
}

fn query(visit: &Visit) -> Value {
    visit.at.params().collect()
}

pub(crate) async fn fragment(visit: &Visit, name: &str) -> Result<Response> {
    let content = pages::history::fragment(visit, name, query(visit)).await;
    Ok(respond::html(StatusCode::OK, content.ok_or_else(not_offered)?))
}

pub(crate) async fn download(visit: &Visit) -> Result<Response> {
    let request = visit.request(pages::history::LOGS, query(visit), "consistency=local")?;
    Ok(crate::download::as_text(visit.send(request).await))
}

pub(crate) async fn read(
    visit: &Visit,
    method: &str,
    request: &Request<Bytes>,
) -> Result<Response> {
    let input = query(visit);
    if READS.contains(&method) {
        return Ok(visit.send(visit.request(method, input, "consistency=local")?).await);
    }
    if method != TERMINAL {
        return Err(not_offered());
    }
    socket::check_csrf(visit, request.headers())?;
    let mut call = visit.request(method, input, "")?;
    let handshake =
        ["upgrade", "sec-websocket-key", "sec-websocket-protocol", "sec-websocket-version"];
    copy_headers(request, &mut call, &handshake);
    *call.extensions_mut() = request.extensions().clone();
    Ok(visit.send(call).await)
}

fn copy_headers(from: &Request<Bytes>, to: &mut Request<Bytes>, names: &[&'static str]) {
    for name in names {
        if let Some(value) = from.headers().get(*name) {
            to.headers_mut().insert(*name, value.clone());
        }
    }
}
