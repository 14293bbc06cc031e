//! The logs tab: the output of an app's services, after that of the one-off steps which hold its newest deploy up.

use maud::{Markup, html};
use palisade_apps::api::{AppRecord, State};
use palisade_jobs::{JobState, StepRecord};
use serde_json::json;

use super::job_url;
use crate::{
    pages::{
        apps::progress,
        history::{Subject, log_viewer},
    },
    power,
    visit::{Visit, url},
    widgets::{card, card_with, nothing},
};

const STEP_LOGS: &str = "jobs.logs";
/// Each keeps a stream open.
const STEPS_MAX: usize = 3;

pub(super) fn tab(visit: &Visit, app: &AppRecord) -> Markup {
    let is_one_off = |step: &StepRecord| {
        app.members().iter().any(|member| member.is_step() && member.service == step.name)
    };
    let steps = app.deploy.steps.iter().flatten();
    let steps =
        steps.filter(|step| step.logs > 0 && step.state != JobState::Done && is_one_off(step));
    let may_read_steps =
        visit.may(STEP_LOGS, &json!({ "job": app.deploy.job, "tenant": app.tenant }));

    let has_run = !power::services(app).is_empty()
        || app.history().iter().any(|deploy| deploy.state == State::Done);
    let viewer = Subject::of_app(app).logs(visit);
    html! {
        @if may_read_steps { @for step in steps.take(STEPS_MAX) { (step_log(app, step)) } }
        @if viewer.0.is_empty() { (nothing("You may not read this app's logs.")) }
        @else if has_run { div.tall #service-logs { (viewer) } }
        @else { (card("Logs", nothing("No service has started yet."))) }
    }
}

fn step_log(app: &AppRecord, step: &StepRecord) -> Markup {
    let job = app.deploy.job.as_str();
    let source =
        url(&["read", STEP_LOGS], &[("job", job), ("step", &step.name), ("tenant", &app.tenant)]);
    let viewer = log_viewer(&format!("{}-{}", step.id, step.attempts), &source, &step.name, None);
    let aside = html! {
        span { (progress(&step.state)) " " a href=(job_url(app, job, &step.name)) { "Deploy " (app.deploy.version) } }
    };
    card_with(&format!("Step {}", step.name), aside, viewer)
}
