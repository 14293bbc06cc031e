//! One instance: status, usage, logs, events, history and terminal.

use maud::{Markup, html};
use palisade_contract::{Code, Error};
use serde_json::{Value, json};

use super::{Page, history::Subject, workload};
use crate::{
    format::{Fields as _, command},
    unfold,
    visit::{Fetched, Visit, url},
    widgets::{self, card, facts, fetched, link, notice, or_no_match, prose, status, time, tone},
};

/// Changes that the history shows.
const HISTORY_MAX: usize = 20;
const HISTORY_FIELDS: [(&str, &str); 7] = [
    ("node", "/place/nodeName"),
    ("version", "/version"),
    ("process", "/seen/pid"),
    ("restarts", "/seen/restarts"),
    ("exit code", "/seen/lastExit/code"),
    ("signal", "/seen/lastExit/signal"),
    ("message", "/seen/message"),
];

/// A table of instances. `column` is `Node` or `Workload`, whichever differs between the rows.
pub(super) fn table(visit: &Visit, instances: &[Value], column: &str) -> Markup {
    let columns = ["Name", "Status", "Version", column, "Restarts", "Started", "Message"];
    widgets::table(&columns, instances, or_no_match(visit, "No instances."), |instance| {
        let tenant = instance.text("/tenant");
        html! {
            td.name { (link("instances", instance.text("/name"), tenant)) }
            td { (status(instance.text("/status/phase"))) }
            td { (crate::format::version_cell(instance)) }
            td { @if column == "Node" { (node(visit, instance)) } @else { (link("workloads", instance.text("/workload"), tenant)) } }
            td { (instance.number("/status/restarts")) }
            td { (time(visit, instance.text("/status/startedAt"))) }
            td.wrap.muted { (unfold::message(instance.text("/status/message"))) }
        }
    })
}

/// A tenant cannot open the page of a shared node.
pub(super) fn node(visit: &Visit, instance: &Value) -> Markup {
    let name = instance.text("/nodeName");
    if visit.tenants.is_empty() {
        link("nodes", name, "")
    } else {
        html! { (name) }
    }
}

fn selector(instance: &Value) -> Value {
    json!({ "instance": instance["name"], "tenant": instance["tenant"] })
}

fn frame(instance: &Value, cli: String, body: Markup) -> Page {
    let workload = instance.text("/workload");
    let parent = url(&["workloads", workload], &[("tenant", instance.text("/tenant"))]);
    Page {
        parents: vec![(workload.to_owned(), parent)],
        badges: status(instance.text("/status/phase")),
        ..Page::new(instance.text("/name"), cli, body)
    }
}

pub(super) async fn page(visit: &Visit, name: &str) -> Fetched<Page> {
    let instance = visit.get("instances.get", json!({ "instance": name })).await?;
    let (name, tenant, id) =
        (instance.text("/name"), instance.text("/tenant"), instance.text("/id"));
    let (selected, is_placed) = (selector(&instance), instance.has("/node"));
    let changes = visit.get_if_allowed("instances.history", selected.clone()).await;
    let (message, misfits) = (instance.text("/status/message"), instance.items("/status/misfits"));
    let subject = Subject::of("instance", &instance);
    let body = html! {
        @if !message.is_empty() { (notice(tone(instance.text("/status/phase")), prose(message))) }
        (card("Details", details(visit, &instance)))
        @if !misfits.is_empty() { (card("Why it is pending", workload::reasons(misfits))) }
        @if is_placed { (subject.usage(visit)) (subject.logs(visit)) }
        (subject.events(visit))
        @if let Some(changes) = &changes { (card("History", fetched(changes, |changes| history(visit, changes)))) }
    };
    let actions = html! {
        (visit.action("Restart", "instances.restart", json!({ "instances": [id], "tenant": tenant })).confirm(format!("Restart {name}?")))
        @if is_placed && visit.may("tunnels.exec", &selected) {
            a.button href=(url(&["instances", name, "terminal"], &[("tenant", tenant)])) { "Terminal" }
        }
    };
    let cli = command(&["instance", "show", name], &[("--tenant", visit.at.param("tenant"))]);
    Ok(Page { actions, ..frame(&instance, cli, body) })
}

fn details(visit: &Visit, instance: &Value) -> Markup {
    let exit = instance.at("/status/lastExit");
    facts(&[
        ("Node", node(visit, instance)),
        ("Address", html! { (instance.text("/address")) }),
        ("Ports", widgets::labels(instance, "/ports")),
        ("Version", html! { (crate::format::version_cell(instance)) }),
        ("Started", time(visit, instance.text("/status/startedAt"))),
        ("Restarts", html! { (instance.number("/status/restarts")) }),
        (
            "Last exit",
            html! {
                @if exit.is("/outOfMemory") { "out of memory, " }
                @if exit.has("/code") { "code " (exit.cell("/code")) ", " }
                @if exit.has("/signal") { "signal " (exit.cell("/signal")) ", " }
                (time(visit, exit.text("/at")))
            },
        ),
        ("Process", html! { (instance.cell("/status/pid")) }),
        ("Image digest", html! { (instance.text("/status/imageDigest")) }),
    ])
}

/// The changes that an operator cares about, of a record that also holds the reconciler's bookkeeping.
fn history(visit: &Visit, changes: &Value) -> Markup {
    let mut rows = vec![];
    for change in changes.items("/items") {
        let after = |pointer: &str| {
            let mut fields = change.items("/differences").iter();
            let found = fields.find_map(|field| {
                Some(field["after"].at(pointer.strip_prefix(field.text("/pointer"))?))
            });
            found.map(|value| value.cell("")).unwrap_or_default()
        };
        let state =
            if change["what"] == "changed" { after("/seen/phase") } else { change.cell("/what") };
        let fields = HISTORY_FIELDS.map(|(name, pointer)| (name, after(pointer)));
        let fields: Vec<_> = fields.into_iter().filter(|(_, value)| !value.is_empty()).collect();
        if !state.is_empty() || !fields.is_empty() {
            rows.push((change, state, fields));
        }
    }
    rows.sort_by_key(|(change, ..)| std::cmp::Reverse(change.number("/revision")));
    let (columns, empty) = (["When", "Status", "Details"], "No changes are recorded.");
    widgets::table(&columns, rows.iter().take(HISTORY_MAX), empty, |(change, state, fields)| {
        html! {
            td { (time(visit, change.text("/at"))) }
            td { @if !state.is_empty() { (status(state)) } }
            td.wrap { @for (name, value) in fields { (widgets::pair(name, value)) } }
        }
    })
}

pub(super) async fn terminal(visit: &Visit, name: &str) -> Fetched<Page> {
    let instance = visit.get("instances.get", json!({ "instance": name })).await?;
    let (name, tenant) = (instance.text("/name"), instance.text("/tenant"));
    if !visit.may("tunnels.exec", &selector(&instance)) {
        return Err(
            Error::new(Code::AccessDenied, format!("you may not run commands in {name}")).into()
        );
    }
    let scope = palisade_contract::scope::label(tenant);
    let source = url(&["read", "tunnels.exec"], &[("instance", name), ("tenant", scope)]);
    let terminal = html! {
        div #shell data-keep data-terminal=(source) {
            form.actions {
                input name="program" value="sh" aria-label="Program" required;
                button.primary disabled { "Connect" }
                span.muted role="status" { "Not connected." }
            }
            div.screen {}
        }
    };
    let cli = command(
        &["instance", "exec", "-it", name],
        &[("--tenant", visit.at.param("tenant")), ("--", "sh")],
    );
    let mut page = frame(&instance, cli, card("Terminal", terminal));
    page.parents.push((name.to_owned(), url(&["instances", name], &[("tenant", tenant)])));
    Ok(Page { has_terminal: true, ..page })
}
