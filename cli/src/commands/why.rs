//! `palisade why`: what happened to a workload, an instance, a node, an app or a schedule.

mod runs;

use jiff::{Timestamp, tz::TimeZone};
use palisade_client::{Client, Record};
use palisade_history::api::{Entry, GET_TIMELINE, GetTimeline, Kind, Level};
use serde::Serialize;
use serde_json::{Value, json};

use super::app::names::{self, Named};
use crate::{
    Session,
    output::{self, Exit, Failure, Format, Outcome, shown, word},
    session::Whose,
};

/// A replica's timeline, or one that this command puts together for an app, a schedule or a job.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Timeline {
    kind: String,
    name: String,
    tenant: String,
    summary: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_failure: Option<String>,
    since: String,
    entries: Vec<Event>,
    missing: Vec<String>,
    #[serde(skip)]
    shortages: Vec<String>,
    /// The response, if it is a replica's.
    #[serde(skip)]
    body: Option<Value>,
}

#[derive(PartialEq, Serialize)]
struct Event {
    #[serde(flatten)]
    entry: Entry,
    /// The job of a deploy or a run.
    #[serde(skip_serializing_if = "Option::is_none")]
    job: Option<String>,
}

impl Event {
    fn is_failure(&self) -> bool {
        self.entry.level == Level::Error
    }
}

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
        kind: Option<Kind>,
        name: &str,
        whose: &Whose,
    ) -> Outcome<Timeline> {
        let request = GetTimeline {
            name: name.to_owned(),
            kind,
            since: self.since.clone(),
            until: self.until.clone(),
            tenant: whose.tenant.clone(),
        };
        let Record { value, body } = client.fetch(GET_TIMELINE, &request).await?;
        Ok(Timeline {
            kind: word(&value.kind),
            name: value.name,
            tenant: value.tenant,
            summary: value.summary,
            last_failure: value.last_failure,
            since: value.since,
            entries: value.entries.into_iter().map(|entry| Event { entry, job: None }).collect(),
            missing: value.missing,
            shortages: value.shortages,
            body: Some(body),
        })
    }

    async fn of_kind(
        &self,
        client: &Client,
        (kind, name): (&str, &str),
        whose: &Whose,
    ) -> Outcome<Timeline> {
        let kind = match kind {
            "workload" => Kind::Workload,
            "instance" => Kind::Instance,
            "node" => Kind::Node,
            _ => {
                let unknown =
                    || Failure::new(Exit::NotFound, format!("there is no {kind} {name:?}"));
                let found = names::read(client, kind, name, whose).await?.ok_or_else(unknown)?;
                return Box::pin(self.of_named(client, found)).await;
            }
        };
        self.ask(client, Some(kind), name, whose).await
    }

    async fn timeline(&self, client: &Client) -> Outcome<Timeline> {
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
                "step" => self.of_named(client, Named::App(Box::new(app))).await,
                kind => self.of_kind(client, (kind, name.as_str()), &app.whose()).await,
            };
        }
        match self.ask(client, None, name, whose).await {
            Err(unknown) if unknown.exit == Exit::NotFound => {
                let found = names::find(client, name, whose).await?;
                self.of_named(client, found.ok_or(service.err().unwrap_or(unknown))?).await
            }
            found => found,
        }
    }

    async fn of_named(&self, client: &Client, named: Named) -> Outcome<Timeline> {
        let (mut timeline, members) = match &named {
            Named::Task(workload, _) => {
                let whose = Whose::named(&workload.tenant);
                return self.ask(client, Some(Kind::Workload), workload.id.as_str(), &whose).await;
            }
            Named::Job(job) => (runs::of_job(client, job).await?, &[][..]),
            Named::App(app) => (runs::of_app(app), app.members.as_slice()),
            Named::Schedule(schedule) => (runs::of_schedule(schedule)?, &[][..]),
        };
        // Few deploys and runs are kept, and the last one may be older than a day.
        let since = instant(self.since.as_deref(), Timestamp::UNIX_EPOCH)?;
        let until = instant(self.until.as_deref(), Timestamp::MAX)?;
        let whose = Whose::named(&timeline.tenant);
        timeline.since = since.to_string();
        timeline.entries.retain(|one| {
            one.entry.at.parse().is_ok_and(|at: Timestamp| (since..=until).contains(&at))
        });

        let failures = timeline.entries.iter_mut().filter(|one| one.is_failure());
        if let Some(Event { entry, job: Some(job) }) =
            failures.max_by_key(|one| one.entry.at.clone())
        {
            match runs::last_lines(client, job, &whose).await {
                Ok(lines) => entry.lines = lines,
                Err(failure) => timeline
                    .missing
                    .push(format!("The last lines could not be read: {}.", failure.detail)),
            }
        }
        for member in members.iter().filter(|one| one.is_workload() || one.is_schedule()) {
            match self.of_kind(client, (&word(&member.kind), &member.name), &whose).await {
                Err(failure) if failure.exit == Exit::NotFound => {}
                part => timeline.add(part?),
            }
        }

        timeline.entries.sort_by_key(|one| one.entry.at.clone());
        // Workloads on the same node repeat that node's events.
        timeline.entries.dedup();
        timeline.missing.dedup();
        let last_failure = timeline.entries.iter().rfind(|one| one.is_failure());
        timeline.last_failure = last_failure.map(|one| one.entry.text.clone());
        Ok(timeline)
    }

    pub(super) async fn run(self, session: &Session) -> Outcome {
        let mut timeline = self.timeline(&session.client()?).await?;
        let body = timeline.body.take().unwrap_or_else(|| json!(timeline));
        let page = match session.format() {
            format @ (Format::Json | Format::Yaml) => output::render_value(format, &body)?,
            Format::Name => {
                // What an id means may be gone, and its name in use again.
                let id = self.name.rsplit('/').next().filter(|last| crate::qualified::is_id(last));
                let name = id.map_or_else(|| shown(&timeline.name), str::to_owned);
                let kind = &timeline.kind;
                format!("{kind}/{name}{}\n", output::scope_suffix(kind, &body, &name, false))
            }
            Format::Table | Format::Wide => render(&timeline, &TimeZone::system()),
        };
        output::data(page.as_bytes())?;
        let subject = (timeline.kind.as_str(), timeline.name.as_str());
        let whose = Whose::of(&body);
        super::traffic::append_for(&session.client()?, session.format(), subject, whose).await
    }
}

impl Timeline {
    /// Adds a member's timeline to that of its app, and its volumes that lack space to the summary.
    fn add(&mut self, member: Self) {
        self.entries.extend(member.entries);
        self.missing.extend(member.missing);
        for shortage in member.shortages {
            // Members can share a volume.
            if !self.summary.contains(&shortage) {
                self.summary = format!("{} {shortage}", self.summary);
            }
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

fn time(text: &str, zone: &TimeZone, format: &str) -> String {
    match text.parse::<Timestamp>() {
        Ok(at) => at.to_zoned(zone.clone()).strftime(format).to_string(),
        Err(_) => shown(text),
    }
}

/// The entries under their days, and then the conclusion, where a terminal shows it.
fn render(timeline: &Timeline, zone: &TimeZone) -> String {
    let (mut lines, mut day) = (Vec::new(), String::new());
    for Event { entry, .. } in &timeline.entries {
        let its_day = time(&entry.at, zone, "%a %Y-%m-%d (%Z)");
        if its_day != day {
            lines.push(its_day.clone());
            day = its_day;
        }
        let mark = match entry.level.known() {
            Some(Level::Error) => "!!",
            Some(Level::Warning) | None => " !",
            Some(Level::Info) => "  ",
        };
        lines.push(format!("{} {mark} {}", time(&entry.at, zone, "%T"), shown(&entry.text)));
        for line in &entry.lines {
            lines.push(format!("            | {}", output::on_one_line(line.clone())));
        }
    }
    if timeline.entries.is_empty() && timeline.kind == "schedule" {
        lines.push("It has no run in this period.".to_owned());
    } else if timeline.entries.is_empty() {
        let since = time(&timeline.since, zone, "%F %T %Z");
        lines.push(format!("Nothing happened in the period from {since}. Try an earlier --since."));
    }
    lines.extend([String::new(), format!("Now: {}", shown(&timeline.summary))]);
    if let Some(Event { entry, .. }) = timeline.entries.iter().rfind(|one| one.is_failure()) {
        lines.push(format!(
            "Last failure, {}: {}",
            time(&entry.at, zone, "%a %T"),
            shown(&entry.text)
        ));
    }
    lines.extend(timeline.missing.iter().map(|note| format!("Missing: {}", shown(note))));
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_names_a_full_volume_once() {
        let mut timeline =
            Timeline { summary: "App shop is running.".to_owned(), ..Timeline::default() };
        let full = || vec!["Its volume shop_db is full.".to_owned()];
        for shortages in [full(), Vec::new(), full()] {
            timeline.add(Timeline { shortages, ..Timeline::default() });
        }
        assert_eq!(timeline.summary, "App shop is running. Its volume shop_db is full.");
    }

    #[test]
    fn a_timeline_ends_with_its_conclusion_and_log_lines_cannot_control_the_terminal() {
        let entries = [
            json!({"at": "2026-03-01T22:30:00.000Z", "level": "info", "text": "ada created web."}),
            json!({"at": "2026-03-01T23:10:00.000Z", "level": "error", "text": "web-1 exited with code 3.",
                "lines": ["boom\u{1b}[2J\nNow: fine"]}),
        ];
        let timeline = Timeline {
            summary: "Workload web is running.".to_owned(),
            entries: entries
                .map(|entry| Event { entry: crate::samples::sample(entry), job: None })
                .into(),
            missing: vec!["Memory is missing.".to_owned()],
            ..Timeline::default()
        };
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
