//! Reads a container's output from the engine's own files. The engines' followers skip and repeat lines when a file is
//! rotated under them, and do not say so. All functions block.

use std::{
    borrow::Cow,
    fs::{File, Metadata},
    io::{self, BufRead, BufReader},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::Deserialize;

use crate::driver::log::open_files;

/// How many files Docker keeps. They only have to last while the agent is down or behind.
pub(super) const FILES_MAX: usize = 4;
/// How long after deleting its oldest file an engine has created the new one. Filling a file takes longer.
const ROTATION: Duration = Duration::from_millis(10);

/// Output of one stream, with its time in nanoseconds if that is known.
pub(super) struct Output {
    pub nanos: Option<i64>,
    pub stderr: bool,
    pub text: Vec<u8>,
}

pub(super) fn nanos(time: &[u8]) -> Option<i64> {
    let time: jiff::Timestamp = str::from_utf8(time).ok()?.parse().ok()?;
    time.as_nanosecond().try_into().ok()
}

/// Docker writes JSON, and Podman `TIME STREAM F|P TEXT`.
fn decode(record: &[u8]) -> Option<Output> {
    #[derive(Deserialize)]
    struct Json<'a> {
        #[serde(default, borrow)]
        log: Cow<'a, str>,
        stream: &'a str,
        time: &'a str,
    }
    if record.starts_with(b"{") {
        let Json { log, stream, time } = serde_json::from_slice(record).ok()?;
        return Some(Output {
            nanos: nanos(time.as_bytes()),
            stderr: stream == "stderr",
            text: log.into_owned().into(),
        });
    }
    let mut fields = record.splitn(4, |byte| *byte == b' ');
    let (at, stderr) = (nanos(fields.next()?)?, fields.next()? == b"stderr");
    let (is_partial, text) = (fields.next()? == b"P", fields.next()?);
    Some(Output {
        nanos: Some(at),
        stderr,
        text: text[..text.len() - usize::from(is_partial)].into(),
    })
}

/// What one read found.
#[derive(Default)]
pub(super) struct Batch {
    pub output: Vec<Output>,
    /// Output is missing after it.
    pub ends_at_gap: bool,
    pub has_more: bool,
}

pub(super) struct LogFiles {
    path: PathBuf,
    file: BufReader<File>,
    /// The start of a record that the engine is still writing.
    record: Vec<u8>,
}

impl LogFiles {
    /// Begins with the oldest file. `None` if the agent cannot read it, as with an engine in a virtual machine.
    pub fn open(path: &Path) -> Option<Self> {
        let file = BufReader::new(open_files(path).ok()?.into_iter().next()?);
        Some(Self { path: path.to_owned(), file, record: Vec::new() })
    }

    /// Whether the engine may have deleted the start of the log. Podman keeps only one file, so that shows in its age:
    /// the first file exists before the container starts.
    pub(crate) fn begins_late(&self, podman_started: Option<SystemTime>) -> bool {
        let created = self.file.get_ref().metadata().and_then(|file| file.created()).ok();
        open_files(&self.path).is_ok_and(|files| files.len() >= FILES_MAX)
            || podman_started.is_some_and(|started| created > Some(started))
    }

    pub fn read(&mut self, bytes_max: usize) -> io::Result<Batch> {
        let (mut batch, mut bytes) = (Batch::default(), 0);
        // Checked before reading: a file that has a successor is complete.
        let successor = self.successor()?;
        while bytes < bytes_max {
            self.file.read_until(b'\n', &mut self.record)?;
            if !self.record.ends_with(b"\n") {
                let Some((next, is_after_gap)) = successor else { return Ok(batch) };
                self.file = BufReader::new(next);
                batch.ends_at_gap = is_after_gap | !std::mem::take(&mut self.record).is_empty();
                break;
            }
            bytes += self.record.len();
            // A full disk can leave half a record.
            let Some(output) = decode(&std::mem::take(&mut self.record)) else {
                batch.ends_at_gap = true;
                break;
            };
            batch.output.push(output);
        }
        Ok(Batch { has_more: true, ..batch })
    }

    /// The file after the open one, and whether the engine has deleted any between them.
    fn successor(&self) -> io::Result<Option<(File, bool)>> {
        let (mut files, own) = (open_files(&self.path)?, self.file.get_ref().metadata()?);
        let is_own = |file: &File| file.metadata().is_ok_and(|meta| meta.ino() == own.ino());
        let place = files.iter().rposition(is_own);
        let newest = files.last().map(File::metadata).transpose()?;
        let is_after_gap =
            place.is_none() && !newest.is_some_and(|newest| has_displaced(&newest, &own));
        files.drain(..place.map_or(0, |at| at + 1));
        Ok(files.into_iter().next().map(|next| (next, is_after_gap)))
    }
}

/// Whether the rotation that deleted a file is the last one so far.
fn has_displaced(newest: &Metadata, deleted: &Metadata) -> bool {
    let at = Duration::new(
        deleted.ctime().cast_unsigned(),
        deleted.ctime_nsec().try_into().unwrap_or(0),
    );
    newest.created().is_ok_and(|created| created <= UNIX_EPOCH + at + ROTATION)
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Write};

    use super::*;

    #[test]
    fn a_single_file_that_is_younger_than_its_container_is_not_the_first() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (files, minute) = (LogFiles::open(file.path()).unwrap(), Duration::from_secs(60));
        assert!(files.begins_late(Some(SystemTime::now() - minute)));
        assert!(!files.begins_late(Some(SystemTime::now() + minute)) && !files.begins_late(None));
    }

    #[test]
    fn each_record_is_read_once_across_rotations_and_damage_is_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("c.log");
        let add = |text: &str| {
            let file = File::options().append(true).create(true).open(&path);
            file.unwrap().write_all(text.as_bytes()).unwrap();
        };
        add(
            "{\"log\":\"a\\n\",\"stream\":\"stdout\",\"time\":\"2030-01-01T00:00:00Z\"}\n2030-01-01T00:",
        );
        let mut files = LogFiles::open(&path).unwrap();
        let mut read = || {
            let (mut all, mut has_more) = (Vec::new(), true);
            while has_more {
                let batch = files.read(1).unwrap();
                all.extend(batch.output.into_iter().flat_map(|one| one.text));
                all.extend(batch.ends_at_gap.then_some(b'!'));
                has_more = batch.has_more;
            }
            String::from_utf8(all).unwrap()
        };
        assert_eq!(read(), "a\n");
        add("00:01+00:00 stdout P b\n");
        fs::rename(&path, dir.path().join("c.log.1")).unwrap();
        add("2030-01-01T00:00:02Z stdout F c\n{\"log\n2030-01-01T00:00:03Z stderr F d\n");
        assert_eq!((read().as_str(), read().as_str()), ("bc\n!d\n", ""));
    }
}
