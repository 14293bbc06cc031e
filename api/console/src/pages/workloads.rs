//! The list of workloads.

use maud::{Markup, html};
use palisade_workloads::api::{
    APPLY_WORKLOAD, LIST_WORKLOADS, ListWorkloads, RolloutState, WorkloadCondition,
    WorkloadResponse,
};

use super::{Page, apps::health, totals};
use crate::{
    format::{self, abridged, command},
    visit::{Fetched, Visit},
    widgets::{card_with, link, or_no_match, paged, scanned, search, status_of, time},
};

/// A workload's status is computed from its instances, so a row costs more than in other lists.
const ROWS: &str = "25";

pub(super) fn in_phase(visit: &Visit, condition: &str) -> String {
    visit.link(&["workloads"], &[("q", &format!("status.condition = {condition}"))])
}

fn apply_button(visit: &Visit) -> Markup {
    html! {
        @if visit.may_list(APPLY_WORKLOAD.id) { a.button.primary href=(visit.link(&["apply"], &[])) { "Apply a spec" } }
    }
}

/// The condition, and the state of a rollout that has stopped.
pub(super) fn badges(workload: &WorkloadResponse) -> Markup {
    use RolloutState::{AwaitingPromotion, Blocked, Halted, Paused};
    let rollout = workload.status.rollout.as_ref().and_then(|rollout| rollout.state.known());
    html! {
        (status_of(&workload.status.condition()))
        @if let Some(state @ (Halted | Blocked | Paused | AwaitingPromotion)) = rollout { " " (status_of(&state)) }
    }
}

/// What people call the version of a workload. In an app, that is its deploy.
pub(super) fn version(workload: &WorkloadResponse) -> String {
    format::version(workload.spec.app.is_some(), workload.origin.deploy, workload.version)
}

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let list = visit
        .page_with(LIST_WORKLOADS, &ListWorkloads::default(), "name", &[("limit", ROWS)])
        .await;
    let totals = if visit.may_list(LIST_WORKLOADS.id) {
        totals::WORKLOADS.latest(visit).await
    } else {
        list.as_ref().map(|_| None).map_err(Clone::clone)?
    };
    let columns = ["Name", "Status", "Healthy", "Version", "Tenant", "Updated", "Message"];
    let empty = or_no_match(
        visit,
        "No workloads yet. Apply a spec, here or with `palisade workload apply -f FILE`.",
    );
    let rows = paged(visit, &list, &columns, empty, |workload| {
        let status = &workload.status;
        html! {
            td.name { (link("workloads", &workload.name, &workload.tenant)) }
            td { (badges(workload)) }
            td { (health(status.healthy, status.desired, status.condition() == WorkloadCondition::CrashLoop)) }
            td { @if workload.spec.app.is_some() { (version(workload)) } @else { (workload.version) } }
            td { (workload.tenant) }
            td { (time(visit, &workload.updated_at)) }
            td.wrap.muted { (abridged(&status.message, 160)) }
        }
    });
    let content = html! {
        div.summary { (scanned(visit, totals.as_ref(), |totals| totals::phases(totals, |phase| in_phase(visit, phase)))) }
        (rows)
    };
    let body =
        card_with("All workloads", search(visit, "Name, or status.condition != running"), content);
    let cli = command(&["workload", "ls"], &[("--tenant", &visit.tenant)]);
    Ok(Page { actions: apply_button(visit), ..Page::new("Workloads", cli, body) })
}
