//! One instance: status, usage, logs, events, history and terminal.

use maud::{Markup, html};
use palisade_contract::{
    Code, Error,
    changes::{Became, Change, Changes},
    scope,
};
use palisade_workloads::api::{GET_INSTANCE, GET_INSTANCE_HISTORY, InstanceResponse, OneInstance};
use serde_json::json;

use super::{Page, history::Subject, workload};
use crate::{
    format::{self, Fields as _, command},
    unfold,
    visit::{Fetched, Visit, url},
    widgets::{
        self, card, facts, fetched, link, notice, or_no_match, prose, status, status_of, time, tone,
    },
};

const EXEC: &str = "tunnels.exec";
/// Changes that the history shows.
const HISTORY_MAX: usize = 20;
/// The history is that of the stored row, which has no public type.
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
pub(super) fn table(visit: &Visit, instances: &[InstanceResponse], column: &str) -> Markup {
    let columns = ["Name", "Status", "Version", column, "Restarts", "Started", "Message"];
    widgets::table(&columns, instances, or_no_match(visit, "No instances."), |instance| {
        html! {
            td.name { (link("instances", &instance.name, &instance.tenant)) }
            td { (status_of(&instance.status.condition())) }
            td { (version(instance)) }
            td { @if column == "Node" { (node(visit, &instance.node_name)) } @else { (link("workloads", &instance.workload, &instance.tenant)) } }
            td { (instance.status.restarts) }
            td { (started(visit, instance)) }
            td.wrap.muted { (unfold::message(&instance.status.message)) }
        }
    })
}

/// A tenant cannot open the page of a shared node.
pub(super) fn node(visit: &Visit, name: &str) -> Markup {
    if visit.tenants.is_empty() {
        link("nodes", name, "")
    } else {
        html! { (name) }
    }
}

/// In an app, that is its deploy.
fn version(instance: &InstanceResponse) -> Markup {
    html! { @if let Some(deploy) = instance.origin.deploy { "deploy " (deploy) } @else { (instance.version) } }
}

fn started(visit: &Visit, instance: &InstanceResponse) -> Markup {
    html! { @if let Some(at) = &instance.status.started_at { (time(visit, at)) } }
}

async fn find(visit: &Visit, name: &str) -> Fetched<InstanceResponse> {
    visit.query(GET_INSTANCE, &OneInstance { instance: name.to_owned(), tenant: None }).await
}

fn named(instance: &InstanceResponse) -> OneInstance {
    OneInstance {
        instance: instance.name.clone(),
        tenant: Some(scope::label(&instance.tenant).to_owned()),
    }
}

fn frame(instance: &InstanceResponse, cli: String, body: Markup) -> Page {
    let parent = url(&["workloads", &instance.workload], &[("tenant", &instance.tenant)]);
    Page {
        parents: vec![(instance.workload.clone(), parent)],
        badges: status_of(&instance.status.condition()),
        ..Page::new(&instance.name, cli, body)
    }
}

pub(super) async fn page(visit: &Visit, name: &str) -> Fetched<Page> {
    let instance = find(visit, name).await?;
    let changes = visit.query_if_allowed(GET_INSTANCE_HISTORY, &named(&instance)).await;
    let name = instance.name.as_str();
    let tenant = instance.tenant.as_str();
    let status = &instance.status;
    let is_placed = instance.node.is_some();

    let subject = Subject::of("instance", name, instance.id.as_str(), tenant);
    let body = html! {
        @if !status.message.is_empty() { (notice(tone(&format::word(&status.condition())), prose(&status.message))) }
        (card("Details", details(visit, &instance)))
        @if !status.misfits.is_empty() { (card("Why it is pending", workload::reasons(&status.misfits))) }
        @if is_placed { (subject.usage(visit)) (subject.logs(visit)) }
        (subject.events(visit))
        @if let Some(changes) = &changes { (card("History", fetched(changes, |changes| history(visit, changes)))) }
    };
    let restart = json!({ "instances": [instance.id], "tenant": tenant });
    let actions = html! {
        (visit.action("Restart", "instances.restart", restart).confirm(format!("Restart {name}?")))
        @if is_placed && visit.may(EXEC, &json!(named(&instance))) {
            a.button href=(url(&["instances", name, "terminal"], &[("tenant", tenant)])) { "Terminal" }
        }
    };
    let cli = command(&["instance", "show", name], &[("--tenant", visit.at.param("tenant"))]);
    Ok(Page { actions, ..frame(&instance, cli, body) })
}

fn details(visit: &Visit, instance: &InstanceResponse) -> Markup {
    let status = &instance.status;
    let last_exit = html! {
        @if let Some(exit) = &status.last_exit {
            @if exit.out_of_memory { "out of memory, " }
            @if exit.signal == 0 { "code " (exit.code) } @else { "signal " (exit.signal) }
            ", " (time(visit, &exit.at))
        }
    };
    facts(&[
        ("Node", node(visit, &instance.node_name)),
        ("Address", html! { (instance.address) }),
        ("Ports", widgets::tags(&instance.ports)),
        ("Version", version(instance)),
        ("Started", started(visit, instance)),
        ("Restarts", html! { (status.restarts) }),
        ("Last exit", last_exit),
        ("Process", html! { @if let Some(pid) = status.pid { (pid) } }),
        ("Image digest", html! { (status.image_digest.as_deref().unwrap_or_default()) }),
    ])
}

/// The new value of a field of the row, or the empty string if the change has left it alone.
fn after(change: &Change, pointer: &str) -> String {
    let mut fields = change.differences.iter().flatten();
    let found =
        fields.find_map(|field| Some(field.after.cell(pointer.strip_prefix(&field.pointer)?)));
    found.unwrap_or_default()
}

/// The changes that an operator cares about, of a record that also holds the reconciler's bookkeeping.
fn history(visit: &Visit, changes: &Changes) -> Markup {
    let mut rows = vec![];
    for change in &changes.items {
        let state = if change.what == Became::Changed {
            after(change, "/seen/phase")
        } else {
            format::word(&change.what)
        };
        let fields = HISTORY_FIELDS.map(|(name, pointer)| (name, after(change, pointer)));
        let fields: Vec<_> = fields.into_iter().filter(|(_, value)| !value.is_empty()).collect();
        if !state.is_empty() || !fields.is_empty() {
            rows.push((change, state, fields));
        }
    }
    rows.sort_by_key(|(change, ..)| std::cmp::Reverse(change.revision));

    let columns = ["When", "Status", "Details"];
    widgets::table(
        &columns,
        rows.iter().take(HISTORY_MAX),
        "No changes are recorded.",
        |(change, state, fields)| {
            html! {
                td { @if let Some(at) = &change.at { (time(visit, at)) } }
                td { @if !state.is_empty() { (status(state)) } }
                td.wrap { @for (name, value) in fields { (widgets::pair(name, value)) } }
            }
        },
    )
}

pub(super) async fn terminal(visit: &Visit, name: &str) -> Fetched<Page> {
    let instance = find(visit, name).await?;
    let name = instance.name.as_str();
    if !visit.may(EXEC, &json!(named(&instance))) {
        return Err(
            Error::new(Code::AccessDenied, format!("you may not run commands in {name}")).into()
        );
    }
    let source =
        url(&["read", EXEC], &[("instance", name), ("tenant", scope::label(&instance.tenant))]);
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
    page.parents
        .push((name.to_owned(), url(&["instances", name], &[("tenant", &instance.tenant)])));
    Ok(Page { has_terminal: true, ..page })
}
