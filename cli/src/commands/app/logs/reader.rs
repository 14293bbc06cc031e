//! Reads one container's log. A read can be dropped at any time, and the next one continues where it stopped.

use futures::StreamExt;
use jiff::Timestamp;
use palisade_client::{BASE, Call, Client, segment};

use super::lines::Lines;
use crate::{
    commands::{
        app::overview::{Container, Role},
        logs::{
            interrupted,
            marks::{self, Marks},
            search::{self, Entry, Sink},
        },
    },
    output::{self, Exit, Failure, Outcome},
    session::Whose,
};

/// The longest tail that the API returns.
const TAIL_MAX: u32 = 100_000;

/// Which lines of each log are printed.
#[derive(Clone, Copy, Default)]
pub(in crate::commands::app) struct Window {
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// How many of the lines that exist at the start. `None` means all.
    pub tail: Option<u32>,
}

/// How far an instance's log has been printed. The API can only continue at a time, which several lines can have.
#[derive(Default)]
struct Position {
    time: Option<Timestamp>,
    /// The printed bytes that have this time.
    printed: usize,
    /// How many of them the current response has yet to repeat.
    repeated: usize,
}

impl Position {
    /// Notes output, and returns the part that is new.
    fn advance<'a>(&mut self, at: Timestamp, bytes: &'a [u8]) -> &'a [u8] {
        if Some(at) < self.time {
            return bytes;
        }
        if Some(at) > self.time {
            *self = Self { time: Some(at), ..Self::default() };
        }

        let (old, new) = bytes.split_at(self.repeated.min(bytes.len()));
        self.repeated -= old.len();
        self.printed = self.printed.saturating_add(new.len());
        new
    }
}

/// See the module documentation.
pub(super) struct Reader<'a> {
    client: &'a Client,
    whose: Whose,
    pub container: Container,
    pub lines: Lines<'a>,
    window: Window,
    position: Position,
    /// For a step: the attempt that is being read, and how many of its bytes have been.
    attempt: u32,
    offset: usize,
}

impl<'a> Reader<'a> {
    pub fn new(
        client: &'a Client,
        whose: Whose,
        container: Container,
        lines: Lines<'a>,
        window: Window,
    ) -> Self {
        let position = Position::default();
        Self { client, whose, container, lines, window, position, attempt: 1, offset: 0 }
    }

    /// Prints what the log has now.
    pub(crate) async fn catch_up(&mut self) -> Outcome {
        self.read(false).await?;
        if self.window.tail.take().is_some() {
            // The tail may have begun among the lines of its last millisecond.
            self.position.printed = usize::MAX;
        }
        Ok(())
    }

    /// Prints the log as it grows, until its instance is removed or its step's attempt has ended.
    pub async fn follow(&mut self) -> Outcome {
        if self.window.tail.is_some() {
            self.catch_up().await?;
        }
        self.read(true).await
    }

    async fn read(&mut self, follow: bool) -> Outcome {
        if let Role::Step { job, logs } = self.container.role.clone() {
            return self.read_step(&job, logs, follow).await;
        }
        let call = Call::get(format!("{BASE}/logs"))
            .query("instance", &self.container.instance_id)
            .query_some("task", self.container.task())
            .query_some("since", self.position.time.or(self.window.since))
            .query_some("until", self.window.until)
            // Even without lines to print, the last one says where to continue.
            .query_some("tail", self.window.tail.map(|tail| tail.clamp(1, TAIL_MAX)))
            .query("follow", follow);

        self.position.repeated = self.position.printed;
        let (client, call) = (self.client, self.whose.say(call));
        search::read(client, call, !follow, self).await
    }

    /// A step's log has no times, so all its lines count as written while the step ran.
    async fn read_step(&mut self, job: &str, logs: u32, follow: bool) -> Outcome {
        let at = self.container.started_at.unwrap_or_default();
        let ended_at = self.container.last_exit.and_then(|exit| exit.at);
        if self.window.until.is_some_and(|until| until < at)
            || self.window.since.zip(ended_at).is_some_and(|(since, ended)| ended < since)
        {
            return Ok(());
        }

        let step = self.container.service.clone();
        let path = format!("{BASE}/jobs/{}/steps/{}/logs", segment(job), segment(&step));
        let (mut held, mut notes) = (Vec::new(), Marks::default());
        for attempt in self.attempt..=logs {
            if attempt > self.attempt {
                (self.attempt, self.offset) = (attempt, 0);
            }
            let call =
                Call::get(path.as_str()).query("attempt", attempt).query("offset", self.offset);
            let response = self.client.stream(self.whose.say(call.query("follow", follow))).await?;
            let mut body = self.client.chunks(response);
            while let Some(chunk) = body.next().await {
                let chunk = chunk.map_err(|error| interrupted("the log stream", &error))?;
                self.offset += chunk.len();
                notes.feed(&step, &chunk, |bytes| {
                    held.extend_from_slice(bytes);
                    Ok(())
                })?;
                held.extend(notes.finish());
                if self.window.tail.is_none() {
                    self.lines.add(at, false, &std::mem::take(&mut held));
                    self.lines.flush()?;
                }
            }
        }

        self.lines.add(at, false, last_lines(&held, self.window.tail.unwrap_or(0)));
        self.lines.flush()
    }

    fn add(&mut self, at: Timestamp, is_stderr: bool, bytes: &[u8]) {
        let new = self.position.advance(at, bytes);
        if self.window.tail == Some(0) {
            return;
        }
        for line in new.split_inclusive(|byte| *byte == b'\n') {
            if is_stderr && line.starts_with(marks::START.as_bytes()) {
                marks::say(&self.lines.name, String::from_utf8_lossy(line).trim_end());
            } else {
                self.lines.add(at, is_stderr, line);
            }
        }
    }
}

impl Sink for Reader<'_> {
    fn take(&mut self, entry: Entry, _json: &[u8]) -> Outcome {
        match entry.kind.as_str() {
            "stdout" | "stderr" => self.add(entry.at()?, entry.kind == "stderr", &entry.output()),
            "lines" => {
                for (_, at_ms, is_stderr, text) in &entry.lines {
                    let at = Timestamp::from_millisecond(i64::try_from(*at_ms).unwrap_or(i64::MAX));
                    self.add(at.map_err(search::invalid_time)?, *is_stderr, text.as_bytes());
                }
            }
            "gap" => output::say(format!("--- {}: {}", self.lines.name, entry.text)),
            "missing" => {
                return Err(Failure::new(Exit::Unavailable, entry.text.as_str()).hint(
                    "logs are stored on the nodes; check `palisade node ls`, and try again",
                ));
            }
            _ => {}
        }
        Ok(())
    }

    fn flush(&mut self) -> Outcome {
        self.lines.flush()
    }
}

fn last_lines(text: &[u8], count: u32) -> &[u8] {
    let lines = text.split_inclusive(|byte| *byte == b'\n').rev().take(count as usize);
    &text[text.len() - lines.map(<[u8]>::len).sum::<usize>()..]
}

#[cfg(test)]
mod tests {
    use super::{
        super::lines::{Layout, Style},
        *,
    };

    fn second(number: i64) -> Timestamp {
        Timestamp::from_second(number).unwrap()
    }

    #[test]
    fn a_second_read_repeats_nothing_and_skips_nothing() {
        let mut position = Position::default();
        assert_eq!(position.advance(second(1), b"a\n"), b"a\n");
        assert_eq!(position.advance(second(2), b"a\nunfin"), b"a\nunfin");

        position.repeated = position.printed;
        assert_eq!(position.advance(second(2), b"a\n"), b"");
        assert_eq!(position.advance(second(2), b"unfinished\na\n"), b"ished\na\n");
        assert_eq!(position.advance(second(3), b"a\n"), b"a\n");
    }

    #[test]
    fn a_tail_counts_an_unfinished_line() {
        assert_eq!(last_lines(b"a\nb\nc", 2), b"b\nc");
        assert_eq!(last_lines(b"a\nb\n", 5), b"a\nb\n");
        assert_eq!(last_lines(b"a\nb\n", 0), b"");
    }

    #[test]
    fn lines_are_whole_and_aligned() {
        let layout = Layout::new(Style { no_color: true, timestamps: true, ..Style::default() });
        layout.add("web-1");
        let mut lines = Lines::new(&layout, "db-1".to_owned());
        lines.add(second(1), false, b"sta");
        lines.add(second(2), true, b"oh\n");
        lines.add(second(3), false, b"rted\nmore");

        let [stdout, _] = lines.take();
        let expected = "db-1   | 1970-01-01T00:00:02.000000000Z oh\n\
                        db-1   | 1970-01-01T00:00:01.000000000Z started\n";
        assert_eq!(String::from_utf8(stdout).unwrap(), expected);
    }
}
