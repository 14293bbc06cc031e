//! Apps at a glance: each with its URLs, health, last deploy, last backup and standby.

use http::StatusCode;
use maud::{Markup, html};
use palisade_apps::api::{AppRecord, Commit, GET_APP, OverallState, State};
use palisade_contract::endpoint::Page;
use palisade_node_config::volume_names::is_aside;
use palisade_workloads::{VolumePhase, VolumeStatus};

use super::{app::named, apps, routes, volumes};
use crate::{
    format::{self, abridged},
    people::person,
    unfold,
    visit::{Fetched, Visit},
    widgets::{badge, facts, link, nothing, or_no_match, problem, prose, status, status_of, time},
};

/// The `limit` of a list of apps. Each costs a call, because a list has no volumes.
pub(super) const TILES_MAX: &str = "12";
/// URLs on a tile.
const URLS_MAX: usize = 3;

pub(super) async fn of(visit: &Visit, list: &Fetched<Page<AppRecord>>) -> Markup {
    let listed = match list {
        Ok(list) => &list.items,
        Err(why) => return problem(why),
    };
    if listed.is_empty() {
        return nothing(or_no_match(visit, "No apps yet. Deploy one, here or with `palisade up`."));
    }

    let mut tiles = Vec::new();
    for app in listed {
        match visit.query(GET_APP, &named(app)).await {
            Ok(app) => tiles.push(tile(visit, &app)),
            // It was removed since it was listed.
            Err(why) if why.status() == StatusCode::NOT_FOUND => {}
            Err(why) => tiles.push(problem(&why)),
        }
    }
    html! { div.map.apps { @for tile in &tiles { (tile) } } }
}

fn tile(visit: &Visit, app: &AppRecord) -> Markup {
    let condition = app.condition();
    let data = data_volumes(app.volumes());
    let deploy = &app.deploy;
    let last_deploy = html! {
        (time(visit, &deploy.created_at)) ", deploy " (deploy.version)
        @if deploy.state != State::Done { " " (apps::progress(&deploy.state)) }
    };
    let mut all = vec![
        (
            "Healthy",
            apps::health(app.healthy, app.desired, condition.state == OverallState::CrashLoop),
        ),
        ("Last deploy", last_deploy),
        ("Commit", commit(deploy.commit.as_ref())),
        ("Last backup", last_backup(&data, |at| time(visit, at))),
        ("Standby", standby(&data)),
    ];
    all.extend(circumstances(visit, app));

    html! {
        div.app {
            div.title { (link("apps", &app.name, &app.tenant)) (status_of(&condition.state)) }
            div {
                @for route in app.urls.iter().take(URLS_MAX) {
                    div { (routes::address(&route.url)) }
                    p.footnote { (prose(&format::capitalized(&route.problem))) }
                }
                @if app.urls.is_empty() { span.muted { "No URL" } }
                @if app.urls.len() > URLS_MAX { p.footnote { "and " (app.urls.len() - URLS_MAX) " more" } }
            }
            (facts(&all))
            div.footnote { (unfold::message(&condition.message)) }
        }
    }
}

/// The facts that only some apps have.
pub(super) fn circumstances(visit: &Visit, app: &AppRecord) -> [(&'static str, Markup); 4] {
    let origin = html! {
        @if let Some(clone) = &app.clone { (app.copy_of.as_deref().unwrap_or_default()) ", snapshot " (clone.snapshot) }
    };
    let lock = html! {
        @if let Some(lock) = &app.lock {
            (badge("warn", "locked")) " " (abridged(&lock.message, 160))
            p.footnote { (time(visit, &lock.locked_at)) " by " (person(visit, &lock.locked_by, &app.tenant)) }
        }
    };
    let expiry =
        html! { @if let Some(preview) = &app.preview { (time(visit, &preview.expires_at)) } };
    [
        ("Tenant", html! { (app.tenant) }),
        ("Clone of", origin),
        ("Deploys", lock),
        ("Expires", expiry),
    ]
}

pub(super) fn commit(commit: Option<&Commit>) -> Markup {
    html! {
        @if let Some(commit) = commit {
            code title=(commit.id) { (commit.id.get(..7).unwrap_or(&commit.id)) } " " (abridged(&commit.subject, 60))
            @if let Some(branch) = &commit.branch { " " span.muted { "on " (abridged(branch, 60)) } }
            @if commit.dirty { " " span.muted { "with uncommitted changes" } }
        }
    }
}

/// An app's volumes, without copies and standbys. What a scale-down has left counts only if there is nothing else.
pub(super) fn data_volumes(all: &[VolumeStatus]) -> Vec<&VolumeStatus> {
    let is_in_use = |volume: &VolumeStatus| {
        matches!(volume.phase.known(), Some(VolumePhase::Attached | VolumePhase::Unavailable))
            || volume.next_backup_at.is_some()
    };
    let mut data = Vec::from_iter(all.iter().filter(|volume| !is_aside(&volume.name)));
    if data.iter().copied().any(is_in_use) {
        data.retain(|volume| is_in_use(volume));
    }
    data
}

/// The oldest of the volumes' last backups, so that a fresh one cannot hide a stale one.
pub(super) fn last_backup(data: &[&VolumeStatus], show_time: impl Fn(&str) -> Markup) -> Markup {
    let times = Vec::from_iter(data.iter().filter_map(|volume| volume.last_backup_at.as_deref()));
    let oldest = times.iter().copied().min().map(show_time);
    html! {
        (coverage(oldest, times.len(), data.len()))
        @if data.iter().any(|volume| volume.backup_late) { " " (status("overdue")) }
    }
}

/// The standby that is least able to take over.
pub(super) fn standby(data: &[&VolumeStatus]) -> Markup {
    let paired = Vec::from_iter(data.iter().copied().filter(|volume| volume.standby.is_some()));
    let worst = paired.iter().copied().max_by_key(|volume| {
        volume.standby.as_ref().map(|standby| (!standby.ready, standby.lag_ms))
    });
    coverage(worst.map(volumes::standby), paired.len(), data.len())
}

/// A volume may opt out, so a gap is stated here and judged among the production risks.
fn coverage(worst: Option<Markup>, covered: usize, total: usize) -> Markup {
    match worst {
        None if total == 0 => html! { span.muted { "no named volumes" } },
        None => html! { "none" },
        Some(worst) if covered < total => {
            html! { (worst) ", for " (covered) " of " (total) " volumes" }
        }
        Some(worst) => worst,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::samples;

    #[test]
    fn an_app_is_as_safe_as_its_worst_volume() {
        let all = [
            json!({ "name": "a", "lastBackupAt": "2026-03", "standby": samples::standby("blocked", false) }),
            json!({ "name": "b", "lastBackupAt": "2026-02", "standby": samples::standby("inSync", true) }),
            json!({ "name": "c", "state": "unavailable" }),
            json!({ "name": "a~standby", "state": "unavailable" }),
            json!({ "name": "left", "state": "detached", "lastBackupAt": "2026-01" }),
        ];
        let all = all.map(samples::volume);

        let data = data_volumes(&all);
        let backup = |data: &[&VolumeStatus]| last_backup(data, prose).into_string();
        assert_eq!(backup(&data), "2026-02, for 2 of 3 volumes");
        assert_eq!(backup(&data[2..]), "none");
        assert!(standby(&data).into_string().contains("blocked"));
    }
}
