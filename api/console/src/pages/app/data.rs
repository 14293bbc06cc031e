//! The data tab: an app's volumes, snapshots and backups.

use maud::{Markup, html};
use palisade_contract::scope;
use palisade_jobs::api::{JobRecord, JobState, LIST_JOBS, ListJobs};
use serde_json::Value;

use super::{named, snapshot_url};
use crate::{
    format::{self, Fields as _},
    pages::{instance, jobs, snapshot, volumes},
    unfold,
    visit::{PAGE_SIZE, Visit},
    widgets::{badge, card, card_with, fetched, status, table, time},
};

pub(super) async fn tab(visit: &Visit, app: &Value) -> Markup {
    let listed = visit.get("apps.snapshots", named(app)).await;
    let note = html! { input name="message" maxlength="200" aria-label="Note for the snapshot" placeholder="Note"; };
    let take = html! {
        @if app.has("/volumes/0") { (visit.action("Take a snapshot", "apps.snapshot", named(app)).fields(note)) }
    };

    html! {
        (copy_jobs(visit, app).await)
        (card("Volumes", volume_table(visit, app)))
        (card_with("Snapshots", take, fetched(&listed, |listed| snapshots(visit, app, listed))))
    }
}

/// The app's newest snapshot and backup jobs, while they run and after they have failed.
pub(super) async fn copy_jobs(visit: &Visit, app: &Value) -> Markup {
    let mut cards = Vec::new();
    for (template, title) in [("app-snapshot", "Snapshot"), ("app-backup", "Backup")] {
        let filter = format!("template = \"{template}\" and subject = {}", app["name"]);
        let tenant = Some(scope::label(app.text("/tenant")).to_owned());
        let request = ListJobs { tenant, ..Default::default() };
        if !visit.may_call(LIST_JOBS, &request) {
            continue;
        }
        let newest = [("filter", filter.as_str()), ("sort", "-id"), ("limit", "1")];
        cards.push(fetched(&visit.query_with(LIST_JOBS, &request, &newest).await, |list| {
            let is_over =
                |job: &&JobRecord| matches!(job.state, JobState::Done | JobState::Cancelled);
            let shown = list.items.first().filter(|job| !is_over(job));
            shown.map(|job| jobs::progress(title, job)).unwrap_or_default()
        }));
    }
    html! { @for card in cards { (card) } }
}

fn volume_table(visit: &Visit, app: &Value) -> Markup {
    let columns = ["Name", "State", "Node", "Last backup", "Standby", "Message"];
    let shown = app.items("/volumes").iter().filter(|volume| !volumes::is_folded(volume));
    table(&columns, shown.take(PAGE_SIZE), "No named volumes.", |volume| {
        html! {
            td.name { (volume.text("/name")) }
            td { (status(volume.text("/state"))) }
            td { (instance::node(visit, volume)) }
            td {
                (time(visit, volume.text("/lastBackupAt")))
                @if volume.is("/backupLate") { " " (status("overdue")) }
            }
            td { (volumes::standby(volume)) }
            td.text.muted { (unfold::message(volume.text("/message"))) }
        }
    })
}

fn snapshots(visit: &Visit, app: &Value, listed: &Value) -> Markup {
    let may_restore = visit.may("apps.rollback", &named(app));
    let columns = ["Snapshot", "Taken", "Cause", "Size", "Kept", "Action"];
    let all = listed.items("/snapshots").iter().chain(listed.items("/trash"));
    let rows = table(&columns, all, "No snapshots.", |taken| {
        let href = snapshot_url(app, taken);
        let is_stored = taken.items("/volumes").iter().all(|volume| volume.has("/store"));
        html! {
            td.name { a href=(href) { (taken.text("/id")) } }
            td { (time(visit, taken.text("/createdAt"))) }
            td.wrap { (snapshot::cause(taken)) div.muted { (taken.text("/message")) } }
            td { (format::bytes(taken.real("/bytes"))) }
            td { @if taken.has("/trashedUntil") { (badge("warn", "in the trash")) } @else if is_stored { (badge("ok", "in a store")) } @else { (badge("idle", "on nodes")) } }
            td { @if may_restore { a href=(href) { "Restore or clone" } } }
        }
    });

    let tests = &listed["tests"];
    html! {
        @if tests.has("/last") { div { "Last test of a backup: " (snapshot::test(visit, &tests["last"])) } }
        @if tests.has("/skipped") {
            div { (unfold::message(&format!("The weekly test was skipped: {}", tests.text("/skipped")))) }
        }
        (rows)
    }
}
