//! Apps: the list, and what their pages share.

use maud::{Markup, html};
use palisade_apps::api::{DEPLOY_APP, LIST_APPS, ListApps};
use serde::Serialize;

use super::{Page, app_tiles};
use crate::{
    format::{self, command},
    visit::{Fetched, Visit},
    widgets::{badge, bar, card_with, pager, search, tone},
};

/// An instance in a crash loop counts as healthy between its crashes, which must not look like all is well.
pub(super) fn health(healthy: u32, desired: u32, has_crash_loop: bool) -> Markup {
    let tone = if has_crash_loop { "warn" } else { "ok" };
    html! { div.ratio { (bar(&[(tone, healthy.into())], desired.into())) (healthy) " / " (desired) } }
}

/// A running workload is as it should be, but a running deploy or step is still busy.
pub(super) fn progress(state: &impl Serialize) -> Markup {
    let state = format::word(state);
    badge(if state == "running" { "busy" } else { tone(&state) }, &state)
}

pub(super) async fn list(visit: &Visit) -> Fetched<Page> {
    let limit = [("limit", app_tiles::TILES_MAX)];
    let list = match visit.page_with(LIST_APPS, &ListApps::default(), "name", &limit).await {
        Err(refusal) if !visit.may_list(LIST_APPS.id) => return Err(refusal),
        list => list,
    };
    let tiles = app_tiles::of(visit, &list).await;

    let content = html! { (tiles) @if let Ok(list) = &list { (pager(visit, list)) } };
    let body = card_with("All apps", search(visit, "Name, or condition.state != running"), content);
    let cli = command(&["app", "ls"], &[("--tenant", &visit.tenant)]);
    Ok(Page { actions: deploy_button(visit), ..Page::new("Apps", cli, body) })
}

pub(super) fn deploy_button(visit: &Visit) -> Markup {
    html! {
        @if visit.may_list(DEPLOY_APP.id) { a.button.primary href=(visit.link(&["up"], &[])) { "Deploy an app" } }
    }
}
