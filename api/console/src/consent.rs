//! Offers the choice of `--allow open-route`. The cluster decides: a call is offered again if its dry run passes with that.

use http::{HeaderValue, StatusCode};
use palisade_contract::harms::HarmKind;
use serde_json::Value;

use crate::{
    format::Fields as _,
    visit::{Fetched, Visit},
};

/// In a refusal, the kind of harm that the user can allow. In a request, the kind that the user has allowed.
pub(crate) const HEADER: &str = "palisade-allow";
const DRY_RUN: &str = "dryRun=true";

/// Whether a call with this status may have been refused for a harm.
fn is_refusal(status: StatusCode) -> bool {
    matches!(status, StatusCode::BAD_REQUEST | StatusCode::CONFLICT)
}

/// Whether a call that has ended with this status lacks only the consent to open a route.
pub(crate) async fn is_missing(
    visit: &Visit,
    method: &str,
    input: &Value,
    status: StatusCode,
) -> bool {
    let changes_routes = method.starts_with("apps.") || method.starts_with("workloads.");
    changes_routes
        && is_refusal(status)
        && matches!(plan(visit, method, input).await, Ok((_, Some(_))))
}

/// The dry run of a deploy. If that needs the consent, which its button will ask for, the refusal comes with it.
pub(crate) async fn plan(
    visit: &Visit,
    method: &str,
    input: &Value,
) -> Fetched<(Value, Option<String>)> {
    let refusal = match visit.call(method, input.clone(), DRY_RUN).await {
        Ok(planned) => return Ok((planned, None)),
        Err(problem) if is_refusal(problem.status()) => problem,
        Err(problem) => return Err(problem),
    };

    let mut allowed = visit.request(method, input.clone(), DRY_RUN)?;
    allowed.headers_mut().insert(HEADER, HeaderValue::from_static(HarmKind::OpenRoute.name()));
    let planned = visit.fetch(allowed).await?;
    Ok((planned, Some(refusal.0.text("/detail").to_owned())))
}
