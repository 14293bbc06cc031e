//! One node: its facts, its instances, its plan and its drain.

use maud::{Markup, html};
use palisade_inventory::api::{GET_NODE, NodeResponse, OneNode};
use palisade_services::api::{GET_PLAN, OnePlan, PlanRecord};
use palisade_workloads::api::{LIST_INSTANCES, ListInstances};
use serde_json::json;

use super::{Page, history::Subject, instance, jobs, load::Load, nodes, services};
use crate::{
    format::{self, command},
    visit::{Fetched, Visit},
    widgets::{
        card, card_with, facts, fetched, notice, pager, prose, search, status_of, table, tags,
        time, tone,
    },
};

pub(super) async fn page(visit: &Visit, name: &str) -> Fetched<Page> {
    let found = visit.query(GET_NODE, &OneNode { node: name.to_owned(), tenant: None }).await?;
    let node = &found.node;
    let name = node.name.as_str();
    let request = ListInstances { node: Some(node.id.to_string()), ..Default::default() };
    let instances = visit.page(LIST_INSTANCES, &request, "name").await;
    let instances = fetched(&instances, |list| {
        html! { (instance::table(visit, &list.items, "Workload")) (pager(visit, list)) }
    });
    let plan = visit.query_if_allowed(GET_PLAN, &OnePlan { node: node.id.to_string() }).await;
    let load = Load::latest(visit).await;

    let without =
        html! { a href=(visit.link(&["services"], &[("without", name)])) { "What depends on it" } };
    let subject = Subject::of("node", name, node.id.as_str(), &visit.tenant);
    let message = &node.status.message;
    let body = html! {
        @if !message.is_empty() { (notice(tone(&format::word(&node.status.phase)), prose(message))) }
        (drain(visit, &found))
        div.columns #summary {
            (card("Facts", details(visit, &found)))
            (card("Resources", load.of_node(node)))
        }
        (subject.usage(visit))
        (card_with("Instances", search(visit, "Name, or workload = web"), instances))
        (subject.events(visit))
        @if let Some(plan) = &plan { (card_with("Plan", without, fetched(plan, resolved))) }
    };
    let action = |label, method| visit.action(label, method, json!({ "node": name }));
    let actions = html! {
        @if node.schedulable { (action("Cordon", "nodes.cordon")) } @else { (action("Uncordon", "nodes.uncordon")) }
        @if found.drain.is_none() {
            (action("Drain", "nodes.drain").confirm(format!("Cordon {name} and move all its instances to other nodes?")))
        }
    };
    let page = Page::new(name, command(&["node", "show", name], &[]), body);
    Ok(Page { badges: nodes::badges(&found), actions, ..page })
}

/// The drain that is working on the node, or else how the last one has ended.
fn drain(visit: &Visit, node: &NodeResponse) -> Markup {
    let (job, state) = match (&node.drain, &node.last_drain) {
        (Some(drain), _) => (&drain.job, "running"),
        (_, Some(last)) if last.succeeded => (&last.job, "done"),
        (_, Some(last)) => (&last.job, "incomplete"),
        (None, None) => return html! {},
    };
    let tenant = &node.node.tenant;
    let may_open = visit.may("jobs.get", &json!({ "job": job, "tenant": tenant }));
    let link = html! { @if may_open { a href=(jobs::href(job, tenant)) { "Show the job" } } };
    let message = format::capitalized(node.drain_message().unwrap_or_default());
    card_with(
        "Drain",
        link,
        html! { div.legend { (jobs::state(state)) div { (prose(&message)) } } },
    )
}

fn details(visit: &Visit, found: &NodeResponse) -> Markup {
    let node = &found.node;
    let host = &node.facts;
    let system = format!("{} {} {}", host.os, host.kernel, host.arch);
    // Names with a dot are capabilities of the agent.
    let drivers = host.drivers.iter().map(String::as_str).filter(|name| !name.contains('.'));
    let disks = html! {
        @for disk in found.file_systems.iter().flatten() {
            div {
                (format::bytes(disk.free_bytes as f64)) " of " (format::bytes(disk.size_bytes as f64)) " free "
                span.muted { (disk.path) }
            }
        }
    };
    facts(&[
        ("Pool", html! { (node.pool) }),
        ("Tenant", html! { (node.tenant) }),
        ("Address", html! { (host.address) }),
        ("Host name", html! { (host.hostname) }),
        ("System", html! { (system.trim()) }),
        ("CPU", html! { (host.threads) " threads " span.muted { (host.cpu_model) } }),
        ("Memory", html! { (format::bytes(host.memory_bytes as f64)) }),
        ("Disks", disks),
        ("GPUs", html! { @if !host.gpus.is_empty() { (host.gpus.len()) } }),
        ("Drivers", html! { (Vec::from_iter(drivers).join(", ")) }),
        ("Labels", tags(&node.labels)),
        ("Agent", html! { (node.agent_version) }),
        ("Joined", time(visit, &node.joined_at)),
    ])
}

fn resolved(plan: &PlanRecord) -> Markup {
    let bundles = Vec::from_iter(&plan.bundles);
    html! {
        @for refusal in &plan.refusals { (notice("warn", prose(refusal))) }
        @if !bundles.is_empty() {
            (table(&["Bundle", "Reason"], &bundles, "", |(name, by)| html! {
                td { (name) } td.muted { @if let Some(by) = by { "required by " (by) } @else { "assigned" } }
            }))
        }
        @if !plan.instances.is_empty() {
            (table(&["Program", "Status", "Message"], &plan.instances, "", |one| html! {
                td { (one.name) } td { (status_of(&one.phase)) } td.wrap.muted { (one.message) }
            }))
        }
        (services::takes(&plan.takes, "Nothing on this node requires a service."))
    }
}
