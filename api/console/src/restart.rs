//! Restarts an app, with one call for each of its services.

use http::StatusCode;
use palisade_contract::{Code, Error};
use serde_json::{Value, json};

use crate::{
    format::Fields as _,
    respond::{self, Response},
    responses::{App, parse},
    visit::{Fetched, Problem, Visit},
};

/// The path to which the button posts.
pub(crate) const PATH: &str = "restart-app";
pub(crate) const METHOD: &str = "workloads.restart";

pub(crate) async fn app(visit: &Visit, selector: Value) -> Response {
    let (status, body) = match each_service(visit, selector).await {
        Ok(restarted) => (StatusCode::OK, json!({ "restarted": restarted })),
        Err(problem) => (problem.status(), problem.0),
    };
    let mut response = respond::json(&body);
    *response.status_mut() = status;
    response
}

async fn each_service(visit: &Visit, selector: Value) -> Fetched<Vec<String>> {
    let app: App = parse(&visit.call("apps.get", selector, "").await?)?;
    let tenant = palisade_contract::scope::label(&app.tenant);

    let mut restarted = vec![];
    for service in app.services() {
        let input = json!({ "workload": service.name, "tenant": tenant, "revive": true });
        if let Err(Problem(mut problem)) = visit.call(METHOD, input, "").await {
            if !restarted.is_empty() {
                let (detail, done) = (problem.text("/detail"), restarted.join(", "));
                problem["detail"] = format!("{detail}; already restarted: {done}").into();
            }
            return Err(Problem(problem));
        }
        restarted.push(service.service.clone());
    }

    if restarted.is_empty() {
        let error = Error::new(Code::InvalidState, "the app has no deployed services");
        return Err(error.hint("deploy it first").into());
    }
    Ok(restarted)
}
