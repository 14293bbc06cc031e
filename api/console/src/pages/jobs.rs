//! Jobs: the list, and each DAG as a graph with its steps' logs.

use std::collections::BTreeMap;

use maud::{Markup, html};
use palisade_jobs::api::{
    GET_JOB, JobRecord, JobState, LIST_JOBS, LIST_STEPS, ListJobs, ListSteps, OneJob, QueueRecord,
    Selection, StepCounts, StepRecord,
};
use serde_json::json;

use super::{Page, history, queue, schedules, sweeps};
use crate::{
    format::{self, abridged, command},
    graph::{self, Edge, Node},
    people::person,
    unfold,
    visit::{Fetched, Visit, url},
    widgets::{
        badge, bar, card, card_with, facts, notice, or_no_match, paged, pager, prose, search,
        table, time, tone,
    },
};

/// Steps on a page.
const STEPS_LIMIT: (&str, &str) = ("limit", "100");
/// The fields in a job's [`title`].
const NAME: &str = "template,subject";

/// A running workload is as it should be, but a running job is still busy.
fn tone_of(state: &str) -> &'static str {
    if state == "running" { "busy" } else { tone(state) }
}

pub(super) fn state(state: &str) -> Markup {
    badge(tone_of(state), state)
}

fn title(job: &JobRecord) -> String {
    format!("{} {}", job.template, job.subject).trim().to_owned()
}

pub(super) fn href(id: &str, tenant: &str) -> String {
    url(&["jobs", id], &[("tenant", tenant)])
}

/// How many steps or copies have succeeded.
pub(super) fn counts_bar(counts: StepCounts) -> Markup {
    let StepCounts { total, done, running, failed, cancelled, .. } = counts;
    let parts = [("ok", done), ("busy", running), ("bad", failed), ("idle", cancelled)];
    let parts = parts.map(|(tone, count)| (tone, f64::from(count)));
    html! {
        div.ratio { (bar(&parts, f64::from(total))) (format::count(done.into())) " / " (format::count(total.into())) }
    }
}

fn message(job: &JobRecord) -> &str {
    // A cancelled job no longer waits for what it last said.
    if job.error.is_empty() && job.state != JobState::Cancelled { &job.message } else { &job.error }
}

/// For how long a job or a step ran, or has been running, without its waits for a node.
fn took(
    visit: &Visit,
    started_at: Option<&str>,
    finished_at: Option<&str>,
    queue: Option<&QueueRecord>,
) -> String {
    let second = |at: &str| at.parse::<jiff::Timestamp>().ok().map(|at| at.as_second());
    let Some(start) = started_at.and_then(second) else { return String::new() };
    let now = (visit.context().rt.wall_ms() / 1000).cast_signed();
    let waiting_since = queue.and_then(|queue| queue.since.as_deref());
    let end = waiting_since.or(finished_at).and_then(second).unwrap_or(now);
    let waited = queue.map_or(0, |queue| queue.waited_ms / 1000).cast_signed();
    format::span((end - start - waited).max(0).unsigned_abs())
}

fn job_took(visit: &Visit, job: &JobRecord) -> String {
    took(visit, job.started_at.as_deref(), job.finished_at.as_deref(), job.queue.as_ref())
}

fn step_took(visit: &Visit, step: &StepRecord) -> String {
    took(visit, step.started_at.as_deref(), step.finished_at.as_deref(), step.queue.as_ref())
}

/// What a job waits for is shown whole, because the reason comes last.
fn status_message(job: &JobRecord) -> Markup {
    if job.is_finished() || !job.error.is_empty() {
        unfold::message(message(job))
    } else {
        prose(message(job))
    }
}

/// A job's progress, as a section of another page.
pub(super) fn progress(title: &str, job: &JobRecord) -> Markup {
    let body = html! { div.legend { (state(job.shown_state())) (counts_bar(job.steps)) div { (status_message(job)) } } };
    card_with(title, html! { a href=(href(&job.id, &job.tenant)) { "Show the job" } }, body)
}

pub(super) async fn list(visit: &Visit) -> Fetched<Page> {
    let list = visit.page_with(LIST_JOBS, &ListJobs::default(), NAME, &[("sort", "-id")]).await;
    let list = if visit.may_list(LIST_JOBS.id) { list } else { Ok(list?) };
    let columns = ["Job", "State", "Steps", "Created", "Took", "Message"];
    let empty = or_no_match(visit, "No jobs. `palisade job submit -f FILE` starts one.");
    let jobs = paged(visit, &list, &columns, empty, |job| {
        html! {
            td.name.wrap { a href=(href(&job.id, &job.tenant)) { (abridged(&title(job), 60)) } }
            td { (state(job.shown_state())) }
            td { (counts_bar(job.steps)) }
            td { (time(visit, &job.created_at)) }
            td { (job_took(visit, job)) }
            td.wrap.muted { (unfold::message(message(job))) }
        }
    });

    let queue = queue::section(visit).await;
    let schedules = schedules::section(visit).await;
    let body = html! {
        (queue) (card_with("Recent jobs", search(visit, "Name, or state = failed"), jobs)) (schedules)
    };
    Ok(Page::new("Jobs", command(&["job", "ls"], &[("--tenant", &visit.tenant)]), body))
}

/// The steps that a job's page shows.
struct Steps {
    /// The page of the table.
    list: palisade_contract::Page<StepRecord>,
    /// Those in the graph, which leaves out the copies of large sweeps.
    drawn: Vec<StepRecord>,
    /// The copy that the URL names, which need not be in either.
    chosen: Vec<StepRecord>,
}

impl Steps {
    async fn read(visit: &Visit, id: &str, copies: Option<Selection>) -> Fetched<Self> {
        let all = ListSteps { job: id.to_owned(), ..Default::default() };
        let request = ListSteps { copies, ..all.clone() };
        let list =
            visit.page_with(LIST_STEPS, &request, "name", &[STEPS_LIMIT, ("sort", "")]).await?;
        if copies.is_none() {
            return Ok(Self { drawn: list.items.clone(), list, chosen: Vec::new() });
        }

        let request = ListSteps { copies: Some(Selection::None), ..all.clone() };
        let drawn = visit.query_with(LIST_STEPS, &request, &[STEPS_LIMIT]).await?.items;
        let chosen = match visit.at.param("step") {
            "" => Vec::new(),
            name => {
                let request = ListSteps { step: Some(name.to_owned()), ..all };
                visit.query_with(LIST_STEPS, &request, &[("limit", "1")]).await?.items
            }
        };
        Ok(Self { list, drawn, chosen })
    }
}

pub(super) async fn job(visit: &Visit, id: &str) -> Fetched<Page> {
    let job = visit.query(GET_JOB, &OneJob { job: id.to_owned(), tenant: None }).await?;
    let copies = sweeps::listed_copies(visit, &job);
    let Steps { list, drawn, chosen } = Steps::read(visit, id, copies).await?;

    let selector = json!({ "job": id, "tenant": job.tenant });
    let body = html! {
        @if let Some(rerun) = &job.rerun {
            (notice("idle", html! { "This job has been continued by " a href=(href(rerun, &job.tenant)) { "a rerun" } "." }))
        }
        @if !message(&job).is_empty() { (notice(tone_of(&format::word(&job.state)), status_message(&job))) }
        @for sweep in &job.sweeps { (sweeps::summary(visit, sweep)) }
        (card("Graph", html! { (dag(visit, &drawn)) (details(visit, &job)) }))
        @if visit.may("jobs.logs", &selector) { (log(visit, &job, drawn.iter().chain(&list.items).chain(&chosen))) }
        (card("Steps", html! {
            @if let Some(copies) = copies { (sweeps::tabs(visit, copies)) }
            (step_table(visit, &list.items))
            (pager(visit, &list))
        }))
    };
    let actions = html! {
        @if !job.is_finished() {
            (visit.action("Cancel", "jobs.cancel", selector).confirm(format!("Cancel {}?", title(&job))))
        } @else if job.is_pipeline() && job.state != JobState::Done && job.rerun.is_none() {
            (visit.action("Rerun", "jobs.rerun", selector).then(new_job(&job.tenant))
                .confirm(format!("Run the steps of {} that did not succeed?", title(&job))))
        }
    };
    let page = Page::new(abridged(&title(&job), 80), command(&["job", "show", id], &[]), body);
    Ok(Page { badges: state(job.shown_state()), actions, ..page })
}

/// For a button that submits a job, the page of that job.
pub(super) fn new_job(tenant: &str) -> String {
    url(&["jobs"], &[("tenant", tenant)]).replacen("jobs", "jobs/{id}", 1)
}

fn details(visit: &Visit, job: &JobRecord) -> Markup {
    let created = html! {
        (time(visit, &job.created_at))
        @if !job.created_by.is_empty() { " by " (person(visit, &job.created_by, &job.tenant)) }
    };
    let parent = html! { @if let Some(id) = &job.parent { a href=(visit.link(&["jobs", id], &[])) { (id) } } };
    facts(&[
        ("Steps", counts_bar(job.steps)),
        ("Created", created),
        ("Took", html! { (job_took(visit, job)) }),
        ("Source", html! { (format::word(&job.source)) }),
        ("Reason", html! { (job.reason) }),
        ("Approval", html! { (job.approval.as_deref().unwrap_or_default()) }),
        (
            "Cancelled by",
            person(visit, job.cancelled_by.as_deref().unwrap_or_default(), &job.tenant),
        ),
        ("Parent", parent),
    ])
}

fn log_link(visit: &Visit, step: &StepRecord) -> Option<String> {
    (step.logs > 0).then(|| visit.at.with(&[("step", &step.name)]))
}

fn dag(visit: &Visit, steps: &[StepRecord]) -> Markup {
    let positions: BTreeMap<_, _> = steps.iter().map(|step| &step.name).zip(0..).collect();
    let mut nodes = Vec::new();
    let mut edges = Vec::new();
    for (to, step) in steps.iter().enumerate() {
        let sources = step.after.iter().filter_map(|name| positions.get(name));
        edges.extend(sources.map(|from| Edge { from: *from, to }));
        nodes.push(Node {
            label: step.name.clone(),
            detail: format!("{} {}", step.shown_state(), step_took(visit, step)),
            tone: tone_of(step.shown_state()),
            href: log_link(visit, step),
        });
    }
    graph::draw("Steps and their dependencies", &nodes, &edges)
}

/// The log of the step in the URL, or else of one that failed, is running or ran last.
fn log<'a>(visit: &Visit, job: &JobRecord, steps: impl Iterator<Item = &'a StepRecord>) -> Markup {
    let rank = |step: &&StepRecord| {
        let is_chosen = step.name == visit.at.param("step");
        (is_chosen, step.state == JobState::Failed, step.state == JobState::Running)
    };
    let Some(step) = steps.filter(|step| step.logs > 0).max_by_key(rank) else {
        return html! {};
    };
    let query =
        [("job", job.id.as_str()), ("step", step.name.as_str()), ("tenant", job.tenant.as_str())];
    let id = format!("{}-{}", step.id, step.logs);
    let viewer = history::log_viewer(&id, &url(&["read", "jobs.logs"], &query), &step.name, None);
    card_with("Log", html! { span { (step.name) " " (state(step.shown_state())) } }, viewer)
}

fn step_table(visit: &Visit, steps: &[StepRecord]) -> Markup {
    table(&["Step", "State", "Node", "Took", "Message"], steps, "No steps.", |step| {
        html! {
            td.name { @if let Some(href) = log_link(visit, step) { a href=(href) { (step.name) } } @else { (step.name) } }
            td { (state(step.shown_state())) }
            td { (step.node.as_deref().unwrap_or_default()) }
            td { (step_took(visit, step)) }
            td.wrap.muted {
                (unfold::message(&step.message))
                @if let Some(why) = step.output.get("interruption").and_then(|why| why.as_str()) { " (" (why) ")" }
            }
        }
    })
}
