//! One workload: its rollout, instances, history and versions.

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{Page, history::Subject, instance, maintenance, routes, workloads};
use crate::{
    format::{self, Fields as _, command},
    people::person,
    responses::{Workload, parse},
    visit::{Fetched, PAGE_SIZE, Visit, url},
    widgets::{
        self, badge, bar, card, card_with, facts, fetched, labels, notice, pager, prose, search,
        status, table, time, tone,
    },
};

fn selector(workload: &Value) -> Value {
    json!({ "workload": workload["name"], "tenant": workload["tenant"] })
}

fn frame(visit: &Visit, workload: &Value, verb: &str, content: Markup) -> Fetched<Page> {
    let record: Workload = parse(workload)?;
    let (name, tenant) = (workload.text("/name"), [("tenant", workload.text("/tenant"))]);
    let tabs = widgets::tabs([
        ("Status".to_owned(), url(&["workloads", name], &tenant), verb == "show"),
        ("Versions".to_owned(), url(&["workloads", name, "versions"], &tenant), verb != "show"),
    ]);
    let cli = command(&["workload", verb, name], &[("--tenant", visit.at.param("tenant"))]);
    let page = Page::new(name, cli, html! { (tabs) (content) });
    let actions = actions(visit, workload, &record);
    Ok(Page { badges: workloads::badges(workload), actions, ..page })
}

pub(super) fn zero_question(name: &str) -> String {
    format!("Scale {name} to 0? All its instances are removed, and it serves nothing.")
}

fn delete_question(workload: &Value) -> String {
    let name = workload.text("/name");
    let question = format!("Delete {name} and all its instances? Its named volumes are kept.");
    match workload.text("/spec/app/name") {
        "" => question,
        app => format!("{question} The next deploy of the app {app} creates it again."),
    }
}

fn actions(visit: &Visit, workload: &Value, record: &Workload) -> Markup {
    let (name, rollout) = (workload.text("/name"), record.status.rollout.state.as_str());
    let action = |label, method| visit.action(label, method, selector(workload));
    let count = html! {
        input.count type="number" name="count" min="0" value=(workload.number("/count")) aria-label="Instances"
            data-confirm-zero=(zero_question(name)) required;
    };
    let edit = url(&["apply"], &[("workload", name), ("tenant", workload.text("/tenant"))]);
    let delete = action("Delete", "workloads.remove").confirm(delete_question(workload));
    if record.status.phase == "removing" {
        return html! {};
    }
    html! {
        @if record.spec.mode != "perNode" && record.spec.autoscale.is_none() { (action("Scale", "workloads.scale").fields(count)) }
        @if rollout == "awaitingPromotion" { (action("Promote", "workloads.promote").primary()) }
        @if matches!(rollout, "progressing" | "blocked") { (action("Pause rollout", "workloads.pause")) }
        @if matches!(rollout, "paused" | "halted") { (action("Resume rollout", "workloads.resume")) }
        @if record.wanted == "offline" {
            (action("Start", "workloads.start").primary())
        } @else {
            (action("Restart", "workloads.restart").confirm(format!("Restart all instances of {name}?")))
            (action("Stop", "workloads.stop").confirm(format!("Stop all instances of {name}?")))
        }
        @if visit.may("workloads.apply", &selector(workload)) { a.button href=(edit) { "Edit" } }
        (delete.then(visit.link(&["workloads"], &[])))
    }
}

pub(super) async fn page(visit: &Visit, name: &str) -> Fetched<Page> {
    let workload = visit.get("workloads.get", json!({ "workload": name })).await?;
    let instances = visit.list("instances.list", selector(&workload), "name").await;
    let mut asked = selector(&workload);
    asked["version"] = workload["version"].clone();
    let verdict = visit.get("workloads.verdict", asked).await?;
    let (message, misfits) = (verdict.text("/message"), workload.items("/status/misfits"));
    let message_tone = match (verdict.text("/state"), workload.text("/status/phase")) {
        ("waiting", "running") => "warn",
        (_, phase) => tone(phase),
    };
    let urls = urls(&workload, instances.as_ref().map_or(&[], |list| list.items("/items")));
    let instances = fetched(&instances, |list| {
        html! { (instance::table(visit, list.items("/items"), "Node")) (pager(visit, list)) }
    });
    let subject = Subject::of("workload", &workload);
    let content = html! {
        @if !message.is_empty() {
            (notice(message_tone, prose(&format::capitalized(message))))
        }
        div.columns #summary { (card("Rollout", rollout(&workload))) (card("Details", details(visit, &workload, &urls))) }
        @if workload.has("/spec/autoscale") { (autoscaling(visit, &workload)) }
        @if workload.has("/routes") { (card("Routes", routes::of_workload(workload.items("/routes")))) }
        @if !misfits.is_empty() { (card("Why instances are pending", reasons(misfits))) }
        (subject.usage(visit))
        (card_with("Instances", search(visit, "Name, or status.phase != healthy"), instances))
        (subject.logs(visit))
        (subject.events(visit))
    };
    frame(visit, &workload, "show", content)
}

/// Why nodes did not fit.
pub(super) fn reasons(misfits: &[Value]) -> Markup {
    table(&["Node", "Reason"], misfits.iter().take(PAGE_SIZE), "", |misfit| {
        html! { td { (misfit.text("/node")) } td.wrap { (prose(misfit.text("/reason"))) } }
    })
}

fn rollout(workload: &Value) -> Markup {
    let [desired, all, current, healthy] = ["desired", "instances", "upToDate", "healthy"]
        .map(|field| workload.number(&format!("/status/{field}")));
    let (version, rollout) = (format::version(workload), workload.at("/status/rollout"));
    let is_in_app = workload.has("/spec/app");
    let row = |label: String, tone, count: u64| {
        html! {
            div.meter {
                span { (label) } span.muted { (format::count(count)) " of " (format::count(desired)) }
                (bar(&[(tone, count as f64)], desired.max(count) as f64))
            }
        }
    };
    html! {
        (row(format!("Up to date with {version}"), "busy", current))
        @if all > current { (row("Earlier versions, or being removed".to_owned(), "idle", all - current)) }
        (row("Healthy".to_owned(), "ok", healthy))
        @if !rollout.is_null() {
            p.legend {
                "Rollout of " @if is_in_app { (version) } @else { "version " (rollout.number("/version")) }
                " " (status(rollout.text("/state")))
            }
        }
        @if rollout.has("/halt") { (notice("bad", prose(rollout.text("/halt/reason")))) }
        @if rollout.has("/revert") {
            (notice("warn", html! {
                @if is_in_app { "An update was rolled back: " } @else {
                    "Version " (rollout.number("/revert/from")) " was rolled back to " (rollout.number("/revert/to")) ": "
                }
                (prose(rollout.text("/revert/halt/reason")))
            }))
        }
    }
}

fn autoscaling(visit: &Visit, workload: &Value) -> Markup {
    let (rule, state) = (workload.at("/spec/autoscale"), workload.at("/autoscale"));
    let targets = [("/cpu", "% of its CPU request"), ("/requests", " requests/s")];
    let targets = targets.iter().filter(|(at, _)| rule.has(at));
    let targets: Vec<_> = targets.map(|(at, unit)| format!("{}{unit}", rule.number(at))).collect();
    let last = html! {
        @if state.has("/lastChange") {
            (prose(&format::capitalized(state.text("/lastChange")))) " "
            span.muted { (time(visit, state.text("/lastChangeAt"))) }
        }
    };
    let [count, min, max] = [workload.number("/count"), rule.number("/min"), rule.number("/max")];
    let body = facts(&[
        ("Instances", html! { (count) span.muted { ", between " (min) " and " (max) } }),
        ("Target", html! { (targets.join(" and ")) " for each instance" }),
        ("State", prose(&format::capitalized(state.text("/message")))),
        ("Last change", last),
    ]);
    card_with(
        "Autoscaling",
        html! { @if state.is("/limited") { (badge("warn", "at its limit")) } },
        body,
    )
}

/// The URLs of its routes. Without any, that of the port `http` or `https` of a healthy instance.
fn urls(workload: &Value, instances: &[Value]) -> Vec<String> {
    if workload.has("/routes/0") {
        return workload.items("/routes").iter().map(|route| route.cell("/url")).collect();
    }
    let healthy = instances.iter().filter(|one| one.text("/status/phase") == "healthy");
    let direct = healthy.flat_map(|one| ["https", "http"].map(|scheme| (one, scheme))).find_map(
        |(one, scheme)| {
            let (address, port) = (one.text("/address"), one["ports"][scheme].as_u64()?);
            let host = if address.contains(':') { format!("[{address}]") } else { address.into() };
            Some(format!("{scheme}://{host}:{port}/"))
        },
    );
    Vec::from_iter(direct)
}

fn details(visit: &Visit, workload: &Value, urls: &[String]) -> Markup {
    let task = workload.at("/spec/task");
    let words = task.texts("/command").chain(task.texts("/args")).collect::<Vec<_>>().join(" ");
    facts(&[
        ("URL", html! { @for url in urls { div { (routes::address(url)) } } }),
        ("App", widgets::link("apps", workload.text("/spec/app/name"), workload.text("/tenant"))),
        ("Image", html! { (task.text("/image")) }),
        ("Command", html! { @if !words.is_empty() { code { (format::abridged(&words, 200)) } } }),
        ("Driver", html! { (workload.text("/spec/driver")) }),
        ("Tenant", html! { (workload.text("/tenant")) }),
        ("Pool", html! { (workload.text("/pool")) }),
        ("Labels", labels(workload, "/spec/labels")),
        ("Updated", time(visit, workload.text("/updatedAt"))),
    ])
}

pub(super) async fn versions(visit: &Visit, name: &str) -> Fetched<Page> {
    let workload = visit.get("workloads.get", json!({ "workload": name })).await?;
    let history = visit.get("workloads.versions", selector(&workload)).await?;
    let mut versions: Vec<_> = history.items("/items").iter().collect();
    versions.sort_by_key(|version| std::cmp::Reverse(version.number("/version")));
    let content = html! {
        @for (position, version) in versions.iter().enumerate() {
            (version_card(visit, &workload, version, versions.get(position + 1).copied()))
        }
    };
    frame(visit, &workload, "history", content)
}

fn version_card(visit: &Visit, workload: &Value, version: &Value, older: Option<&Value>) -> Markup {
    let (name, number) = (workload.text("/name"), version.number("/version"));
    let mut input = selector(workload);
    input["to"] = number.into();
    let question = maintenance::question(
        format!("Roll {name} back to {}?", format::version(version)),
        &maintenance::of(&workload["spec"]),
        std::slice::from_ref(&version["spec"]),
    );
    let aside = html! {
        div.actions {
            @if version.has("/rollout") { (status(version.text("/rollout"))) }
            @if number == workload.number("/version") { (badge("busy", "current")) } @else {
                (visit.action("Roll back", "workloads.rollback", input).confirm(question))
            }
        }
    };
    let body = html! {
        p.muted {
            (format::capitalized(version.text("/reason"))) " " (time(visit, version.text("/createdAt")))
            @if !version.text("/by").is_empty() { " by " (person(visit, version.text("/by"), workload.text("/tenant"))) }
        }
        @if version.has("/halt") { (notice("bad", prose(version.text("/halt/reason")))) }
        @if let Some(older) = older { (widgets::diff(&older["spec"], &version["spec"])) }
        details { summary { "Whole spec" } (widgets::code(&format::yaml(&version["spec"]))) }
    };
    card_with(&format::capitalized(&format::version(version)), aside, body)
}
