//! The pages, by URL.

mod access;
pub(crate) mod app;
mod app_tiles;
pub(crate) mod apply;
mod approvals;
mod apps;
pub(crate) mod clone;
mod cluster;
mod editor;
mod events;
pub(crate) mod history;
mod instance;
mod jobs;
pub(crate) mod lists;
mod load;
mod machines;
mod maintenance;
pub(crate) mod menu;
mod node;
mod nodes;
mod numbered;
mod overview;
mod queue;
mod risks;
mod routes;
mod schedules;
mod secrets;
mod services;
pub(crate) mod snapshot;
mod sweeps;
mod totals;
mod traffic;
pub(crate) mod up;
mod volumes;
mod workload;
mod workloads;

use futures::future::{BoxFuture, FutureExt as _};
use http::StatusCode;
use maud::Markup;
use palisade_contract::{Code, Error};

use self::{app::Tab, menu::Section};
use crate::{
    visit::{Fetched, Visit},
    widgets,
};

/// A page, without what surrounds it.
#[derive(Default)]
pub(crate) struct Page {
    pub(crate) title: String,
    /// The title of its [`Section`].
    pub(crate) section: &'static str,
    /// Labels and URLs of the pages above it.
    pub(crate) parents: Vec<(String, String)>,
    /// Badges beside the title.
    pub(crate) badges: Markup,
    pub(crate) actions: Markup,
    pub(crate) body: Markup,
    /// The CLI command that shows the same.
    pub(crate) command: String,
    pub(crate) status: StatusCode,
    pub(crate) has_terminal: bool,
}

impl Page {
    fn new(title: impl Into<String>, command: String, body: Markup) -> Self {
        Self { title: title.into(), command, body, ..Self::default() }
    }
}

fn find<'a>(visit: &'a Visit, path: &[&'a str]) -> Option<BoxFuture<'a, Fetched<Page>>> {
    Some(match *path {
        [] => overview::page(visit).boxed(),
        ["apps"] => apps::list(visit).boxed(),
        ["apps", name] => app::page(visit, name, Tab::Overview).boxed(),
        ["apps", name, tab] => app::page(visit, name, Tab::named(tab)?).boxed(),
        ["apps", name, "snapshots", id] => snapshot::page(visit, name, id).boxed(),
        ["up"] => up::page(visit).boxed(),
        ["workloads"] => workloads::page(visit).boxed(),
        ["workloads", name] => workload::page(visit, name).boxed(),
        ["workloads", name, "versions"] => workload::versions(visit, name).boxed(),
        ["apply"] => apply::page(visit).boxed(),
        ["instances", name] => instance::page(visit, name).boxed(),
        ["instances", name, "terminal"] => instance::terminal(visit, name).boxed(),
        ["nodes"] => nodes::page(visit).boxed(),
        ["nodes", name] => node::page(visit, name).boxed(),
        ["jobs"] => jobs::list(visit).boxed(),
        ["jobs", id] => jobs::job(visit, id).boxed(),
        ["schedules"] => schedules::list(visit).boxed(),
        ["schedules", name] => schedules::page(visit, name).boxed(),
        ["services"] => services::page(visit).boxed(),
        ["routes"] => routes::page(visit).boxed(),
        ["volumes"] => volumes::page(visit).boxed(),
        ["volumes", name] => volumes::one(visit, name).boxed(),
        ["secrets"] => secrets::page(visit).boxed(),
        ["machines"] => machines::page(visit).boxed(),
        ["cluster"] => cluster::page(visit).boxed(),
        ["approvals"] => approvals::list(visit).boxed(),
        ["approvals", id] => approvals::page(visit, id).boxed(),
        ["audit"] => access::audit(visit).boxed(),
        ["events"] => events::page(visit).boxed(),
        ["tokens"] => access::tokens(visit).boxed(),
        ["lists"] => lists::index(visit).boxed(),
        ["lists", group, command] => lists::page(visit, group, command).boxed(),
        _ => return None,
    })
}

pub(crate) async fn render(visit: &Visit) -> Page {
    let path = visit.at.segments();
    let mut rendered = match find(visit, &path) {
        Some(page) => page.await,
        None => Err(Error::new(Code::NotFound, "the console has no such page").into()),
    };
    // A link without a tenant is to the cluster's record, also if a tenant has one of that name.
    if visit.tenant.is_empty() && rendered.as_ref().is_err_and(|it| it.0["code"] == "CONFLICT") {
        let own = Visit { tenant: palisade_contract::scope::CLUSTER.to_owned(), ..visit.clone() };
        if let Some(page) = find(&own, &path) {
            rendered = page.await.or(rendered);
        }
    }
    let mut page = rendered.unwrap_or_else(|problem| Page {
        status: problem.status(),
        ..Page::new("Cannot show this page", String::new(), widgets::problem(&problem))
    });
    if let Some(section) = Section::of(&path) {
        page.section = section.title;
        if let (true, Some(link)) = (path.len() > 1, section.link(visit)) {
            page.parents.insert(0, (section.title.to_owned(), link));
        }
    }
    page
}
