//! Starts, stops or restarts an app, with one call for each of its services.

use http::{HeaderValue, StatusCode};
use maud::{Markup, html};
use palisade_apps::api::{AppRecord, AppSelector, GET_APP, MemberRecord};
use palisade_contract::{Code, Error, scope};
use palisade_workloads::api::{RESTART_WORKLOAD, START_WORKLOAD, STOP_WORKLOAD};
use serde_json::{Value, json};

use crate::{
    format::Fields as _,
    respond::{self, Response},
    typed,
    visit::{Fetched, Problem, Visit},
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Start,
    Stop,
    Restart,
}

/// The members that have a workload.
pub(crate) fn services(app: &AppRecord) -> Vec<&MemberRecord> {
    app.members().iter().filter(|member| member.is_workload() && !member.is_missing()).collect()
}

impl Operation {
    /// The one whose button posts to this path.
    pub(crate) fn at(path: &str) -> Option<Self> {
        [Self::Start, Self::Stop, Self::Restart].into_iter().find(|one| one.path() == path)
    }

    fn path(self) -> &'static str {
        match self {
            Self::Start => "start-app",
            Self::Stop => "stop-app",
            Self::Restart => "restart-app",
        }
    }

    fn method(self) -> &'static str {
        match self {
            Self::Start => START_WORKLOAD.id,
            Self::Stop => STOP_WORKLOAD.id,
            Self::Restart => RESTART_WORKLOAD.id,
        }
    }

    fn input(self, app: &AppRecord, service: &MemberRecord) -> Value {
        let revive = (self != Self::Stop).then_some(true);
        json!({ "workload": service.name, "tenant": scope::label(&app.tenant), "revive": revive })
    }

    /// It renders as nothing if the app has no service, or the user may not do this.
    pub(crate) fn button(self, visit: &Visit, app: &AppRecord) -> Markup {
        let name = &app.name;
        let has_schedules = app.members().iter().any(MemberRecord::is_schedule);
        let schedules = if has_schedules { " Its schedules keep running." } else { "" };
        let (label, question) = match self {
            Self::Start => ("Start", None),
            Self::Stop => {
                ("Stop", Some(format!("Stop all services of {name} at the same time?{schedules}")))
            }
            Self::Restart => {
                ("Restart", Some(format!("Restart all services of {name} at the same time?")))
            }
        };

        let first = services(app).first().copied();
        let input = json!({ "app": name, "tenant": scope::label(&app.tenant) });
        html! {
            @if first.is_some_and(|service| visit.may(self.method(), &self.input(app, service))) {
                form.action data-post=(self.path()) data-input=(input) data-confirm=[question] {
                    button.primary[self == Self::Start] { (label) }
                }
            }
        }
    }

    pub(crate) async fn run(self, visit: &Visit, selector: &Value) -> Response {
        let (status, body) = match self.each_service(visit, selector).await {
            Ok(status) => (status, json!({})),
            Err(problem) => (problem.status(), problem.0),
        };
        let mut response = respond::json(&body);
        *response.status_mut() = status;
        response
    }

    /// Returns 202 if a call waits for approval.
    async fn each_service(self, visit: &Visit, selector: &Value) -> Fetched<StatusCode> {
        let app = visit.query(GET_APP, &typed::form::<AppSelector>(selector)?).await?;

        let mut status = StatusCode::OK;
        let mut accepted: Vec<&str> = Vec::new();
        for service in services(&app) {
            let mut request = visit.request(self.method(), self.input(&app, service), "")?;
            request.headers_mut().insert("prefer", HeaderValue::from_static("respond-async"));
            match visit.fetch(request).await {
                Ok(response) if response.text("/state") == "held" => status = StatusCode::ACCEPTED,
                Ok(_) => {}
                Err(problem) if accepted.is_empty() => return Err(problem),
                Err(Problem(mut problem)) => {
                    let detail = format!(
                        "{}; already accepted for {}",
                        problem.text("/detail"),
                        accepted.join(", ")
                    );
                    problem["detail"] = detail.into();
                    return Err(Problem(problem));
                }
            }
            accepted.push(&service.service);
        }

        if accepted.is_empty() {
            let error = Error::new(Code::InvalidState, "the app has no deployed services");
            return Err(error.hint("deploy it first").into());
        }
        Ok(status)
    }
}
