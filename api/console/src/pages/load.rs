//! What nodes use, beside what their instances have reserved.

use std::time::Duration;

use futures::FutureExt as _;
use maud::{Markup, html};
use palisade_client::edge;
use palisade_contract::Error;
use serde_json::{Value, json};

use crate::{
    cache::{Scan, Scanned},
    format::{self, Fields as _},
    visit::{Fetched, Visit},
    widgets::meter,
};

/// An open page asks every node again and again, so a larger fleet is not measured.
const NODES_MAX: usize = 100;
/// An older measurement does not pass for the present.
const AGE_MAX: Duration = Duration::from_secs(90);

const USAGE: Scan = Scan {
    method: "usage.get",
    every: Duration::from_secs(10),
    run: |visit, method| measure(visit, method).boxed(),
};

async fn measure(visit: Visit, method: &'static str) -> Fetched {
    let nodes = visit.get("nodes.list", json!({ "limit": NODES_MAX })).await?;
    if nodes.items("/items").is_empty() || nodes.has("/nextCursor") {
        return Ok(Value::Null);
    }

    // A task ends with the runtime. On the scan's thread, the call's timers would panic when the replica stops.
    let asking = edge::spawn(async move { visit.get(method, json!({})).await });
    let usage = asking.await.map_err(Error::internal)??;
    Ok(usage.at("/nodes").clone())
}

#[derive(Clone, Copy, Default)]
struct Share {
    part: f64,
    total: f64,
}

/// Cores and bytes.
#[derive(Default)]
struct Shares {
    cpu: Share,
    memory: Share,
}

/// The latest measurement of the nodes, if there is one that the user may see.
#[derive(Default)]
pub(super) struct Load(Option<Scanned>);

impl Load {
    pub(super) async fn latest(visit: &Visit) -> Self {
        if !visit.may_list(USAGE.method) || !visit.may_list("nodes.list") {
            return Self::default();
        }
        Self(USAGE.latest(visit).await.filter(|scan| scan.age(visit) < AGE_MAX))
    }

    pub(super) fn of_node(&self, node: &Value) -> Markup {
        let share = |field: &str| Share {
            part: node["used"]["cpumem"][field].real(""),
            total: node["capacity"]["cpumem"][field].real(""),
        };
        self.show(Some(node.text("/id")), &Shares { cpu: share("cpu"), memory: share("memory") })
    }

    pub(super) fn of_fleet(&self, totals: &Value) -> Markup {
        let cpu = Share { part: totals.real("/sums/cpuUsed"), total: totals.real("/sums/cpu") };
        let memory =
            Share { part: totals.real("/sums/memoryUsed"), total: totals.real("/sums/memory") };
        self.show(None, &Shares { cpu, memory })
    }

    fn show(&self, node_id: Option<&str>, reserved: &Shares) -> Markup {
        match self.0.as_ref().map(|scan| &*scan.result) {
            None => meters(&[], reserved),
            Some(Ok(nodes)) => {
                let mut reports = Vec::from_iter(nodes.items(""));
                reports.retain(|report| node_id.is_none_or(|id| report.text("/id") == id));
                meters(&reports, reserved)
            }
            Some(Err(problem)) => html! {
                (meters(&[], reserved))
                p.footnote { "Not measured: " (problem.0.text("/detail")) }
            },
        }
    }
}

fn meters(reports: &[&Value], reserved: &Shares) -> Markup {
    let mut used = Shares::default();
    let mut unmeasured = Vec::new();
    for report in reports {
        if !report.has("/usage/cpuMilli") || !report.has("/usage/memoryBytes") {
            unmeasured.push(report.text("/name"));
            continue;
        }
        used.cpu.part += report.real("/usage/cpuMilli") / 1000.0;
        used.cpu.total += report.real("/cpuTotalMilli") / 1000.0;
        used.memory.part += report.real("/usage/memoryBytes");
        used.memory.total += report.real("/memoryTotalBytes");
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
    use super::*;

    #[test]
    fn neither_a_busy_node_nor_a_silent_one_looks_idle() {
        let reserved = Shares { cpu: Share { part: 0.0, total: 4.0 }, ..Shares::default() };
        let busy =
            json!({ "cpuTotalMilli": 2000, "usage": { "cpuMilli": 1500, "memoryBytes": 1 } });
        let silent = json!({ "name": "node-2", "cpuTotalMilli": 2000, "usage": null });

        let shown = meters(&[&busy, &silent], &reserved).into_string();
        for text in ["CPU used", "1.5 of 2", "0 of 4 reserved", "Not measured: node-2"] {
            assert!(shown.contains(text), "{text}: {shown}");
        }
        let shown = meters(&[&silent], &reserved).into_string();
        assert!(shown.contains("CPU reserved") && !shown.contains("used"), "{shown}");
    }
}
