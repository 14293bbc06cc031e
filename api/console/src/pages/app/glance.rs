//! The top of an app's overview: whether it serves, which deploy runs, and what protects its data.

use maud::{Markup, html};
use serde_json::Value;

use super::{Tab, snapshot_url};
use crate::{
    format::Fields as _,
    pages::{app_tiles, apps},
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

/// `snapshots` is the response of `apps.snapshots`.
pub(super) fn section(visit: &Visit, app: &Value, snapshots: &Fetched) -> Markup {
    let volumes = app_tiles::data_volumes(app);
    let (undo, backup) = match snapshots {
        Ok(listed) => (
            undo(visit, app, listed.items("/snapshots")),
            backup(visit, &volumes, &listed["tests"]),
        ),
        Err(problem) => {
            let unknown =
                || Answer::new("warn", "Unknown", unfold::message(problem.0.text("/detail")));
            (unknown(), unknown())
        }
    };

    let taken = snapshots.as_ref().map(|listed| listed.items("/snapshots")).unwrap_or_default();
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
fn serving(app: &Value) -> Answer {
    let (healthy, urls) = (app.number("/healthy"), app.items("/urls"));
    let has_instance = |url: &&Value| {
        let mut members = app.items("/members").iter();
        members.any(|member| member["service"] == url["service"] && member.number("/healthy") > 0)
    };
    let served = urls.iter().filter(has_instance).count();
    let troubled =
        urls.iter().filter(|url| !has_instance(url) || !url.text("/problem").is_empty()).count();

    let (tone, verdict) = if healthy == 0 || (served == 0 && !urls.is_empty()) {
        (if app.number("/desired") == 0 { "idle" } else { "bad" }, "No")
    } else if healthy < app.number("/desired") || troubled > 0 || apps::state_of(app) == "degraded"
    {
        ("warn", "Partly")
    } else {
        ("ok", "Yes")
    };
    let details = html! {
        (healthy) " of " (app.number("/desired")) " instances healthy"
        @if troubled > 0 { div { "Problems on " (troubled) " of " (urls.len()) " URLs" } }
    };
    Answer::new(tone, verdict, details)
}

/// The last deploy that succeeded, or a later one that instances have reached or that has restored the data.
fn running_number(app: &Value, snapshots: &[Value]) -> Option<u64> {
    let succeeded = app.items("/history").iter().find(|deploy| deploy["state"] == "done");
    let reached = app.items("/instances").iter().filter_map(|instance| instance["deploy"].as_u64());

    // A restore sets data aside when it switches, and stays in force even if it then fails.
    let set_aside = snapshots.iter().filter(|snapshot| snapshot["cause"] == "restore");
    let restored = set_aside.filter_map(|snapshot| snapshot["beforeDeploy"].as_u64());

    let number =
        reached.chain(restored).chain(succeeded.map(|deploy| deploy.number("/version"))).max();
    number.filter(|number| {
        succeeded.is_none_or(|deploy| deploy["cause"] != "down" || deploy["version"] != *number)
    })
}

fn running(visit: &Visit, app: &Value, snapshots: &[Value]) -> Answer {
    let (number, newest) = (running_number(app, snapshots), &app["deploy"]);
    let record = app.items("/history").iter().find(|deploy| deploy["version"].as_u64() == number);
    let is_whole = record.is_none_or(|deploy| deploy["state"] == "done");

    let details = html! {
        @if let Some(deploy) = record {
            div { (time(visit, deploy.text("/createdAt"))) " by " (super::author(visit, app, deploy)) }
            div { (app_tiles::commit(deploy)) }
        }
        @if newest["state"] != "done" {
            div { "Deploy " (newest.number("/version")) " " (apps::progress(newest.text("/state"))) }
        }
    };
    match number {
        None => Answer::new("idle", "Nothing", details),
        Some(number) if is_whole => Answer::new("ok", format!("Deploy {number}"), details),
        Some(number) => Answer::new("warn", format!("Part of deploy {number}"), details),
    }
}

/// The last deploy that succeeded before the newest.
fn previous_number(app: &Value) -> Option<u64> {
    let mut earlier = app.items("/history").iter().skip(1);
    let previous = earlier.find(|deploy| deploy["state"] == "done" && deploy["cause"] != "down")?;
    Some(previous.number("/version"))
}

/// The first snapshot that a deploy took after `previous`. A later one could have what a failed migration has left.
fn taken_after(previous: u64, snapshots: &[Value]) -> Option<&Value> {
    let later = snapshots
        .iter()
        .filter(|one| one.number("/beforeDeploy") > previous && !one.is("/partial"));
    later.min_by_key(|one| one.number("/beforeDeploy"))
}

fn undo(visit: &Visit, app: &Value, snapshots: &[Value]) -> Answer {
    let link = |snapshot: &Value, label: String| {
        html! { a href=(snapshot_url(app, snapshot)) { (label) } div { "Taken " (time(visit, snapshot.text("/createdAt"))) } }
    };
    let newest = snapshots.iter().find(|one| !one.is("/partial"));
    let newest = html! { @if let Some(newest) = newest { div { (link(newest, "Newest snapshot".to_owned())) } } };

    let Some(previous) = previous_number(app) else {
        return Answer::new("idle", "None", html! { "No earlier deploy has succeeded" (newest) });
    };
    match taken_after(previous, snapshots) {
        Some(snapshot) => {
            let label = format!("Before deploy {}", snapshot.number("/beforeDeploy"));
            let details = html! {
                (link(snapshot, label))
                @if snapshot.has("/leftOut/0") { div { (badge("warn", "leaves out data")) } }
            };
            Answer::new("ok", "Code and data", details)
        }
        None if app.has("/volumes/0") => {
            let details = html! { "No snapshot from the end of deploy " (previous) (newest) };
            Answer::new("warn", "Code only", details)
        }
        None => Answer::new("ok", "Code", html! { "Back to deploy " (previous) }),
    }
}

fn backup(visit: &Visit, volumes: &[&Value], tests: &Value) -> Answer {
    if volumes.is_empty() {
        return Answer::without_volumes();
    }
    let covered = volumes.iter().filter(|volume| volume.has("/lastBackupAt")).count();
    if covered == 0 {
        return Answer::new("warn", "None", html! { "No volume has a backup" });
    }

    let test = &tests["last"];
    let (tone, verdict) = if test.has("/failure") {
        ("bad", "Test failed")
    } else if volumes.iter().any(|volume| volume.is("/backupLate")) {
        ("warn", "Overdue")
    } else if covered < volumes.len() {
        ("warn", "Partial")
    } else if test.is_null() {
        ("warn", "Not tested")
    } else {
        ("ok", "Tested")
    };
    let details = html! {
        "Taken " (app_tiles::last_backup(volumes, |at| time(visit, at)))
        @if !test.is_null() { div { "Last test " (time(visit, test.text("/finishedAt"))) } }
    };
    Answer::new(tone, verdict, details)
}

fn standby(volumes: &[&Value]) -> Answer {
    if volumes.is_empty() {
        return Answer::without_volumes();
    }
    let paired = Vec::from_iter(volumes.iter().filter(|volume| volume.has("/standby")));
    if paired.is_empty() {
        return Answer::new("idle", "None", html! { "No volume fails over" });
    }

    let (tone, verdict) = if paired.iter().any(|volume| !volume.is("/standby/ready")) {
        ("warn", "Not ready")
    } else if paired.len() < volumes.len() {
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

    /// An app whose deploys ended in these states, the oldest first.
    fn app_after(states: &[&str]) -> Value {
        let deploys = states.iter().enumerate().rev();
        let history =
            deploys.map(|(position, state)| json!({ "version": position + 1, "state": state }));
        json!({ "history": Vec::from_iter(history) })
    }

    #[test]
    fn an_app_serves_if_the_services_behind_its_urls_do() {
        let verdict = |web: u64, problem: &str| {
            let app = json!({
                "state": "failed", "healthy": web + 1, "desired": 3,
                "members": [{ "service": "web", "healthy": web }, { "service": "db", "healthy": 1 }],
                "urls": [{ "service": "web", "problem": problem }],
            });
            serving(&app).verdict
        };
        assert_eq!([verdict(2, ""), verdict(1, ""), verdict(0, "")], ["Yes", "Partly", "No"]);
        assert_eq!(verdict(2, "no certificate"), "Partly");
    }

    #[test]
    fn a_failed_deploy_runs_only_if_it_has_reached_instances_or_data() {
        let mut app = app_after(&["done", "done", "failed"]);
        app["instances"] = json!([{ "deploy": 1 }]);
        assert_eq!(running_number(&app, &[]), Some(2));
        let set_aside = json!({ "cause": "restore", "beforeDeploy": 3 });
        assert_eq!(running_number(&app, &[set_aside]), Some(3));
        app["instances"] = json!([{ "deploy": 1 }, { "deploy": 3 }]);
        assert_eq!(running_number(&app, &[]), Some(3));

        let mut removed = app_after(&["done", "done"]);
        removed["history"][0]["cause"] = json!("down");
        assert_eq!(running_number(&removed, &[]), None);
    }

    #[test]
    fn the_undo_is_from_before_the_first_of_several_failures() {
        let previous = previous_number(&app_after(&["done", "done", "failed", "failed"])).unwrap();
        let snapshots = [4, 3, 2].map(|number| json!({ "beforeDeploy": number }));
        assert_eq!(taken_after(previous, &snapshots), Some(&snapshots[1]));
        assert_eq!(taken_after(previous, &snapshots[2..]), None);
        assert_eq!(previous_number(&app_after(&["done"])), None);
    }

    #[test]
    fn one_ready_standby_does_not_hide_a_volume_without_one() {
        let (paired, alone) = (json!({ "standby": { "ready": true } }), json!({}));
        assert_eq!(standby(&[&paired]).verdict, "Ready");
        assert_eq!(standby(&[&paired, &alone]).verdict, "Partial");
    }
}
