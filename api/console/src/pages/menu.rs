//! The navigation. The page of a feature that is not in use is listed under More.

use serde_json::json;

use super::machines;
use crate::{format::Fields as _, visit::Visit};

/// An entry of the navigation.
pub(crate) struct Section {
    pub(crate) title: &'static str,
    /// Its URL, then the other first segments of its pages.
    paths: &'static [&'static str],
    /// It is offered to users who may call one of these, or to all if there is none.
    methods: &'static [&'static str],
    /// It is in use if one of these lists has a record, or if there is none.
    records: &'static [&'static str],
}

const SECTIONS: &[Section] = &[
    Section::always("Overview", &[], &[]),
    Section::always("Apps", &["apps", "up"], &["apps.list"]),
    Section::always("Workloads", &["workloads", "instances", "apply"], &["workloads.list"]),
    Section::if_used("Nodes", &["nodes"], &["nodes.list"]),
    Section::if_used("Jobs", &["jobs", "schedules"], &["jobs.list", "schedules.list"]),
    Section::if_used("Services", &["services"], &["services.list"]),
    Section::if_used("Routes", &["routes"], &["routes.list"]),
    Section::if_used("Volumes", &["volumes"], &["volumes.list"]),
    Section::if_used("Secrets", &["secrets"], &["secrets.list"]),
    Section {
        title: "Machines",
        paths: &["machines"],
        methods: &[machines::LIST],
        records: &[machines::LIST, "providerPools.list"],
    },
    Section::if_used("Approvals", &["approvals"], &["approvals.list"]),
    Section::always("Events", &["events"], &["events.list"]),
    Section::always("Cluster", &["cluster"], &["cluster.status"]),
    Section::always("Access", &["tokens", "audit"], &["apiTokens.list", "audit.list"]),
    Section::always("More", &["lists"], &[]),
];

impl Section {
    const fn always(
        title: &'static str,
        paths: &'static [&'static str],
        methods: &'static [&'static str],
    ) -> Self {
        Self { title, paths, methods, records: &[] }
    }

    const fn if_used(
        title: &'static str,
        paths: &'static [&'static str],
        methods: &'static [&'static str],
    ) -> Self {
        Self { title, paths, methods, records: methods }
    }

    /// The section that a page belongs to.
    pub(super) fn of(path: &[&str]) -> Option<&'static Self> {
        SECTIONS.iter().find(|section| match path.first() {
            Some(first) => section.paths.contains(first),
            None => section.paths.is_empty(),
        })
    }

    /// Its URL, if the user may see it.
    pub(crate) fn link(&self, visit: &Visit) -> Option<String> {
        let allowed = self.methods.iter().position(|method| visit.may_list(method));
        let position = allowed.or(self.methods.is_empty().then_some(0))?;
        Some(visit.link(self.paths.get(position..=position).unwrap_or_default(), &[]))
    }

    async fn is_used(&self, visit: &Visit) -> bool {
        for method in self.records {
            match visit.get_if_allowed(method, json!({ "limit": 1 })).await {
                None => {}
                Some(Ok(list)) if list.items("/items").is_empty() => {}
                // If the list fails, its page says why.
                Some(_) => return true,
            }
        }
        self.records.is_empty()
    }
}

/// The main menu: the sections that are in use, and the one with this title.
pub(crate) async fn shown(visit: &Visit, current: &str) -> Vec<&'static Section> {
    let mut shown = Vec::new();
    for section in SECTIONS {
        if section.title == current || section.is_used(visit).await {
            shown.push(section);
        }
    }
    shown
}

/// The sections that the main menu may lack.
pub(super) fn optional() -> impl Iterator<Item = &'static Section> {
    SECTIONS.iter().filter(|section| !section.records.is_empty())
}
