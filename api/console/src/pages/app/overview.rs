//! The overview tab: how an app is doing, and what it consists of.

use maud::{Markup, html};
use palisade_apps::api::{AppRecord, LIST_SNAPSHOTS, MemberRecord, OverallState, State};
use palisade_contract::Open;
use palisade_jobs::{JobState, StepRecord};
use palisade_workloads::WorkloadCondition;

use super::{data, glance, job_url, named};
use crate::{
    format::{self, abridged},
    links::{Links, Target},
    pages::{
        app_tiles,
        apps::{health, progress},
        history::Subject,
        instance, routes,
    },
    unfold,
    visit::{PAGE_SIZE, Visit, url},
    widgets::{bar, card, card_with, facts, notice, status, status_of, table, tone},
};

pub(super) async fn tab(visit: &Visit, app: &AppRecord) -> Markup {
    let condition = app.condition();
    let message_tone = match condition.state {
        // It has a message only if there is something to do.
        Open::Known(OverallState::Running) => "warn",
        state => tone(&format::word(&state)),
    };
    let steps = app.deploy.steps.as_deref().unwrap_or_default();
    let shows_steps =
        app.deploy.state != State::Done && app.restored.is_none() && !steps.is_empty();
    let details = app_tiles::circumstances(visit, app);
    let instances = app.instances();

    let jobs = app.members().iter().filter_map(|member| job_of(app, member)).collect();
    let jobs = Links::check(visit, jobs).await;
    let snapshots = visit.query(LIST_SNAPSHOTS, &named(app)).await;
    let copy_jobs = data::copy_jobs(visit, app).await;

    html! {
        @if !condition.message.is_empty() { (notice(message_tone, unfold::message(&condition.message))) }
        (glance::section(visit, app, &snapshots))
        @if shows_steps { (deploy_steps(app, steps)) }
        (copy_jobs)
        @if details.iter().any(|(_, value)| !value.0.is_empty()) { (card("Details", facts(&details))) }
        @if !app.urls.is_empty() { (card("URLs", urls(app))) (Subject::of_app(app).traffic(visit)) }
        (card("Services", members(app, &jobs)))
        (card("Instances", instance::table(visit, &instances[..instances.len().min(PAGE_SIZE)], "Node")))
        (Subject::of_app(app).usage(visit))
    }
}

/// The job that ran a step last. Old jobs are deleted.
fn job_of<'a>(app: &'a AppRecord, member: &'a MemberRecord) -> Option<Target<'a>> {
    Some(("job", member.job.as_deref()?, &app.tenant))
}

/// The steps of the newest deploy that are under way or have failed.
fn deploy_steps(app: &AppRecord, steps: &[StepRecord]) -> Markup {
    let job = &app.deploy.job;
    let count = |state: JobState| steps.iter().filter(|step| step.state == state).count() as f64;
    let shares = [
        ("ok", count(JobState::Done)),
        ("busy", count(JobState::Running)),
        ("bad", count(JobState::Failed)),
    ];
    let active = steps
        .iter()
        .filter(|step| matches!(step.state.known(), Some(JobState::Running | JobState::Failed)));
    let rows = table(
        &["Step", "State", "Message"],
        active.take(PAGE_SIZE),
        "No step is running.",
        |step| {
            html! {
                td.name { a href=(job_url(app, job, &step.name)) { (step.name) } }
                td { (progress(&step.state)) }
                td.wrap { (unfold::message(&step.message)) }
            }
        },
    );
    let body = html! { div.legend { div.ratio { (bar(&shares, steps.len() as f64)) (count(JobState::Done)) " / " (steps.len()) } } (rows) };
    card_with("Progress", html! { a href=(job_url(app, job, "")) { "Show the job" } }, body)
}

fn urls(app: &AppRecord) -> Markup {
    table(&["URL", "Service", "Problem"], &app.urls, "", |route| {
        html! {
            td.name { (routes::address(&route.url)) }
            td { (route.service) }
            td.wrap { (unfold::message(&format::capitalized(&route.problem))) }
        }
    })
}

fn members(app: &AppRecord, jobs: &Links) -> Markup {
    let columns = ["Service", "Kind", "Status", "Healthy", "Image", "Message"];
    table(&columns, app.members(), "No services.", |member| {
        let href = match job_of(app, member) {
            Some(target @ (_, job, _)) => {
                jobs.has(target).then(|| job_url(app, job, &member.service))
            }
            None => (member.is_workload() && !member.is_missing())
                .then(|| url(&["workloads", &member.name], &[("tenant", &app.tenant)])),
        };
        let state = match member.condition {
            Some(condition) => status_of(&condition),
            None if member.is_step() => progress(&member.state),
            None => status(&member.state),
        };
        let is_looping = member.condition == Some(WorkloadCondition::CrashLoop.into());
        html! {
            td.name { @if let Some(href) = href { a href=(href) { (member.service) } } @else { (member.service) } }
            td { (format::word(&member.kind)) }
            td { (state) }
            td { @if member.is_workload() { (health(member.healthy, member.desired, is_looping)) } }
            td { (abridged(member.image.as_deref().unwrap_or_default(), 60)) }
            td.wrap.muted { (unfold::message(&member.message)) }
        }
    })
}
