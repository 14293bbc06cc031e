//! The first page: the apps, what needs attention, production risks, totals, and what happened last.

use std::time::Duration;

use futures::FutureExt as _;
use maud::{Markup, html};
use serde_json::{Value, json};

use super::{
    Page, access, app_tiles, apps, events,
    load::Load,
    risks::{self, Findings},
    totals, workloads,
};
use crate::{
    cache::{Scan, Scanned},
    format::{self, Fields as _, command},
    people::identified,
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

/// What a scan has found. Null if it has not, or has failed.
fn found(part: &Part) -> &Value {
    match part {
        Some(Some(scan)) => (*scan.result).as_ref().unwrap_or(&Value::Null),
        _ => &Value::Null,
    }
}

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let (nodes, workloads, self_check, report, load, approvals) = futures::join!(
        part(visit, &totals::NODES),
        part(visit, &totals::WORKLOADS),
        part(visit, &FINDINGS),
        part(visit, &risks::REPORT),
        Load::latest(visit),
        visit.get_if_allowed("approvals.list", json!({ "state": "held", "limit": 10 })),
    );
    let first_apps = first_apps(visit).await;
    let recent_events = recent_events(visit).await;
    let is_tenant = !palisade_contract::scope::stored(&visit.tenant).is_empty();
    let usage =
        if is_tenant { visit.get_if_allowed("tenants.usage", json!({})).await } else { None };
    let quota = quota(visit, usage.as_ref()).await;

    // A tenant sees only the nodes that it owns, and most own none.
    let nodes = if is_tenant && !may_have_nodes(&nodes) { None } else { nodes };
    let findings = Findings::of(found(&self_check), found(&report));
    let is_checked = !found(&self_check).is_null();
    let scans = [&workloads, &nodes, &self_check];

    let body = html! {
        @if visit.roles.is_empty() {
            (notice("warn", prose("You have no roles. An administrator can grant one with `palisade binding create`.")))
        }
        (first_apps)
        div.columns #problems {
            (card("Needs attention", attention(visit, scans, &findings, approvals.as_ref(), usage.as_ref())))
            @if let Some(scan) = &report {
                (card("Production risks", scanned(visit, scan.as_ref(), |report| risks::show(report, &findings.risks, is_checked))))
            }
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
                (card("Resources", scanned(visit, scan.as_ref(), |totals| load.of_fleet(totals))))
            }
        }
        (recent_events)
    };
    let cli = if report.is_some() {
        command(&["doctor", "--production"], &[])
    } else {
        command(&["app", "ls"], &[("--tenant", &visit.tenant)])
    };
    Ok(Page { actions: apps::deploy_button(visit), ..Page::new("Overview", cli, body) })
}

fn may_have_nodes(nodes: &Part) -> bool {
    matches!(nodes, Some(Some(_))) && found(nodes)["count"] != 0
}

async fn first_apps(visit: &Visit) -> Markup {
    let input = json!({ "limit": app_tiles::TILES_MAX });
    let Some(list) = visit.get_if_allowed("apps.list", input).await else {
        return Markup::default();
    };
    let tiles = app_tiles::of(visit, &list).await;

    let has_more = list.is_ok_and(|list| list.has("/nextCursor"));
    card_with(
        "Apps",
        html! { @if has_more { a href=(visit.link(&["apps"], &[])) { "More apps" } } },
        tiles,
    )
}

async fn recent_events(visit: &Visit) -> Markup {
    let content = match visit.get_if_allowed("events.list", json!({ "limit": 8 })).await {
        Some(Ok(list)) => events::list(visit, list.items("/items")).await,
        Some(Err(why)) => problem(&why),
        None => return Markup::default(),
    };
    card_with(
        "Recent events",
        html! { a href=(visit.link(&["events"], &[])) { "All events" } },
        content,
    )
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
            (row("Default CPU", &limits["defaultCpu"], format::decimal))
            (row("Default memory", &limits["defaultMemory"], format::bytes))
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

pub(super) fn finding(finding: &Value) -> Markup {
    let [message, fix] =
        ["/message", "/fix"].map(|at| prose(&format::capitalized(finding.text(at))));
    item(finding.text("/severity"), message, fix)
}

fn item(state: &str, subject: Markup, detail: Markup) -> Markup {
    // An app that is down was taken down on purpose, so `tone` does not know this state.
    let state = if state == "down" { badge("bad", state) } else { status(state) };
    html! { li { div { (state) } div { (subject) div.muted { (detail) } } } }
}

fn attention(
    visit: &Visit,
    scans: [&Part; 3],
    findings: &Findings,
    approvals: Option<&Fetched>,
    usage: Option<&Fetched>,
) -> Markup {
    let [workloads, nodes, _] = scans;
    let results = scans.map(|part| Some(&*part.as_ref()?.as_ref()?.result));
    let mut items = vec![];
    if let Some(Ok(usage)) = usage
        && usage["state"] != "active"
    {
        let subject = html! { "Tenant " (visit.tenant) };
        items.push(item(usage.text("/state"), subject, html! { "Its users cannot deploy." }));
    }
    for (scan, section, kind) in [(workloads, "workloads", "Workload "), (nodes, "nodes", "Node ")]
    {
        let totals = found(scan);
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
        let author = identified(visit, held.text("/createdBy"), held.text("/tenant"));
        items.push(item("held", subject, html! { "Requested by " (author) }));
    }
    items.extend(findings.others.iter().map(finding));

    let failures: Vec<_> = results
        .into_iter()
        .chain([approvals])
        .flatten()
        .filter_map(|one| one.as_ref().err())
        .collect();
    let is_checking = scans.iter().any(|part| matches!(part, Some(None)));
    html! {
        @for failure in &failures { (problem(failure)) }
        @if !items.is_empty() { ul.attention { @for item in &items { (item) } } }
        @if is_checking { p.empty { "Checking…" } }
        @else if items.is_empty() && failures.is_empty() {
            p.empty {
                @if findings.risks.is_empty() { (status("ok")) " Nothing needs attention." }
                @else { "Nothing besides the production risks." }
            }
        }
    }
}
