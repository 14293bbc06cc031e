//! The list of workloads.

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{Page, totals};
use crate::{
    format::{Fields as _, abridged, command},
    visit::{Fetched, Visit},
    widgets::{
        bar, card_with, fetched, link, or_no_match, pager, scanned, search, status, table, time,
    },
};

/// A workload's status is computed from its instances, so a row costs more than in other lists.
const ROWS: usize = 25;

pub(super) fn in_phase(visit: &Visit, phase: &str) -> String {
    visit.link(&["workloads"], &[("q", &format!("status.phase = {phase}"))])
}

fn apply_button(visit: &Visit) -> Markup {
    html! {
        @if visit.may_list("workloads.apply") { a.button.primary href=(visit.link(&["apply"], &[])) { "Apply a spec" } }
    }
}

/// The phase, and the state of a rollout that has stopped.
pub(super) fn badges(workload: &Value) -> Markup {
    let rollout = workload.text("/status/rollout/state");
    html! {
        (status(workload.text("/status/phase")))
        @if matches!(rollout, "halted" | "blocked" | "paused" | "awaitingPromotion") { " " (status(rollout)) }
    }
}

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let list = visit.list("workloads.list", json!({ "limit": ROWS }), "name").await;
    let may_scan = visit.may_list(totals::WORKLOADS.method);
    let totals = if may_scan {
        totals::WORKLOADS.latest(visit).await
    } else {
        list.clone().map(|_| None)?
    };
    let columns = ["Name", "Status", "Healthy", "Version", "Tenant", "Updated", "Message"];
    let empty = or_no_match(
        visit,
        "No workloads yet. Apply a spec, here or with `palisade workload apply -f FILE`.",
    );
    let row = |workload: &Value| {
        let (healthy, desired) =
            (workload.number("/status/healthy"), workload.number("/status/desired"));
        html! {
            td.name { (link("workloads", workload.text("/name"), workload.text("/tenant"))) }
            td { (badges(workload)) }
            td { div.ratio { (bar(&[("ok", healthy as f64)], desired as f64)) (healthy) " / " (desired) } }
            td { (crate::format::version_cell(workload)) }
            td { (workload.text("/tenant")) }
            td { (time(visit, workload.text("/updatedAt"))) }
            td.wrap.muted { (abridged(workload.text("/status/message"), 160)) }
        }
    };
    let content = html! {
        div.summary { (scanned(visit, totals.as_ref(), |totals| totals::phases(totals, |phase| in_phase(visit, phase)))) }
        (fetched(&list, |list| html! { (table(&columns, list.items("/items"), empty, row)) (pager(visit, list)) }))
    };
    let body =
        card_with("All workloads", search(visit, "Name, or status.phase != running"), content);
    let cli = command(&["workload", "ls"], &[("--tenant", &visit.tenant)]);
    Ok(Page { actions: apply_button(visit), ..Page::new("Workloads", cli, body) })
}
