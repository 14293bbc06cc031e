//! Prints the logs of present and removed instances, which a replica selects and merges by time.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use futures::{StreamExt, stream::BoxStream};
use jiff::{SignedDuration, Timestamp, civil, tz::TimeZone};
use palisade_backoff::backoff_ms;
use palisade_client::{BASE, Call, Client, ClientError, edge};
use palisade_contract::{events::wording, time::rfc3339};
use serde::Deserialize;
use serde_json::json;

use super::LogFlags;
use crate::{
    Session,
    output::{self, Exit, Failure, Format, Outcome, Untrusted},
    session::Whose,
};

const RECONNECTS_MAX: u32 = 20;
/// How far before the last printed line a new stream begins. Nodes deliver up to a few seconds apart.
const OVERLAP: SignedDuration = SignedDuration::from_secs(10);

/// Whose logs to print. An instance narrows workloads or an app.
#[derive(Default)]
pub(in crate::commands) struct Target<'a> {
    pub workloads: Vec<String>,
    pub app: Option<&'a str>,
    pub instance: Option<&'a str>,
    pub whose: Whose,
}

/// Reads `--since` and `--until`. The replica reads durations, since its clock is closer to those of the nodes.
pub(crate) fn parse_time(text: &str) -> Result<String, String> {
    if palisade_values::duration::parse(text).is_ok() || text.parse::<Timestamp>().is_ok() {
        return Ok(text.to_owned());
    }
    let local = text.parse::<civil::DateTime>().and_then(|time| time.to_zoned(TimeZone::system()));
    local.map(|time| time.timestamp().to_string()).map_err(|_| {
        "write a duration such as 15m, 2h or 3d, a local time such as \"2026-03-01 02:30\", or 2026-03-01T02:30:00Z"
            .to_owned()
    })
}

/// A line of the response.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(in crate::commands) struct Entry {
    pub kind: String,
    time: String,
    pub instance: String,
    pub instance_id: String,
    pub workload: String,
    version: u64,
    app: Option<String>,
    deploy: Option<u64>,
    node: String,
    pub text: String,
    base64: Option<String>,
    partial: bool,
    pub lines: Vec<Span>,
}

impl Entry {
    fn version_label(&self) -> String {
        wording::version(
            &json!({ "app": self.app, "deploy": self.deploy, "version": self.version }),
        )
    }

    pub fn at(&self) -> Outcome<Timestamp> {
        self.time.parse::<Timestamp>().map_err(invalid_time)
    }

    /// The bytes that the instance wrote.
    pub fn output(&self) -> Vec<u8> {
        let exact = self.base64.as_ref().and_then(|encoded| STANDARD.decode(encoded).ok());
        let mut bytes = exact.unwrap_or_else(|| self.text.clone().into_bytes());
        if !self.partial {
            bytes.push(b'\n');
        }
        bytes
    }
}

pub(in crate::commands) fn invalid_time(error: jiff::Error) -> Failure {
    Failure::caused("the log has an invalid time", &error)
}

/// Receives the entries of a response.
pub(in crate::commands) trait Sink {
    /// `json` is the entry as it was sent.
    fn take(&mut self, entry: Entry, json: &[u8]) -> Outcome;

    /// Called before each wait for more entries.
    fn flush(&mut self) -> Outcome;
}

/// Whole lines in a batch: the instance's number, Unix milliseconds, whether they are standard error, and their text.
type Span = (usize, u64, bool, String);

/// Prints the logs. It fails after printing the rest if a node's part is missing.
pub(in crate::commands) async fn print(
    session: &Session,
    client: &Client,
    target: &Target<'_>,
    flags: &LogFlags,
) -> Outcome {
    output::stream(b"")?;
    let mut printer = Printer::new(flags, session.format() == Format::Json);
    let mut resumes_at = None;
    for attempt in 0..RECONNECTS_MAX {
        let tail = (flags.tail > 0 && resumes_at.is_none()).then_some(flags.tail);
        let call = Call::get(format!("{BASE}/logs"))
            .query_some(
                "workload",
                (!target.workloads.is_empty()).then(|| target.workloads.join(",")),
            )
            .query_some("app", target.app)
            .query_some("instance", target.instance)
            .query_some("task", flags.task.as_ref())
            .query_some("since", resumes_at.as_ref().or(flags.since.as_ref()))
            .query_some("until", flags.until.as_ref())
            .query_some("grep", flags.grep.as_ref())
            .query_some("tail", tail)
            .query("previous", flags.previous)
            .query("present", flags.is_search() && !flags.includes_removed())
            .query("follow", flags.follow);
        // JSON output has an entry for each line, and a resumed stream is compared line by line.
        let batches = !printer.is_json && !flags.follow;
        let body = open(client, target.whose.say(call), batches).await?;
        let broken = copy(body, &mut printer).await?;
        if broken.is_none() || !flags.follow {
            printer.finish()?;
        }
        match broken {
            None if printer.is_incomplete => {
                return Err(Failure::new(Exit::Unavailable, "part of the logs is missing").hint(
                    "logs are stored on the nodes; check `palisade node ls`, and try again",
                ));
            }
            None => return Ok(()),
            Some(error) if !flags.follow => {
                return Err(super::stream::interrupted("the log stream", &error));
            }
            Some(_) => output::say("the log stream was interrupted; trying another replica"),
        }
        resumes_at = printer.resume();
        edge::sleep(Duration::from_millis(backoff_ms(100, attempt, 3200))).await;
    }
    let detail = format!("the log stream was interrupted {RECONNECTS_MAX} times");
    Err(Failure::new(Exit::Unavailable, detail).hint("run `palisade doctor` to check for problems"))
}

/// Gives the response of one search to `sink`.
pub(in crate::commands) async fn read(
    client: &Client,
    call: Call,
    batches: bool,
    sink: &mut dyn Sink,
) -> Outcome {
    match copy(open(client, call, batches).await?, sink).await? {
        Some(error) => Err(super::stream::interrupted("the log stream", &error)),
        None => Ok(()),
    }
}

/// Starts a search. With `batches`, an entry can have many lines.
async fn open(
    client: &Client,
    call: Call,
    batches: bool,
) -> Result<BoxStream<'static, std::io::Result<bytes::Bytes>>, ClientError> {
    let response = client.stream(call.query_some("batches", batches.then_some(true))).await?;
    Ok(client.chunks(response))
}

/// Prints what is kept of something that a lookup did not find. Fails with `unknown` if there is nothing.
pub(in crate::commands) async fn of_removed(
    session: &Session,
    target: &Target<'_>,
    flags: &LogFlags,
    unknown: Failure,
) -> Outcome {
    if unknown.exit != Exit::NotFound {
        return Err(unknown);
    }
    let once = LogFlags { follow: false, ..flags.clone() };
    let printed = print(session, &session.client()?, target, &once).await;
    printed.map_err(|failure| if failure.exit == Exit::NotFound { unknown } else { failure })
}

/// The name and the last lines of an instance of a workload, even if it was removed. They only add to an error, so a
/// log that cannot be read is left out.
pub(in crate::commands) async fn tail(
    client: &Client,
    workload: &str,
    whose: &Whose,
    instance: &str,
    lines: usize,
) -> Option<(String, String)> {
    let call = Call::get(format!("{BASE}/logs"))
        .query("workload", workload)
        .query("instance", instance)
        .query("tail", lines);
    let body = client.stream(whose.say(call)).await.ok()?.text().await.ok()?;
    let entries = body.lines().filter_map(|line| serde_json::from_str::<Entry>(line).ok());
    let printed: Vec<_> = entries.filter(|one| matches!(&*one.kind, "stdout" | "stderr")).collect();
    let texts = Vec::from_iter(printed.iter().map(|one| one.text.as_str()));
    Some((printed.first()?.instance.clone(), texts.join("\n")))
}

/// Reads a response to its end, and returns the error that broke it.
async fn copy(
    body: impl futures::Stream<Item = std::io::Result<bytes::Bytes>>,
    sink: &mut dyn Sink,
) -> Outcome<Option<std::io::Error>> {
    let (mut body, mut pending) = (pin!(body), Vec::new());
    while let Some(chunk) = body.next().await {
        let chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) => return Ok(Some(error)),
        };
        let last = chunk.iter().rposition(|byte| *byte == b'\n');
        let whole = last.map_or(0, |at| pending.len() + at + 1);
        pending.extend_from_slice(&chunk);
        for line in pending[..whole].split_inclusive(|byte| *byte == b'\n') {
            match serde_json::from_slice::<Entry>(line) {
                Ok(entry) if entry.kind == "done" => return sink.flush().map(|()| None),
                Ok(entry) => sink.take(entry, line)?,
                Err(error) => return sink.flush().map(|()| Some(error.into())),
            }
        }
        pending.drain(..whole);
        sink.flush()?;
    }
    Ok(Some(std::io::ErrorKind::UnexpectedEof.into()))
}

/// The time of an instance's last entry, and how many entries had that time.
#[derive(Clone, Default)]
struct Last {
    time: String,
    count: usize,
}

/// Who wrote a line, and when.
struct Origin<'a> {
    instance_id: &'a str,
    instance: &'a str,
    time: &'a str,
    is_stderr: bool,
}

struct Printer {
    is_json: bool,
    has_times: bool,
    has_markers: bool,
    hides_names: bool,
    /// The first instance name, and the width of the names once there are several.
    name: Option<String>,
    width: usize,
    has_names: bool,
    /// The id and name of each announced instance, by its number in a [`Span`].
    instances: Vec<(String, String)>,
    /// The instance whose line has been begun and not ended, and whether that is on standard error.
    open: Option<(String, bool)>,
    out: Vec<u8>,
    filter: Untrusted,
    is_incomplete: bool,
    /// By instance id: what has been printed, and what a resumed stream will repeat.
    last: BTreeMap<String, Last>,
    repeated: BTreeMap<String, Last>,
}

impl Printer {
    fn new(flags: &LogFlags, is_json: bool) -> Self {
        Self {
            is_json,
            has_times: flags.timestamps,
            has_markers: flags.grep.is_none(),
            hides_names: flags.no_log_prefix,
            name: None,
            width: 0,
            has_names: false,
            instances: Vec::new(),
            open: None,
            out: Vec::new(),
            filter: Untrusted::for_stdout(),
            is_incomplete: false,
            last: BTreeMap::new(),
            repeated: BTreeMap::new(),
        }
    }

    /// The time from which to ask again.
    fn resume(&mut self) -> Option<String> {
        self.repeated = self.last.clone();
        let latest: Timestamp = self.last.values().map(|last| &last.time).max()?.parse().ok()?;
        Some(latest.checked_sub(OVERLAP).unwrap_or(latest).to_string())
    }

    fn is_repeated(&mut self, entry: &Entry) -> bool {
        match self.repeated.get_mut(&entry.instance_id) {
            Some(last) if entry.time < last.time => return true,
            Some(last) if entry.time == last.time && last.count > 0 => {
                last.count -= 1;
                return true;
            }
            Some(_) => drop(self.repeated.remove(&entry.instance_id)),
            None => {}
        }
        let last = self.last.entry(entry.instance_id.clone()).or_default();
        if last.time != entry.time {
            *last = Last { time: entry.time.clone(), count: 0 };
        }
        last.count += 1;
        false
    }

    fn span(&mut self, (number, at_ms, is_stderr, text): &Span) -> Outcome {
        if !self.has_prefix() && !is_stderr {
            self.out.extend_from_slice(text.as_bytes());
            self.open = None;
            return Ok(());
        }
        let (instance_id, instance) = &self.instances.get(*number).cloned().ok_or_else(|| {
            Failure::new(Exit::Unavailable, "the log stream has lines of an unknown instance")
        })?;
        let time = &if self.has_times { rfc3339(*at_ms) } else { String::new() };
        let origin = Origin { instance_id, instance, time, is_stderr: *is_stderr };
        text.split_terminator('\n').try_for_each(|line| self.line(&origin, line.as_bytes(), false))
    }

    fn line(&mut self, origin: &Origin<'_>, text: &[u8], is_partial: bool) -> Outcome {
        let Origin { instance_id, instance, time, is_stderr } = *origin;
        if is_stderr && text.starts_with(super::marks::START.as_bytes()) {
            return self
                .flush()
                .map(|()| super::marks::say(instance, &String::from_utf8_lossy(text)));
        }
        let open = self.open.as_ref().map(|(id, is_stderr)| (id.as_str(), *is_stderr));
        if self.has_prefix() && open != Some((instance_id, is_stderr)) {
            if self.open.is_some() {
                self.out.push(b'\n');
            }
            if self.has_names {
                self.out.extend(format!("{instance:<0$} | ", self.width).bytes());
            }
            if self.has_times {
                self.out.extend(time.bytes().chain(*b" "));
            }
        }
        self.out.extend_from_slice(text);
        self.out.extend((!is_partial).then_some(b'\n'));
        self.open = is_partial.then(|| (instance_id.to_owned(), is_stderr));
        Ok(())
    }

    fn has_prefix(&self) -> bool {
        self.has_names || self.has_times
    }

    fn finish(&mut self) -> Outcome {
        if self.open.take().is_some() && self.has_prefix() {
            self.out.push(b'\n');
        }
        self.flush()?;
        output::stream(&self.filter.finish())
    }
}

impl Sink for Printer {
    fn take(&mut self, entry: Entry, json: &[u8]) -> Outcome {
        self.is_incomplete |= entry.kind == "missing";
        let is_event = !entry.instance_id.is_empty() && entry.kind != "instance";
        if is_event && self.is_repeated(&entry) {
            return Ok(());
        }
        if self.is_json {
            self.out.extend_from_slice(json);
            return Ok(());
        }
        let Entry { instance, instance_id, time, text, node, .. } = &entry;
        let note = match entry.kind.as_str() {
            "instance" => {
                let is_another = self.name.get_or_insert_with(|| instance.clone()) != instance;
                self.has_names |= is_another && !self.hides_names;
                self.width = self.width.max(instance.len());
                self.instances.push((instance_id.clone(), instance.clone()));
                return Ok(());
            }
            "stdout" | "stderr" => {
                let origin =
                    Origin { instance_id, instance, time, is_stderr: entry.kind == "stderr" };
                let exact = entry.base64.as_ref().and_then(|encoded| STANDARD.decode(encoded).ok());
                return self.line(
                    &origin,
                    exact.as_deref().unwrap_or(text.as_bytes()),
                    entry.partial,
                );
            }
            "lines" => return entry.lines.iter().try_for_each(|span| self.span(span)),
            "started" if self.has_markers => {
                format!("{time} {instance} {text}: {} on node {node}", entry.version_label())
            }
            "ended" if self.has_markers => format!("{time} {instance} {text}"),
            "gap" | "missing" if instance.is_empty() => text.clone(),
            "gap" => format!("{instance}: {text}"),
            _ => return Ok(()),
        };
        // Notes go to standard error, so that standard output has only what the instances wrote.
        self.flush()?;
        output::say(format!("--- {note}"));
        Ok(())
    }

    fn flush(&mut self) -> Outcome {
        let shown = self.filter.feed(&std::mem::take(&mut self.out));
        output::stream(&shown)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn feed(printer: &mut Printer, entries: &[(&str, &str, u8, &str)]) -> String {
        for (kind, instance, second, text) in entries {
            let entry = Entry {
                kind: (*kind).to_owned(),
                time: format!("2026-03-01T00:00:{second:02}.000Z"),
                instance: (*instance).to_owned(),
                instance_id: (*instance).to_owned(),
                text: text.trim_end_matches('…').to_owned(),
                partial: text.ends_with('…'),
                ..Entry::default()
            };
            printer.take(entry, b"").unwrap();
        }
        String::from_utf8(std::mem::take(&mut printer.out)).unwrap()
    }

    #[test]
    fn lines_have_names_once_there_are_several_and_pieces_are_joined() {
        let mut printer = Printer::new(&LogFlags::default(), false);
        let one = [("instance", "db-1", 0, ""), ("stdout", "db-1", 1, "a")];
        assert_eq!(feed(&mut printer, &one), "a\n");
        let two = [
            ("instance", "web-1", 0, ""),
            ("stdout", "db-1", 2, "b…"),
            ("stdout", "db-1", 2, "c…"),
            ("stderr", "web-1", 3, "d"),
        ];
        assert_eq!(feed(&mut printer, &two), "db-1  | bc\nweb-1 | d\n");
    }

    #[test]
    fn a_batch_prints_what_its_lines_would() {
        const START_MS: u64 = 1_772_323_200_000;
        for (timestamps, other, number) in [(false, "a", 0), (true, "a", 0), (false, "bb", 1)] {
            let flags = LogFlags { timestamps, ..LogFlags::default() };
            let first =
                [("instance", "a", 0, ""), ("instance", other, 0, ""), ("stdout", "a", 1, "x…")];
            let rest =
                [("stdout", "a", 1, "y"), ("stdout", "a", 1, ""), ("stderr", other, 2, "z\r")];
            let single = feed(&mut Printer::new(&flags, false), &[first, rest].concat());
            let mut printer = Printer::new(&flags, false);
            let begun = feed(&mut printer, &first);
            let lines = json!([
                [0, START_MS + 1000, false, "y\n\n"],
                [number, START_MS + 2000, true, "z\r\n"]
            ]);
            let batch = serde_json::from_value(json!({"kind": "lines", "lines": lines})).unwrap();
            printer.take(batch, b"").unwrap();
            assert_eq!(begun + &feed(&mut printer, &[]), single);
        }
    }

    #[test]
    fn a_resumed_stream_repeats_nothing_and_skips_nothing() {
        let mut printer = Printer::new(&LogFlags::default(), false);
        let all = [(11, "a"), (12, "b"), (12, "c"), (13, "d")]
            .map(|(at, text)| ("stdout", "x", at, text));
        assert_eq!(feed(&mut printer, &all[..2]), "a\nb\n");
        assert_eq!(printer.resume().unwrap(), "2026-03-01T00:00:02Z");
        assert_eq!(feed(&mut printer, &all), "c\nd\n");
    }

    #[test]
    fn a_time_is_a_duration_or_a_date() {
        assert_eq!(parse_time("90m").unwrap(), "90m");
        assert!(parse_time("2026-03-01 02:30").unwrap().ends_with(":00Z"));
        assert!(parse_time("2026-03-01").is_ok() && parse_time("last night").is_err());
    }
}
