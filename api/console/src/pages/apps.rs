//! Apps: the list, and one app with its members, volumes and deploys.

use std::collections::BTreeMap;

use maud::{Markup, html};
use palisade_contract::scope;
use serde_json::{Value, json};

use super::{Page, app_tiles, history::Subject, instance, protections, routes};
use crate::{
    format::{self, Fields as _, abridged, command},
    links::{Links, Target},
    responses::{App, parse},
    restart,
    visit::{Fetched, PAGE_SIZE, Visit, url},
    widgets::{badge, bar, card, card_with, notice, pager, prose, search, status, table, tone},
};

pub(super) fn selector(app: &Value) -> Value {
    json!({ "app": app["name"], "tenant": app["tenant"] })
}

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

/// The job of a deploy or a member. Old jobs are deleted.
pub(super) fn job_of<'a>(app: &'a Value, record: &'a Value) -> Target<'a> {
    ("job", record.text("/job"), app.text("/tenant"))
}

fn job_url(app: &Value, job: &str, step: &str) -> String {
    url(&["jobs", job], &[("tenant", app.text("/tenant")), ("step", step)])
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

pub(super) async fn page(visit: &Visit, name: &str) -> Fetched<Page> {
    let app = visit.get("apps.get", json!({ "app": name })).await?;
    let record: App = parse(&app)?;
    let (state, message, instances) =
        (state_of(&app), app.text("/message"), app.items("/instances"));
    let shows_steps = matches!(state, "deploying" | "removing" | "failed" | "cancelled")
        && app.has("/deploy/steps/0");
    let with_jobs = app.items("/history").iter().chain(app.items("/members"));
    let jobs = with_jobs.map(|entry| job_of(&app, entry)).collect();
    let jobs = Links::check(visit, jobs).await;
    let rollbacks = rollbacks(visit, &record).await;
    let timeline = super::timeline::section(visit, &app, &jobs, &rollbacks).await;
    let variables = super::variables::section(visit, &app).await;
    let subject = Subject::of("app", &app);
    let body = html! {
        @if !message.is_empty() { (notice(tone(state), prose(message))) }
        @if shows_steps { (deploy(&app)) }
        (card("Summary", app_tiles::summary(visit, &app)))
        @if app.has("/urls/0") { (card("URLs", urls(&app))) }
        (card("Services", members(&app, &jobs)))
        (card("Instances", instance::table(visit, &instances[..instances.len().min(PAGE_SIZE)], "Node")))
        (subject.usage(visit))
        (subject.logs(visit))
        @if app.has("/volumes/0") { (card("Volumes", volumes(visit, &app))) }
        (variables)
        (timeline)
    };
    let cli = command(&["app", "show", name], &[("--tenant", scope::label(app.text("/tenant")))]);
    Ok(Page {
        badges: status(state),
        actions: actions(visit, &app, &record),
        ..Page::new(name, cli, body)
    })
}

fn removal_question(app: &App) -> String {
    let name = &app.name;
    let losing = app.members.iter().filter(|member| member.has_image_data);
    let losing = Vec::from_iter(losing.map(|member| member.service.as_str())).join(", ");
    if losing.is_empty() {
        return format!("Stop and remove all services of {name}? Its volumes are kept.");
    }
    format!(
        "Remove all services of {name}, and give up data? The next deploy starts {} without the data in the image's \
         VOLUME. To keep it, stop the services instead.",
        abridged(&losing, 200)
    )
}

fn actions(visit: &Visit, app: &Value, record: &App) -> Markup {
    let (name, tenant, revision) =
        (app.text("/name"), app.text("/tenant"), Some(record.revision.unwrap_or_default()));
    let down = |label, with_volumes: bool, question: String| {
        let mut input = selector(app);
        input["volumes"] = with_volumes.into();
        visit
            .action(label, "apps.down", input)
            .confirm(question)
            .if_match(revision)
            .then(visit.link(&["apps"], &[]))
    };
    let volumes: Vec<&str> =
        app.items("/volumes").iter().map(|volume| volume.text("/name")).collect();
    let may_restart = record.services().first().is_some_and(|service| {
        visit.may(restart::METHOD, &json!({ "workload": service.name, "tenant": tenant }))
    });
    let cancel = json!({ "job": app.text("/deploy/job"), "tenant": tenant });
    html! {
        @if record.deploy.state == "running" {
            (visit.action("Cancel", "jobs.cancel", cancel).confirm(format!("Cancel this job of {name}? A deploy is taken back; a removal stops where it is.")))
        }
        @if may_restart {
            form.action data-post=(restart::PATH) data-input=(selector(app))
                data-confirm={ "Restart all services of " (name) " at the same time?" } { button { "Restart" } }
        }
        @if visit.may("apps.up", &selector(app)) {
            a.button href=(url(&["up"], &[("app", name), ("tenant", tenant)])) { "Edit" }
        }
        @if record.state != "down" {
            (down("Take down", false, removal_question(record)))
        } @else {
            (down("Delete with data", true, format!("Delete {name} and the data in {}?", abridged(&volumes.join(", "), 200))))
        }
    }
}

/// The steps of the newest deploy that are under way or have failed.
fn deploy(app: &Value) -> Markup {
    let (steps, job) = (app.items("/deploy/steps"), app.text("/deploy/job"));
    let count = |state: &str| steps.iter().filter(|step| step["state"] == state).count() as f64;
    let shares = [("ok", count("done")), ("busy", count("running")), ("bad", count("failed"))];
    let active = steps.iter().filter(|step| matches!(step.text("/state"), "running" | "failed"));
    let rows = table(
        &["Step", "State", "Message"],
        active.take(PAGE_SIZE),
        "No step is running.",
        |step| {
            let name = step.text("/name");
            html! {
                td.name { a href=(job_url(app, job, name)) { (name) } }
                td { (progress(step.text("/state"))) }
                td.wrap { (prose(step.text("/message"))) }
            }
        },
    );
    let body = html! { div.legend { div.ratio { (bar(&shares, steps.len() as f64)) (count("done")) " / " (steps.len()) } } (rows) };
    card_with("Progress", html! { a href=(job_url(app, job, "")) { "Show the job" } }, body)
}

fn urls(app: &Value) -> Markup {
    table(&["URL", "Service", "Problem"], app.items("/urls"), "", |route| {
        html! {
            td.name { (routes::address(route.text("/url"))) }
            td { (route.text("/service")) }
            td.wrap { (prose(&format::capitalized(route.text("/problem")))) }
        }
    })
}

fn members(app: &Value, jobs: &Links) -> Markup {
    let columns = ["Service", "Kind", "Status", "Healthy", "Image", "Message"];
    table(&columns, app.items("/members"), "No services.", |member| {
        let (service, state) = (member.text("/service"), member.text("/state"));
        let is_workload = member["kind"] == "workload";
        let href = match member.text("/job") {
            "" if is_workload && state != "missing" => {
                Some(url(&["workloads", member.text("/name")], &[("tenant", app.text("/tenant"))]))
            }
            "" => None,
            job => jobs.has(job_of(app, member)).then(|| job_url(app, job, service)),
        };
        html! {
            td.name { @if let Some(href) = href { a href=(href) { (service) } } @else { (service) } }
            td { (member.text("/kind")) }
            td { @if is_workload { (status(state)) } @else { (progress(state)) } }
            td { @if is_workload { (health(member)) } }
            td { (abridged(member.text("/image"), 60)) }
            td.wrap.muted { (abridged(member.text("/message"), 160)) }
        }
    })
}

fn volumes(visit: &Visit, app: &Value) -> Markup {
    table(
        &["Name", "State", "Node", "Standby", "Message"],
        app.items("/volumes")
            .iter()
            .filter(|volume| !super::volumes::is_folded(volume))
            .take(PAGE_SIZE),
        "",
        |volume| {
            html! {
                td.name { (volume.text("/name")) }
                td { (status(volume.text("/state"))) }
                td { (instance::node(visit, volume)) }
                td { (super::volumes::standby(volume)) }
                td.wrap.muted { (prose(volume.text("/message"))) }
            }
        },
    )
}

/// The versions that an app can return to, each with what to ask first.
async fn rollbacks(visit: &Visit, app: &App) -> BTreeMap<u64, String> {
    let (name, tenant) = (&app.name, scope::label(&app.tenant));
    let (mut now, mut questions) = (vec![], BTreeMap::new());
    for member in app.services() {
        if app.urls.iter().any(|route| route.service == member.service) {
            let input = json!({ "workload": member.name, "tenant": tenant });
            match visit.get("workloads.get", input).await {
                Ok(workload) => now.extend(protections::of(&workload["spec"])),
                Err(_) => now.push(format!("any that {} has gained since", member.service)),
            }
        }
    }

    for deploy in &app.history {
        let version = deploy.version;
        if deploy.state != "done" || deploy.cause == "down" || app.version == version {
            continue;
        }
        let mut document = Value::Null;
        if !now.is_empty() {
            // One that cannot be read counts as unprotected.
            let input = json!({ "app": name, "tenant": tenant, "version": version });
            document = visit.get("apps.document", input).await.unwrap_or_default();
        }
        let question = format!(
            "Roll {name} back to version {version}? One-off steps do not run, and the data stays as it is."
        );
        questions
            .insert(version, protections::question(question, &now, document.items("/workloads")));
    }
    questions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_names_the_data_that_it_leaves_behind() {
        let members = json!([{ "service": "web" }, { "service": "db", "hasImageData": true }]);
        let app: App = parse(&json!({ "name": "shop", "members": members })).ok().unwrap();
        let question = removal_question(&app);
        assert!(question.contains("starts db without the data"), "{question}");
    }

    #[test]
    fn a_cancel_that_was_taken_back_is_no_failure() {
        let mut app = json!({ "state": "failed", "deploy": { "state": "cancelled" } });
        assert_eq!(state_of(&app), "cancelled");
        app["restored"] = json!({ "state": "running", "version": 1 });
        assert_eq!(state_of(&app), "running");
    }
}
