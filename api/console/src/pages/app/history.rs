//! The history tab: each deploy with its snapshot and its changes, among the snapshots that people have taken.

use std::{cmp::Reverse, collections::BTreeMap};

use maud::{Markup, html};
use palisade_apps::api::{
    AppRecord, AppSelector, AppSnapshot, AppSnapshots, DeployRecord, Document, GET_DOCUMENT,
    GetAppDocument, LIST_SNAPSHOTS, Occasion, ROLL_BACK_APP, State,
};
use palisade_contract::harms::HarmKind;
use palisade_state::json::from_value;
use palisade_workloads::{api::GET_WORKLOAD, spec::RouteEntry};
use serde_json::json;

use super::{changes, named, snapshot_url};
use crate::{
    format,
    links::{Links, Target},
    pages::{app_tiles, apps::progress, maintenance, snapshot, workload},
    people::person,
    power, unfold,
    visit::Visit,
    widgets::{card, fetched, time},
};

/// Changed services that a row shows before it is unfolded.
const CHANGES_SHOWN: usize = 4;

/// A deploy, a snapshot, or a deploy and the snapshot that it took first.
enum Row<'a> {
    Deploy(&'a DeployRecord, Option<&'a AppSnapshot>),
    Snapshot(&'a AppSnapshot),
}

/// The newest first. Hourly snapshots and backups would crowd out the deploys, so only the data tab lists them.
fn rows<'a>(deploys: &'a [DeployRecord], snapshots: &'a [AppSnapshot]) -> Vec<Row<'a>> {
    let mut others = Vec::from_iter(snapshots);
    others
        .retain(|taken| !matches!(taken.cause.known(), Some(Occasion::Hourly | Occasion::Backup)));

    let mut rows = Vec::new();
    for deploy in deploys {
        let own = others.iter().position(|taken| taken.before_deploy == Some(deploy.version));
        rows.push(Row::Deploy(deploy, own.map(|position| others.remove(position))));
    }
    rows.extend(others.into_iter().map(Row::Snapshot));

    rows.sort_by_key(|row| match *row {
        Row::Deploy(deploy, _) => Reverse(deploy.created_at.as_str()),
        Row::Snapshot(taken) => Reverse(taken.created_at.as_str()),
    });
    rows
}

/// What the rows are drawn from.
struct History<'a> {
    visit: &'a Visit,
    app: &'a AppRecord,
    snapshots: Option<&'a AppSnapshots>,
    jobs: Links<'a>,
    /// By the number of the deploy. A removal has an empty one, and one that cannot be read is absent.
    documents: BTreeMap<u64, Document>,
    /// The app's routes that are in maintenance now.
    maintenance: Vec<String>,
}

/// Old jobs are deleted.
fn job_of<'a>(app: &'a AppRecord, deploy: &'a DeployRecord) -> Target<'a> {
    ("job", &deploy.job, &app.tenant)
}

pub(super) async fn tab(visit: &Visit, app: &AppRecord) -> Markup {
    let listed = visit.query(LIST_SNAPSHOTS, &named(app)).await;
    let jobs = app.history().iter().map(|deploy| job_of(app, deploy)).collect();
    let history = History {
        visit,
        app,
        snapshots: listed.as_ref().ok(),
        jobs: Links::check(visit, jobs).await,
        documents: documents(visit, app).await,
        maintenance: present_maintenance(visit, app).await,
    };
    let snapshots = history.snapshots.map(|listed| listed.snapshots.as_slice()).unwrap_or_default();

    let body = html! {
        (fetched(&listed, |_| html! {}))
        ol.history {
            @for row in rows(app.history(), snapshots) {
                @match row {
                    Row::Deploy(deploy, taken) => (history.deploy_row(deploy, taken)),
                    Row::Snapshot(taken) => (history.snapshot_row(taken)),
                }
            }
        }
    };
    card("Timeline", body)
}

async fn documents(visit: &Visit, app: &AppRecord) -> BTreeMap<u64, Document> {
    let mut documents = BTreeMap::new();
    for deploy in app.history() {
        let AppSelector { app, tenant } = named(app);
        let request = GetAppDocument { app, tenant, version: Some(deploy.version) };
        if deploy.is_removal() {
            documents.insert(deploy.version, Document::default());
        } else if let Ok(document) = visit.query(GET_DOCUMENT, &request).await {
            documents.insert(deploy.version, document);
        }
    }
    documents
}

async fn present_maintenance(visit: &Visit, app: &AppRecord) -> Vec<String> {
    let mut all = Vec::new();
    for member in power::services(app) {
        if app.urls.iter().any(|route| route.service == member.service) {
            match visit.query(GET_WORKLOAD, &workload::named(&member.name, &app.tenant)).await {
                Ok(workload) => all.extend(maintenance::of(&workload.spec.routes)),
                Err(_) => all.push(format!("any route of {}", member.service)),
            }
        }
    }
    all
}

impl History<'_> {
    fn byline(&self, at: &str, author: &str) -> Markup {
        html! { (time(self.visit, at)) @if !author.is_empty() { " by " (person(self.visit, author, &self.app.tenant)) } }
    }

    fn deploy_row(&self, deploy: &DeployRecord, taken: Option<&AppSnapshot>) -> Markup {
        let number = deploy.version;
        let can_return =
            deploy.state == State::Done && !deploy.is_removal() && self.app.version != number;
        html! {
            li id={ "deploy-" (number) } {
                div {
                    div.title {
                        strong { (self.jobs.to(job_of(self.app, deploy), &format!("Deploy {number}"))) }
                        (progress(&deploy.state))
                    }
                    div.muted { (self.byline(&deploy.created_at, &deploy.created_by)) }
                }
                div {
                    div { code { (deploy.cause) } " " (app_tiles::commit(deploy.commit.as_ref())) }
                    (self.changes(number))
                    @for sent in &deploy.sent_files {
                        div.muted { "Files sent " (self.byline(&sent.created_at, &sent.created_by)) " " (app_tiles::commit(sent.commit.as_ref())) }
                    }
                    div.outcome.bad[deploy.state == State::Failed] { (unfold::message(&deploy.message)) }
                }
                div.actions {
                    @if let Some(taken) = taken { (self.snapshot_link(taken, "Snapshot before it")) }
                    @if can_return { div.actions.rollbacks { (self.rollback(number)) (self.rollback_with_data(number)) } }
                }
            }
        }
    }

    fn snapshot_row(&self, taken: &AppSnapshot) -> Markup {
        html! {
            li id={ "snapshot-" (taken.id) } {
                div { strong { "Snapshot" } div.muted { (self.byline(&taken.created_at, &taken.created_by)) } }
                div { div { (format::capitalized(&taken.shown_cause())) } div { (taken.message) } }
                div.actions { (self.snapshot_link(taken, "Show it")) }
            }
        }
    }

    fn snapshot_link(&self, taken: &AppSnapshot, label: &str) -> Markup {
        html! {
            div {
                a href=(snapshot_url(self.app, taken)) { (label) }
                div.footnote { (taken.id) ", " (format::bytes(taken.bytes as f64)) }
            }
        }
    }

    /// The differences from the last deploy that succeeded before it, if that is still kept.
    fn changes(&self, number: u64) -> Markup {
        let nothing = Document::default();
        let mut earlier = self.app.history().iter().filter(|one| one.version < number);
        let before = match earlier.find(|deploy| deploy.state == State::Done) {
            Some(previous) => self.documents.get(&previous.version),
            None => self.documents.contains_key(&1).then_some(&nothing),
        };
        let (Some(before), Some(after)) = (before, self.documents.get(&number)) else {
            return html! {};
        };

        let lines = changes::between(before, after);
        let (shown, folded) = lines.split_at(lines.len().min(CHANGES_SHOWN));
        html! {
            @for line in shown { div { (line) } }
            @if !folded.is_empty() {
                details { summary { (folded.len()) " more" } @for line in folded { div { (line) } } }
            }
        }
    }

    fn rollback(&self, number: u64) -> Markup {
        let name = &self.app.name;
        let question = format!(
            "Roll {name} back to deploy {number}? One-off steps do not run, and the data stays as it is."
        );
        // A document that cannot be read counts as one without maintenance.
        let specs =
            self.documents.get(&number).into_iter().flat_map(|document| &document.workloads);
        let routes =
            specs.filter_map(|spec| from_value::<Vec<RouteEntry>>(&spec.value["routes"]).ok());
        let question =
            maintenance::question(question, &self.maintenance, &Vec::from_iter(routes.flatten()));

        let mut input = json!(named(self.app));
        input["version"] = number.into();
        let choices: &[HarmKind] =
            if self.app.urls.is_empty() { &[] } else { &[HarmKind::OpenRoute] };
        html! { (self.visit.action("Roll back", ROLL_BACK_APP.id, input).confirm(question).choices(choices)) }
    }

    fn rollback_with_data(&self, number: u64) -> Markup {
        let taken = self.snapshots.and_then(|listed| listed.for_rollback_to(number));
        html! { @if let Some(taken) = taken { (snapshot::restore_button(self.visit, "Roll back with data", self.app, taken)) } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::samples;

    #[test]
    fn a_deploy_shares_a_row_with_its_snapshot() {
        let deploys =
            [samples::deploy(3, State::Done, "12:03"), samples::deploy(2, State::Done, "12:01")];
        let snapshots = [
            json!({"id": "hourly", "createdAt": "12:05", "cause": "hourly"}),
            json!({"id": "own", "createdAt": "12:04", "beforeDeploy": 3}),
            json!({"id": "manual", "createdAt": "12:02"}),
            json!({"id": "of-a-forgotten-deploy", "createdAt": "12:00", "beforeDeploy": 1}),
        ];
        let snapshots = snapshots.map(samples::snapshot);

        let names = rows(&deploys, &snapshots).into_iter().map(|row| match row {
            Row::Deploy(deploy, taken) => {
                format!("{}{}", deploy.version, taken.map_or("", |taken| &taken.id))
            }
            Row::Snapshot(taken) => taken.id.clone(),
        });
        assert_eq!(Vec::from_iter(names), ["3own", "manual", "2", "of-a-forgotten-deploy"]);
    }
}
