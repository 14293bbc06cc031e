//! Routes, their certificates, and the ingress nodes that serve them.

use maud::{Markup, html};
use serde_json::{Value, json};

use super::Page;
use crate::{
    format::{self, Fields as _, command},
    visit::{Fetched, PAGE_SIZE, Visit},
    widgets::{
        badge, card, card_with, fetched, link, nothing, or_no_match, pager, prose, search, table,
    },
};

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let list = visit.list_if_allowed("routes.list", json!({}), "url").await?;
    let ingress = visit.get_if_allowed("ingress.get", json!({})).await;
    let routes = fetched(&list, |list| html! { (routes(visit, list)) (pager(visit, list)) });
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
fn state(route: &Value) -> Markup {
    let targets = route.number("/targets");
    let expiry = route.text("/expiresAt").split('T').next().filter(|day| !day.is_empty());
    html! {
        td.name { (address(route.text("/url"))) }
        td { (badge(if targets > 0 { "ok" } else { "warn" }, &format::count(targets))) }
        td { (route.text("/certificate")) @if let Some(day) = expiry { ", until " (day) } }
        td.wrap { (prose(&format::capitalized(route.text("/problem")))) }
    }
}

/// The routes of one workload.
pub(super) fn of_workload(routes: &[Value]) -> Markup {
    table(&["URL", "Targets", "Certificate", "Problem"], routes, "", state)
}

fn routes(visit: &Visit, list: &Value) -> Markup {
    let empty = or_no_match(visit, "No routes. Add `routes` to a workload's spec.");
    let columns = ["URL", "Targets", "Certificate", "Problem", "Workload", "Tenant"];
    table(&columns, list.items("/items"), empty, |route| {
        html! {
            (state(route))
            td { (link("workloads", route.text("/workload"), route.text("/tenant"))) }
            td { (route.text("/tenant")) }
        }
    })
}

fn nodes(ingress: &Value) -> Markup {
    if !ingress.is("/enabled") {
        return nothing("The ingress is off. Turn it on with `palisade ingress enable`.");
    }
    let nodes = ingress.items("/nodes").iter().take(PAGE_SIZE);
    table(&["Node", "Address", "State"], nodes, "No node is selected.", |node| {
        let problems = node.joined("/problems");
        html! {
            td.name { (link("nodes", node.text("/name"), "")) }
            td { (node.text("/address")) }
            td.wrap { @if problems.is_empty() { (badge("ok", "serving")) } @else { (prose(&format::capitalized(&problems))) } }
        }
    })
}
