//! One app: its heading and its tabs.

mod actions;
mod changes;
mod data;
mod glance;
mod history;
mod overview;
pub(crate) mod variables;

use maud::{Markup, html};
use palisade_contract::scope;
use serde_json::{Value, json};

use super::{Page, apps::state_of, history::Subject};
use crate::{
    format::{self, Fields as _, command},
    links::Target,
    people,
    responses::{App, parse},
    visit::{Fetched, Visit, url},
    widgets::{nothing, status},
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tab {
    Overview,
    History,
    Logs,
    Variables,
    Data,
}

impl Tab {
    const ALL: [Self; 5] = [Self::Overview, Self::History, Self::Logs, Self::Variables, Self::Data];

    /// The tab with this last part of a URL.
    pub(super) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|tab| tab.name() == name)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Overview => "overview",
            Self::History => "history",
            Self::Logs => "logs",
            Self::Variables => "variables",
            Self::Data => "data",
        }
    }

    /// The ids of its sections. A link to one of them on the app's own URL leads to this tab.
    fn anchors(self) -> Option<&'static str> {
        match self {
            Self::Overview => None,
            Self::History => Some("timeline"),
            Self::Logs => Some("logs"),
            Self::Variables => Some("variables variables-form"),
            Self::Data => Some("volumes snapshots"),
        }
    }

    pub(super) fn url(self, app: &Value) -> String {
        let (name, tenant) = (app.text("/name"), [("tenant", app.text("/tenant"))]);
        match self {
            Self::Overview => url(&["apps", name], &tenant),
            _ => url(&["apps", name, self.name()], &tenant),
        }
    }

    /// The CLI command that shows the same.
    fn command(self, app: &str, tenant: &str) -> String {
        let words: &[&str] = match self {
            Self::Overview | Self::History => &["app", "show", app],
            Self::Logs => &["logs", "--app", app],
            Self::Variables => &["env", "ls", "--app", app],
            Self::Data => &["app", "snapshots", app],
        };
        command(words, &[("--tenant", scope::label(tenant))])
    }
}

pub(super) async fn page(visit: &Visit, name: &str, tab: Tab) -> Fetched<Page> {
    let app = visit.get("apps.get", json!({ "app": name })).await?;
    let record: App = parse(&app)?;

    let content = match tab {
        Tab::Overview => overview::tab(visit, &app).await,
        Tab::History => history::tab(visit, &app, &record).await,
        Tab::Logs => logs(visit, &app),
        Tab::Variables => variables::tab(visit, &app).await,
        Tab::Data => data::tab(visit, &app).await,
    };
    let cli = tab.command(name, app.text("/tenant"));
    Ok(Page {
        badges: status(state_of(&app)),
        actions: actions::buttons(visit, &app, &record),
        ..Page::new(name, cli, html! { (tabs(&app, tab)) (content) })
    })
}

fn tabs(app: &Value, current: Tab) -> Markup {
    html! {
        nav.tabs aria-label="Views" {
            @for tab in Tab::ALL {
                a href=(tab.url(app)) aria-current=[(tab == current).then_some("page")] data-anchors=[tab.anchors()] {
                    (format::capitalized(tab.name()))
                }
            }
        }
    }
}

fn logs(visit: &Visit, app: &Value) -> Markup {
    let viewer = Subject::of("app", app).logs(visit);
    html! {
        @if viewer.0.is_empty() { (nothing("You may not read this app's logs.")) } @else { div.tall { (viewer) } }
    }
}

/// The input that names an app. The cluster's own is named as such, so that a tenant's app cannot take its place.
fn named(app: &Value) -> Value {
    json!({ "app": app["name"], "tenant": scope::label(app.text("/tenant")) })
}

/// The job of a deploy or a member. Old jobs are deleted.
fn job_of<'a>(app: &'a Value, record: &'a Value) -> Target<'a> {
    ("job", record.text("/job"), app.text("/tenant"))
}

fn snapshot_url(app: &Value, snapshot: &Value) -> String {
    let path = ["apps", app.text("/name"), "snapshots", snapshot.text("/id")];
    url(&path, &[("tenant", app.text("/tenant"))])
}

fn author(visit: &Visit, app: &Value, deploy: &Value) -> Markup {
    people::person(visit, deploy.text("/createdBy"), app.text("/tenant"))
}
