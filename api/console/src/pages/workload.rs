//! One workload: its rollout, instances, history and versions.

use maud::{Markup, html};
use palisade_contract::{
    harms::HarmKind,
    node::{InstancePhase, Wanted},
    ports::Misfit,
    scope, verdict,
};
use palisade_workloads::{
    api::{
        APPLY_WORKLOAD, GET_VERDICT, GET_WORKLOAD, GetWorkloadVerdict, InstanceResponse,
        LIST_INSTANCES, LIST_VERSIONS, ListInstances, OneWorkload, Phase, ROLL_BACK_WORKLOAD,
        RolloutState, WorkloadCondition, WorkloadResponse, WorkloadVersion,
    },
    spec::AutoscaleSpec,
};
use serde_json::json;

use super::{Page, history::Subject, instance, maintenance, routes, workloads};
use crate::{
    format::{self, command},
    people::person,
    visit::{Fetched, PAGE_SIZE, Visit, url},
    widgets::{
        self, badge, bar, card, card_with, facts, fetched, notice, pager, prose, search, status_of,
        table, time, tone,
    },
};

/// The workload of this name in the page's tenant.
pub(super) async fn find(visit: &Visit, name: &str) -> Fetched<WorkloadResponse> {
    visit.query(GET_WORKLOAD, &OneWorkload { workload: name.to_owned(), tenant: None }).await
}

/// The input that names a workload. The cluster's own is named as such, so that a tenant's cannot take its place.
pub(super) fn named(name: &str, tenant: &str) -> OneWorkload {
    OneWorkload { workload: name.to_owned(), tenant: Some(scope::label(tenant).to_owned()) }
}

fn frame(visit: &Visit, workload: &WorkloadResponse, verb: &str, content: Markup) -> Page {
    let name = workload.name.as_str();
    let tenant = [("tenant", workload.tenant.as_str())];
    let tabs = widgets::tabs([
        ("Status".to_owned(), url(&["workloads", name], &tenant), verb == "show"),
        ("Versions".to_owned(), url(&["workloads", name, "versions"], &tenant), verb != "show"),
    ]);
    let cli = command(&["workload", verb, name], &[("--tenant", visit.at.param("tenant"))]);
    let page = Page::new(name, cli, html! { (tabs) (content) });
    Page { badges: workloads::badges(workload), actions: actions(visit, workload), ..page }
}

pub(super) fn zero_question(name: &str) -> String {
    format!("Scale {name} to 0? All its instances are removed, and it serves nothing.")
}

fn delete_question(workload: &WorkloadResponse) -> String {
    let question =
        format!("Delete {} and all its instances? Its named volumes are kept.", workload.name);
    match &workload.spec.app {
        None => question,
        Some(app) => {
            format!("{question} The next deploy of the app {} creates it again.", app.name)
        }
    }
}

fn actions(visit: &Visit, workload: &WorkloadResponse) -> Markup {
    use RolloutState::{AwaitingPromotion, Blocked, Halted, Paused, Progressing};
    if workload.status.phase == Phase::Removing {
        return html! {};
    }

    let name = workload.name.as_str();
    let rollout = workload.status.rollout.as_ref().and_then(|rollout| rollout.state.known());
    let input = json!(named(name, &workload.tenant));
    let action = |label, method| visit.action(label, method, input.clone());
    let count = html! {
        input.count type="number" name="count" min="0" value=(workload.count) aria-label="Instances"
            data-confirm-zero=(zero_question(name)) required;
    };
    let edit = url(&["apply"], &[("workload", name), ("tenant", &workload.tenant)]);
    html! {
        @if !workload.spec.is_per_node() && workload.spec.autoscale.is_none() { (action("Scale", "workloads.scale").fields(count)) }
        @if rollout == Some(AwaitingPromotion) { (action("Promote", "workloads.promote").primary()) }
        @if matches!(rollout, Some(Progressing | Blocked)) { (action("Pause rollout", "workloads.pause")) }
        @if matches!(rollout, Some(Paused | Halted)) { (action("Resume rollout", "workloads.resume")) }
        @if workload.wanted == Wanted::Offline {
            (action("Start", "workloads.start").primary())
        } @else {
            (action("Restart", "workloads.restart").confirm(format!("Restart all instances of {name}?")))
            (action("Stop", "workloads.stop").confirm(format!("Stop all instances of {name}?")))
        }
        @if visit.may(APPLY_WORKLOAD.id, &input) { a.button href=(edit) { "Edit" } }
        (action("Delete", "workloads.remove").confirm(delete_question(workload)).then(visit.link(&["workloads"], &[])))
    }
}

pub(super) async fn page(visit: &Visit, name: &str) -> Fetched<Page> {
    let workload = find(visit, name).await?;
    let OneWorkload { workload: name, tenant } = named(&workload.name, &workload.tenant);
    let own = ListInstances { workload: Some(name.clone()), tenant: tenant.clone(), node: None };
    let instances = visit.page(LIST_INSTANCES, &own, "name").await;
    let asked = GetWorkloadVerdict {
        workload: name,
        tenant,
        version: Some(workload.version),
        ..Default::default()
    };
    let verdict = visit.query(GET_VERDICT, &asked).await?;

    let status = &workload.status;
    let condition = status.condition();
    // The verdict is about the last change, which can be done although something needs attention now.
    let needs_attention =
        condition == WorkloadCondition::CrashLoop || !status.replaced_secrets.is_empty();
    let message = if needs_attention { &status.message } else { &verdict.message };
    let message_tone = match condition.known() {
        Some(WorkloadCondition::Running)
            if needs_attention || verdict.state == verdict::State::Waiting =>
        {
            "warn"
        }
        _ => tone(&format::word(&condition)),
    };

    let urls =
        urls(&workload, instances.as_ref().map(|list| list.items.as_slice()).unwrap_or_default());
    let instances = fetched(
        &instances,
        |list| html! { (instance::table(visit, &list.items, "Node")) (pager(visit, list)) },
    );
    let subject = Subject::of("workload", &workload.name, workload.id.as_str(), &workload.tenant);
    let content = html! {
        @if !message.is_empty() { (notice(message_tone, prose(&format::capitalized(message)))) }
        div.columns #summary { (card("Rollout", rollout(&workload))) (card("Details", details(visit, &workload, &urls))) }
        @if let Some(rule) = &workload.spec.autoscale { (autoscaling(visit, &workload, rule)) }
        @if !workload.routes.is_empty() { (card("Routes", routes::of_workload(&workload.routes))) }
        @if !status.misfits.is_empty() { (card("Why instances are pending", reasons(&status.misfits))) }
        (subject.usage(visit))
        (card_with("Instances", search(visit, "Name, or status.condition != healthy"), instances))
        (subject.logs(visit))
        (subject.events(visit))
    };
    Ok(frame(visit, &workload, "show", content))
}

/// Why nodes did not fit.
pub(super) fn reasons(misfits: &[Misfit]) -> Markup {
    table(&["Node", "Reason"], misfits.iter().take(PAGE_SIZE), "", |misfit| {
        html! { td { (misfit.node) } td.wrap { (prose(&misfit.reason)) } }
    })
}

fn rollout(workload: &WorkloadResponse) -> Markup {
    let status = &workload.status;
    let version = workloads::version(workload);
    let is_in_app = workload.spec.app.is_some();
    let row = |label: &str, tone, count: u32| {
        html! {
            div.meter {
                span { (label) } span.muted { (format::count(count.into())) " of " (format::count(status.desired.into())) }
                (bar(&[(tone, count.into())], status.desired.max(count).into()))
            }
        }
    };
    let health_tone =
        if status.condition() == WorkloadCondition::CrashLoop { "warn" } else { "ok" };
    html! {
        (row(&format!("Up to date with {version}"), "busy", status.up_to_date))
        @if status.instances > status.up_to_date { (row("Earlier versions, or being removed", "idle", status.instances - status.up_to_date)) }
        (row("Healthy", health_tone, status.healthy))
        @if let Some(rollout) = &status.rollout {
            p.legend { "Rollout of " @if is_in_app { (version) } @else { "version " (rollout.version) } " " (status_of(&rollout.state)) }
            @if let Some(halt) = &rollout.halt { (notice("bad", prose(&halt.reason))) }
            @if let Some(revert) = &rollout.revert {
                (notice("warn", html! {
                    @if is_in_app { "An update was rolled back: " } @else { "Version " (revert.from) " was rolled back to " (revert.to) ": " }
                    (prose(&revert.halt.reason))
                }))
            }
        }
    }
}

fn autoscaling(visit: &Visit, workload: &WorkloadResponse, rule: &AutoscaleSpec) -> Markup {
    let cpu = rule.cpu.map(|percent| format!("{percent}% of its CPU request"));
    let requests = rule.requests.map(|rate| format!("{rate} requests/s"));
    let targets = Vec::from_iter(cpu.into_iter().chain(requests));
    let mut all = vec![
        (
            "Instances",
            html! { (workload.count) span.muted { ", between " (rule.min) " and " (rule.max) } },
        ),
        ("Target", html! { (targets.join(" and ")) " for each instance" }),
    ];

    let state = workload.autoscale.as_ref();
    if let Some(state) = state {
        all.push(("State", prose(&format::capitalized(&state.message))));
        if let Some((change, at)) = state.last_change.as_ref().zip(state.last_change_at.as_ref()) {
            all.push(("Last change", html! { (prose(&format::capitalized(change))) " " span.muted { (time(visit, at)) } }));
        }
    }
    let limit =
        html! { @if state.is_some_and(|state| state.limited) { (badge("warn", "at its limit")) } };
    card_with("Autoscaling", limit, facts(&all))
}

/// The URLs of its routes. Without any, that of the port `http` or `https` of a healthy instance.
fn urls(workload: &WorkloadResponse, instances: &[InstanceResponse]) -> Vec<String> {
    if !workload.routes.is_empty() {
        return workload.routes.iter().map(|route| route.url.clone()).collect();
    }
    let healthy = instances.iter().filter(|one| one.status.phase == InstancePhase::Healthy);
    let direct = healthy.flat_map(|one| ["https", "http"].map(|scheme| (one, scheme))).find_map(
        |(one, scheme)| {
            let port = one.ports.get(scheme)?;
            let host = if one.address.contains(':') {
                format!("[{}]", one.address)
            } else {
                one.address.clone()
            };
            Some(format!("{scheme}://{host}:{port}/"))
        },
    );
    Vec::from_iter(direct)
}

fn details(visit: &Visit, workload: &WorkloadResponse, urls: &[String]) -> Markup {
    let spec = &workload.spec;
    let words = [spec.task.command.as_slice(), spec.task.args.as_slice()].concat().join(" ");
    facts(&[
        ("URL", html! { @for url in urls { div { (routes::address(url)) } } }),
        (
            "App",
            html! { @if let Some(app) = &spec.app { (widgets::link("apps", &app.name, &workload.tenant)) } },
        ),
        ("Image", html! { (spec.task.image.as_deref().unwrap_or_default()) }),
        ("Command", html! { @if !words.is_empty() { code { (format::abridged(&words, 200)) } } }),
        ("Driver", html! { (spec.driver) }),
        ("Tenant", html! { (workload.tenant) }),
        ("Pool", html! { (workload.pool) }),
        ("Labels", widgets::tags(&spec.labels)),
        ("Updated", time(visit, &workload.updated_at)),
    ])
}

pub(super) async fn versions(visit: &Visit, name: &str) -> Fetched<Page> {
    let workload = find(visit, name).await?;
    let mut versions =
        visit.query(LIST_VERSIONS, &named(&workload.name, &workload.tenant)).await?.items;
    versions.sort_by_key(|version| std::cmp::Reverse(version.version));
    let content = html! {
        @for (position, version) in versions.iter().enumerate() {
            (version_card(visit, &workload, version, versions.get(position + 1)))
        }
    };
    Ok(frame(visit, &workload, "history", content))
}

fn version_card(
    visit: &Visit,
    workload: &WorkloadResponse,
    version: &WorkloadVersion,
    older: Option<&WorkloadVersion>,
) -> Markup {
    let label = format::version(version.spec.app.is_some(), version.origin.deploy, version.version);
    let mut input = json!(named(&workload.name, &workload.tenant));
    input["to"] = version.version.into();
    let routes = &workload.spec.routes;
    let question = format!("Roll {} back to {label}?", workload.name);
    let question = maintenance::question(question, &maintenance::of(routes), &version.spec.routes);
    let choices: &[HarmKind] = if routes.is_empty() { &[] } else { &[HarmKind::OpenRoute] };
    let aside = html! {
        div.actions {
            @if let Some(rollout) = &version.rollout { (status_of(rollout)) }
            @if version.version == workload.version { (badge("busy", "current")) } @else {
                (visit.action("Roll back", ROLL_BACK_WORKLOAD.id, input).confirm(question).choices(choices))
            }
        }
    };

    let spec = json!(version.spec);
    let body = html! {
        p.muted {
            (format::capitalized(&version.reason)) " " (time(visit, &version.created_at))
            @if !version.by.is_empty() { " by " (person(visit, &version.by, &workload.tenant)) }
        }
        @if let Some(halt) = &version.halt { (notice("bad", prose(&halt.reason))) }
        @if let Some(older) = older { (widgets::diff(&json!(older.spec), &spec)) }
        details { summary { "Whole spec" } (widgets::code(&format::yaml(&spec))) }
    };
    card_with(&format::capitalized(&label), aside, body)
}
