//! One snapshot of an app, and what a return to it would change.

use maud::{Markup, html};
use palisade_apps::api::{
    AppRecord, AppSelector, AppSnapshot, GET_APP, LIST_SNAPSHOTS, ROLL_BACK_APP, RollBackApp, Test,
};
use palisade_contract::{Error, scope};
use serde_json::{Value, json};

use super::{
    Page,
    app::{self, Tab},
    clone, up,
};
use crate::{
    consent,
    format::{self, command},
    people::person,
    typed, unfold,
    visit::{Fetched, Visit},
    widgets::{Action, badge, card, facts, notice, prose, table, time},
};

/// Where the plan of a restore is asked for.
pub(crate) const PLAN_PATH: &str = "restore-plan";
const EFFECT: &str =
    "The app stops while its volumes are switched. Later writes are set aside as another snapshot.";

/// How the test of a backup has ended.
pub(super) fn test(visit: &Visit, test: &Test) -> Markup {
    let when = time(visit, &test.finished_at);
    html! {
        @if let Some(failure) = &test.failure { (badge("bad", "failed")) " " (when) div { (unfold::message(failure)) } }
        @else { (badge("ok", "passed")) " " (when) ", restored in " (format::span(test.duration_ms.div_ceil(1000))) }
    }
}

/// What an app returns to.
fn moment(snapshot: &AppSnapshot) -> String {
    let time = snapshot.created_at.parse::<jiff::Timestamp>();
    let time = time
        .map_or_else(|_| snapshot.created_at.clone(), |at| at.strftime("%F %T UTC").to_string());
    format!("deploy {} and its data of {time}", snapshot.deploy)
}

fn selector(app: &AppRecord, snapshot: &AppSnapshot) -> Value {
    json!({ "app": app.name, "tenant": scope::label(&app.tenant), "snapshot": snapshot.id })
}

/// The button that returns an app to a snapshot. It fails if someone else deploys first.
pub(super) fn restore_button<'a>(
    visit: &'a Visit,
    label: &'a str,
    app: &AppRecord,
    snapshot: &AppSnapshot,
) -> Action<'a> {
    let left_out = Vec::from_iter(snapshot.left_out.iter().map(String::as_str)).join(", ");
    let gap = if left_out.is_empty() {
        String::new()
    } else {
        format!(" It leaves out {}.", format::abridged(&left_out, 200))
    };
    visit
        .action(label, ROLL_BACK_APP.id, selector(app, snapshot))
        .if_match(Some(app.revision))
        .confirm(format!("Return {} to {}? {EFFECT}{gap}", app.name, moment(snapshot)))
        .then(Tab::Overview.url(app))
}

pub(super) async fn page(visit: &Visit, name: &str, id: &str) -> Fetched<Page> {
    let app = app::find(visit, name).await?;
    let tenant = scope::label(&app.tenant);
    let all = visit.query(LIST_SNAPSHOTS, &app::named(&app)).await?;
    let found = all.snapshots.iter().chain(&all.trash).find(|snapshot| snapshot.id == id);
    let snapshot = found.ok_or_else(|| Error::not_found("snapshot", id))?;

    let details = facts(&[
        ("Taken", time(visit, &snapshot.created_at)),
        ("Cause", html! { (snapshot.shown_cause()) }),
        ("Note", html! { (snapshot.message) }),
        ("By", person(visit, &snapshot.created_by, tenant)),
        ("Deploy", html! { (snapshot.deploy) }),
        ("Pause", html! { (snapshot.pause_ms) " ms" }),
        ("Test", snapshot.test.as_ref().map(|last| test(visit, last)).unwrap_or_default()),
        (
            "Left out",
            html! { (Vec::from_iter(snapshot.left_out.iter().map(String::as_str)).join(", ")) },
        ),
    ]);
    let volumes = table(
        &["Name", "Size", "Node", "Copy", "Store"],
        &snapshot.volumes,
        "",
        |volume| {
            html! {
                td.name { (volume.name) }
                td { (format::bytes(volume.bytes as f64)) }
                @for name in [&volume.node, &volume.copy, &volume.store] { td { (name.as_deref().unwrap_or_default()) } }
            }
        },
    );
    let input = selector(&app, snapshot);
    let restore = html! {
        form.editor data-post=(PLAN_PATH) data-dry-run data-into="restore-plan" data-input=(input) {
            p { "This returns " (name) " to " (moment(snapshot)) ". " (EFFECT) }
            button { "Show changes" }
        }
        div.stack #restore-plan data-keep aria-live="polite" {}
    };

    let body = html! {
        @if let Some(until) = &snapshot.trashed_until { (notice("warn", html! { "It is in the trash, and is deleted " (time(visit, until)) "." })) }
        (card("Details", details))
        (card("Volumes", volumes))
        @if visit.may(ROLL_BACK_APP.id, &input) { (card("Restore", restore)) }
        (clone::section(visit, name, tenant, id))
    };
    let delete = visit
        .action("Delete", "apps.deleteSnapshot", input)
        .confirm(format!(
            "Delete snapshot {id}? It stays restorable for 48 hours, and its backups stay."
        ))
        .then(Tab::Data.url(&app));
    let cli = command(&["app", "snapshots", name], &[("--tenant", tenant)]);
    Ok(Page {
        parents: vec![(name.to_owned(), Tab::Data.url(&app))],
        actions: html! { @if snapshot.trashed_until.is_none() { (delete) } },
        ..Page::new(format!("Snapshot {id}"), cli, body)
    })
}

/// The dry run of a restore, and the button that starts it.
pub(crate) async fn plan(visit: &Visit, input: Value) -> Fetched<Markup> {
    let RollBackApp { app, tenant, .. } = typed::form(&input)?;
    let app = visit.query(GET_APP, &AppSelector { app, tenant }).await?;
    let (body, refusal) = consent::plan(visit, ROLL_BACK_APP.id, &input).await?;
    let planned = typed::read(ROLL_BACK_APP, &body)?;
    let snapshot = planned.snapshot.as_ref().ok_or_else(|| Error::not_found("snapshot", ""))?;

    let harms = consent::reported(&body);
    let harms = harms.iter().map(|harm| &harm.message).filter(|_| refusal.is_none());
    Ok(html! {
        @if let Some(why) = &refusal { (notice("bad", prose(&format::capitalized(why)))) }
        @for warning in harms.chain(planned.warnings.iter()) { (notice("warn", prose(warning))) }
        (up::member_warnings(&planned.members))
        (table(&["Service", "Kind", "Change"], &planned.members, "No services.", up::summary))
        @if planned.approvals > 0 { (notice("warn", html! { "The restore will wait for approval." })) }
        (restore_button(visit, "Restore", &app, snapshot).primary())
    })
}
