//! The pages, by URL.

mod access;
pub(crate) mod apply;
mod apps;
mod cluster;
mod editor;
pub(crate) mod history;
mod instance;
mod jobs;
pub(crate) mod lists;
mod machines;
mod node;
mod nodes;
mod overview;
mod protections;
mod routes;
mod schedules;
mod secrets;
mod services;
mod totals;
pub(crate) mod up;
mod volumes;
mod workload;
mod workloads;

use futures::future::{BoxFuture, FutureExt as _};
use http::StatusCode;
use maud::Markup;
use palisade_contract::{Code, Error};
use serde_json::json;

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

/// An entry of the navigation.
pub(crate) struct Section {
    pub(crate) title: &'static str,
    /// Its URL, then the other first segments of its pages.
    paths: &'static [&'static str],
    /// It is offered to users who may call one of these, or to all if there is none.
    methods: &'static [&'static str],
}

const SECTIONS: &[Section] = &[
    Section { title: "Overview", paths: &[], methods: &[] },
    Section { title: "Apps", paths: &["apps", "up"], methods: &["apps.list"] },
    Section {
        title: "Workloads",
        paths: &["workloads", "instances", "apply"],
        methods: &["workloads.list"],
    },
    Section { title: "Nodes", paths: &["nodes"], methods: &["nodes.list"] },
    Section { title: "Jobs", paths: &["jobs", "schedules"], methods: &["jobs.list"] },
    Section { title: "Services", paths: &["services"], methods: &["services.list"] },
    Section { title: "Routes", paths: &["routes"], methods: &["routes.list"] },
    Section { title: "Volumes", paths: &["volumes"], methods: &["volumes.list"] },
    Section { title: "Secrets", paths: &["secrets"], methods: &["secrets.list"] },
    Section { title: "Machines", paths: &["machines"], methods: &[machines::LIST] },
    Section { title: "Cluster", paths: &["cluster"], methods: &["cluster.status"] },
    Section {
        title: "Access",
        paths: &["approvals", "audit", "events", "tokens"],
        methods: &["approvals.list", "audit.list", "events.list", "apiTokens.list"],
    },
    Section { title: "More", paths: &["lists"], methods: &[] },
];

impl Section {
    /// Its URL, if the user may see it.
    pub(crate) fn link(&self, visit: &Visit) -> Option<String> {
        let allowed = self.methods.iter().position(|method| visit.may_list(method));
        let position = allowed.or(self.methods.is_empty().then_some(0))?;
        Some(visit.link(self.paths.get(position..=position).unwrap_or_default(), &[]))
    }
}

/// The entries of the navigation. A tenant that runs on shared nodes gets none for nodes or machines.
pub(crate) async fn sections(visit: &Visit) -> Vec<&'static Section> {
    let mut shown = vec![];
    for section in SECTIONS {
        if let [method @ ("nodes.list" | machines::LIST)] = section.methods
            && !visit.tenants.is_empty()
            && let Some(Ok(list)) = visit.get_if_allowed(method, json!({ "limit": 1 })).await
            && list["items"] == json!([])
        {
            continue;
        }
        shown.push(section);
    }
    shown
}

fn find<'a>(visit: &'a Visit, path: &[&'a str]) -> Option<BoxFuture<'a, Fetched<Page>>> {
    Some(match *path {
        [] => overview::page(visit).boxed(),
        ["apps"] => apps::list(visit).boxed(),
        ["apps", name] => apps::page(visit, name).boxed(),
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
        ["approvals"] => access::approvals(visit).boxed(),
        ["approvals", id] => access::approval(visit, id).boxed(),
        ["audit"] => access::audit(visit).boxed(),
        ["events"] => access::events(visit).boxed(),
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
    let is_own = |section: &&Section| match path.first() {
        Some(first) => section.paths.contains(first),
        None => section.paths.is_empty(),
    };
    if let Some(section) = SECTIONS.iter().find(is_own) {
        page.section = section.title;
        if let (true, Some(link)) = (path.len() > 1, section.link(visit)) {
            page.parents.insert(0, (section.title.to_owned(), link));
        }
    }
    page
}
