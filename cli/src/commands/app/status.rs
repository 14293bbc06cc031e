//! `palisade ps`, and the tables and the page of `palisade app`.

mod containers;
mod template;

use std::path::PathBuf;

use jiff::Timestamp;
use palisade_apps::api::{self, MemberRecord, OverallState, Url};
use serde_json::Value;

pub(super) use self::{
    containers::{PsFlags, print_once_each},
    template::{Fields, Template},
};
use super::{
    commit::Commit,
    is_for_people, leftovers, lock,
    overview::{Overview, Selection},
    responses::{AppRecord, printable},
    standbys,
    target::AppFlags,
};
use crate::{
    Session,
    commands::{
        instance::Instances,
        responses::{by_name, decode},
    },
    output::{self, Failure, Format, Outcome, Table, View, human, shown, word},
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
        let mut app = target.read(&client).await?;
        leftovers::warn_of_data(&client, &target).await;

        if flags.chooses_output() || flags.has_states() || !flags.services.is_empty() {
            let selection = Selection::new(target, &flags.services);
            let overview = Overview::of(&client, AppRecord::new(app.json.clone())?).await?;
            selection.check(&overview)?;
            if flags.chooses_output() {
                return flags.print(&selection, &overview);
            }
            narrow(&mut app, &flags, &selection, &overview);
        }

        if !is_for_people(session) {
            let instances = Vec::from_iter(by_name(app.instances).into_iter().map(|one| one.body));
            return output::print_list::<Instances>(session.format(), &instances);
        }
        let condition = app.condition();
        if condition.state != OverallState::Running || !condition.message.is_empty() {
            output::say(summary(&app));
        }
        if app.members.is_empty() {
            return Ok(());
        }
        let table = instances(&app, session.format() == Format::Wide, Timestamp::now());
        let page = [table.render(), paragraph(&standbys::lines(&app)), paragraph(&urls(&app))];
        output::data(page.concat().as_bytes())
    }
}

/// Removes the instances, members and URLs that the flags do not select. The record's `json` stays whole.
fn narrow(app: &mut AppRecord, flags: &PsFlags, selection: &Selection, overview: &Overview) {
    let mut shown = selection.among(overview);
    shown.retain(|container| !flags.has_states() || flags.shows(container.state));

    app.instances.retain(|instance| {
        shown.iter().any(|container| container.instance_id == instance.id.as_str())
    });
    app.members.retain(|member| {
        app.instances.iter().any(|instance| instance.workload == member.name)
            || shown.iter().any(|container| container.service == member.service)
            || (!flags.has_states() && selection.includes(&member.service))
    });
    app.record.urls.retain(|url| app.members.iter().any(|member| member.service == url.service));
}

/// A row for each instance, and one for each member that has none.
fn instances(app: &AppRecord, wide: bool, now: Timestamp) -> Table {
    let mut header = vec![
        "SERVICE", "INSTANCE", "STATUS", "NODE", "ADDRESS", "RESTARTS", "AGE", "DEPLOY", "COMMIT",
    ];
    header.extend(if wide { &["IMAGE", "MESSAGE"][..] } else { &["MESSAGE"] });

    let mut table = Table::new(&header);
    for member in &app.members {
        let mut row = |cells: [String; 8], message: String| {
            let image = wide.then(|| printable(member.image.as_deref().unwrap_or_default()));
            let cells = [printable(&member.service)].into_iter().chain(cells);
            table.row(cells.chain(image).chain([message]).collect());
        };

        let own = by_name(app.instances_of(member).cloned().collect());
        if own.is_empty() {
            let mut cells: [String; 8] = Default::default();
            cells[1] = member_condition(member);
            row(cells, printable(&member.message));
        }
        for instance in &own {
            let cells = [
                shown(&instance.name),
                word(&instance.status.condition()),
                shown(&instance.node_name),
                Instances::address(&instance.body),
                instance.status.restarts.to_string(),
                human::age(Some(&instance.created_at), now),
                instance.origin.deploy.map(|number| number.to_string()).unwrap_or_default(),
                instance.origin.commit.clone().unwrap_or_default(),
            ];
            row(cells, shown(&instance.status.message));
        }
    }
    table
}

/// The state, the version and the message of an app's condition, for a table.
fn shown_condition(app: &AppRecord) -> (String, u64, String) {
    let condition = app.condition();
    (word(&condition.state), condition.version, printable(&condition.message))
}

fn member_condition(member: &MemberRecord) -> String {
    member.condition.as_ref().map_or_else(|| printable(&member.state), word)
}

/// The app's state in one line.
pub(super) fn summary(app: &AppRecord) -> String {
    let (state, version, message) = shown_condition(app);
    let note =
        if app.condition().message.is_empty() { String::new() } else { format!(" ({message})") };
    let counter = if note.is_empty() || version != app.version { "version" } else { "deploy" };
    format!("app/{} {state}, {counter} {version}{note}", printable(&app.name))
        + &crate::output::tenant_note(&app.json)
}

/// A line for each URL.
pub(super) fn urls(app: &AppRecord) -> String {
    let line = |Url { service, url, problem, .. }: &Url| {
        let note =
            if problem.is_empty() { String::new() } else { format!(" ({})", printable(problem)) };
        format!("{}: {}{note}\n", printable(service), printable(url))
    };
    app.urls.iter().map(line).collect()
}

fn paragraph(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("\n{text}") }
}

/// A table after an empty line, or nothing if there are no records.
fn section<T>(records: &[T], header: &[&'static str], row: impl Fn(&T) -> Vec<String>) -> String {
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
pub(super) fn page(app: &AppRecord, now: Timestamp) -> String {
    let (state, version, message) = shown_condition(app);
    let mut page = String::new();
    for (label, value) in [
        ("Name", printable(&app.name)),
        ("Tenant", printable(app.tenant.as_deref().unwrap_or_default())),
        ("Status", state),
        ("Message", message),
        ("Healthy", format!("{}/{}", app.healthy, app.desired)),
        ("Version", version.to_string()),
        ("Network", word(&app.network)),
    ] {
        page.push_str(&format!("{label:<8} {value}\n"));
    }
    if let Some(lock) = &app.lock {
        let age = human::age(Some(&lock.locked_at), now);
        page.push_str(&format!("Deploys  {} ({age} ago)\n", lock::describe(lock)));
    }
    if let Some(origin) = super::clone::describe(app) {
        page.push_str(&format!("Clone    {origin}\n"));
    }
    if let Some(time) = expiry(app) {
        page.push_str(&format!("Expires  {time} ({})\n", human::until(Some(time), now)));
    }
    page.push_str(&paragraph(&urls(app)));

    let header = ["SERVICE", "KIND", "NAME", "STATUS", "HEALTHY", "IMAGE", "MESSAGE"];
    page.push_str(&section(&app.members, &header, |member| {
        let count = if member.is_workload() {
            format!("{}/{}", member.healthy, member.desired)
        } else {
            String::new()
        };
        let first = [
            printable(&member.service),
            word(&member.kind),
            printable(&member.name),
            member_condition(member),
        ];
        let image = printable(member.image.as_deref().unwrap_or_default());
        first.into_iter().chain([count, image, printable(&member.message)]).collect()
    }));

    page.push_str(&section(&app.volumes, &["VOLUME", "NODE", "STATE"], |volume| {
        vec![printable(&volume.name), printable(&volume.node_name), word(&volume.phase)]
    }));
    page.push_str(&paragraph(&standbys::lines(app)));

    let header = ["VERSION", "CAUSE", "RESULT", "BY", "JOB", "AGE", "COMMIT", "MESSAGE"];
    page + &section(&history(app, now), &header, Vec::clone)
}

/// The rows of the deploys, and of the times that files were sent between them. The newest is first.
fn history(app: &AppRecord, now: Timestamp) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for deploy in &app.history {
        for sent in &deploy.sent_files {
            let [label, message] = commit_cells(sent.commit.as_ref(), "");
            let age = human::age(Some(&sent.created_at), now);
            let none = String::new;
            rows.push(vec![
                none(),
                "sent files".to_owned(),
                none(),
                shown(&sent.created_by),
                none(),
                age,
                label,
                message,
            ]);
        }
        let by = match &deploy.token_name {
            Some(name) => format!("{name} ({})", shown(&deploy.created_by)),
            None => shown(&deploy.created_by),
        };
        let [label, message] = commit_cells(deploy.commit.as_ref(), &deploy.message);
        let age = human::age(Some(&deploy.created_at), now);
        rows.push(vec![
            deploy.version.to_string(),
            shown(&deploy.cause),
            word(&deploy.state),
            by,
            shown(&deploy.job),
            age,
            label,
            message,
        ]);
    }
    rows
}

/// A commit's label, and the message or else the commit's subject.
fn commit_cells(commit: Option<&api::Commit>, message: &str) -> [String; 2] {
    match decode::<Commit>(&serde_json::json!(commit)) {
        Ok(commit) if message.is_empty() => [commit.label(), commit.subject],
        Ok(commit) => [commit.label(), shown(message)],
        Err(_) => [String::new(), shown(message)],
    }
}

/// When a preview is removed.
fn expiry(app: &AppRecord) -> Option<&str> {
    app.preview.as_ref().map(|preview| preview.expires_at.as_str())
}

/// A table cannot fail, so it has a row that says why a record cannot be read.
fn listed(record: &Value) -> AppRecord {
    AppRecord::new(record.clone()).unwrap_or_else(|failure| {
        let mut app = AppRecord::absent(output::name_or_id(record).to_owned(), None);
        app.record.state = api::AppState::Degraded.into();
        app.record.message = failure.detail;
        app
    })
}

/// How apps are shown.
pub(super) struct Apps;

impl View for Apps {
    const KIND: &'static str = "app";

    fn table(records: &[Value], wide: bool) -> Table {
        let apps: Vec<AppRecord> = records.iter().map(listed).collect();
        let tenant = |app: &AppRecord| app.tenant.clone().unwrap_or_default();

        let mut header = vec!["NAME", "STATUS", "HEALTHY", "VERSION", "UPDATED", "URL"];
        let has_tenants = wide || apps.iter().any(|app| !tenant(app).is_empty());
        if has_tenants {
            header.push("TENANT");
        }
        if wide {
            header.push("NETWORK");
        }
        let has_previews = apps.iter().any(|app| app.preview.is_some());
        if has_previews {
            header.push("EXPIRES");
        }
        header.push("MESSAGE");

        let (mut table, now) = (Table::new(&header), Timestamp::now());
        for app in &apps {
            let (state, version, message) = shown_condition(app);
            let mut row = vec![
                printable(&app.name),
                state,
                format!("{}/{}", app.healthy, app.desired),
                version.to_string(),
                human::age(Some(&app.updated_at), now),
                printable(app.urls.first().map_or("", |first| &first.url)),
            ];
            if has_tenants {
                row.push(printable(&tenant(app)));
            }
            if wide {
                row.push(word(&app.network));
            }
            if has_previews {
                row.push(human::until(expiry(app), now));
            }
            row.push(match app.lock.as_ref().map(lock::describe) {
                Some(lock) if !app.condition().message.is_empty() => format!("{message}; {lock}"),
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
        let shown = page(&AppRecord::sample(app), Timestamp::UNIX_EPOCH);
        for part in ["locked by user/bob: sale", "user/ada", "0123456-dirty", "Fix the cart"] {
            assert!(shown.contains(part), "{shown}");
        }
    }

    #[test]
    fn the_list_has_a_column_for_tenants_and_previews_if_there_are_any() {
        let app = json!({
            "name": "shop", "tenant": "acme", "state": "degraded", "version": 3, "healthy": 1, "desired": 2,
            "message": "web is down", "urls": [{"url": "https://shop.test/"}], "preview": {"lifetime": "3d"},
            "lock": {"lockedBy": "user/bob", "message": "sale"}, "deploy": {"state": "done"},
        });
        insta::assert_snapshot!(Apps::table(&[AppRecord::sample(app).json], false).render(), @r"
        NAME  STATUS    HEALTHY  VERSION  UPDATED  URL                 TENANT  EXPIRES  MESSAGE
        shop  degraded  1/2      3        -        https://shop.test/  acme    -        web is down; locked by user/bob: sale
        ");
    }

    #[test]
    fn the_summary_has_the_condition_or_else_the_state_of_an_older_replica() {
        let mut app =
            json!({"name": "shop", "state": "failed", "version": 2, "message": "cancelled by ana"});
        let line = |app: &Value| summary(&AppRecord::sample(app.clone()));
        assert_eq!(line(&app), "app/shop failed, deploy 2 (cancelled by ana)");

        app["condition"] =
            json!({"state": "running", "version": 1, "message": "deploy 2: cancelled by ana"});
        assert_eq!(line(&app), "app/shop running, version 1 (deploy 2: cancelled by ana)");
        app["condition"] = json!({"state": "stopped", "version": 2, "message": ""});
        assert_eq!(line(&app), "app/shop stopped, version 2");
    }
}
