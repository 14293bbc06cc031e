//! Prints one log, and resumes it when its stream breaks.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::Duration,
};

use futures::StreamExt;
use palisade_backoff::backoff_ms;
use palisade_client::{Client, edge};

use super::{LogFlags, Source, marks::Marks};
use crate::output::{self, Exit, Failure, Outcome, Untrusted};

const LINE_BYTES_MAX: usize = 64 * 1024;
const RECONNECTS_MAX: u32 = 20;
/// How far back a new stream begins, to find the place where another broke off.
const RESUME_LINES: u32 = 1_000;
const RESUME_BYTES_MAX: usize = 256 * 1024;
const RESUME_LIMIT: Duration = Duration::from_secs(2);
const SEEN_BYTES: usize = 1024;
/// After its instance has finished, a log is complete once it has been silent for this long.
const QUIET: Duration = Duration::from_secs(1);

/// What the logs of one command share.
pub(super) struct Shared<'a> {
    pub client: &'a Client,
    follow: bool,
    has_names: bool,
    names: RefCell<BTreeSet<String>>,
    /// The width of the name before each line; `None` while there has been only one instance.
    width: Cell<Option<usize>>,
    is_ending: Cell<bool>,
}

impl<'a> Shared<'a> {
    pub fn new(client: &'a Client, flags: &LogFlags) -> Self {
        let (names, width, is_ending) = Default::default();
        Self {
            client,
            follow: flags.follow,
            has_names: !flags.no_log_prefix,
            names,
            width,
            is_ending,
        }
    }

    /// Notes instances' names. From the second name on, every line begins with its instance's name.
    pub(crate) fn name_lines(&self, more: impl Iterator<Item = String>) {
        let mut names = self.names.borrow_mut();
        names.extend(more);
        if self.has_names && names.len() > 1 {
            self.width.set(names.iter().map(String::len).max());
        }
    }

    /// Makes each followed log end once it has printed what is left.
    pub(crate) fn end_when_quiet(&self) {
        self.is_ending.set(true);
    }
}

/// One log, and how far it has been printed.
pub(super) struct Log {
    source: Source,
    tail: u32,
    task: Option<String>,
    printer: Printer,
    resume: Resume,
    has_reported: bool,
}

impl Log {
    pub fn new(source: Source, flags: &LogFlags) -> Self {
        let printer = Printer::new(source.name.clone());
        Self {
            source,
            tail: flags.tail,
            task: flags.task.clone(),
            printer,
            resume: Resume::default(),
            has_reported: false,
        }
    }

    /// Prints until the stream ends. After a failure, another call continues where this one stopped.
    pub async fn print(&mut self, shared: &Shared<'_>) -> Outcome {
        // From here on, a closed pipe ends the process.
        output::stream(b"")?;
        let name = self.printer.name.clone();
        for attempt in 0..RECONNECTS_MAX {
            let tail = if self.resume.seen.is_empty() { self.tail } else { RESUME_LINES };
            let mut call = self.source.call.clone().query("follow", shared.follow);
            if self.source.is_instance {
                call = call.query("tail", tail).query_some("task", self.task.as_ref());
            }
            let body = shared.client.chunks(shared.client.stream(call).await?);
            self.resume.begin();
            let resumed_by = edge::now() + RESUME_LIMIT;
            let broken =
                copy(body, shared, &mut self.printer, &mut self.resume, resumed_by).await?;
            self.printer.end(shared)?;
            let Some(error) = broken else { return Ok(()) };
            if !shared.follow {
                return Err(interrupted(&format!("the log stream of {name}"), &error));
            }
            output::say(format!(
                "the log stream of {name} was interrupted; trying another replica"
            ));
            edge::sleep(Duration::from_millis(backoff_ms(100, attempt, 3200))).await;
        }
        let detail = format!("the log stream of {name} was interrupted {RECONNECTS_MAX} times");
        Err(Failure::new(Exit::Unavailable, detail)
            .hint("run `palisade doctor` to check for problems"))
    }

    /// Reports the first failure of a log that will be retried. That its instance was removed is no failure.
    pub(crate) fn report_once(&mut self, failure: &Failure) {
        if failure.exit != Exit::NotFound && !std::mem::replace(&mut self.has_reported, true) {
            output::say(format!(
                "cannot follow {}, retrying: {}",
                self.printer.name, failure.detail
            ));
        }
    }
}

/// A replica can only close the connection when a node stops responding, so the error itself says little.
pub(in crate::commands) fn interrupted(what: &str, error: &std::io::Error) -> Failure {
    let why = if error.kind() == std::io::ErrorKind::TimedOut {
        ": the replica stopped responding"
    } else {
        ""
    };
    Failure::new(Exit::Unavailable, format!("{what} was interrupted{why}"))
        .hint("its node or a replica went away; check `palisade node ls`, and try again")
}

/// Prints a stream to its end, and returns the error that broke it. Nothing is held back beyond `resumed_by`.
async fn copy(
    body: impl futures::Stream<Item = Result<bytes::Bytes, std::io::Error>>,
    shared: &Shared<'_>,
    printer: &mut Printer,
    resume: &mut Resume,
    resumed_by: edge::Moment,
) -> Outcome<Option<std::io::Error>> {
    let mut body = std::pin::pin!(body);
    loop {
        let next = if resume.is_waiting() {
            let left = resumed_by.saturating_duration_since(edge::now());
            let next = if left.is_zero() { None } else { edge::within(left, body.next()).await };
            let Some(next) = next else {
                // The resume point was not found in time.
                printer.print(shared, &resume.give_up())?;
                continue;
            };
            next
        } else {
            let was_ending = shared.is_ending.get();
            match edge::within(QUIET, body.next()).await {
                Some(next) => next,
                None if was_ending => None,
                None => continue,
            }
        };
        match next {
            None => {
                printer.print(shared, &resume.give_up())?;
                return Ok(None);
            }
            Some(Ok(bytes)) => printer.print(shared, &resume.feed(&bytes))?,
            Some(Err(error)) => return Ok(Some(error)),
        }
    }
}

/// Resumes an interrupted log: finds the last printed bytes in the new stream, and returns what follows them.
#[derive(Debug, Default)]
struct Resume {
    /// The end of what was printed.
    seen: Vec<u8>,
    /// The bytes buffered while searching for the resume point; `None` once it is found.
    held: Option<Vec<u8>>,
}

impl Resume {
    /// A new stream begins.
    fn begin(&mut self) {
        self.held = (!self.seen.is_empty()).then(Vec::new);
    }

    fn is_waiting(&self) -> bool {
        self.held.is_some()
    }

    /// Takes the next chunk and returns the bytes to print.
    fn feed(&mut self, bytes: &[u8]) -> Vec<u8> {
        let Some(held) = &mut self.held else { return self.note(bytes.to_vec()) };
        held.extend_from_slice(bytes);
        let place = held.windows(self.seen.len()).rposition(|window| window == self.seen);
        match place {
            Some(place) => {
                let rest = held.split_off(place + self.seen.len());
                self.held = None;
                self.note(rest)
            }
            None if held.len() > RESUME_BYTES_MAX => self.give_up(),
            None => Vec::new(),
        }
    }

    /// Stops searching for the resume point, and returns the buffered bytes.
    fn give_up(&mut self) -> Vec<u8> {
        if self.is_waiting() {
            output::say(
                "--- the log could not be continued where it broke off; lines may be missing or repeated here, but not with --all",
            );
        }
        let held = self.held.take().unwrap_or_default();
        self.note(held)
    }

    fn note(&mut self, printed: Vec<u8>) -> Vec<u8> {
        self.seen.extend_from_slice(&printed);
        let surplus = self.seen.len().saturating_sub(SEEN_BYTES);
        self.seen.drain(..surplus);
        printed
    }
}

struct Printer {
    name: String,
    line: Vec<u8>,
    filter: Untrusted,
    marks: Marks,
}

impl Printer {
    fn new(name: String) -> Self {
        Self { name, line: Vec::new(), filter: Untrusted::for_stdout(), marks: Marks::default() }
    }

    fn print(&mut self, shared: &Shared<'_>, bytes: &[u8]) -> Outcome {
        let (mut marks, name) = (std::mem::take(&mut self.marks), self.name.clone());
        let printed = marks.feed(&name, bytes, |bytes| {
            let shown = self.filter.feed(bytes);
            self.write(shared, &shown)
        });
        self.marks = marks;
        printed
    }

    fn write(&mut self, shared: &Shared<'_>, bytes: &[u8]) -> Outcome {
        let Some(width) = shared.width.get() else { return output::stream(bytes) };
        let prefix = format!("{:<width$} | ", self.name);
        let mut out = Vec::with_capacity(bytes.len() + prefix.len());
        for byte in bytes {
            self.line.push(*byte);
            if *byte == b'\n' || self.line.len() >= LINE_BYTES_MAX {
                out.extend_from_slice(prefix.as_bytes());
                out.append(&mut self.line);
                if *byte != b'\n' {
                    out.push(b'\n');
                }
            }
        }
        output::stream(&out)
    }

    /// Prints a final line that has no newline.
    fn end(&mut self, shared: &Shared<'_>) -> Outcome {
        let held = self.filter.feed(&self.marks.finish());
        self.write(shared, &held)?;
        let rest = self.filter.finish();
        if self.line.is_empty() {
            return output::stream(&rest);
        }
        self.write(shared, &[&rest[..], b"\n"].concat())
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use palisade_client::stub;

    use super::*;

    #[test]
    fn a_log_resumes_where_it_was_interrupted() {
        let mut resume = Resume::default();
        assert_eq!(resume.feed(b"one\ntwo\n"), b"one\ntwo\n");
        resume.begin();
        assert_eq!(resume.feed(b"one\nt"), b"");
        assert_eq!(resume.feed(b"wo\nthree\n"), b"three\n");
        assert_eq!(resume.feed(b"four\n"), b"four\n");
    }

    #[test]
    fn a_log_that_was_rotated_meanwhile_is_printed_whole() {
        let mut resume = Resume::default();
        resume.feed(b"one\n");
        resume.begin();
        assert_eq!(resume.feed(b"nine\n"), b"");
        assert_eq!(resume.give_up(), b"nine\n");
        assert_eq!(resume.feed(b"ten\n"), b"ten\n");
    }

    #[tokio::test]
    async fn a_busy_log_is_printed_even_if_the_resume_point_is_missing() {
        let mut resume = Resume::default();
        resume.feed(b"one\n");
        resume.begin();
        let body = stream::iter([Ok(bytes::Bytes::new()), Err(std::io::Error::other("gone"))]);
        let mut printer = Printer::new(String::new());
        let client = stub::client(vec![stub::dead_address()], QUIET);
        let flags = LogFlags { follow: true, ..LogFlags::default() };
        copy(body, &Shared::new(&client, &flags), &mut printer, &mut resume, edge::now())
            .await
            .unwrap();
        assert!(!resume.is_waiting());
    }
}
