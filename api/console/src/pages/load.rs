//! What nodes use, beside what their instances have reserved.

use std::time::Duration;

use futures::FutureExt as _;
use maud::{Markup, html};
use palisade_client::edge;
use palisade_contract::Error;
use palisade_history::api::{GET_USAGE, GetUsage, NodeUsage};
use palisade_inventory::api::{LIST_NODES, ListNodes, NodeRecord};
use serde_json::Value;

use super::totals::Totals;
use crate::{
    cache::{Scan, Scanned},
    format::{self, Fields as _},
    visit::{Fetched, Visit},
    widgets::meter,
};

/// An open page asks every node again and again, so a larger fleet is not measured.
const NODES_MAX: &str = "100";
const RESOURCE: &str = "cpumem";
/// An older measurement does not pass for the present.
const AGE_MAX: Duration = Duration::from_secs(90);

const USAGE: Scan<Vec<NodeUsage>> = Scan {
    method: "usage.get",
    every: Duration::from_secs(10),
    run: |visit, _| measure(visit).boxed(),
};

async fn measure(visit: Visit) -> Fetched<Vec<NodeUsage>> {
    let nodes =
        visit.query_with(LIST_NODES, &ListNodes::default(), &[("limit", NODES_MAX)]).await?;
    if nodes.items.is_empty() || nodes.next_cursor.is_some() {
        return Ok(Vec::new());
    }

    // A task ends with the runtime. On the scan's thread, the call's timers would panic when the replica stops.
    let asking = edge::spawn(async move { visit.query(GET_USAGE, &GetUsage::default()).await });
    Ok(asking.await.map_err(Error::internal)??.nodes)
}

#[derive(Clone, Copy, Default)]
struct Share {
    part: f64,
    total: f64,
}

/// Cores and bytes.
#[derive(Default)]
pub(super) struct Shares {
    cpu: Share,
    memory: Share,
}

impl Shares {
    /// Adds what a node's instances have reserved of its capacity.
    pub(super) fn add_reservations(&mut self, node: &NodeRecord) {
        // Each resource plugin has its own form of an amount.
        let amount = |of: Option<&Value>, pointer| of.map_or(0.0, |amounts| amounts.real(pointer));
        for (share, pointer) in [(&mut self.cpu, "/cpu"), (&mut self.memory, "/memory")] {
            share.part += amount(node.used.get(RESOURCE), pointer);
            share.total += amount(node.capacity.get(RESOURCE), pointer);
        }
    }
}

/// The latest measurement of the nodes, if there is one that the user may see.
#[derive(Default)]
pub(super) struct Load(Option<Scanned<Vec<NodeUsage>>>);

impl Load {
    pub(super) async fn latest(visit: &Visit) -> Self {
        if !visit.may_list(USAGE.method) || !visit.may_list(LIST_NODES.id) {
            return Self::default();
        }
        Self(USAGE.latest(visit).await.filter(|scan| scan.age(visit) < AGE_MAX))
    }

    pub(super) fn of_node(&self, node: &NodeRecord) -> Markup {
        let mut reserved = Shares::default();
        reserved.add_reservations(node);
        self.show(|report| report.id == node.id, &reserved)
    }

    pub(super) fn of_fleet(&self, totals: &Totals) -> Markup {
        self.show(|_| true, &totals.reserved)
    }

    fn show(&self, is_wanted: impl Fn(&NodeUsage) -> bool, reserved: &Shares) -> Markup {
        match self.0.as_ref().map(|scan| &*scan.result) {
            None => meters(&[], reserved),
            Some(Ok(nodes)) => {
                meters(&Vec::from_iter(nodes.iter().filter(|report| is_wanted(report))), reserved)
            }
            Some(Err(problem)) => html! {
                (meters(&[], reserved))
                p.footnote { "Not measured: " (problem.0.text("/detail")) }
            },
        }
    }
}

fn meters(reports: &[&NodeUsage], reserved: &Shares) -> Markup {
    let mut used = Shares::default();
    let mut unmeasured = Vec::new();
    for report in reports {
        let Some((cpu_milli, memory_bytes)) =
            report.usage.and_then(|usage| usage.cpu_milli.zip(usage.memory_bytes))
        else {
            unmeasured.push(report.name.as_str());
            continue;
        };
        used.cpu.part += cpu_milli as f64 / 1000.0;
        used.cpu.total += report.cpu_total_milli as f64 / 1000.0;
        used.memory.part += memory_bytes as f64;
        used.memory.total += report.memory_total_bytes as f64;
    }

    html! {
        (resource("CPU", used.cpu, reserved.cpu, format::decimal))
        (resource("Memory", used.memory, reserved.memory, format::bytes))
        @if !unmeasured.is_empty() { p.footnote { "Not measured: " (format::abridged(&unmeasured.join(", "), 80)) } }
    }
}

fn resource(name: &str, used: Share, reserved: Share, unit: fn(f64) -> String) -> Markup {
    if used.total <= 0.0 {
        return meter(&format!("{name} reserved"), reserved.part, reserved.total, unit);
    }
    html! {
        div {
            (meter(&format!("{name} used"), used.part, used.total, unit))
            p.footnote { (unit(reserved.part)) " of " (unit(reserved.total)) " reserved" }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn neither_a_busy_node_nor_a_silent_one_looks_idle() {
        let reserved = Shares { cpu: Share { part: 0.0, total: 4.0 }, ..Shares::default() };
        let node = |name: &str, usage: Value| -> NodeUsage {
            let id = format!("nd_{:026}", 1);
            let node = json!({ "id": id, "name": name, "cpuTotalMilli": 2000, "memoryTotalBytes": 0, "usage": usage });
            serde_json::from_value(node).unwrap()
        };
        let busy = node("node-1", json!({ "cpuMilli": 1500, "memoryBytes": 1 }));
        let silent = node("node-2", Value::Null);

        let shown = meters(&[&busy, &silent], &reserved).into_string();
        for text in ["CPU used", "1.5 of 2", "0 of 4 reserved", "Not measured: node-2"] {
            assert!(shown.contains(text), "{text}: {shown}");
        }
        let shown = meters(&[&silent], &reserved).into_string();
        assert!(shown.contains("CPU reserved") && !shown.contains("used"), "{shown}");
    }
}
