//! Schedules: the list with each one's last result, and one schedule with its runs.

use maud::{Markup, html};
use palisade_contract::scope;
use serde_json::{Value, json};

use super::{Page, jobs};
use crate::{
    format::{self, Fields as _, abridged, command},
    people::person,
    visit::{Fetched, Visit, url},
    widgets::{
        self, card, card_with, facts, fetched, listed, notice, or_no_match, prose, search, status,
        table, time,
    },
};

const LIST: &str = "schedules.list";
const COLUMNS: [&str; 7] =
    ["Name", "Last result", "Next run", "Cron", "Tenant", "Message", "Action"];
const EMPTY: &str = "No schedules. Run a job file that has a `schedule`.";
/// Schedules on the page of jobs.
const SECTION_ROWS: usize = 10;

fn run_link(schedule: &Value, run: &Value, content: Markup) -> Markup {
    html! { a href=(url(&["jobs", run.text("/job")], &[("tenant", schedule.text("/tenant"))])) { (content) } }
}

fn last_result(visit: &Visit, schedule: &Value) -> Markup {
    let run = &schedule["lastResult"];
    html! {
        @if !run.is_null() { (run_link(schedule, run, jobs::state(run))) " " (time(visit, run.text("/finishedAt"))) }
    }
}

fn next_run(visit: &Visit, schedule: &Value) -> Markup {
    if schedule.is("/paused") { status("paused") } else { time(visit, schedule.text("/nextRunAt")) }
}

/// Why the latest due time got no run, or else why the last run failed.
fn message(schedule: &Value) -> &str {
    schedule.text(if schedule["message"] == "" { "/lastResult/error" } else { "/message" })
}

fn pause_or_resume(visit: &Visit, schedule: &Value) -> Markup {
    let (label, method) = if schedule.is("/paused") {
        ("Resume", "schedules.resume")
    } else {
        ("Pause", "schedules.pause")
    };
    let input = json!({ "name": schedule["name"], "tenant": schedule["tenant"] });
    html! { (visit.action(label, method, input)) }
}

fn row(visit: &Visit, schedule: &Value) -> Markup {
    html! {
        td.name { (widgets::link("schedules", schedule.text("/name"), schedule.text("/tenant"))) }
        td { (last_result(visit, schedule)) }
        td { (next_run(visit, schedule)) }
        td { code { (schedule.text("/spec/schedule/cron")) } }
        td { (schedule.text("/tenant")) }
        td.text.muted { (abridged(message(schedule), 160)) }
        td { (pause_or_resume(visit, schedule)) }
    }
}

/// The first schedules, as a section of the page of jobs.
pub(super) async fn section(visit: &Visit) -> Markup {
    let Some(list) = visit.get_if_allowed(LIST, json!({ "limit": SECTION_ROWS })).await else {
        return html! {};
    };
    let all = html! { a href=(visit.link(&["schedules"], &[])) { "All schedules" } };
    let rows = |list: &Value| table(&COLUMNS, list.items("/items"), EMPTY, |one| row(visit, one));
    card_with("Schedules", all, fetched(&list, rows))
}

pub(super) async fn list(visit: &Visit) -> Fetched<Page> {
    let list = visit.list_if_allowed(LIST, json!({}), "name").await?;
    let rows = listed(visit, &list, &COLUMNS, or_no_match(visit, EMPTY), |one| row(visit, one));
    let body =
        card_with("All schedules", search(visit, "Name, or lastResult.state = failed"), rows);
    Ok(Page::new("Schedules", command(&["schedule", "ls"], &[("--tenant", &visit.tenant)]), body))
}

pub(super) async fn page(visit: &Visit, name: &str) -> Fetched<Page> {
    let schedule = visit.get("schedules.get", json!({ "name": name })).await?;
    let timing = schedule.at("/spec/schedule");
    let paused = html! {
        @if schedule.is("/paused") { (time(visit, schedule.text("/pausedAt"))) " by " (person(visit, schedule.text("/pausedBy"), schedule.text("/tenant"))) }
    };
    let details = facts(&[
        ("Cron", html! { code { (timing.text("/cron")) } " " (timing.text("/timeZone")) }),
        ("Overlap", html! { (timing.text("/overlap")) }),
        ("Next run", time(visit, schedule.text("/nextRunAt"))),
        ("Paused", paused),
        ("Last result", last_result(visit, &schedule)),
        ("Tenant", html! { (schedule.text("/tenant")) }),
    ]);
    let columns = ["Submitted", "State", "Started by", "Finished", "Error"];
    let runs = table(&columns, schedule.items("/runs"), "It has not run yet.", |run| {
        html! {
            td.name { (run_link(&schedule, run, time(visit, run.text("/createdAt")))) }
            td { (jobs::state(run)) }
            td { @if run.is("/manual") { "a user" } @else { "the schedule" } }
            td { (time(visit, run.text("/finishedAt"))) }
            td.wrap.muted { (abridged(run.text("/error"), 300)) }
        }
    });
    let message = format::capitalized(message(&schedule));
    let body = html! {
        @if !message.is_empty() { (notice("warn", prose(&message))) }
        (card("Details", details))
        (card("Runs", runs))
    };
    let cli = command(
        &["schedule", "runs", name],
        &[("--tenant", scope::label(schedule.text("/tenant")))],
    );
    Ok(Page {
        parents: vec![("Schedules".to_owned(), visit.link(&["schedules"], &[]))],
        badges: html! { @if schedule.is("/paused") { (status("paused")) } },
        actions: pause_or_resume(visit, &schedule),
        ..Page::new(name, cli, body)
    })
}
