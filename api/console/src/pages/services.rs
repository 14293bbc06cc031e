//! Services: who provides and who requires, pins, and what breaks without a node.

use std::collections::BTreeMap;

use maud::{Markup, html};
use palisade_contract::Nothing;
use palisade_services::api::{
    LIST_DEPENDENTS, LIST_PINS, LIST_SERVICES, ListServices, OnePlan, PinRecord, ServiceRecord,
    Take,
};
use palisade_workloads::spec::RequiresValue;
use serde_json::json;

use super::{
    Page,
    totals::{self, Related},
};
use crate::{
    format::{self, command},
    graph::{self, Edge, Node},
    visit::{Fetched, PAGE_SIZE, Visit, url},
    widgets::{
        badge, card, card_with, fetched, link, nothing, or_no_match, pager, scanned, search, table,
        tone,
    },
};

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let list = visit.page_if_allowed(LIST_SERVICES, &ListServices::default(), "name").await?;
    let may_scan = visit.may_list(totals::WORKLOADS.method);
    let workloads = if may_scan { totals::WORKLOADS.latest(visit).await } else { None };
    let mut pins = None;
    if visit.may_call(LIST_PINS, &Nothing {}) {
        pins = Some(
            visit.query_with(LIST_PINS, &Nothing {}, &[("limit", &PAGE_SIZE.to_string())]).await,
        );
    }
    let dependents = match visit.at.param("without") {
        "" => None,
        node => Some(visit.query(LIST_DEPENDENTS, &OnePlan { node: node.to_owned() }).await),
    };
    let services =
        fetched(&list, |list| html! { (services(visit, &list.items)) (pager(visit, list)) });
    let body = html! {
        @if may_scan { (card("Dependencies", scanned(visit, workloads.as_ref(), |all| dependencies(&all.related)))) }
        (card_with("All services", search(visit, "Name, or listed = 0"), services))
        @if visit.may_list(LIST_DEPENDENTS.id) { (without(visit, dependents.as_ref())) }
        @if let Some(pins) = &pins { (card("Pins", fetched(pins, |pins| pin_table(visit, pins)))) }
    };
    Ok(Page::new("Services", command(&["service", "ls"], &[("--tenant", &visit.tenant)]), body))
}

fn services(visit: &Visit, services: &[ServiceRecord]) -> Markup {
    let empty = or_no_match(visit, "No services. A workload with `ports` is a service.");
    let columns = ["Name", "Endpoints", "Ports", "Provides", "Tenant"];
    table(&columns, services, empty, |service| {
        let listed = service.listed as u64;
        html! {
            td.name { (link("workloads", &service.name, &service.tenant)) }
            td { (badge(if listed > 0 { "ok" } else { "warn" }, &format::count(listed))) }
            td { @for (name, port) in &service.ports { span.tag { (name) @if let Some(port) = port { "=" (port) } } " " } }
            td { (Vec::from_iter(service.provides.iter().map(String::as_str)).join(", ")) }
            td { (service.tenant) }
        }
    })
}

/// The name of what a requirement is taken from.
fn source(requirement: &RequiresValue) -> &str {
    match requirement {
        RequiresValue::Name(name) => name,
        RequiresValue::Entry(entry) => entry.from.as_ref().unwrap_or(&entry.name),
    }
}

/// Arrows lead from each workload to what it requires.
fn dependencies(related: &[Related]) -> Markup {
    let (mut nodes, mut edges) = (vec![], vec![]);
    let mut providers: BTreeMap<(&str, &str), Vec<usize>> = BTreeMap::new();
    for workload in related {
        let (tenant, name) = (workload.tenant.as_str(), workload.name.as_str());
        let provided: Vec<_> = workload.provides.iter().map(String::as_str).collect();
        for provision in provided.iter().copied().chain([name]) {
            providers.entry((tenant, provision)).or_default().push(nodes.len());
        }
        let phase = format::word(&workload.condition);
        let detail = [phase.as_str()].into_iter().chain(provided).collect::<Vec<_>>().join(" · ");
        let href = Some(url(&["workloads", name], &[("tenant", tenant)]));
        nodes.push(Node { label: name.to_owned(), detail, tone: tone(&phase), href });
    }
    for (from, workload) in related.iter().enumerate() {
        for requirement in &workload.requires {
            let name = source(requirement);
            let found = providers.entry((workload.tenant.as_str(), name)).or_insert_with(|| {
                let (label, detail) = (name.to_owned(), "service".to_owned());
                nodes.push(Node { label, detail, tone: "idle", href: None });
                vec![nodes.len() - 1]
            });
            edges.extend(found.iter().map(|to| Edge { from, to: *to }));
        }
    }
    html! {
        @if nodes.is_empty() { (nothing("No workload has `requires` or `provides`.")) } @else {
            (graph::draw("Dependencies", &nodes, &edges))
            p.footnote { "Arrows lead from a workload to what it requires." }
        }
    }
}

/// Which provider each consumer uses.
pub(super) fn takes(takes: &[Take], empty: &str) -> Markup {
    let rows = table(
        &["Node", "Consumer", "Requires", "Provider"],
        takes.iter().take(PAGE_SIZE),
        empty,
        |take| {
            html! {
                td { (link("nodes", &take.node, "")) }
                td { (take.consumer) }
                td { (take.provision) }
                td { (take.provider) @if take.pinned { " " span.tag { "pinned" } } }
            }
        },
    );
    html! { (rows) @if takes.len() > PAGE_SIZE { p.footnote { "And " (takes.len() - PAGE_SIZE) " more." } } }
}

fn without(visit: &Visit, dependents: Option<&Fetched<Vec<Take>>>) -> Markup {
    let form = html! {
        form.action action="services" {
            input name="without" value=(visit.at.param("without")) aria-label="Node" placeholder="Node" required;
            button { "Check" }
        }
    };
    let show = |found: &Vec<Take>| takes(found, "Nothing on another node would lose its provider.");
    let body = match dependents {
        Some(dependents) => fetched(dependents, show),
        None => nothing("Name a node to see which requirements would lose their provider."),
    };
    card_with("What breaks without a node", form, body)
}

fn pin_table(visit: &Visit, pins: &palisade_contract::Page<PinRecord>) -> Markup {
    let empty = "No pins. A pin chooses the provider that a node's consumers use.";
    let fields = html! {
        @for (name, label) in [("node", "Node"), ("provision", "Requirement"), ("from", "Node or workload/NAME")] {
            input name=(name) aria-label=(label) placeholder=(label) required;
        }
    };
    html! {
        (table(&["Node", "Requirement", "Provider", "Action"], &pins.items, empty, |pin| html! {
            td { (link("nodes", &pin.node, "")) }
            td { (pin.provision) }
            td { (pin.from) }
            td { (visit.action("Unpin", "pins.remove", json!({ "node": pin.node, "provision": pin.provision }))) }
        }))
        @if pins.next_cursor.is_some() { p.footnote { a href="lists/service/pins" { "All pins" } } }
        (visit.action("Pin", "pins.set", json!({})).fields(fields))
    }
}
