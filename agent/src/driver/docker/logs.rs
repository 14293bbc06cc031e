//! Copies a container's output from the engine to the instance's log, and resumes after an interruption.

use std::{
    fs::OpenOptions,
    io::{self, Write},
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bollard::{container::LogOutput, query_parameters::LogsOptions};
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::OwnedMutexGuard,
    time::{Instant, timeout, timeout_at},
};

use super::{connection::Connection, now_ms, record::Entry};
use crate::{
    driver::{
        log,
        process::{LOG_BYTES_MAX, LOG_FILES_MAX},
        read_json,
    },
    edge::blocking,
};

/// Messages that arrive within this time are written together.
const GATHER: Duration = Duration::from_millis(25);
const BATCH_BYTES_MAX: usize = 128 * 1024;
/// How long the log of a container that has exited may be silent.
const STALL_LIMIT: Duration = Duration::from_secs(30);

/// Its time in milliseconds, whether it is standard error, and its text.
type Message = (u64, bool, bytes::Bytes);

/// The time of a message in nanoseconds, and how many messages of its stream up to it have that time.
type Position = (i64, u32);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Cursor {
    container: String,
    /// The last message that was copied, of standard output and of standard error.
    copied: [Position; 2],
}

/// Copies the log of one container.
pub(super) struct Copier {
    log: PathBuf,
    cursor: Cursor,
    /// Held while a batch is written, which outlasts a copy that is cancelled.
    writer: Arc<tokio::sync::Mutex<log::Writer>>,
}

impl Copier {
    pub(super) fn new(entry: &Entry, container: &str) -> Self {
        let log = entry.log();
        // Without its cursor the log is copied from the start, which repeats lines and loses none.
        let stored = read_json::<Cursor>(&log.with_extension("cursor")).unwrap_or_default();
        let cursor = stored.filter(|cursor| cursor.container == container);
        let cursor =
            cursor.unwrap_or(Cursor { container: container.to_owned(), ..Cursor::default() });
        let writer = log::Writer::new(log.clone(), LOG_BYTES_MAX, LOG_FILES_MAX);
        Self { log, cursor, writer: Arc::new(writer.into()) }
    }

    /// Copies what is new, until the engine ends the stream.
    pub(super) async fn copy(&mut self, engine: &Connection, follow: bool) {
        let newest_s = self.cursor.copied.iter().map(|at| at.0).max().unwrap_or(0) / 1_000_000_000;
        let options = LogsOptions {
            follow,
            stdout: true,
            stderr: true,
            timestamps: true,
            // The two streams can be slightly out of order.
            since: i32::try_from(newest_s - 1).unwrap_or(0).max(0),
            ..LogsOptions::default()
        };
        let messages = engine.docker.logs(&self.cursor.container, Some(options));
        // The stream ends at an error. The supervisor finds out why, and reads again.
        let mut messages = pin!(messages.fuse());
        let mut replay = Replay { at: Default::default(), skips: [true; 2] };
        loop {
            let first = match follow {
                true => messages.next().await,
                false => timeout(STALL_LIMIT, messages.next()).await.unwrap_or_else(|_| {
                    tracing::warn!(log = %self.log.display(), "the end of the log did not arrive");
                    None
                }),
            };
            let Some(Ok(first)) = first else { return };
            let (mut bytes, mut batch) = (0, vec![first]);
            let deadline = Instant::now() + GATHER;
            while bytes < BATCH_BYTES_MAX
                && let Ok(Some(Ok(message))) = timeout_at(deadline, messages.next()).await
            {
                bytes += message.as_ref().len();
                batch.push(message);
            }
            let writer = self.writer.clone().lock_owned().await;
            let new: Vec<_> =
                batch.into_iter().filter_map(|one| replay.take(&mut self.cursor, one)).collect();
            let (path, cursor) = (self.log.with_extension("cursor"), self.cursor.clone());
            if let Err(error) =
                blocking(move || store(writer, &new, &path, &cursor)).await.flatten()
            {
                tracing::debug!(%error, "cannot store the position in a container's log");
            }
        }
    }
}

fn store(
    mut writer: OwnedMutexGuard<log::Writer>,
    messages: &[Message],
    path: &Path,
    cursor: &Cursor,
) -> io::Result<()> {
    for same in messages.chunk_by(|a, b| (a.0, a.1) == (b.0, b.1)) {
        let data: Vec<&[u8]> = same.iter().map(|(.., data)| data.as_ref()).collect();
        writer.write(same[0].0, same[0].1, &data.concat());
    }
    // Overwritten in place at a fixed length, because replacing a file makes some file systems wait for the disk.
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
    file.write_all(format!("{:256}", serde_json::to_string(cursor)?).as_bytes())
}

/// One reading of the engine's log, which begins with messages that were copied before.
struct Replay {
    at: [Position; 2],
    /// Whether each stream is still among those. Once it is past them, a clock that jumps back drops nothing.
    skips: [bool; 2],
}

impl Replay {
    /// The time, stream and text of a message that is new.
    fn take(&mut self, cursor: &mut Cursor, output: LogOutput) -> Option<Message> {
        let stderr = matches!(output, LogOutput::StdErr { .. });
        let (stream, message) = (usize::from(stderr), output.into_bytes());
        let stamp = message.iter().position(|byte| *byte == b' ').and_then(|space| {
            let time: jiff::Timestamp = str::from_utf8(&message[..space]).ok()?.parse().ok()?;
            Some((i64::try_from(time.as_nanosecond()).ok()?, space + 1))
        });
        let Some((nanos, text)) = stamp else { return Some((now_ms(), stderr, message)) };
        let (last, count) = self.at[stream];
        self.at[stream] = (nanos, if last == nanos { count + 1 } else { 1 });
        self.skips[stream] &= self.at[stream] <= cursor.copied[stream];
        if self.skips[stream] {
            return None;
        }
        cursor.copied[stream] = self.at[stream];
        Some((u64::try_from(nanos / 1_000_000).unwrap_or(0), stderr, message.slice(text..)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_reading_yields_only_what_is_new() {
        let mut cursor = Cursor::default();
        let mut read = |lines: &[(u8, &str)]| {
            let mut replay = Replay { at: Default::default(), skips: [true; 2] };
            let new = lines.iter().filter_map(|(second, text)| {
                let message = format!("2030-01-01T00:00:0{second}.5Z {text}").into();
                replay.take(&mut cursor, LogOutput::StdOut { message })
            });
            new.map(|(.., text)| String::from_utf8(text.to_vec()).unwrap()).collect::<String>()
        };
        assert_eq!(read(&[(1, "a"), (2, "b")]), "ab");
        assert_eq!(read(&[(1, "a"), (2, "b"), (2, "c"), (3, "d"), (1, "e")]), "cde");
    }
}
