//! What needs attention, how much capacity is allocated, and what happened last.

use std::time::Duration;

use futures::FutureExt as _;
use maud::{Markup, html};
use serde_json::{Value, json};

use super::{Page, access, totals, workloads};
use crate::{
    cache::{Scan, Scanned},
    format::{self, Fields as _, command},
    visit::{Fetched, Visit, url},
    widgets::{
        badge, bar, card, card_with, fetched, link, meter, notice, problem, prose, scanned, status,
    },
};

const FINDINGS: Scan = Scan {
    method: "system.selfCheck",
    every: Duration::from_secs(3),
    run: |visit, method| async move { visit.get(method, json!({})).await }.boxed(),
};

/// `None` if the user may not see it, and `Some(None)` while it is computed.
type Part = Option<Option<Scanned>>;

async fn part(visit: &Visit, scan: &Scan) -> Part {
    if visit.may_list(scan.method) { Some(scan.latest(visit).await) } else { None }
}

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let (nodes, workloads, findings, approvals, events) = futures::join!(
        part(visit, &totals::NODES),
        part(visit, &totals::WORKLOADS),
        part(visit, &FINDINGS),
        visit.get_if_allowed("approvals.list", json!({ "state": "held", "limit": 10 })),
        visit.get_if_allowed("events.list", json!({ "limit": 8 })),
    );
    let events = match events {
        Some(Ok(list)) => Some(access::event_table(visit, list.items("/items")).await),
        Some(Err(why)) => Some(problem(&why)),
        None => None,
    };
    let is_tenant = !palisade_contract::scope::stored(&visit.tenant).is_empty();
    let usage =
        if is_tenant { visit.get_if_allowed("tenants.usage", json!({})).await } else { None };
    let quota = quota(visit, usage.as_ref()).await;
    // A tenant sees only the nodes that it owns, and most own none.
    let has_none = |scan: &Scanned| matches!(&*scan.result, Ok(all) if all.number("/count") == 0);
    let nodes = nodes.filter(|scan| !(is_tenant && scan.as_ref().is_none_or(has_none)));
    let all_events = html! { a href=(visit.link(&["events"], &[])) { "All events" } };
    let body = html! {
        @if visit.roles.is_empty() {
            (notice("warn", prose("You have no roles. An administrator can grant one with `palisade binding create`.")))
        }
        div.tiles #totals {
            @if let Some(scan) = &workloads {
                (card("Workloads", scanned(visit, scan.as_ref(), |totals| html! {
                    p.figure { (format::count(totals.number("/count"))) }
                    (totals::phases(totals, |phase| workloads::in_phase(visit, phase)))
                })))
                (card("Instances", scanned(visit, scan.as_ref(), instances)))
            }
            @if let Some(quota) = quota { (card("Quota", quota)) }
            @if let Some(scan) = &nodes {
                (card("Nodes", scanned(visit, scan.as_ref(), |totals| html! {
                    p.figure { (format::count(totals.number("/count"))) }
                    (totals::phases(totals, |phase| visit.link(&["nodes"], &[("phase", phase)])))
                })))
                (card("Allocated", scanned(visit, scan.as_ref(), allocated)))
            }
        }
        (card("Needs attention", attention(visit, [&workloads, &nodes, &findings], approvals.as_ref(), usage.as_ref())))
        @if let Some(events) = events {
            (card_with("Recent events", all_events, events))
        }
    };
    let cli = if findings.is_some() {
        command(&["doctor"], &[])
    } else {
        command(&["workload", "ls"], &[("--tenant", &visit.tenant)])
    };
    let actions = workloads::apply_button(visit);
    Ok(Page { actions, ..Page::new("Overview", cli, body) })
}

fn instances(totals: &Value) -> Markup {
    let (healthy, desired) = (totals.real("/sums/healthy"), totals.real("/sums/desired"));
    let down = totals.number("/down");
    html! {
        p.figure { (format::decimal(healthy)) span.muted { " of " (format::decimal(desired)) } }
        (bar(&[("ok", healthy), (if down > 0 { "bad" } else { "warn" }, desired - healthy)], desired))
        div.legend {
            span.muted { "healthy" }
            @if down == 1 { (badge("bad", "1 workload is down")) }
            @if down > 1 { (badge("bad", &format!("{} workloads are down", format::count(down)))) }
        }
    }
}

async fn quota(visit: &Visit, usage: Option<&Fetched>) -> Option<Markup> {
    let usage = usage?;
    let limits = visit.get("tenants.limits", json!({})).await;
    let row = |name: &str, limit: &Value, unit: fn(f64) -> String| {
        html! { @if let Some(limit) = limit.as_f64() { div.meter { span { (name) } span.muted { "up to " (unit(limit)) } } } }
    };
    Some(html! {
        (fetched(usage, used_quota))
        (fetched(&limits, |limits| html! {
            (row("Volumes", &limits["volumeQuota"], format::bytes))
            (row("Uploads", &limits["uploadQuota"], format::bytes))
            (row("Host names", &limits["hostQuota"], format::decimal))
        }))
    })
}

fn used_quota(usage: &Value) -> Markup {
    let row = |name: &str, field: &str, unit: fn(f64) -> String| {
        let used = usage["used"][field].real("");
        match usage["quotas"][field].as_f64() {
            Some(limit) => meter(name, used, limit, unit),
            None => {
                html! { div.meter { span { (name) } span.muted { (unit(used)) ", no limit" } } }
            }
        }
    };
    html! {
        (row("CPU", "cpu", format::decimal))
        (row("Memory", "memory", format::bytes))
        (row("Workloads", "workloads", format::decimal))
        (row("Instances", "instances", format::decimal))
    }
}

pub(super) fn allocated(totals: &Value) -> Markup {
    html! {
        (meter("CPU", totals.real("/sums/cpuUsed"), totals.real("/sums/cpu"), format::decimal))
        (meter("Memory", totals.real("/sums/memoryUsed"), totals.real("/sums/memory"), format::bytes))
    }
}

fn item(state: &str, subject: Markup, detail: Markup) -> Markup {
    // An app that is down was taken down on purpose, so `tone` does not know this state.
    let state = if state == "down" { badge("bad", state) } else { status(state) };
    html! { li { div { (state) } div { (subject) div.muted { (detail) } } } }
}

fn attention(
    visit: &Visit,
    [workloads, nodes, findings]: [&Part; 3],
    approvals: Option<&Fetched>,
    usage: Option<&Fetched>,
) -> Markup {
    let results = [workloads, nodes, findings].map(|part| Some(&*part.as_ref()?.as_ref()?.result));
    let value = |position: usize| results[position].and_then(|result| result.as_ref().ok());
    let mut items = vec![];
    if let Some(Ok(usage)) = usage
        && usage["state"] != "active"
    {
        let subject = html! { "Tenant " (visit.tenant) };
        items.push(item(usage.text("/state"), subject, html! { "Its users cannot deploy." }));
    }
    for (position, section, kind) in [(0, "workloads", "Workload "), (1, "nodes", "Node ")] {
        let totals = value(position).unwrap_or(&Value::Null);
        for one in totals.items("/attention") {
            let subject = html! { (kind) (link(section, one.text("/name"), one.text("/tenant"))) };
            items.push(item(one.text("/state"), subject, prose(one.text("/message"))));
        }
        let more = totals.number("/troubled") - totals.items("/attention").len() as u64;
        if more > 0 {
            let subject = html! { a href=(visit.link(&[section], &[])) { (format::count(more)) " more " (section) } };
            items.push(item("warning", subject, html! {}));
        }
    }
    for held in approvals.into_iter().flatten().flat_map(|list| list.items("/items")) {
        let href = url(&["approvals", held.text("/id")], &[("tenant", held.text("/tenant"))]);
        let subject = html! { "Approval of " a href=(href) { (access::request(held)) } };
        items.push(item("held", subject, html! { "Requested by " (held.text("/createdBy")) }));
    }
    let found = value(2).into_iter().flat_map(|report| report.items("/findings"));
    for finding in found.filter(|finding| finding.text("/severity") != "info") {
        let [message, fix] =
            ["/message", "/fix"].map(|at| prose(&format::capitalized(finding.text(at))));
        items.push(item(finding.text("/severity"), message, fix));
    }
    let failures: Vec<_> = results
        .into_iter()
        .chain([approvals])
        .flatten()
        .filter_map(|one| one.as_ref().err())
        .collect();
    let is_checking = [workloads, nodes, findings].iter().any(|part| matches!(part, Some(None)));
    html! {
        @for failure in &failures { (problem(failure)) }
        @if !items.is_empty() { ul.attention { @for item in &items { (item) } } }
        @if is_checking { p.empty { "Checking…" } }
        @else if items.is_empty() && failures.is_empty() { p.empty { (status("ok")) " Nothing needs attention." } }
    }
}
