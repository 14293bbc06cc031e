//! Routes, their certificates, and the ingress nodes that serve them.

use maud::{Markup, html};
use palisade_contract::Nothing;
use palisade_ingress::api::{GET_INGRESS, IngressRecord, LIST_ROUTES, OfTenant, RouteRecord};
use palisade_workloads::api::RouteStatus;

use super::Page;
use crate::{
    format::{self, command},
    visit::{Fetched, PAGE_SIZE, Visit},
    widgets::{
        badge, card, card_with, fetched, link, nothing, or_no_match, pager, prose, search, table,
    },
};

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let list = visit.page_if_allowed(LIST_ROUTES, &OfTenant::default(), "url").await?;
    let ingress = visit.query_if_allowed(GET_INGRESS, &Nothing {}).await;
    let routes = fetched(&list, |list| html! { (routes(visit, &list.items)) (pager(visit, list)) });
    let body = html! {
        (card_with("All routes", search(visit, "targets = 0"), routes))
        @if let Some(ingress) = &ingress { (card("Ingress nodes", fetched(ingress, nodes))) }
    };
    Ok(Page::new("Routes", command(&["route", "ls"], &[("--tenant", &visit.tenant)]), body))
}

/// A URL, as a link if a browser can open it.
pub(super) fn address(url: &str) -> Markup {
    let is_page = (url.starts_with("https://") || url.starts_with("http://")) && !url.contains('*');
    html! { @if is_page { a href=(url) target="_blank" rel="noreferrer" { (url) } } @else { (url) } }
}

/// The cells that the list of all routes and a workload's page share.
fn state(route: &RouteStatus) -> Markup {
    let targets = route.targets as u64;
    let expiry = route.expires_at.as_ref().and_then(|time| time.split('T').next());
    html! {
        td.name { (address(&route.url)) }
        td { (badge(if targets > 0 { "ok" } else { "warn" }, &format::count(targets))) }
        td { (route.certificate) @if let Some(day) = expiry { ", until " (day) } }
        td.wrap { (prose(&format::capitalized(&route.problem))) }
    }
}

/// The routes of one workload.
pub(super) fn of_workload(routes: &[RouteStatus]) -> Markup {
    table(&["URL", "Targets", "Certificate", "Problem"], routes, "", state)
}

fn routes(visit: &Visit, routes: &[RouteRecord]) -> Markup {
    let empty = or_no_match(visit, "No routes. Add `routes` to a workload's spec.");
    let columns = ["URL", "Targets", "Certificate", "Problem", "Workload", "Tenant"];
    table(&columns, routes, empty, |route| {
        html! {
            (state(&route.status))
            td { (link("workloads", &route.workload, &route.tenant)) }
            td { (route.tenant) }
        }
    })
}

fn nodes(ingress: &IngressRecord) -> Markup {
    if !ingress.enabled {
        return nothing("The ingress is off. Turn it on with `palisade ingress enable`.");
    }
    let nodes = ingress.nodes.iter().take(PAGE_SIZE);
    table(&["Node", "Address", "State"], nodes, "No node is selected.", |node| {
        let problems = node.problems.join(", ");
        html! {
            td.name { (link("nodes", &node.name, "")) }
            td { (node.address) }
            td.wrap { @if problems.is_empty() { (badge("ok", "serving")) } @else { (prose(&format::capitalized(&problems))) } }
        }
    })
}
