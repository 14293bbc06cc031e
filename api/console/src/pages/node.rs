//! One node: its facts, its instances, its plan and its drain.

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{Page, history::Subject, instance, jobs, load::Load, nodes, services};
use crate::{
    format::{self, Fields as _, command},
    responses::{Node, parse},
    visit::{Fetched, Visit},
    widgets::{
        card, card_with, facts, fetched, labels, notice, pager, problem, prose, search, status,
        table, time, tone,
    },
};

pub(super) async fn page(visit: &Visit, name: &str) -> Fetched<Page> {
    let node = visit.get("nodes.get", json!({ "node": name })).await?;
    let (name, id, message) = (node.text("/name"), node.text("/id"), node.text("/status/message"));
    let instances = visit.list("instances.list", json!({ "node": id }), "name").await;
    let instances = fetched(&instances, |list| {
        html! { (instance::table(visit, list.items("/items"), "Workload")) (pager(visit, list)) }
    });
    let plan = visit.get_if_allowed("plans.get", json!({ "node": id })).await;
    let Node { schedulable } = parse::<Node>(&node)?;
    let drain = if schedulable { None } else { drain(visit, &node).await };
    let load = Load::latest(visit).await;
    let without =
        html! { a href=(visit.link(&["services"], &[("without", name)])) { "What depends on it" } };
    let subject = Subject::of("node", &node).within(&visit.tenant);
    let body = html! {
        @if !message.is_empty() { (notice(tone(node.text("/status/phase")), prose(message))) }
        @if let Some(drain) = drain { (drain) }
        div.columns #summary {
            (card("Facts", details(visit, &node)))
            (card("Resources", load.of_node(&node)))
        }
        (subject.usage(visit))
        (card_with("Instances", search(visit, "Name, or workload = web"), instances))
        (subject.events(visit))
        @if let Some(plan) = &plan { (card_with("Plan", without, fetched(plan, resolved))) }
    };
    let action = |label, method| visit.action(label, method, json!({ "node": name }));
    let actions = html! {
        @if schedulable { (action("Cordon", "nodes.cordon")) } @else { (action("Uncordon", "nodes.uncordon")) }
        (action("Drain", "nodes.drain").confirm(format!("Cordon {name} and move all its instances to other nodes?")))
    };
    let page = Page::new(name, command(&["node", "show", name], &[]), body);
    Ok(Page { badges: nodes::badges(&node), actions, ..page })
}

/// The progress of the drain that is working on the node, or else of its latest one.
async fn drain(visit: &Visit, node: &Value) -> Option<Markup> {
    let filter = match node.text("/drain/job") {
        "" => format!("template = drain and subject = \"{}\"", node.text("/name")),
        job => format!("id = \"{job}\""),
    };
    let input = json!({ "filter": filter, "sort": "-id", "limit": 1 });
    match visit.get_if_allowed("jobs.list", input).await {
        Some(Ok(list)) => list.items("/items").first().map(|job| jobs::progress("Drain", job)),
        Some(Err(why)) => Some(problem(&why)),
        None => node.has("/drain").then(|| card("Drain", prose(node.text("/drain/message")))),
    }
}

fn details(visit: &Visit, node: &Value) -> Markup {
    let host = &node["facts"];
    let system = ["/os", "/kernel", "/arch"].map(|field| host.text(field)).join(" ");
    // Names with a dot are capabilities of the agent.
    let drivers: Vec<_> = host.texts("/drivers").filter(|name| !name.contains('.')).collect();
    let gpus = host.items("/gpus").len();
    facts(&[
        ("Pool", html! { (node.text("/pool")) }),
        ("Tenant", html! { (node.text("/tenant")) }),
        ("Address", html! { (host.text("/address")) }),
        ("Host name", html! { (host.text("/hostname")) }),
        ("System", html! { (system.trim()) }),
        (
            "CPU",
            html! { (host.number("/threads")) " threads " span.muted { (host.text("/cpuModel")) } },
        ),
        ("Memory", html! { (format::bytes(host.real("/memoryBytes"))) }),
        ("Disks", html! { @for one in node.items("/fileSystems") { div { (free_space(one)) } } }),
        ("GPUs", html! { @if gpus > 0 { (gpus) } }),
        ("Drivers", html! { (drivers.join(", ")) }),
        ("Labels", labels(node, "/labels")),
        ("Agent", html! { (node.text("/agentVersion")) }),
        ("Joined", time(visit, node.text("/joinedAt"))),
    ])
}

fn free_space(disk: &Value) -> Markup {
    let [free, size] = ["/freeBytes", "/sizeBytes"].map(|field| format::bytes(disk.real(field)));
    html! { (free) " of " (size) " free " span.muted { (disk.text("/path")) } }
}

fn resolved(plan: &Value) -> Markup {
    let bundles: Vec<_> = plan.entries("/bundles").collect();
    html! {
        @for refusal in plan.texts("/refusals") { (notice("warn", prose(refusal))) }
        @if !bundles.is_empty() {
            (table(&["Bundle", "Reason"], &bundles, "", |(name, by)| html! {
                td { (name) } td.muted { @if by.is_null() { "assigned" } @else { "required by " (by.text("")) } }
            }))
        }
        @if !plan.items("/instances").is_empty() {
            (table(&["Program", "Status", "Message"], plan.items("/instances"), "", |one| html! {
                td { (one.text("/name")) } td { (status(one.text("/phase"))) } td.wrap.muted { (one.text("/message")) }
            }))
        }
        (services::takes(plan.items("/takes"), "Nothing on this node requires a service."))
    }
}
