//! The queues of pools: each tenant's share, and what waits.

use maud::{Markup, html};
use palisade_capacity::api::{
    LIST_PENDING, LIST_POOLS, ListPending, ListPools, PendingRequests, TenantShare,
};

use super::jobs;
use crate::{
    format,
    visit::{PAGE_SIZE, Visit},
    widgets::{bar, card, link, problem, table, time},
};

/// A tenant can list only the pools that it owns, and its other work usually waits in this one.
const DEFAULT_POOL: &str = "default";

/// A card for each pool in which something waits, or which tenants share.
pub(super) async fn section(visit: &Visit) -> Markup {
    let pools = match visit.query_if_allowed(LIST_POOLS, &ListPools::default()).await {
        Some(Ok(pools)) => pools.items,
        Some(Err(why)) => return problem(&why),
        None => return html! {},
    };

    let mut cards = Vec::new();
    for pool in pools.iter().filter(|pool| pool.pending > 0 || pool.shares.len() > 1) {
        cards.push(queue(visit, &pool.name, &pool.shares).await);
    }
    if pools.iter().all(|pool| pool.name != DEFAULT_POOL) {
        cards.push(queue(visit, DEFAULT_POOL, &[]).await);
    }
    html! { @for card in &cards { (card) } }
}

async fn queue(visit: &Visit, pool: &str, shares: &[TenantShare]) -> Markup {
    let request = ListPending { name: pool.to_owned(), tenant: None };
    let limit = PAGE_SIZE.to_string();
    let options = [("sort", "position"), ("limit", limit.as_str())];
    let pending = match visit.query_with(LIST_PENDING, &request, &options).await {
        Ok(pending) => pending,
        Err(why) => return problem(&why),
    };
    if pending.items.is_empty() && shares.is_empty() {
        return html! {};
    }

    let columns = ["Place", "Waiting", "Count", "Tenant", "Share", "Since", "Why"];
    let body = html! {
        @if !shares.is_empty() {
            (table(&["Tenant", "Share", "Weight"], shares, "", |one| html! {
                td.name { (tenant(&one.tenant)) }
                td { div.ratio { (bar(&[("busy", one.share.min(1.0))], 1.0)) (percent(one.share)) } }
                td { (one.weight) }
            }))
        }
        (table(&columns, &pending.items, "Nothing waits.", |requests| row(visit, requests)))
        @if pending.next_cursor.is_some() {
            p.footnote { code { (format::command(&["pool", "pending", pool], &[])) } " shows more." }
        }
    };
    card(&format!("Queue of pool {pool}"), body)
}

fn tenant(name: &str) -> &str {
    if name.is_empty() { "(none)" } else { name }
}

fn percent(share: f64) -> String {
    format!("{:.0}%", share * 100.0)
}

fn row(visit: &Visit, requests: &PendingRequests) -> Markup {
    html! {
        td { @if let Some(position) = requests.position { (position) } @else { "–" } }
        td.name {
            @match &requests.workload {
                Some(name) => (link("workloads", name, &requests.tenant)),
                None => a href=(jobs::href(&requests.group, &requests.tenant)) { "Tasks of a job" },
            }
        }
        td { (format::count(requests.count)) }
        td { (tenant(&requests.tenant)) }
        td { (requests.share.map(percent).unwrap_or_default()) }
        td { (time(visit, &requests.since)) }
        td.wrap.muted {
            @if requests.never_fits { "Fits on no node. " }
            @if let Some(rule) = &requests.rule { "Behind others by " (format::words(&format::word(rule))) ". " }
            @if let Some(misfit) = requests.misfits.first() { (misfit.node) ": " (misfit.reason) }
        }
    }
}
