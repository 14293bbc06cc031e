//! An app's deploys and snapshots in one table, and the progress of the snapshots that are being taken.

use std::{cmp::Reverse, collections::BTreeMap};

use maud::{Markup, html};
use palisade_contract::scope;
use serde_json::{Value, json};

use super::{
    app_tiles,
    apps::{job_of, progress, selector},
    jobs, snapshot,
};
use crate::{
    format::{self, Fields as _, abridged},
    links::Links,
    visit::{Visit, url},
    widgets::{badge, card_with, fetched, prose, table, time},
};

enum Entry<'a> {
    Deploy(&'a Value),
    Snapshot(&'a Value),
}

/// The newest first. A deploy starts before it takes its snapshot, but that has the data from before the deploy.
fn entries<'a>(deploys: &'a [Value], snapshots: &'a [Value]) -> Vec<Entry<'a>> {
    let mut all = Vec::from_iter(
        deploys.iter().map(Entry::Deploy).chain(snapshots.iter().map(Entry::Snapshot)),
    );
    all.sort_by_key(|entry| {
        let record = match *entry {
            Entry::Deploy(deploy) => deploy,
            Entry::Snapshot(taken) => deploys
                .iter()
                .find(|deploy| deploy["version"] == taken["beforeDeploy"])
                .unwrap_or(taken),
        };
        Reverse(record.text("/createdAt"))
    });
    all
}

/// `rollbacks` has the versions that the app can return to, each with what to ask first.
pub(super) async fn section(
    visit: &Visit,
    app: &Value,
    jobs: &Links<'_>,
    rollbacks: &BTreeMap<u64, String>,
) -> Markup {
    let named = json!({ "app": app["name"], "tenant": scope::label(app.text("/tenant")) });
    let listed = visit.get("apps.snapshots", named.clone()).await;
    let snapshots = listed.as_ref().map(|listed| listed.items("/snapshots")).unwrap_or_default();

    let columns = ["What", "State", "When", "Details", "Action"];
    let rows =
        table(&columns, &entries(app.items("/history"), snapshots), "", |entry| match entry {
            Entry::Deploy(deploy) => deploy_row(visit, app, deploy, jobs, rollbacks),
            Entry::Snapshot(taken) => snapshot_row(visit, app, taken),
        });
    let tests = fetched(&listed, |listed| {
        let tests = &listed["tests"];
        html! {
            @if tests.has("/last") { p { "Last test of a backup: " (snapshot::test(visit, &tests["last"])) } }
            @if tests.has("/skipped") { p { "The weekly test was skipped: " (prose(tests.text("/skipped"))) } }
        }
    });
    let note = html! { input name="message" maxlength="200" aria-label="Note for the snapshot" placeholder="Note"; };
    let take = html! { @if app.has("/volumes/0") { (visit.action("Take a snapshot", "apps.snapshot", named).fields(note)) } };

    html! {
        (copies(visit, app).await)
        (card_with("Timeline", take, html! { (tests) (rows) }))
    }
}

/// The app's newest snapshot and backup jobs, while they run and after they have failed.
async fn copies(visit: &Visit, app: &Value) -> Markup {
    let mut cards = Vec::new();
    for (template, title) in [("app-snapshot", "Snapshot"), ("app-backup", "Backup")] {
        let filter = format!("template = \"{template}\" and subject = {}", app["name"]);
        let input = json!({ "tenant": scope::label(app.text("/tenant")), "filter": filter, "sort": "-id", "limit": 1 });
        let Some(list) = visit.get_if_allowed("jobs.list", input).await else { continue };
        cards.push(fetched(&list, |list| {
            let shown = list
                .items("/items")
                .first()
                .filter(|job| !matches!(job.text("/state"), "done" | "cancelled"));
            shown.map(|job| jobs::progress(title, job)).unwrap_or_default()
        }));
    }
    html! { @for card in cards { (card) } }
}

fn deploy_row(
    visit: &Visit,
    app: &Value,
    deploy: &Value,
    jobs: &Links,
    rollbacks: &BTreeMap<u64, String>,
) -> Markup {
    let (version, by) = (deploy.number("/version"), deploy.text("/createdBy"));
    let mut input = selector(app);
    input["version"] = version.into();
    html! {
        td.name { (jobs.to(job_of(app, deploy), &format!("Deploy {version}"))) }
        td { (progress(deploy.text("/state"))) }
        td { (time(visit, deploy.text("/createdAt"))) }
        td.wrap {
            (deploy.text("/cause")) " " (app_tiles::commit(deploy))
            div { (prose(&abridged(deploy.text("/message"), 160))) }
            div.muted {
                @if let Some(name) = deploy["tokenName"].as_str() { (name) " (" (by) ")" } @else { (by) }
            }
        }
        td {
            @if let Some(question) = rollbacks.get(&version) {
                (visit.action("Roll back", "apps.rollback", input).confirm(question.clone()))
            }
        }
    }
}

fn snapshot_row(visit: &Visit, app: &Value, taken: &Value) -> Markup {
    let id = taken.text("/id");
    let href =
        url(&["apps", app.text("/name"), "snapshots", id], &[("tenant", app.text("/tenant"))]);
    let is_stored = taken.items("/volumes").iter().all(|volume| volume.has("/store"));
    html! {
        td.name { a href=(href) { "Snapshot " (id) } }
        td { @if is_stored { (badge("ok", "in a store")) } @else { (badge("idle", "on nodes")) } }
        td { (time(visit, taken.text("/createdAt"))) }
        td.wrap {
            (snapshot::cause(taken)) ", " (format::bytes(taken.real("/bytes")))
            div { (taken.text("/message")) }
            div.muted { (taken.text("/createdBy")) }
        }
        td { @if visit.may("apps.rollback", &selector(app)) { a.button href=(href) { "Restore or clone" } } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_comes_before_the_deploy_that_took_it() {
        let deploys = [
            json!({"version": 2, "createdAt": "12:02"}),
            json!({"version": 1, "createdAt": "12:00"}),
        ];
        let snapshots = [
            json!({"id": "c", "createdAt": "12:04"}),
            json!({"id": "b", "createdAt": "12:03", "beforeDeploy": 2}),
            json!({"id": "a", "createdAt": "12:01"}),
        ];
        let names = entries(&deploys, &snapshots).into_iter().map(|entry| match entry {
            Entry::Deploy(deploy) => deploy.cell("/version"),
            Entry::Snapshot(taken) => taken.cell("/id"),
        });
        assert_eq!(Vec::from_iter(names), ["c", "2", "b", "a", "1"]);
    }
}
