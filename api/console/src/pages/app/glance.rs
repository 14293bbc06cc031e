//! The top of an app's overview: whether it serves, which deploy runs, and what protects its data.

use maud::{Markup, html};
use palisade_apps::api::{
    AppRecord, AppSnapshot, AppSnapshots, Occasion, OverallState, State, Test, Url,
};
use palisade_workloads::VolumeStatus;

use super::{Tab, snapshot_url};
use crate::{
    format::Fields as _,
    pages::{app_tiles, apps},
    people::person,
    unfold,
    visit::{Fetched, Visit},
    widgets::{badge, time},
};

/// The answer to one question.
struct Answer {
    tone: &'static str,
    verdict: String,
    details: Markup,
}

impl Answer {
    fn new(tone: &'static str, verdict: impl Into<String>, details: Markup) -> Self {
        Self { tone, verdict: verdict.into(), details }
    }

    fn without_volumes() -> Self {
        Self::new("idle", "None", html! { "No named volumes" })
    }
}

pub(super) fn section(visit: &Visit, app: &AppRecord, snapshots: &Fetched<AppSnapshots>) -> Markup {
    let volumes = app_tiles::data_volumes(app.volumes());
    let (undo, backup) = match snapshots {
        Ok(listed) => {
            (undo(visit, app, listed), backup(visit, &volumes, listed.tests.last.as_ref()))
        }
        Err(problem) => {
            let unknown =
                || Answer::new("warn", "Unknown", unfold::message(problem.0.text("/detail")));
            (unknown(), unknown())
        }
    };

    let taken = snapshots.as_ref().map(|listed| listed.snapshots.as_slice()).unwrap_or_default();
    let answers = [
        ("Serving", None, serving(app)),
        ("Running", Some(Tab::History), running(visit, app, taken)),
        ("Undo", Some(Tab::History), undo),
        ("Backup", Some(Tab::Data), backup),
        ("Standby", Some(Tab::Data), standby(&volumes)),
    ];
    html! {
        div.glance #summary {
            @for (question, tab, answer) in answers {
                section.card {
                    h2 { @if let Some(tab) = tab { a href=(tab.url(app)) { (question) } } @else { (question) } }
                    p.verdict.(answer.tone) { (answer.verdict) }
                    div.muted { (answer.details) }
                }
            }
        }
    }
}

/// A failed deploy does not decide this: the one before it may still serve.
fn serving(app: &AppRecord) -> Answer {
    let state = app.condition().state;
    if state == OverallState::Stopped {
        return Answer::new("idle", "No", html! { "It is stopped" });
    }

    let has_instance = |url: &&Url| {
        app.members().iter().any(|member| member.service == url.service && member.healthy > 0)
    };
    let served = app.urls.iter().filter(has_instance).count();
    let troubled =
        app.urls.iter().filter(|url| !has_instance(url) || !url.problem.is_empty()).count();
    let is_impaired =
        matches!(state.known(), Some(OverallState::Degraded | OverallState::CrashLoop));

    let (tone, verdict) = if app.healthy == 0 || (served == 0 && !app.urls.is_empty()) {
        (if app.desired == 0 { "idle" } else { "bad" }, "No")
    } else if app.healthy < app.desired || troubled > 0 || is_impaired {
        ("warn", "Partly")
    } else {
        ("ok", "Yes")
    };
    let details = html! {
        (app.healthy) " of " (app.desired) " instances healthy"
        @if state == OverallState::CrashLoop { div { "A service keeps crashing" } }
        @if troubled > 0 { div { "Problems on " (troubled) " of " (app.urls.len()) " URLs" } }
    };
    Answer::new(tone, verdict, details)
}

/// The last deploy that succeeded, or a later one that instances have reached or that has restored the data.
fn running_number(app: &AppRecord, snapshots: &[AppSnapshot]) -> Option<u64> {
    let succeeded = app.history().iter().find(|deploy| deploy.state == State::Done);
    let reached = app.instances().iter().filter_map(|instance| instance.origin.deploy);

    // A restore sets data aside when it switches, and stays in force even if it then fails.
    let set_aside = snapshots.iter().filter(|snapshot| snapshot.cause == Occasion::Restore);
    let restored = set_aside.filter_map(|snapshot| snapshot.before_deploy);

    let number = reached.chain(restored).chain(succeeded.map(|deploy| deploy.version)).max();
    number.filter(|number| {
        succeeded.is_none_or(|deploy| !deploy.is_removal() || deploy.version != *number)
    })
}

fn running(visit: &Visit, app: &AppRecord, snapshots: &[AppSnapshot]) -> Answer {
    let number = running_number(app, snapshots);
    let record = app.history().iter().find(|deploy| Some(deploy.version) == number);
    let is_whole = record.is_none_or(|deploy| deploy.state == State::Done);
    let state = app.condition().state;

    let details = html! {
        @if let Some(deploy) = record {
            div { (time(visit, &deploy.created_at)) " by " (person(visit, &deploy.created_by, &app.tenant)) }
            div { (app_tiles::commit(deploy.commit.as_ref())) }
        }
        @if app.deploy.state != State::Done { div { "Deploy " (app.deploy.version) " " (apps::progress(&app.deploy.state)) } }
    };
    match number {
        None => Answer::new("idle", "Nothing", details),
        Some(number) if state == OverallState::Stopped => Answer::new(
            "idle",
            "Nothing",
            html! { div { "It would start with deploy " (number) } (details) },
        ),
        Some(number) if !is_whole => {
            Answer::new("warn", format!("Part of deploy {number}"), details)
        }
        Some(number) => {
            let tone = if state == OverallState::CrashLoop { "warn" } else { "ok" };
            Answer::new(tone, format!("Deploy {number}"), details)
        }
    }
}

fn undo(visit: &Visit, app: &AppRecord, listed: &AppSnapshots) -> Answer {
    let link = |snapshot: &AppSnapshot, label: &str| {
        html! { a href=(snapshot_url(app, snapshot)) { (label) } div { "Taken " (time(visit, &snapshot.created_at)) } }
    };
    let newest = listed.snapshots.iter().find(|one| !one.partial);
    let newest =
        html! { @if let Some(newest) = newest { div { (link(newest, "Newest snapshot")) } } };

    let mut earlier = app.history().iter().skip(1);
    let Some(previous) = earlier.find(|deploy| deploy.state == State::Done && !deploy.is_removal())
    else {
        return Answer::new("idle", "None", html! { "No earlier deploy has succeeded" (newest) });
    };
    match listed.for_rollback_to(previous.version) {
        Some(snapshot) => {
            let label = format!("Before deploy {}", snapshot.before_deploy.unwrap_or_default());
            let details = html! {
                (link(snapshot, &label))
                @if !snapshot.left_out.is_empty() { div { (badge("warn", "leaves out data")) } }
            };
            Answer::new("ok", "Code and data", details)
        }
        None if app.volumes().is_empty() => {
            Answer::new("ok", "Code", html! { "Back to deploy " (previous.version) })
        }
        None => {
            let details =
                html! { "No snapshot from the end of deploy " (previous.version) (newest) };
            Answer::new("warn", "Code only", details)
        }
    }
}

fn backup(visit: &Visit, volumes: &[&VolumeStatus], test: Option<&Test>) -> Answer {
    if volumes.is_empty() {
        return Answer::without_volumes();
    }
    let covered = volumes.iter().filter(|volume| volume.last_backup_at.is_some()).count();
    if covered == 0 {
        return Answer::new("warn", "None", html! { "No volume has a backup" });
    }

    let (tone, verdict) = if test.is_some_and(|test| test.failure.is_some()) {
        ("bad", "Test failed")
    } else if volumes.iter().any(|volume| volume.backup_late) {
        ("warn", "Overdue")
    } else if covered < volumes.len() {
        ("warn", "Partial")
    } else if test.is_none() {
        ("warn", "Not tested")
    } else {
        ("ok", "Tested")
    };
    let details = html! {
        "Taken " (app_tiles::last_backup(volumes, |at| time(visit, at)))
        @if let Some(test) = test { div { "Last test " (time(visit, &test.finished_at)) } }
    };
    Answer::new(tone, verdict, details)
}

fn standby(volumes: &[&VolumeStatus]) -> Answer {
    if volumes.is_empty() {
        return Answer::without_volumes();
    }
    let standbys = Vec::from_iter(volumes.iter().filter_map(|volume| volume.standby.as_ref()));
    if standbys.is_empty() {
        return Answer::new("idle", "None", html! { "No volume fails over" });
    }

    let (tone, verdict) = if standbys.iter().any(|standby| !standby.ready) {
        ("warn", "Not ready")
    } else if standbys.len() < volumes.len() {
        ("warn", "Partial")
    } else {
        ("ok", "Ready")
    };
    Answer::new(tone, verdict, app_tiles::standby(volumes))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::samples;

    /// An app whose deploys ended in these states, the oldest first, and whose instances run these deploys.
    fn app_after(states: &[State], deploys: &[u64]) -> AppRecord {
        let history =
            (1..).zip(states).map(|(version, state)| samples::deploy(version, *state, ""));
        let mut history = Vec::from_iter(history);
        history.reverse();
        let instances = deploys.iter().copied().map(samples::instance).collect();
        AppRecord { history: Some(history), instances: Some(instances), ..AppRecord::default() }
    }

    #[test]
    fn an_app_serves_if_the_services_behind_its_urls_do() {
        let verdict = |web: u32, problem: &str| {
            let url = Url {
                service: "web".into(),
                url: String::new(),
                problem: problem.into(),
                awaits_certificate: false,
            };
            let members = Some(vec![samples::member("web", web), samples::member("db", 1)]);
            let state = palisade_apps::api::AppState::Failed;
            serving(&AppRecord {
                state: state.into(),
                healthy: web + 1,
                desired: 3,
                members,
                urls: vec![url],
                ..AppRecord::default()
            })
            .verdict
        };
        assert_eq!([verdict(2, ""), verdict(1, ""), verdict(0, "")], ["Yes", "Partly", "No"]);
        assert_eq!(verdict(2, "no certificate"), "Partly");
    }

    #[test]
    fn a_failed_deploy_runs_only_if_it_has_reached_instances_or_data() {
        let states = [State::Done, State::Done, State::Failed];
        assert_eq!(running_number(&app_after(&states, &[1]), &[]), Some(2));
        let set_aside = samples::snapshot(json!({ "cause": "restore", "beforeDeploy": 3 }));
        assert_eq!(running_number(&app_after(&states, &[1]), &[set_aside]), Some(3));
        assert_eq!(running_number(&app_after(&states, &[1, 3]), &[]), Some(3));

        let mut removed = app_after(&states[..2], &[]);
        removed.history.as_mut().unwrap()[0].cause = "down".into();
        assert_eq!(running_number(&removed, &[]), None);
    }

    #[test]
    fn one_ready_standby_does_not_hide_a_volume_without_one() {
        let paired = samples::volume(json!({ "standby": samples::standby("inSync", true) }));
        let alone = samples::volume(json!({}));
        assert_eq!(standby(&[&paired]).verdict, "Ready");
        assert_eq!(standby(&[&paired, &alone]).verdict, "Partial");
    }
}
