//! Copies a container's output from the engine to the instance's log, and resumes after an interruption.

use std::{
    fs::OpenOptions,
    io::{self, Write},
    path::PathBuf,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bollard::{container::LogOutput, query_parameters::LogsOptions};
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout, timeout_at};

use super::{
    api::Inspected,
    connection::Connection,
    log_files::{Batch, LogFiles, Output, nanos},
    now_ms,
    record::Entry,
};
use crate::{
    driver::{
        log,
        process::{LOG_BYTES_MAX, LOG_FILES_MAX},
        read_json,
    },
    system::blocking,
};

/// Messages that arrive within this time are written together.
const GATHER: Duration = Duration::from_millis(25);
const BATCH_BYTES_MAX: usize = 128 * 1024;
/// How long the log of a container that has exited may be silent.
const STALL_LIMIT: Duration = Duration::from_secs(30);
/// Podman's follower can fall silent after a rotation, so its files are read this often in any case.
const PODMAN_POLL: Duration = Duration::from_secs(2);

/// Its time in milliseconds, whether it is standard error, and its text.
type Message = (u64, bool, Vec<u8>);

/// The time of a message in nanoseconds, and how many messages of its stream up to it have that time.
type Position = (i64, u32);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Cursor {
    container: String,
    /// The last message that was copied, of standard output and of standard error.
    copied: [Position; 2],
}

/// Copies the log of one container.
#[derive(Clone)]
pub(super) struct Copier {
    container: String,
    /// Held while a batch is written, which outlasts a copy that is cancelled.
    state: Arc<tokio::sync::Mutex<CopyState>>,
}

struct CopyState {
    cursor_file: PathBuf,
    cursor: Cursor,
    writer: log::Writer,
    replay: Replay,
    /// With these, the engine's stream only says when to read them.
    files: Option<LogFiles>,
}

impl Copier {
    pub(super) fn new(entry: &Entry, container: &str) -> Self {
        let (cursor_file, container) = (entry.log().with_extension("cursor"), container.to_owned());
        // Without its cursor the log is copied from the start, which repeats lines and loses none.
        let stored = read_json::<Cursor>(&cursor_file).unwrap_or_default();
        let cursor = stored.filter(|cursor| cursor.container == container);
        let cursor = cursor.unwrap_or(Cursor { container: container.clone(), ..Cursor::default() });
        let writer =
            log::Writer::new(entry.log(), LOG_BYTES_MAX, LOG_FILES_MAX).of_task(entry.is_task());
        let state = CopyState { cursor_file, cursor, writer, replay: Replay::new(), files: None };
        Self { container, state: Arc::new(state.into()) }
    }

    /// Reads the engine's files from now on, if the agent can.
    pub(super) async fn locate(&self, engine: &Connection, found: &Inspected) {
        let mut state = self.state.lock().await;
        if state.files.is_none() && found.log_path.contains(&self.container) {
            (state.files, state.replay) = (LogFiles::open(found.log_path.as_ref()), Replay::new());
            let started = found.state.started_at.parse::<jiff::Timestamp>().ok();
            let started = started.filter(|_| engine.is_podman && !found.state.was_never_started());
            if state.cursor.copied == [(0, 0); 2]
                && state.files.as_ref().is_some_and(|log| log.begins_late(started.map(Into::into)))
            {
                state.mark_gap();
            }
        }
    }

    /// Stores what is new in the engine's files, or else these messages.
    async fn store(&self, mut messages: Vec<LogOutput>) {
        loop {
            let (mut state, messages) =
                (self.state.clone().lock_owned().await, std::mem::take(&mut messages));
            match blocking(move || state.advance(messages)).await.flatten() {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => {
                    return tracing::warn!(container = self.container, %error, "cannot read the log");
                }
            }
        }
    }

    /// Adds output that is not in the engine's log.
    pub(super) async fn append(&self, is_stderr: bool, text: Vec<u8>) {
        let mut state = self.state.clone().lock_owned().await;
        if let Err(error) = blocking(move || state.writer.write(now_ms(), is_stderr, &text)).await {
            tracing::warn!(container = self.container, %error, "cannot write to the log");
        }
    }

    /// Copies what is new, until the engine ends the stream.
    pub(super) async fn copy(&mut self, engine: &Connection, follow: bool) {
        self.store(Vec::new()).await;
        let mut state = self.state.lock().await;
        let newest_s = state.cursor.copied.iter().map(|at| at.0).max().unwrap_or(0) / 1_000_000_000;
        let has_files = state.files.is_some();
        match has_files {
            true if !follow => return,
            true => {}
            false => state.replay = Replay::new(),
        }
        drop(state);
        let options = LogsOptions {
            follow,
            stdout: true,
            stderr: true,
            timestamps: true,
            // The two streams can be slightly out of order.
            since: i32::try_from(newest_s - 1).unwrap_or(0).max(0),
            ..LogsOptions::default()
        };
        // The stream ends at an error. The supervisor finds out why, and reads again.
        let mut messages = pin!(engine.docker.logs(&self.container, Some(options)).fuse());
        loop {
            let first = match follow {
                true if has_files && engine.is_podman => {
                    timeout(PODMAN_POLL, messages.next()).await
                }
                true => Ok(messages.next().await),
                false => timeout(STALL_LIMIT, messages.next()).await,
            };
            let mut batch = match first {
                Ok(Some(Ok(first))) => vec![first],
                Ok(_) => return,
                Err(_) if follow => Vec::new(),
                Err(_) => {
                    return tracing::warn!(
                        container = self.container,
                        "the end of the log did not arrive"
                    );
                }
            };
            let (mut bytes, deadline) = (0, Instant::now() + GATHER);
            while bytes < BATCH_BYTES_MAX
                && let Ok(Some(Ok(message))) = timeout_at(deadline, messages.next()).await
            {
                bytes += message.as_ref().len();
                batch.push(message);
            }
            self.store(batch).await;
        }
    }
}

fn decode(output: LogOutput) -> Output {
    let (stderr, message) = (matches!(output, LogOutput::StdErr { .. }), output.into_bytes());
    let space = message.iter().position(|byte| *byte == b' ').unwrap_or(0);
    let nanos = nanos(&message[..space]);
    Output { nanos, stderr, text: message[nanos.map_or(0, |_| space + 1)..].into() }
}

impl CopyState {
    /// Copies one batch. Returns whether there is more.
    fn advance(&mut self, messages: Vec<LogOutput>) -> io::Result<bool> {
        let batch = match &mut self.files {
            Some(files) => files.read(BATCH_BYTES_MAX)?,
            None => {
                Batch { output: messages.into_iter().map(decode).collect(), ..Batch::default() }
            }
        };
        if batch.output.first().is_some_and(|first| self.replay.begins_late(&self.cursor, first)) {
            self.mark_gap();
        }
        let new =
            batch.output.into_iter().filter_map(|one| self.replay.take(&mut self.cursor, one));
        let new = Vec::from_iter(new);
        for same in new.chunk_by(|a, b| (a.0, a.1) == (b.0, b.1)) {
            let data: Vec<&[u8]> = same.iter().map(|(.., data)| data.as_slice()).collect();
            self.writer.write(same[0].0, same[0].1, &data.concat());
        }
        if batch.ends_at_gap {
            self.mark_gap();
        }
        if !new.is_empty()
            && let Err(error) = self.save_cursor()
        {
            tracing::debug!(%error, "cannot store the position in a container's log");
        }
        Ok(batch.has_more)
    }

    fn mark_gap(&mut self) {
        if let Err(error) = self.writer.mark_gap() {
            tracing::warn!(container = self.cursor.container, %error, "output is missing, and the log cannot say so");
        }
    }

    /// Overwritten in place at a fixed length, because replacing a file makes some file systems wait for the disk.
    fn save_cursor(&self) -> io::Result<()> {
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(false).open(&self.cursor_file)?;
        file.write_all(format!("{:256}", serde_json::to_string(&self.cursor)?).as_bytes())
    }
}

/// One reading of the engine's log, which begins with messages that were copied before.
struct Replay {
    at: [Position; 2],
    /// Whether each stream is still among those. Once it is past them, a clock that jumps back drops nothing.
    skips: [bool; 2],
}

impl Replay {
    fn new() -> Self {
        Self { at: Default::default(), skips: [true; 2] }
    }

    /// Whether this is its first message, and the engine no longer has the last one that was copied.
    fn begins_late(&self, cursor: &Cursor, first: &Output) -> bool {
        let newest = cursor.copied[0].0.max(cursor.copied[1].0);
        self.at == [(0, 0); 2] && newest > 0 && first.nanos > Some(newest)
    }

    /// The time, stream and text of a message that is new.
    fn take(
        &mut self,
        cursor: &mut Cursor,
        Output { nanos, stderr, text }: Output,
    ) -> Option<Message> {
        let Some(nanos) = nanos else { return Some((now_ms(), stderr, text)) };
        let stream = usize::from(stderr);
        let (last, count) = self.at[stream];
        self.at[stream] = (nanos, if last == nanos { count + 1 } else { 1 });
        self.skips[stream] &= self.at[stream] <= cursor.copied[stream];
        if self.skips[stream] {
            self.skips[stream] = self.at[stream] != cursor.copied[stream];
            return None;
        }
        cursor.copied[stream] = self.at[stream];
        Some((u64::try_from(nanos / 1_000_000).unwrap_or(0), stderr, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_reading_yields_only_what_is_new() {
        let mut cursor = Cursor::default();
        let mut read = |lines: &[(u8, &str)]| {
            let mut replay = Replay::new();
            let new = lines.iter().filter_map(|(second, text)| {
                let message = format!("2030-01-01T00:00:0{second}.5Z {text}").into();
                replay.take(&mut cursor, decode(LogOutput::StdOut { message }))
            });
            new.map(|(.., text)| String::from_utf8(text).unwrap()).collect::<String>()
        };
        assert_eq!(read(&[(1, "a"), (2, "b")]), "ab");
        assert_eq!(read(&[(1, "a"), (2, "b"), (2, "c"), (3, "d"), (1, "e")]), "cde");
    }
}
