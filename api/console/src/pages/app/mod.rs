//! One app: its heading and its tabs.

mod actions;
mod changes;
mod data;
mod glance;
mod history;
mod logs;
mod overview;
pub(crate) mod variables;

use maud::{Markup, html};
use palisade_apps::api::{AppRecord, AppSelector, AppSnapshot, GET_APP};
use palisade_contract::scope;

use super::Page;
use crate::{
    format::{self, command},
    visit::{Fetched, Visit, url},
    widgets::status_of,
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

    pub(super) fn url(self, app: &AppRecord) -> String {
        let tenant = [("tenant", app.tenant.as_str())];
        match self {
            Self::Overview => url(&["apps", &app.name], &tenant),
            _ => url(&["apps", &app.name, self.name()], &tenant),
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
    let app = find(visit, name).await?;
    let content = match tab {
        Tab::Overview => overview::tab(visit, &app).await,
        Tab::History => history::tab(visit, &app).await,
        Tab::Logs => logs::tab(visit, &app),
        Tab::Variables => variables::tab(visit, &app).await,
        Tab::Data => data::tab(visit, &app).await,
    };
    Ok(Page {
        badges: status_of(&app.condition().state),
        actions: actions::buttons(visit, &app),
        ..Page::new(name, tab.command(name, &app.tenant), html! { (tabs(&app, tab)) (content) })
    })
}

fn tabs(app: &AppRecord, current: Tab) -> Markup {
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

/// The app of this name in the page's tenant.
pub(super) async fn find(visit: &Visit, name: &str) -> Fetched<AppRecord> {
    visit.query(GET_APP, &AppSelector { app: name.to_owned(), tenant: String::new() }).await
}

/// The input that names an app. The cluster's own is named as such, so that a tenant's app cannot take its place.
pub(super) fn named(app: &AppRecord) -> AppSelector {
    AppSelector { app: app.name.clone(), tenant: scope::label(&app.tenant).to_owned() }
}

fn snapshot_url(app: &AppRecord, snapshot: &AppSnapshot) -> String {
    url(&["apps", &app.name, "snapshots", &snapshot.id], &[("tenant", &app.tenant)])
}

fn job_url(app: &AppRecord, job: &str, step: &str) -> String {
    url(&["jobs", job], &[("tenant", &app.tenant), ("step", step)])
}
