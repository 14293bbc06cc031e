//! Apps: the list, and how an app's state is shown.

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{Page, app_tiles};
use crate::{
    format::{Fields as _, command},
    visit::{Fetched, Visit},
    widgets::{badge, bar, card_with, pager, search, tone},
};

/// The record's own `state` is `failed` after a cancel, even if all its changes were taken back.
pub(super) fn state_of(app: &Value) -> &str {
    if app.has("/restored") {
        app.text("/restored/state")
    } else if app.text("/deploy/state") == "cancelled" {
        "cancelled"
    } else {
        app.text("/state")
    }
}

pub(super) fn health(record: &Value) -> Markup {
    let (healthy, desired) = (record.number("/healthy"), record.number("/desired"));
    html! { div.ratio { (bar(&[("ok", healthy as f64)], desired as f64)) (healthy) " / " (desired) } }
}

/// A running workload is as it should be, but a running deploy or step is still busy.
pub(super) fn progress(state: &str) -> Markup {
    badge(if state == "running" { "busy" } else { tone(state) }, state)
}

pub(super) async fn list(visit: &Visit) -> Fetched<Page> {
    let input = json!({ "limit": app_tiles::TILES_MAX });
    let list = visit.list_if_allowed("apps.list", input, "name").await?;
    let tiles = app_tiles::of(visit, &list).await;

    let content = html! { (tiles) @if let Ok(list) = &list { (pager(visit, list)) } };
    let body = card_with("All apps", search(visit, "Name, or state != running"), content);
    let cli = command(&["app", "ls"], &[("--tenant", &visit.tenant)]);
    Ok(Page { actions: deploy_button(visit), ..Page::new("Apps", cli, body) })
}

pub(super) fn deploy_button(visit: &Visit) -> Markup {
    html! {
        @if visit.may_list("apps.up") { a.button.primary href=(visit.link(&["up"], &[])) { "Deploy an app" } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancel_that_was_taken_back_is_no_failure() {
        let mut app = json!({ "state": "failed", "deploy": { "state": "cancelled" } });
        assert_eq!(state_of(&app), "cancelled");
        app["restored"] = json!({ "state": "running", "version": 1 });
        assert_eq!(state_of(&app), "running");
    }
}
