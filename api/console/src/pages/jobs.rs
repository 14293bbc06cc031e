//! Jobs: the list, and each DAG as a graph with its steps' logs.

use std::collections::BTreeMap;

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{Page, history, schedules, sweeps};
use crate::{
    format::{self, Fields as _, abridged, command},
    graph::{self, Edge, Node},
    people::person,
    responses::{Job, parse},
    unfold,
    visit::{Fetched, Visit, url},
    widgets::{
        badge, bar, card, card_with, facts, listed, notice, or_no_match, pager, search, table,
        time, tone,
    },
};

/// Steps on a page.
const STEPS_MAX: usize = 100;

/// A running workload is as it should be, but a running job is still busy.
fn tone_of(state: &str) -> &'static str {
    if state == "running" { "busy" } else { tone(state) }
}

/// The state of a job or a step, which is `waiting` while it only waits for a node.
///
/// The API calls a job failed from its first failed step. A pipeline is still running while it has work left.
fn state_of(record: &Value) -> &str {
    // A step and a schedule's run have no template.
    let is_batch = matches!(record.text("/template"), "" | "pipeline" | "schedule");
    let state = match record.text("/state") {
        "failed" if is_batch && record.text("/finishedAt").is_empty() => "running",
        // The API calls a sweep's own step queued until its copies have ended.
        "queued" if record["kind"] == "batch.join" && record.has("/startedAt") => "running",
        state => state,
    };
    if state == "running" && !record.text("/queue/since").is_empty() { "waiting" } else { state }
}

pub(super) fn state(record: &Value) -> Markup {
    badge(tone_of(state_of(record)), state_of(record))
}

fn title(job: &Value) -> String {
    format!("{} {}", job.text("/template"), job.text("/subject")).trim().to_owned()
}

fn href(job: &Value) -> String {
    url(&["jobs", job.text("/id")], &[("tenant", job.text("/tenant"))])
}

fn steps_bar(job: &Value) -> Markup {
    let parts = ["done", "running", "failed", "cancelled"];
    let parts = parts.map(|state| (tone_of(state), job["steps"][state].real("")));
    html! {
        div.ratio { (bar(&parts, job.real("/steps/total"))) (job.number("/steps/done")) " / " (job.number("/steps/total")) }
    }
}

fn message(job: &Value) -> &str {
    job.text(if job.text("/error").is_empty() { "/message" } else { "/error" })
}

fn took(visit: &Visit, record: &Value) -> String {
    let second = |at| record.text(at).parse::<jiff::Timestamp>().ok().map(|at| at.as_second());
    let now = (visit.context().rt.wall_ms() / 1000).cast_signed();
    let end = second("/queue/since").or(second("/finishedAt")).unwrap_or(now);
    let waited = (record.number("/queue/waitedMs") / 1000).cast_signed();
    let seconds = second("/startedAt").map(|start| end - start - waited);
    seconds.map(|seconds| format::span(seconds.max(0).unsigned_abs())).unwrap_or_default()
}

/// A job's progress, as a section of another page.
pub(super) fn progress(title: &str, job: &Value) -> Markup {
    let body = html! { div.legend { (state(job)) (steps_bar(job)) div { (unfold::message(message(job))) } } };
    card_with(title, html! { a href=(href(job)) { "Show the job" } }, body)
}

pub(super) async fn list(visit: &Visit) -> Fetched<Page> {
    let list =
        visit.list_if_allowed("jobs.list", json!({ "sort": "-id" }), "template,subject").await?;
    let columns = ["Job", "State", "Steps", "Created", "Took", "Message"];
    let empty = or_no_match(visit, "No jobs. `palisade job submit -f FILE` starts one.");
    let row = |job: &Value| {
        html! {
            td.name { a href=(href(job)) { (abridged(&title(job), 60)) } }
            td { (state(job)) }
            td { (steps_bar(job)) }
            td { (time(visit, job.text("/createdAt"))) }
            td { (took(visit, job)) }
            td.wrap.muted { (unfold::message(message(job))) }
        }
    };
    let jobs = listed(visit, &list, &columns, empty, row);
    let schedules = schedules::section(visit).await;
    let body = html! { (card_with("Recent jobs", search(visit, "Subject, or state = failed"), jobs)) (schedules) };
    Ok(Page::new("Jobs", command(&["job", "ls"], &[("--tenant", &visit.tenant)]), body))
}

/// The steps that a job's page shows.
struct Steps {
    /// The page of the table.
    list: Value,
    /// Those in the graph, which leaves out the copies of large sweeps.
    drawn: Vec<Value>,
    /// The copy that the URL names, which need not be in either.
    chosen: Vec<Value>,
}

impl Steps {
    async fn read(visit: &Visit, id: &str, copies: Option<&str>) -> Fetched<Self> {
        let input = json!({ "job": id, "copies": copies, "sort": "", "limit": STEPS_MAX });
        let list = visit.list("jobs.steps", input, "name").await?;
        if copies.is_none() {
            return Ok(Self { drawn: list.items("/items").to_vec(), list, chosen: Vec::new() });
        }

        let input = json!({ "job": id, "copies": "none", "limit": STEPS_MAX });
        let drawn = visit.get("jobs.steps", input).await?.items("/items").to_vec();
        let chosen = match visit.at.param("step") {
            "" => Value::Null,
            name => visit.get("jobs.steps", json!({ "job": id, "step": name, "limit": 1 })).await?,
        };
        Ok(Self { list, drawn, chosen: chosen.items("/items").to_vec() })
    }
}

pub(super) async fn job(visit: &Visit, id: &str) -> Fetched<Page> {
    let job = visit.get("jobs.get", json!({ "job": id })).await?;
    let selected = json!({ "job": id, "tenant": job["tenant"] });
    let copies = sweeps::listed_copies(visit, &job);
    let Steps { list, drawn, chosen } = Steps::read(visit, id, copies).await?;
    let steps = list.items("/items");
    let details = facts(&[
        ("Steps", steps_bar(&job)),
        (
            "Created",
            html! { (time(visit, job.text("/createdAt"))) @if job["createdBy"] != "" { " by " (person(visit, job.text("/createdBy"), job.text("/tenant"))) } },
        ),
        ("Took", html! { (took(visit, &job)) }),
        ("Source", html! { (job.text("/source")) }),
        ("Reason", html! { (job.text("/reason")) }),
        ("Approval", html! { (job.text("/approval")) }),
        ("Cancelled by", person(visit, job.text("/cancelledBy"), job.text("/tenant"))),
        (
            "Parent",
            html! { @if job.has("/parent") { a href=(visit.link(&["jobs", job.text("/parent")], &[])) { (job.text("/parent")) } } },
        ),
    ]);
    let body = html! {
        @if !message(&job).is_empty() { (notice(tone_of(job.text("/state")), unfold::message(message(&job)))) }
        @for sweep in job.items("/sweeps") {
            @if copies.is_some() || sweep.number("/copies/failed") > 0 { (sweeps::summary(visit, sweep)) }
        }
        (card("Graph", html! { (dag(visit, &drawn)) (details) }))
        @if visit.may("jobs.logs", &selected) { (log(visit, &job, &[&drawn[..], steps, &chosen].concat())) }
        (card("Steps", html! {
            @if let Some(copies) = copies { (sweeps::tabs(visit, copies)) }
            (step_table(visit, steps))
            (pager(visit, &list))
        }))
    };

    let record: Job = parse(&job)?;
    let actions = html! {
        @if record.finished_at.is_none() {
            (visit.action("Cancel", "jobs.cancel", selected).confirm(format!("Cancel {}?", title(&job))))
        } @else if record.state != "done" && matches!(record.template.as_str(), "pipeline" | "schedule") {
            (visit.action("Rerun", "jobs.rerun", selected).then(visit.link(&["jobs"], &[]))
                .confirm(format!("Run the steps of {} that did not succeed?", title(&job))))
        }
    };
    let page = Page::new(abridged(&title(&job), 80), command(&["job", "show", id], &[]), body);
    Ok(Page { badges: state(&job), actions, ..page })
}

fn log_link(visit: &Visit, step: &Value) -> Option<String> {
    (step.number("/attempts") > 0).then(|| visit.at.with(&[("step", step.text("/name"))]))
}

fn dag(visit: &Visit, steps: &[Value]) -> Markup {
    let positions: BTreeMap<_, _> = steps.iter().map(|step| step.text("/name")).zip(0..).collect();
    let (mut nodes, mut edges) = (vec![], vec![]);
    for (to, step) in steps.iter().enumerate() {
        let sources = step.texts("/after").filter_map(|name| positions.get(name));
        edges.extend(sources.map(|from| Edge { from: *from, to }));
        nodes.push(Node {
            label: step.text("/name").to_owned(),
            detail: format!("{} {}", state_of(step), took(visit, step)),
            tone: tone_of(state_of(step)),
            href: log_link(visit, step),
        });
    }
    graph::draw("Steps and their dependencies", &nodes, &edges)
}

/// The log of the step in the URL, or else of one that failed, is running or ran last.
fn log(visit: &Visit, job: &Value, steps: &[Value]) -> Markup {
    let rank = |step: &&Value| {
        let is_chosen = step.text("/name") == visit.at.param("step");
        (is_chosen, step["state"] == "failed", step["state"] == "running")
    };
    let Some(step) = steps.iter().filter(|step| step.number("/attempts") > 0).max_by_key(rank)
    else {
        return html! {};
    };
    let name = step.text("/name");
    let query = [("job", job.text("/id")), ("step", name), ("tenant", job.text("/tenant"))];
    let id = format!("{}-{}", step.text("/id"), step.number("/attempts"));
    let viewer = history::log_viewer(&id, &url(&["read", "jobs.logs"], &query), name, None);
    card_with("Log", html! { span { (name) " " (state(step)) } }, viewer)
}

fn step_table(visit: &Visit, steps: &[Value]) -> Markup {
    table(&["Step", "State", "Node", "Took", "Message"], steps, "No steps.", |step| {
        let name = step.text("/name");
        html! {
            td.name { @if let Some(href) = log_link(visit, step) { a href=(href) { (name) } } @else { (name) } }
            td { (state(step)) }
            td { (step.text("/node")) }
            td { (took(visit, step)) }
            td.wrap.muted {
                (unfold::message(step.text("/message")))
                @if step.has("/output/interruption") { " (" (step.text("/output/interruption")) ")" }
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipeline_has_failed_only_when_no_work_is_left() {
        let mut job = json!({"template": "pipeline", "state": "failed"});
        assert_eq!(state_of(&job), "running");
        job["finishedAt"] = json!("now");
        assert_eq!(state_of(&job), "failed");
        assert_eq!(state_of(&json!({"template": "up", "state": "failed"})), "failed");
    }
}
