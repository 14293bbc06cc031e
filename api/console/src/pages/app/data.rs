//! The data tab: an app's volumes, snapshots and backups.

use maud::{Markup, html};
use palisade_apps::api::{AppRecord, AppSnapshots, LIST_SNAPSHOTS, ROLL_BACK_APP};
use palisade_contract::scope;
use palisade_jobs::api::{JobState, LIST_JOBS, ListJobs};
use serde_json::json;

use super::{named, snapshot_url};
use crate::{
    format,
    pages::{instance, jobs, snapshot, volumes},
    unfold,
    visit::{PAGE_SIZE, Visit},
    widgets::{badge, card, card_with, fetched, status, status_of, table, time},
};

pub(super) async fn tab(visit: &Visit, app: &AppRecord) -> Markup {
    let listed = visit.query(LIST_SNAPSHOTS, &named(app)).await;
    let note = html! { input name="message" maxlength="200" aria-label="Note for the snapshot" placeholder="Note"; };
    let take = html! {
        @if !app.volumes().is_empty() { (visit.action("Take a snapshot", "apps.snapshot", json!(named(app))).fields(note)) }
    };

    html! {
        (copy_jobs(visit, app).await)
        (card("Volumes", volume_table(visit, app)))
        (card_with("Snapshots", take, fetched(&listed, |listed| snapshots(visit, app, listed))))
    }
}

/// The app's newest snapshot and backup jobs, while they run and after they have failed.
pub(super) async fn copy_jobs(visit: &Visit, app: &AppRecord) -> Markup {
    let request =
        ListJobs { tenant: Some(scope::label(&app.tenant).to_owned()), ..ListJobs::default() };
    if !visit.may_call(LIST_JOBS, &request) {
        return html! {};
    }

    let mut cards = Vec::new();
    for (template, title) in [("app-snapshot", "Snapshot"), ("app-backup", "Backup")] {
        let filter = format!("template = \"{template}\" and subject = {}", json!(app.name));
        let options = [("filter", filter.as_str()), ("sort", "-id"), ("limit", "1")];
        let list = visit.query_with(LIST_JOBS, &request, &options).await;
        cards.push(fetched(&list, |list| {
            let shown = list.items.first().filter(|job| {
                !matches!(job.state.known(), Some(JobState::Done | JobState::Cancelled))
            });
            shown.map(|job| jobs::progress(title, job)).unwrap_or_default()
        }));
    }
    html! { @for card in cards { (card) } }
}

fn volume_table(visit: &Visit, app: &AppRecord) -> Markup {
    let columns = ["Name", "State", "Node", "Last backup", "Standby", "Message"];
    let shown = app.volumes().iter().filter(|volume| !volumes::is_folded(volume));
    table(&columns, shown.take(PAGE_SIZE), "No named volumes.", |volume| {
        html! {
            td.name { (volume.name) }
            td { (status_of(&volume.phase)) }
            td { (instance::node(visit, &volume.node_name)) }
            td {
                @if let Some(at) = &volume.last_backup_at { (time(visit, at)) }
                @if volume.backup_late { " " (status("overdue")) }
            }
            td { (volumes::standby(volume)) }
            td.text.muted { (unfold::message(&volume.message)) }
        }
    })
}

fn snapshots(visit: &Visit, app: &AppRecord, listed: &AppSnapshots) -> Markup {
    let may_restore = visit.may(ROLL_BACK_APP.id, &json!(named(app)));
    let columns = ["Snapshot", "Taken", "Cause", "Size", "Kept", "Action"];
    let rows = table(
        &columns,
        listed.snapshots.iter().chain(&listed.trash),
        "No snapshots.",
        |taken| {
            let href = snapshot_url(app, taken);
            let is_stored = taken.volumes.iter().all(|volume| volume.store.is_some());
            html! {
                td.name { a href=(href) { (taken.id) } }
                td { (time(visit, &taken.created_at)) }
                td.wrap { (taken.shown_cause()) div.muted { (taken.message) } }
                td { (format::bytes(taken.bytes as f64)) }
                td { @if taken.trashed_until.is_some() { (badge("warn", "in the trash")) } @else if is_stored { (badge("ok", "in a store")) } @else { (badge("idle", "on nodes")) } }
                td { @if may_restore { a href=(href) { "Restore or clone" } } }
            }
        },
    );

    html! {
        @if let Some(test) = &listed.tests.last { div { "Last test of a backup: " (snapshot::test(visit, test)) } }
        @if let Some(why) = &listed.tests.skipped { div { (unfold::message(&format!("The weekly test was skipped: {why}"))) } }
        (rows)
    }
}
