//! The first page: the apps, what needs attention, production risks, totals, and what happened last.

use std::time::Duration;

use futures::FutureExt as _;
use maud::{Markup, html};
use palisade_approvals::api::{ApprovalResponse, LIST_APPROVALS, ListApprovals, State};
use palisade_apps::api::{LIST_APPS, ListApps};
use palisade_contract::{
    Finding, Nothing,
    api::{DoctorReport, LIST_EVENTS, ListRecords, SELF_CHECK},
};
use palisade_tenancy::api::{self as tenancy, GET_LIMITS, GET_USAGE, OneTenant, UsageRecord};

use super::{
    Page, app_tiles, approvals, apps, events,
    load::Load,
    risks::{self, Findings},
    totals::{self, Totals},
    workloads,
};
use crate::{
    cache::{Scan, Scanned},
    format::{self, command},
    people::identified,
    visit::{Fetched, Problem, Visit},
    widgets::{
        badge, bar, card, card_with, fetched, link, meter, notice, problem, prose, scanned, status,
    },
};

const FINDINGS: Scan<DoctorReport> = Scan {
    method: "system.selfCheck",
    every: Duration::from_secs(3),
    run: |visit, _| async move { visit.query(SELF_CHECK, &Nothing {}).await }.boxed(),
};

/// `None` if the user may not see it, and `Some(None)` while it is computed.
type Part<T> = Option<Option<Scanned<T>>>;
type Approvals = Fetched<palisade_contract::Page<ApprovalResponse>>;

async fn part<T: Send + Sync + 'static>(visit: &Visit, scan: &Scan<T>) -> Part<T> {
    if visit.may_list(scan.method) { Some(scan.latest(visit).await) } else { None }
}

fn result<T>(part: &Part<T>) -> Option<&Fetched<T>> {
    Some(&*part.as_ref()?.as_ref()?.result)
}

/// What a scan has found, unless it has not ended or has failed.
fn found<T>(part: &Part<T>) -> Option<&T> {
    result(part)?.as_ref().ok()
}

fn failure<T>(result: Option<&Fetched<T>>) -> Option<&Problem> {
    result?.as_ref().err()
}

async fn held_approvals(visit: &Visit) -> Option<Approvals> {
    let request = ListApprovals { state: Some(State::Held), tenant: None };
    if !visit.may_call(LIST_APPROVALS, &request) {
        return None;
    }
    Some(visit.query_with(LIST_APPROVALS, &request, &[("limit", "10")]).await)
}

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let (nodes, workloads, self_check, report, load, approvals) = futures::join!(
        part(visit, &totals::NODES),
        part(visit, &totals::WORKLOADS),
        part(visit, &FINDINGS),
        part(visit, &risks::REPORT),
        Load::latest(visit),
        held_approvals(visit),
    );
    let first_apps = first_apps(visit).await;
    let recent_events = recent_events(visit).await;
    let is_tenant = !palisade_contract::scope::stored(&visit.tenant).is_empty();
    let tenant = OneTenant { tenant: visit.tenant.clone() };
    let usage = if is_tenant { visit.query_if_allowed(GET_USAGE, &tenant).await } else { None };
    let quota = quota(visit, &tenant, usage.as_ref()).await;

    // A tenant sees only the nodes that it owns, and most own none.
    let nodes = if is_tenant && !may_have_nodes(&nodes) { None } else { nodes };
    let checked = found(&self_check).map(|report| report.findings.as_slice());
    let mut findings = Findings::of(checked.unwrap_or_default(), found(&report));
    // Those workloads have entries of their own, unless the page shows only one tenant's.
    if visit.tenant.is_empty() && found(&workloads).is_some_and(|totals| totals.troubled > 0) {
        findings.others.retain(|finding| finding.check != "workloads.failing");
    }
    let is_checked = checked.is_some();
    let totals = [&workloads, &nodes];
    let attention =
        attention(visit, totals, &self_check, &findings, approvals.as_ref(), usage.as_ref());

    let body = html! {
        @if visit.roles.is_empty() {
            (notice("warn", prose("You have no roles. An administrator can grant one with `palisade binding create`.")))
        }
        (first_apps)
        div.columns #problems {
            (card("Needs attention", attention))
            @if let Some(scan) = &report {
                (card("Production risks", scanned(visit, scan.as_ref(), |report| risks::show(report, &findings.risks, is_checked))))
            }
        }
        div.tiles #totals {
            @if let Some(scan) = &workloads {
                (card("Workloads", scanned(visit, scan.as_ref(), |totals| html! {
                    p.figure { (format::count(totals.count)) }
                    (totals::phases(totals, |phase| workloads::in_phase(visit, phase)))
                })))
                (card("Instances", scanned(visit, scan.as_ref(), instances)))
            }
            @if let Some(quota) = quota { (card("Quota", quota)) }
            @if let Some(scan) = &nodes {
                (card("Nodes", scanned(visit, scan.as_ref(), |totals| html! {
                    p.figure { (format::count(totals.count)) }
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

fn may_have_nodes(nodes: &Part<Totals>) -> bool {
    result(nodes).is_some() && found(nodes).is_none_or(|totals| totals.count != 0)
}

async fn first_apps(visit: &Visit) -> Markup {
    if !visit.may_list(LIST_APPS.id) {
        return Markup::default();
    }
    let first = [("limit", app_tiles::TILES_MAX), ("sort", "name")];
    let list = visit.query_with(LIST_APPS, &ListApps::default(), &first).await;
    let tiles = app_tiles::of(visit, &list).await;

    let has_more = list.is_ok_and(|list| list.next_cursor.is_some());
    card_with(
        "Apps",
        html! { @if has_more { a href=(visit.link(&["apps"], &[])) { "More apps" } } },
        tiles,
    )
}

async fn recent_events(visit: &Visit) -> Markup {
    let newest = ListRecords { limit: Some(8), ..ListRecords::default() };
    let content = match visit.query_if_allowed(LIST_EVENTS, &newest).await {
        Some(Ok(list)) => events::list(visit, &list.items).await,
        Some(Err(why)) => problem(&why),
        None => return Markup::default(),
    };
    card_with(
        "Recent events",
        html! { a href=(visit.link(&["events"], &[])) { "All events" } },
        content,
    )
}

fn instances(totals: &Totals) -> Markup {
    let [healthy, desired] = [totals.healthy, totals.desired].map(|count| count as f64);
    let down = totals.down as u64;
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

async fn quota(
    visit: &Visit,
    tenant: &OneTenant,
    usage: Option<&Fetched<UsageRecord>>,
) -> Option<Markup> {
    let usage = usage?;
    let limits = visit.query(GET_LIMITS, tenant).await;
    let row = |name: &str, limit: Option<f64>, unit: fn(f64) -> String| {
        html! { @if let Some(limit) = limit { div.meter { span { (name) } span.muted { "up to " (unit(limit)) } } } }
    };
    Some(html! {
        (fetched(usage, used_quota))
        (fetched(&limits, |limits| html! {
            (row("Default CPU", limits.default_cpu, format::decimal))
            (row("Default memory", real(limits.default_memory), format::bytes))
            (row("Volumes", real(limits.volume_quota), format::bytes))
            (row("Uploads", real(limits.upload_quota), format::bytes))
            (row("Host names", Some(limits.host_quota as f64), format::decimal))
        }))
    })
}

fn real(limit: Option<u64>) -> Option<f64> {
    limit.map(|limit| limit as f64)
}

fn used_quota(UsageRecord { used, quotas, .. }: &UsageRecord) -> Markup {
    let row = |name: &str, used: f64, limit: Option<f64>, unit: fn(f64) -> String| match limit {
        Some(limit) => meter(name, used, limit, unit),
        None => html! { div.meter { span { (name) } span.muted { (unit(used)) ", no limit" } } },
    };
    html! {
        (row("CPU", used.cpu, quotas.cpu, format::decimal))
        (row("Memory", used.memory as f64, real(quotas.memory), format::bytes))
        (row("Workloads", used.workloads as f64, real(quotas.workloads), format::decimal))
        (row("Instances", used.instances as f64, real(quotas.instances), format::decimal))
    }
}

pub(super) fn finding(finding: &Finding) -> Markup {
    let [message, fix] =
        [&finding.message, &finding.fix].map(|text| prose(&format::capitalized(text)));
    item(&format::word(&finding.severity), message, fix)
}

fn item(state: &str, subject: Markup, detail: Markup) -> Markup {
    // An app that is down was taken down on purpose, so `tone` does not know this state.
    let state = if state == totals::DOWN { badge("bad", state) } else { status(state) };
    html! { li { div { (state) } div { (subject) div.muted { (detail) } } } }
}

fn attention(
    visit: &Visit,
    [workloads, nodes]: [&Part<Totals>; 2],
    self_check: &Part<DoctorReport>,
    findings: &Findings,
    approvals: Option<&Approvals>,
    usage: Option<&Fetched<UsageRecord>>,
) -> Markup {
    let mut items = vec![];
    if let Some(Ok(usage)) = usage
        && usage.state != tenancy::State::Active
    {
        let subject = html! { "Tenant " (visit.tenant) };
        items.push(item(
            &format::word(&usage.state),
            subject,
            html! { "Its users cannot deploy." },
        ));
    }
    for (scan, section, kind) in [(workloads, "workloads", "Workload "), (nodes, "nodes", "Node ")]
    {
        let Some(totals) = found(scan) else { continue };
        for one in &totals.attention {
            let subject = html! { (kind) (link(section, &one.name, &one.tenant)) };
            items.push(item(&one.state, subject, prose(&one.message)));
        }
        let more = (totals.troubled - totals.attention.len()) as u64;
        if more > 0 {
            let subject = html! { a href=(visit.link(&[section], &[])) { (format::count(more)) " more " (section) } };
            items.push(item("warning", subject, html! {}));
        }
    }
    for held in approvals.into_iter().flatten().flat_map(|list| &list.items) {
        let subject = html! { "Approval of " (approvals::link(&held.record)) };
        let author = identified(visit, &held.record.created_by, &held.record.tenant);
        items.push(item("held", subject, html! { "Requested by " (author) }));
    }
    items.extend(findings.others.iter().map(finding));

    let failures = [
        failure(result(workloads)),
        failure(result(nodes)),
        failure(result(self_check)),
        failure(approvals),
    ];
    let failures = Vec::from_iter(failures.into_iter().flatten());
    let is_checking = matches!(workloads, Some(None))
        || matches!(nodes, Some(None))
        || matches!(self_check, Some(None));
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
