//! The overview tab: how an app is doing, and what it consists of.

use maud::{Markup, html};
use serde_json::Value;

use super::{data, glance, job_of, named};
use crate::{
    format::{self, Fields as _, abridged},
    links::Links,
    pages::{
        app_tiles,
        apps::{health, progress, state_of},
        history::Subject,
        instance, routes,
    },
    unfold,
    visit::{PAGE_SIZE, Visit, url},
    widgets::{bar, card, card_with, facts, notice, status, table, tone},
};

pub(super) async fn tab(visit: &Visit, app: &Value) -> Markup {
    let (state, message, instances) =
        (state_of(app), app.text("/message"), app.items("/instances"));
    let shows_steps = matches!(state, "deploying" | "removing" | "failed" | "cancelled")
        && app.has("/deploy/steps/0");
    let details = app_tiles::circumstances(visit, app);

    let jobs = app.items("/members").iter().map(|member| job_of(app, member)).collect();
    let jobs = Links::check(visit, jobs).await;
    let snapshots = visit.get("apps.snapshots", named(app)).await;
    let copy_jobs = data::copy_jobs(visit, app).await;

    html! {
        @if !message.is_empty() { (notice(tone(state), unfold::message(message))) }
        (glance::section(visit, app, &snapshots))
        @if shows_steps { (deploy_steps(app)) }
        (copy_jobs)
        @if details.iter().any(|(_, value)| !value.0.is_empty()) { (card("Details", facts(&details))) }
        @if app.has("/urls/0") { (card("URLs", urls(app))) (Subject::of("app", app).traffic(visit)) }
        (card("Services", members(app, &jobs)))
        (card("Instances", instance::table(visit, &instances[..instances.len().min(PAGE_SIZE)], "Node")))
        (Subject::of("app", app).usage(visit))
    }
}

fn job_url(app: &Value, job: &str, step: &str) -> String {
    url(&["jobs", job], &[("tenant", app.text("/tenant")), ("step", step)])
}

/// The steps of the newest deploy that are under way or have failed.
fn deploy_steps(app: &Value) -> Markup {
    let (steps, job) = (app.items("/deploy/steps"), app.text("/deploy/job"));
    let count = |state: &str| steps.iter().filter(|step| step["state"] == state).count() as f64;
    let shares = [("ok", count("done")), ("busy", count("running")), ("bad", count("failed"))];
    let active = steps.iter().filter(|step| matches!(step.text("/state"), "running" | "failed"));
    let rows = table(
        &["Step", "State", "Message"],
        active.take(PAGE_SIZE),
        "No step is running.",
        |step| {
            let name = step.text("/name");
            html! {
                td.name { a href=(job_url(app, job, name)) { (name) } }
                td { (progress(step.text("/state"))) }
                td.wrap { (unfold::message(step.text("/message"))) }
            }
        },
    );
    let body = html! { div.legend { div.ratio { (bar(&shares, steps.len() as f64)) (count("done")) " / " (steps.len()) } } (rows) };
    card_with("Progress", html! { a href=(job_url(app, job, "")) { "Show the job" } }, body)
}

fn urls(app: &Value) -> Markup {
    table(&["URL", "Service", "Problem"], app.items("/urls"), "", |route| {
        html! {
            td.name { (routes::address(route.text("/url"))) }
            td { (route.text("/service")) }
            td.wrap { (unfold::message(&format::capitalized(route.text("/problem")))) }
        }
    })
}

fn members(app: &Value, jobs: &Links) -> Markup {
    let columns = ["Service", "Kind", "Status", "Healthy", "Image", "Message"];
    table(&columns, app.items("/members"), "No services.", |member| {
        let (service, state) = (member.text("/service"), member.text("/state"));
        let is_workload = member["kind"] == "workload";
        let href = match member.text("/job") {
            "" if is_workload && state != "missing" => {
                Some(url(&["workloads", member.text("/name")], &[("tenant", app.text("/tenant"))]))
            }
            "" => None,
            job => jobs.has(job_of(app, member)).then(|| job_url(app, job, service)),
        };
        html! {
            td.name { @if let Some(href) = href { a href=(href) { (service) } } @else { (service) } }
            td { (member.text("/kind")) }
            td { @if is_workload { (status(state)) } @else { (progress(state)) } }
            td { @if is_workload { (health(member)) } }
            td { (abridged(member.text("/image"), 60)) }
            td.wrap.muted { (unfold::message(member.text("/message"))) }
        }
    })
}
