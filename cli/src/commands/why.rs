//! `palisade why`: what happened to a workload, an instance, a node, an app or a schedule.

mod runs;

use jiff::{Timestamp, tz::TimeZone};
use palisade_client::{BASE, Call, Client};
use serde_json::{Value, json};

use super::app::names::{self, Named};
use crate::{
    Session,
    output::{self, Exit, Failure, Format, Outcome, cell, text},
    session::Whose,
};

/// Flags of `why`.
#[derive(Debug, clap::Args)]
pub struct Why {
    /// Name or ID of a workload, an instance or a node, even a removed one; or an app, a service, a schedule, a sidecar or an init task
    name: String,
    /// What the name refers to, if several things have it
    #[arg(long, value_parser = ["workload", "instance", "node", "app", "schedule"])]
    kind: Option<String>,
    /// Start of the period: an age such as 30m or 7d, or an RFC 3339 time [default: 24h before --until]
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// End of the period [default: now]
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    #[command(flatten)]
    whose: Whose,
}

impl Why {
    /// Fetches the timeline from a replica.
    async fn ask(
        &self,
        client: &Client,
        (kind, name): (Option<&str>, &str),
        whose: &Whose,
    ) -> Outcome<Value> {
        let call = Call::get(format!("{BASE}/timeline"))
            .query("name", name)
            .query_some("kind", kind)
            .query_some("since", self.since.as_ref())
            .query_some("until", self.until.as_ref());
        Ok(client.call(whose.say(call)).await?.body)
    }

    async fn of_kind(
        &self,
        client: &Client,
        (kind, name): (&str, &str),
        whose: &Whose,
    ) -> Outcome<Value> {
        if !["app", "schedule"].contains(&kind) {
            return self.ask(client, (Some(kind), name), whose).await;
        }
        let unknown = || Failure::new(Exit::NotFound, format!("there is no {kind} {name:?}"));
        let found = names::read(client, kind, name, whose).await?.ok_or_else(unknown)?;
        Box::pin(self.of_named(client, found)).await
    }

    async fn timeline(&self, client: &Client) -> Outcome<Value> {
        let name = names::printed_or_task(client, &self.name, &self.whose).await?;
        let (stated, name) = names::stated(&name);
        let whose = &self.whose;
        if let Some(kind) = stated.or(self.kind.as_deref()) {
            if self.kind.as_deref().is_some_and(|flag| flag != kind) {
                return Err(crate::kinds::wrong_kind(kind));
            }
            return self.of_kind(client, (kind, name), whose).await;
        }
        // As for `logs`, the app of this directory comes first. If its files are invalid, try the other kinds.
        let service = names::service(client, name, whose).await;
        if let Ok(Some(names::AppPart { app, kind, name })) = service {
            return match kind.as_str() {
                "step" => self.of_named(client, Named::App(app)).await,
                kind => self.of_kind(client, (kind, name.as_str()), &Whose::of(&app)).await,
            };
        }
        match self.ask(client, (None, name), whose).await {
            Err(unknown) if unknown.exit == Exit::NotFound => {
                let found = names::find(client, name, whose).await?;
                self.of_named(client, found.ok_or(service.err().unwrap_or(unknown))?).await
            }
            found => found,
        }
    }

    async fn of_named(&self, client: &Client, named: Named) -> Outcome<Value> {
        let (mut timeline, record) = match &named {
            Named::Task(one, _) => {
                return self
                    .ask(client, (Some("workload"), &cell(one, "/id")), &Whose::of(one))
                    .await;
            }
            Named::Job(job) => (runs::of_job(job), job),
            Named::App(app) => (runs::of_app(app), app),
            Named::Schedule(schedule) => (runs::of_schedule(schedule), schedule),
        };
        // Few deploys and runs are kept, and the last one may be older than a day.
        let (since, until) = (
            instant(self.since.as_deref(), Timestamp::UNIX_EPOCH)?,
            instant(self.until.as_deref(), Timestamp::MAX)?,
        );
        let (mut entries, mut missing, whose) =
            (list(&timeline, "entries").to_vec(), Vec::new(), Whose::of(record));
        entries.retain(|one| {
            cell(one, "/at").parse().is_ok_and(|at: Timestamp| (since..=until).contains(&at))
        });
        if let Some(last) = entries
            .iter_mut()
            .filter(|one| one["level"] == "error")
            .max_by_key(|one| cell(one, "/at"))
        {
            match runs::last_lines(client, &cell(last, "/job"), &whose).await {
                Ok(lines) => last["lines"] = json!(lines),
                Err(failure) => missing
                    .push(json!(format!("The last lines could not be read: {}.", failure.detail))),
            }
        }
        for member in list(record, "members")
            .iter()
            .filter(|one| one["kind"] == "workload" || one["kind"] == "schedule")
        {
            match self
                .of_kind(client, (&cell(member, "/kind"), &cell(member, "/name")), &whose)
                .await
            {
                Err(failure) if failure.exit == Exit::NotFound => {}
                part => {
                    let part = part?;
                    entries.extend_from_slice(list(&part, "entries"));
                    missing.extend_from_slice(list(&part, "missing"));
                    add_shortages(&mut timeline, &part);
                }
            }
        }
        entries.sort_by_key(|one| cell(one, "/at"));
        // Workloads on the same node repeat that node's events.
        entries.dedup();
        missing.dedup();
        if let Some(failure) = entries.iter().rfind(|one| one["level"] == "error") {
            timeline["lastFailure"] = failure["text"].clone();
        }
        (timeline["entries"], timeline["missing"], timeline["since"]) =
            (json!(entries), json!(missing), json!(since.to_string()));
        Ok(timeline)
    }

    pub(super) async fn run(self, session: &Session) -> Outcome {
        let timeline = self.timeline(&session.client()?).await?;
        let page = match session.format() {
            format @ (Format::Json | Format::Yaml) => output::render_value(format, &timeline)?,
            Format::Name => {
                // What an id means may be gone, and its name in use again.
                let id = self.name.rsplit('/').next().filter(|last| crate::qualified::is_id(last));
                let name = id.map_or_else(|| cell(&timeline, "/name"), str::to_owned);
                let kind = cell(&timeline, "/kind");
                format!("{kind}/{name}{}\n", output::scope_suffix(&kind, &timeline, &name, false))
            }
            Format::Table | Format::Wide => render(&timeline, &TimeZone::system()),
        };
        output::data(page.as_bytes())?;
        let subject = (&*cell(&timeline, "/kind"), &*cell(&timeline, "/name"));
        let whose = Whose::of(&timeline);
        super::traffic::append_for(&session.client()?, session.format(), subject, whose).await
    }
}

/// Adds a member's volumes that lack space to the summary of its app.
fn add_shortages(timeline: &mut Value, member: &Value) {
    for shortage in list(member, "shortages").iter().filter_map(Value::as_str) {
        let summary = cell(timeline, "/summary");
        // Members can share a volume.
        if !summary.contains(shortage) {
            timeline["summary"] = json!(format!("{summary} {shortage}"));
        }
    }
}

/// Reads an age or a time.
fn instant(text: Option<&str>, default: Timestamp) -> Outcome<Timestamp> {
    let Some(text) = text else { return Ok(default) };
    let age = palisade_values::duration::parse(text)
        .ok()
        .and_then(|ms| Timestamp::now().checked_sub(std::time::Duration::from_millis(ms)).ok());
    age.or(text.parse().ok()).ok_or_else(|| {
        Failure::usage(format!("{text:?} is not an age such as 30m, or an RFC 3339 time"))
    })
}

fn list<'a>(record: &'a Value, field: &str) -> &'a [Value] {
    record[field].as_array().map_or(&[], Vec::as_slice)
}

fn time(record: &Value, pointer: &str, zone: &TimeZone, format: &str) -> String {
    match text(record, pointer).and_then(|at| at.parse::<Timestamp>().ok()) {
        Some(at) => at.to_zoned(zone.clone()).strftime(format).to_string(),
        None => cell(record, pointer),
    }
}

/// The entries under their days, and then the conclusion, where a terminal shows it.
fn render(timeline: &Value, zone: &TimeZone) -> String {
    let (mut lines, mut day) = (Vec::new(), String::new());
    let entries = list(timeline, "entries");
    for entry in entries {
        let its_day = time(entry, "/at", zone, "%a %Y-%m-%d (%Z)");
        if its_day != day {
            lines.push(its_day.clone());
            day = its_day;
        }
        let mark = match text(entry, "/level") {
            Some("error") => "!!",
            Some("warning") => " !",
            _ => "  ",
        };
        lines.push(format!("{} {mark} {}", time(entry, "/at", zone, "%T"), cell(entry, "/text")));
        for line in list(entry, "lines").iter().filter_map(Value::as_str) {
            lines.push(format!("            | {}", output::on_one_line(line.to_owned())));
        }
    }
    if entries.is_empty() && timeline["kind"] == "schedule" {
        lines.push("It has no run in this period.".to_owned());
    } else if entries.is_empty() {
        let since = time(timeline, "/since", zone, "%F %T %Z");
        lines.push(format!("Nothing happened in the period from {since}. Try an earlier --since."));
    }
    lines.extend([String::new(), format!("Now: {}", cell(timeline, "/summary"))]);
    if let Some(entry) = entries.iter().rfind(|entry| entry["level"] == "error") {
        let at = time(entry, "/at", zone, "%a %T");
        lines.push(format!("Last failure, {at}: {}", cell(entry, "/text")));
    }
    lines.extend(
        list(timeline, "missing").iter().map(|note| format!("Missing: {}", cell(note, ""))),
    );
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn an_app_names_a_full_volume_once() {
        let mut timeline = json!({"summary": "App shop is running."});
        let member = json!({"shortages": ["Its volume shop_db is full."]});
        for member in [&member, &json!({}), &member] {
            add_shortages(&mut timeline, member);
        }
        assert_eq!(timeline["summary"], "App shop is running. Its volume shop_db is full.");
    }

    #[test]
    fn a_timeline_ends_with_its_conclusion_and_log_lines_cannot_control_the_terminal() {
        let timeline = json!({
            "summary": "Workload web is running.",
            "entries": [
                {"at": "2026-03-01T22:30:00.000Z", "level": "info", "text": "ada created web."},
                {"at": "2026-03-01T23:10:00.000Z", "level": "error", "text": "web-1 exited with code 3.",
                    "lines": ["boom\u{1b}[2J\nNow: fine"]},
            ],
            "missing": ["Memory is missing."],
        });
        insta::assert_snapshot!(render(&timeline, &TimeZone::fixed(jiff::tz::offset(1))), @r"
        Sun 2026-03-01 (+01)
        23:30:00    ada created web.
        Mon 2026-03-02 (+01)
        00:10:00 !! web-1 exited with code 3.
                    | boom\u{1b}[2J\nNow: fine

        Now: Workload web is running.
        Last failure, Mon 00:10:00: web-1 exited with code 3.
        Missing: Memory is missing.
        ");
    }
}
