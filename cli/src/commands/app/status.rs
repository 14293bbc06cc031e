//! `palisade ps`, and the tables and the page of `palisade app`.

mod containers;
mod template;

use std::path::PathBuf;

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

pub(super) use self::{
    containers::{PsFlags, print_once_each},
    template::{Fields, Template},
};
use super::{
    commit::Commit,
    is_for_people, items, lock,
    overview::{Overview, Selection},
    standbys,
    target::AppFlags,
};
use crate::{
    Session,
    commands::{instance::Instances, wait::route_line},
    output::{self, Failure, Format, Outcome, Table, View, cell, human, number, text},
};

/// Flags of `ps`.
#[derive(Debug, clap::Args)]
pub struct Ps {
    /// File or folder that names the app, as for `up`
    #[arg(short, long = "file", value_name = "FILE|DIR")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    app: AppFlags,
    #[command(flatten)]
    flags: PsFlags,
}

impl Ps {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let Self { files, app, flags } = self;
        if flags.chooses_output() && session.format() != Format::Table {
            return Err(Failure::usage(
                "-o cannot be combined with --quiet, --services or --format",
            ));
        }
        let (target, client) = (app.require(&files)?, session.client()?);
        let mut app = target.read(&client).await?.json;

        if flags.chooses_output() || flags.has_states() || !flags.services.is_empty() {
            let selection = Selection::new(target, &flags.services);
            let overview = Overview::of(&client, app.clone()).await?;
            selection.check(&overview)?;
            if flags.chooses_output() {
                return flags.print(&selection, &overview);
            }
            narrow(&mut app, &flags, &selection, &overview);
        }

        if !is_for_people(session) {
            let instances = output::by_name(items(&app, "instances").to_vec());
            return output::print_list::<Instances>(session.format(), &instances);
        }
        if app["state"] != "running" {
            output::say(summary(&app));
        }
        if items(&app, "members").is_empty() {
            return Ok(());
        }
        let table = instances(&app, session.format() == Format::Wide, Timestamp::now());
        let page = [table.render(), paragraph(&standbys::lines(&app)), paragraph(&urls(&app))];
        output::data(page.concat().as_bytes())
    }
}

/// Removes from an app's record what the flags do not select.
fn narrow(app: &mut Value, flags: &PsFlags, selection: &Selection, overview: &Overview) {
    let mut shown = selection.among(overview);
    shown.retain(|container| !flags.has_states() || flags.shows(container.state));

    let mut instances = items(app, "instances").to_vec();
    instances
        .retain(|instance| shown.iter().any(|container| instance["id"] == container.instance_id));
    let mut members = items(app, "members").to_vec();
    members.retain(|member| {
        let service = cell(member, "/service");
        instances.iter().any(|instance| instance["workload"] == member["name"])
            || shown.iter().any(|container| container.service == service)
            || (!flags.has_states() && selection.includes(&service))
    });
    let mut urls = items(app, "urls").to_vec();
    urls.retain(|url| members.iter().any(|member| member["service"] == url["service"]));

    app["instances"] = instances.into();
    app["members"] = members.into();
    app["urls"] = urls.into();
}

/// A row for each instance, and one for each member that has none.
fn instances(app: &Value, wide: bool, now: Timestamp) -> Table {
    let mut header = vec![
        "SERVICE", "INSTANCE", "STATUS", "NODE", "ADDRESS", "RESTARTS", "AGE", "DEPLOY", "COMMIT",
    ];
    header.extend(if wide { &["IMAGE", "MESSAGE"][..] } else { &["MESSAGE"] });

    let mut table = Table::new(&header);
    for member in items(app, "members") {
        let mut row = |cells: [String; 8], message: String| {
            let image = wide.then(|| cell(member, "/image"));
            let cells = [cell(member, "/service")].into_iter().chain(cells);
            table.row(cells.chain(image).chain([message]).collect());
        };

        let own = items(app, "instances")
            .iter()
            .filter(|instance| instance["workload"] == member["name"]);
        let own = output::by_name(own.cloned().collect());
        if own.is_empty() {
            let mut cells: [String; 8] = Default::default();
            cells[1] = cell(member, "/state");
            row(cells, cell(member, "/message"));
        }
        for instance in &own {
            let [name, phase, node, restarts, deploy, commit] =
                ["/name", "/status/phase", "/nodeName", "/status/restarts", "/deploy", "/commit"]
                    .map(|at| cell(instance, at));
            let age = human::age(text(instance, "/createdAt"), now);
            let cells =
                [name, phase, node, Instances::address(instance), restarts, age, deploy, commit];
            row(cells, cell(instance, "/status/message"));
        }
    }
    table
}

/// How an app is described to people. Its record's `state` and `version` are those of its newest deploy, even if a
/// cancel has taken that back.
struct Standing {
    state: String,
    version: String,
    message: String,
}

impl Standing {
    fn of(app: &Value) -> Self {
        let (version, message) = (cell(app, "/version"), cell(app, "/message"));
        if let Some(restored) = app.get("restored") {
            let message = format!("deploy {version}: {message}");
            return Self {
                state: cell(restored, "/state"),
                version: cell(restored, "/version"),
                message,
            };
        }
        let is_cancelled = app["deploy"]["state"] == "cancelled";
        let state = cell(app, if is_cancelled { "/deploy/state" } else { "/state" });
        Self { state, version, message }
    }
}

/// The app's state in one line.
pub(super) fn summary(app: &Value) -> String {
    let Standing { state, version, message } = Standing::of(app);
    let note = text(app, "/message").map(|_| format!(" ({message})")).unwrap_or_default();
    let counter = if note.is_empty() || app["restored"].is_object() { "version" } else { "deploy" };
    format!("app/{} {state}, {counter} {version}{note}", cell(app, "/name"))
        + &crate::output::tenant_note(app)
}

/// A line for each URL.
pub(super) fn urls(app: &Value) -> String {
    let line = |url: &Value| format!("{}: {}\n", cell(url, "/service"), route_line(url));
    items(app, "urls").iter().map(line).collect()
}

fn paragraph(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("\n{text}") }
}

fn healthy(record: &Value) -> String {
    format!("{}/{}", number(record, "/healthy"), number(record, "/desired"))
}

/// A table after an empty line, or nothing if there are no records.
fn section(
    records: &[Value],
    header: &[&'static str],
    row: impl Fn(&Value) -> Vec<String>,
) -> String {
    if records.is_empty() {
        return String::new();
    }
    let mut table = Table::new(header);
    for record in records {
        table.row(row(record));
    }
    paragraph(&table.render())
}

/// The page of `app show`.
pub(super) fn page(app: &Value, now: Timestamp) -> String {
    let Standing { state, version, message } = Standing::of(app);
    let mut page = String::new();
    for (label, value) in [
        ("Name", cell(app, "/name")),
        ("Tenant", cell(app, "/tenant")),
        ("Status", state),
        ("Message", message),
        ("Healthy", healthy(app)),
        ("Version", version),
        ("Network", cell(app, "/network")),
    ] {
        page.push_str(&format!("{label:<8} {value}\n"));
    }
    if let Some(lock) = lock::describe(app) {
        let age = human::age(text(app, "/lock/lockedAt"), now);
        page.push_str(&format!("Deploys  {lock} ({age} ago)\n"));
    }
    if let Some(origin) = super::clone::describe(app) {
        page.push_str(&format!("Clone    {origin}\n"));
    }
    if let Some(time) = text(app, "/preview/expiresAt") {
        page.push_str(&format!("Expires  {time} ({})\n", human::until(Some(time), now)));
    }
    page.push_str(&paragraph(&urls(app)));

    let header = ["SERVICE", "KIND", "NAME", "STATUS", "HEALTHY", "IMAGE", "MESSAGE"];
    page.push_str(&section(items(app, "members"), &header, |member| {
        let count = if member["kind"] == "workload" { healthy(member) } else { String::new() };
        let first = cells(member, &["/service", "/kind", "/name", "/state"]);
        [first, vec![count], cells(member, &["/image", "/message"])].concat()
    }));

    page.push_str(&section(items(app, "volumes"), &["VOLUME", "NODE", "STATE"], |volume| {
        cells(volume, &["/name", "/nodeName", "/state"])
    }));
    page.push_str(&paragraph(&standbys::lines(app)));

    let header = ["VERSION", "CAUSE", "RESULT", "BY", "JOB", "AGE", "COMMIT", "MESSAGE"];
    page + &section(items(app, "history"), &header, |deploy| history_row(deploy, now))
}

fn cells(record: &Value, pointers: &[&str]) -> Vec<String> {
    pointers.iter().map(|pointer| cell(record, pointer)).collect()
}

fn history_row(deploy: &Value, now: Timestamp) -> Vec<String> {
    let commit = Commit::deserialize(&deploy["commit"]).ok();

    let mut row = cells(deploy, &["/version", "/cause", "/state"]);
    let by = cell(deploy, "/createdBy");
    row.push(match text(deploy, "/tokenName") {
        Some(name) => format!("{name} ({by})"),
        None => by,
    });
    row.push(cell(deploy, "/job"));
    row.push(human::age(text(deploy, "/createdAt"), now));
    row.push(commit.as_ref().map_or_else(|| "-".to_owned(), Commit::label));
    row.push(match commit {
        Some(commit) if text(deploy, "/message").is_none() => commit.subject,
        _ => cell(deploy, "/message"),
    });
    row
}

/// How apps are shown.
pub(super) struct Apps;

impl View for Apps {
    const KIND: &'static str = "app";

    fn table(apps: &[Value], wide: bool) -> Table {
        let mut header = vec!["NAME", "STATUS", "HEALTHY", "VERSION", "UPDATED", "URL"];
        let has_tenants = wide || apps.iter().any(|app| text(app, "/tenant").is_some());
        if has_tenants {
            header.push("TENANT");
        }
        if wide {
            header.push("NETWORK");
        }
        let has_previews = apps.iter().any(|app| app["preview"].is_object());
        if has_previews {
            header.push("EXPIRES");
        }
        header.push("MESSAGE");

        let (mut table, now) = (Table::new(&header), Timestamp::now());
        for app in apps {
            let Standing { state, version, message } = Standing::of(app);
            let mut row = vec![
                cell(app, "/name"),
                state,
                healthy(app),
                version,
                human::age(text(app, "/updatedAt"), now),
                cell(app, "/urls/0/url"),
            ];
            if has_tenants {
                row.push(cell(app, "/tenant"));
            }
            if wide {
                row.push(cell(app, "/network"));
            }
            if has_previews {
                row.push(human::until(text(app, "/preview/expiresAt"), now));
            }
            row.push(match lock::describe(app) {
                Some(lock) if text(app, "/message").is_some() => format!("{message}; {lock}"),
                Some(lock) => lock,
                None => message,
            });
            table.row(row);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_page_shows_the_lock_and_who_deployed_which_commit() {
        let commit = json!({"id": "0123456789abcdef", "subject": "Fix the cart", "dirty": true});
        let app = json!({
            "name": "shop", "lock": {"lockedBy": "user/bob", "message": "sale"},
            "history": [{"version": 1, "createdBy": "user/ada", "commit": commit}],
        });
        let shown = page(&app, Timestamp::UNIX_EPOCH);
        for part in ["locked by user/bob: sale", "user/ada", "0123456-dirty", "Fix the cart"] {
            assert!(shown.contains(part), "{shown}");
        }
    }

    #[test]
    fn a_cancelled_deploy_is_not_called_failed() {
        let mut app = json!({
            "name": "shop", "state": "failed", "version": 2, "message": "cancelled by ana",
            "deploy": {"state": "cancelled"},
        });
        assert_eq!(summary(&app), "app/shop cancelled, deploy 2 (cancelled by ana)");

        app["restored"] = json!({"state": "running", "version": 1});
        assert_eq!(summary(&app), "app/shop running, version 1 (deploy 2: cancelled by ana)");
    }
}
