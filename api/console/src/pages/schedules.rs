//! Schedules: the list with each one's last result, and one schedule with its runs.

use maud::{Markup, html};
use palisade_batch::api::{
    GET_SCHEDULE, LIST_SCHEDULES, ListSchedules, OneSchedule, Overlap, ScheduleRecord,
};
use palisade_contract::scope;
use serde_json::json;

use super::{Page, jobs};
use crate::{
    format::{self, abridged, command},
    people::person,
    visit::{Fetched, Visit},
    widgets::{
        self, card, card_with, facts, fetched, notice, or_no_match, paged, prose, search, status,
        table, time,
    },
};

const COLUMNS: [&str; 7] =
    ["Name", "Last result", "Next run", "Cron", "Tenant", "Message", "Actions"];
const EMPTY: &str = "No schedules. Run a job file that has a `schedule`.";

fn time_if_any(visit: &Visit, at: Option<&String>) -> Markup {
    at.map(|at| time(visit, at)).unwrap_or_default()
}

fn last_result(visit: &Visit, schedule: &ScheduleRecord) -> Markup {
    html! {
        @if let Some(run) = &schedule.last_result {
            a href=(jobs::href(&run.job, &schedule.tenant)) { (jobs::state(run.shown_state())) }
            " " (time_if_any(visit, run.finished_at.as_ref()))
        }
    }
}

/// Why the latest due time got no run, or else why the last run failed.
fn message(schedule: &ScheduleRecord) -> &str {
    match &schedule.last_result {
        Some(run) if schedule.message.is_empty() => &run.error,
        _ => &schedule.message,
    }
}

fn actions(visit: &Visit, schedule: &ScheduleRecord) -> Markup {
    let input = json!({ "name": schedule.name, "tenant": schedule.tenant });
    let replaces =
        schedule.spec.schedule.as_ref().is_some_and(|timing| timing.overlap == Overlap::Replace);
    let effect = if replaces { " This cancels its unfinished runs." } else { "" };
    let run = visit
        .action("Run now", "schedules.run", input.clone())
        .confirm(format!("Run {} now?{effect}", schedule.name))
        .then(jobs::new_job(&schedule.tenant));
    html! {
        (run)
        @if schedule.paused { (visit.action("Resume", "schedules.resume", input)) }
        @else { (visit.action("Pause", "schedules.pause", input)) }
    }
}

fn row(visit: &Visit, schedule: &ScheduleRecord) -> Markup {
    html! {
        td.name { (widgets::link("schedules", &schedule.name, &schedule.tenant)) }
        td { (last_result(visit, schedule)) }
        td { @if schedule.paused { (status("paused")) } @else { (time_if_any(visit, schedule.next_run_at.as_ref())) } }
        td { @if let Some(timing) = &schedule.spec.schedule { code { (timing.cron) } } }
        td { (schedule.tenant) }
        td.text.muted { (abridged(message(schedule), 160)) }
        td { div.actions { (actions(visit, schedule)) } }
    }
}

/// The first schedules, as a section of the page of jobs.
pub(super) async fn section(visit: &Visit) -> Markup {
    if !visit.may_list(LIST_SCHEDULES.id) {
        return html! {};
    }
    let first = [("sort", "name"), ("limit", "10")];
    let list = visit.query_with(LIST_SCHEDULES, &ListSchedules::default(), &first).await;
    let all = html! { a href=(visit.link(&["schedules"], &[])) { "All schedules" } };
    let rows = fetched(&list, |list| table(&COLUMNS, &list.items, EMPTY, |one| row(visit, one)));
    card_with("Schedules", all, rows)
}

pub(super) async fn list(visit: &Visit) -> Fetched<Page> {
    let list = visit.page_if_allowed(LIST_SCHEDULES, &ListSchedules::default(), "name").await?;
    let rows = paged(visit, &list, &COLUMNS, or_no_match(visit, EMPTY), |one| row(visit, one));
    let body =
        card_with("All schedules", search(visit, "Name, or lastResult.state = failed"), rows);
    Ok(Page::new("Schedules", command(&["schedule", "ls"], &[("--tenant", &visit.tenant)]), body))
}

pub(super) async fn page(visit: &Visit, name: &str) -> Fetched<Page> {
    let request = OneSchedule { name: name.to_owned(), tenant: String::new() };
    let schedule = visit.query(GET_SCHEDULE, &request).await?;
    let timing = schedule.spec.schedule.as_ref();
    let cron = html! {
        @if let Some(timing) = timing { code { (timing.cron) } " " (timing.time_zone.as_deref().unwrap_or_default()) }
    };
    let paused = html! {
        @if let Some(by) = &schedule.paused_by {
            (time_if_any(visit, schedule.paused_at.as_ref())) " by " (person(visit, by, &schedule.tenant))
        }
    };
    let details = facts(&[
        ("Cron", cron),
        ("Overlap", html! { (format::word(&timing.map(|timing| timing.overlap))) }),
        ("Next run", time_if_any(visit, schedule.next_run_at.as_ref())),
        ("Paused", paused),
        ("Last result", last_result(visit, &schedule)),
        ("Tenant", html! { (schedule.tenant) }),
    ]);
    let columns = ["Submitted", "State", "Started by", "Finished", "Error"];
    let runs = table(&columns, schedule.runs.iter().flatten(), "It has not run yet.", |run| {
        html! {
            td.name { a href=(jobs::href(&run.job, &schedule.tenant)) { (time(visit, &run.created_at)) } }
            td { (jobs::state(run.shown_state())) }
            td { @if run.manual { "a user" } @else { "the schedule" } }
            td { (time_if_any(visit, run.finished_at.as_ref())) }
            td.wrap.muted { (abridged(&run.error, 300)) }
        }
    });
    let message = format::capitalized(message(&schedule));
    let body = html! {
        @if !message.is_empty() { (notice("warn", prose(&message))) }
        (card("Details", details))
        (card("Runs", runs))
    };
    let cli = command(&["schedule", "runs", name], &[("--tenant", scope::label(&schedule.tenant))]);
    Ok(Page {
        parents: vec![("Schedules".to_owned(), visit.link(&["schedules"], &[]))],
        badges: html! { @if schedule.paused { (status("paused")) } },
        actions: actions(visit, &schedule),
        ..Page::new(name, cli, body)
    })
}
