//! An instance's log: both streams in one file, in order and with timestamps. It can be rotated, tailed and followed.
//!
//! A record is one line of text, `<unix ms> <o|e> <F|P> <bytes>\n`: stream out or err; `F` ends
//! a line of output, `P` is a part of one (the rest follows, or the program has not written it
//! yet). The newest file is `log`; `log.1` is older, and so on. Every file after the first begins with a line
//! `#<number>` that counts the rotations, so that a reader can tell when rotation has removed output. If the agent
//! keeps the log, every file also has a lasting name: see `segments`.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read, Seek, SeekFrom, Write},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use super::segments::{self, sequence};
use crate::system::if_found;

pub(crate) const RECORD_BYTES_MAX: usize = 16 * 1024;
/// How far the time of a record may be before that of an earlier one in its file. A container's two streams can be
/// slightly out of order.
pub(crate) const CLOCK_SLACK_MS: u64 = 2000;
/// Output written at once; a file exceeds its size by no more than what this becomes as records.
const BATCH_BYTES: std::ops::RangeInclusive<usize> = 4096..=64 * 1024;
const CHUNK_BYTES_MAX: usize = 32 * 1024;
/// More rotated files than any configuration keeps.
const FILES_MAX: u32 = 64;
const GAP_NOTE: &str =
    "[output is missing here: the log was rotated; `palisade logs --all` may have more]\n";
const FULL_NOTE_EVERY_MS: u64 = 3_600_000;

/// Bytes of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// True for standard error.
    pub stderr: bool,
    /// What was written, newlines included.
    pub data: Vec<u8>,
}

/// Writes records and rotates.
#[derive(Debug)]
pub struct Writer {
    path: PathBuf,
    file: Option<File>,
    size: u64,
    /// How many rotations came before the open file.
    sequence: u64,
    bytes_max: u64,
    files_max: u32,
    /// Its first file is kept for as long as any.
    is_of_task: bool,
    lost_bytes: u64,
    /// When it last marked the start of a gap.
    noted_ms: Option<u64>,
    /// The latest time in the open file.
    latest_ms: u64,
}

impl Writer {
    /// Appends to the log at `path`; a file grows to about `bytes_max`, `files_max` are kept.
    #[must_use]
    pub fn new(path: PathBuf, bytes_max: u64, files_max: u32) -> Self {
        let files_max = files_max.clamp(1, FILES_MAX);
        Self {
            path,
            file: None,
            size: 0,
            sequence: 0,
            bytes_max,
            files_max,
            is_of_task: false,
            lost_bytes: 0,
            noted_ms: None,
            latest_ms: 0,
        }
    }

    /// The log of a task loses its middle, not its start. A runner's has the output of the earlier copies there.
    #[must_use]
    pub(crate) fn of_task(self, is_of_task: bool) -> Self {
        Self { is_of_task, ..self }
    }

    /// Appends a stream's output. If the write fails, the output is lost and the log notes that later, because logging
    /// must not stop the workload.
    pub fn write(&mut self, now_ms: u64, stderr: bool, data: &[u8]) {
        let share = usize::try_from(self.bytes_max / 128).unwrap_or(usize::MAX);
        for part in data.chunks(share.clamp(*BATCH_BYTES.start(), *BATCH_BYTES.end())) {
            self.write_part(now_ms, stderr, part);
        }
    }

    fn write_part(&mut self, now_ms: u64, stderr: bool, data: &[u8]) {
        let mut records = Vec::with_capacity(data.len() + data.len() / 4 + 64);
        if self.lost_bytes > 0 {
            let lost = self.lost_bytes;
            let note =
                format!("[output is missing here: {lost} bytes could not be written to disk]\n");
            encode(&mut records, now_ms, true, note.as_bytes());
        }
        encode(&mut records, now_ms, stderr, data);
        match self.append(now_ms, &records) {
            Ok(()) => self.lost_bytes = 0,
            Err(_) => {
                self.lost_bytes += data.len() as u64;
                self.file = None;
                self.note_full_disk(now_ms);
            }
        }
    }

    /// Marks the start of a gap, because a program that fails on a full disk may never write again.
    fn note_full_disk(&mut self, now_ms: u64) {
        if self.noted_ms.is_some_and(|at_ms| at_ms.abs_diff(now_ms) < FULL_NOTE_EVERY_MS) {
            return;
        }
        self.noted_ms = Some(now_ms);
        let mut note = Vec::new();
        encode(&mut note, now_ms, true, b"[output is missing here: the disk is full]\n");
        // If this fails too, the next write that succeeds still counts what was lost.
        if crate::system::space::reserve::with_share(&self.path.clone(), || {
            self.append(now_ms, &note)
        })
        .is_err()
        {
            self.file = None;
        }
    }

    fn append(&mut self, now_ms: u64, records: &[u8]) -> io::Result<()> {
        // Times rise within a file, so that a search by time can skip most of it.
        let went_back = now_ms.saturating_add(CLOCK_SLACK_MS) < self.latest_ms;
        let is_full = self.size + records.len() as u64 > self.bytes_max;
        if self.file.is_some() && self.size > 0 && (is_full || went_back) {
            self.rotate(1)?;
        }
        let file = match self.file.take() {
            Some(file) => file,
            None => self.open()?,
        };
        let file = self.file.insert(file);
        if let Err(error) = file.write_all(records) {
            // Half a record would swallow the next one.
            return file.set_len(self.size).and(Err(error));
        }
        self.size += records.len() as u64;
        self.latest_ms = self.latest_ms.max(now_ms);
        Ok(())
    }

    fn open(&mut self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        let mut file = options.create(true).read(true).append(true).mode(0o640).open(&self.path)?;
        end_last_line(&mut file)?;
        (self.size, self.sequence) = (file.metadata()?.len(), sequence(&file)?);
        self.keep(&file);
        Ok(file)
    }

    /// Where the next record will begin. If the log cannot be opened, nothing is written there either.
    pub(crate) fn position(&mut self) -> u64 {
        if self.file.is_none() {
            self.file = self.open().ok();
        }
        palisade_runner::log_position(self.sequence, self.size)
    }

    /// Without the agent's directory the log only rotates. The agent repeats what fails here, and reports it.
    fn keep(&self, file: &File) {
        let dir = segments::link_of(&self.path);
        let _ = segments::keep(&dir, file)
            .and_then(|()| segments::trim(&dir, self.bytes_max, self.files_max, self.is_of_task));
    }

    /// Records that output is missing here. Readers see that as they see a deleted file.
    pub(crate) fn mark_gap(&mut self) -> io::Result<()> {
        self.open()?;
        self.rotate(2)
    }

    fn rotate(&mut self, step: u64) -> io::Result<()> {
        (self.file, self.latest_ms) = (None, 0);
        let full = File::open(&self.path)?;
        // The agent may have begun to keep the log since this file was opened.
        self.keep(&full);
        // The header is in the file before it gets its name, because the agent numbers files by their headers.
        let (header, next) =
            (format!("#{}\n", sequence(&full)? + step), self.path.with_extension("next"));
        let mut options = OpenOptions::new();
        let mut file = options.create(true).write(true).truncate(true).mode(0o640).open(&next)?;
        file.write_all(header.as_bytes())?;
        self.shift()?;
        fs::rename(next, &self.path)
    }

    fn shift(&self) -> io::Result<()> {
        if self.files_max == 1 {
            return fs::remove_file(&self.path);
        }
        let _ = fs::remove_file(numbered(&self.path, self.files_max - 1));
        for number in (0..self.files_max - 1).rev() {
            if_found(fs::rename(numbered(&self.path, number), numbered(&self.path, number + 1)))?;
        }
        Ok(())
    }
}

/// A power cut can leave a part of a record, or zeros, which would swallow the next record.
fn end_last_line(file: &mut File) -> io::Result<()> {
    let mut last = *b"\n";
    if let Some(at) = file.metadata()?.len().checked_sub(1) {
        file.read_exact_at(&mut last, at)?;
    }
    if &last == b"\n" { Ok(()) } else { file.write_all(b"\n") }
}

/// The files of the log at `path`, oldest first.
pub(crate) fn open_files(path: &Path) -> io::Result<Vec<File>> {
    let mut files = Vec::new();
    for number in 0..FILES_MAX {
        match File::open(numbered(path, number)) {
            Ok(file) => files.push(file),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // A rotation leaves one name unused for a moment.
            Err(_) if !numbered(path, number + 1).exists() => break,
            Err(_) => {}
        }
    }
    files.reverse();
    Ok(files)
}

/// Puts the files of the log at `path` on the disk, with their names.
pub(crate) fn sync(path: &Path) -> io::Result<()> {
    let files = open_files(path)?;
    files.iter().try_for_each(File::sync_data)?;
    if files.is_empty() { Ok(()) } else { palisade_files::sync_parent(path) }
}

fn numbered(path: &Path, number: u32) -> PathBuf {
    if number == 0 {
        return path.to_owned();
    }
    let mut name = path.file_name().unwrap_or_default().to_os_string();
    name.push(format!(".{number}"));
    path.with_file_name(name)
}

fn encode(into: &mut Vec<u8>, now_ms: u64, stderr: bool, mut data: &[u8]) {
    let head = format!("{now_ms} {} ", if stderr { 'e' } else { 'o' });
    while !data.is_empty() {
        let end = memchr::memchr(b'\n', &data[..data.len().min(RECORD_BYTES_MAX + 1)]);
        let (text, rest) = data.split_at(end.unwrap_or(data.len().min(RECORD_BYTES_MAX)));
        into.extend_from_slice(head.as_bytes());
        into.extend_from_slice(if end.is_some() { b"F " } else { b"P " });
        into.extend_from_slice(text);
        into.push(b'\n');
        data = &rest[usize::from(end.is_some())..];
    }
}

/// One line of a log file.
pub(crate) struct Record<'a> {
    pub(crate) at_ms: u64,
    pub(crate) stderr: bool,
    pub(crate) ends_line: bool,
    pub(crate) text: &'a [u8],
}

impl<'a> Record<'a> {
    /// `None` for a file's header, and for what a crash has left.
    pub(crate) fn decode(record: &'a [u8]) -> Option<Self> {
        let mut fields = record.splitn(4, |byte| *byte == b' ');
        let at_ms = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        let (stderr, ends_line) = (fields.next()? == b"e", fields.next()? == b"F");
        Some(Self { at_ms, stderr, ends_line, text: fields.next()? })
    }
}

/// What a reader found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Some output.
    Chunk(Chunk),
    /// There is nothing new for now.
    UpToDate,
    /// The log is gone: its instance was removed.
    Gone,
}

/// Reads and follows a log across rotations.
#[derive(Debug)]
pub struct Reader {
    path: PathBuf,
    file: Option<File>,
    inode: u64,
    /// The directory of its kept files.
    kept: Option<PathBuf>,
    /// Bytes read from the file and not yet returned.
    pending: Vec<u8>,
    /// Whether output that the reader asked for is missing before the current position.
    is_after_gap: bool,
}

impl Reader {
    /// Begins with the newest `tail_lines` lines; 0: with the oldest that is kept.
    ///
    /// # Errors
    /// When a file that is there cannot be read.
    pub fn open(path: PathBuf, tail_lines: u32) -> io::Result<Self> {
        let kept = fs::read_link(segments::link_of(&path)).ok();
        let mut reader =
            Self { path, kept, file: None, inode: 0, pending: Vec::new(), is_after_gap: false };
        let oldest = (0..FILES_MAX)
            .take_while(|number| *number == 0 || numbered(&reader.path, *number).exists())
            .last()
            .unwrap_or(0);
        if tail_lines == 0 {
            reader.enter_expecting(oldest, 0)?;
            return Ok(reader);
        }
        let mut left = u64::from(tail_lines);
        for number in 0..=oldest {
            let Some(bytes) = crate::system::durable::read(&numbered(&reader.path, number))? else {
                continue;
            };
            let (offset, found) = tail_offset(&bytes, left);
            if found == left {
                reader.enter(number, offset)?;
                break;
            }
            if number == oldest {
                reader.enter_expecting(number, 0)?;
                break;
            }
            left -= found;
        }
        Ok(reader)
    }

    /// As [`Reader::open`], but without a tail a task's log begins with its first kept file.
    pub(crate) fn of(path: PathBuf, tail_lines: u32, is_of_task: bool) -> io::Result<Self> {
        let mut reader = Self::open(path, tail_lines)?;
        let Some(dir) =
            reader.kept.as_ref().filter(|_| is_of_task && tail_lines == 0 && reader.is_after_gap)
        else {
            return Ok(reader);
        };
        let first = if_found(segments::list(dir))?.and_then(|all| all.first().copied());
        if let Some((number, inode)) = first
            && let Some(file) = if_found(File::open(segments::path(dir, number)))?
        {
            reader.is_after_gap = sequence(&file)? > 0;
            (reader.inode, reader.file) = (inode, Some(file));
        }
        Ok(reader)
    }

    /// The newest file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Goes to the start of a file, and notes a gap if its sequence number is above the expected one.
    fn enter_expecting(&mut self, number: u32, expected: u64) -> io::Result<()> {
        self.enter(number, 0)?;
        self.is_after_gap |= self.file.as_ref().map_or(Ok(0), sequence)? > expected;
        Ok(())
    }

    fn enter(&mut self, number: u32, offset: u64) -> io::Result<bool> {
        let path = numbered(&self.path, number);
        let Some(mut file) = if_found(File::open(path))? else { return Ok(false) };
        file.seek(SeekFrom::Start(offset))?;
        self.inode = file.metadata()?.ino();
        self.file = Some(file);
        self.pending.clear();
        Ok(true)
    }

    /// The next output, if there is some.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn next_chunk(&mut self) -> io::Result<Next> {
        loop {
            if std::mem::take(&mut self.is_after_gap) {
                return Ok(Next::Chunk(Chunk { stderr: true, data: GAP_NOTE.into() }));
            }
            if let Some(chunk) = self.take_pending() {
                return Ok(Next::Chunk(chunk));
            }
            if self.file.is_none() && !self.enter(0, 0)? {
                let there = self.path.parent().is_some_and(Path::exists);
                return Ok(if there { Next::UpToDate } else { Next::Gone });
            }
            // Check before reading: a file that has been rotated is complete.
            let is_newest = fs::metadata(&self.path).is_ok_and(|meta| meta.ino() == self.inode);
            if self.fill()? {
                continue;
            }
            let own = self.file.as_ref().map_or(Ok(0), sequence)?;
            let Some(next) = (if is_newest { None } else { self.successor(own)? }) else {
                let there = is_newest || self.path.parent().is_some_and(Path::exists);
                return Ok(if there { Next::UpToDate } else { Next::Gone });
            };
            self.is_after_gap |= sequence(&next)? > own + 1;
            (self.inode, self.file) = (next.metadata()?.ino(), Some(next));
            self.pending.clear();
        }
    }

    /// The file after the open one, whose sequence number is `own`. A slow reader finds it among the kept files.
    fn successor(&self, own: u64) -> io::Result<Option<File>> {
        let kept = self.kept.as_ref().and_then(|dir| {
            let mut all = segments::list(dir).ok()?.into_iter();
            all.find(|(_, inode)| *inode == self.inode)?;
            File::open(segments::path(dir, all.next()?.0)).ok()
        });
        let mut files = open_files(&self.path)?;
        let is_own = |file: &File| file.metadata().is_ok_and(|meta| meta.ino() == self.inode);
        files.drain(..files.iter().rposition(is_own).map_or(0, |at| at + 1));
        let later = kept.into_iter().chain(files);
        Ok(later.min_by_key(|file| sequence(file).unwrap_or(0).wrapping_sub(own + 1)))
    }

    fn fill(&mut self) -> io::Result<bool> {
        let Some(file) = &mut self.file else { return Ok(false) };
        let mut buffer = vec![0; CHUNK_BYTES_MAX];
        let read = file.read(&mut buffer)?;
        self.pending.extend_from_slice(buffer.get(..read).unwrap_or_default());
        Ok(read > 0)
    }

    /// Whole records of one stream from what was read.
    fn take_pending(&mut self) -> Option<Chunk> {
        let mut chunk: Option<Chunk> = None;
        let mut used = 0;
        while let Some(rest) = self.pending.get(used..)
            && let Some(end) = rest.iter().position(|byte| *byte == b'\n')
        {
            let record = rest.get(..end).unwrap_or_default();
            if let Some(Record { stderr, ends_line: full, text, .. }) = Record::decode(record) {
                let into = chunk.get_or_insert_with(|| Chunk { stderr, data: Vec::new() });
                if into.stderr != stderr || into.data.len() >= CHUNK_BYTES_MAX {
                    break;
                }
                into.data.extend_from_slice(text);
                if full {
                    into.data.push(b'\n');
                }
            }
            used += end + 1;
        }
        self.pending.drain(..used);
        chunk
    }
}

/// Where the newest `lines` lines begin, and how many of them there are.
fn tail_offset(bytes: &[u8], lines: u64) -> (u64, u64) {
    let mut found = 0;
    let mut end = bytes.len();
    let mut begin = bytes.len();
    while end > 0 {
        let before = bytes.get(..end - 1).unwrap_or_default();
        let start = before.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let full =
            bytes.get(start..end - 1).and_then(Record::decode).is_some_and(|it| it.ends_line);
        if full {
            if found == lines {
                break;
            }
            found += 1;
        }
        begin = start;
        end = start;
    }
    (begin as u64, found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(reader: &mut Reader) -> String {
        let mut text = String::new();
        while let Next::Chunk(chunk) = reader.next_chunk().unwrap() {
            text.push_str(&String::from_utf8_lossy(&chunk.data));
        }
        text
    }

    #[test]
    fn what_a_power_cut_has_left_does_not_swallow_the_next_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, b"1 o F one\n\0\0\0").unwrap();
        Writer::new(path.clone(), 1 << 20, 3).write(2, false, b"two\n");
        assert_eq!(all(&mut Reader::open(path, 0).unwrap()), "one\ntwo\n");
    }

    #[test]
    fn both_streams_keep_their_order() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut writer = Writer::new(path.clone(), 1 << 20, 3);
        writer.write(1, false, b"one\npart");
        writer.write(2, true, b"two\n");
        writer.write(3, false, b" whole\n\n");
        let mut reader = Reader::open(path, 0).unwrap();
        let mut seen = Vec::new();
        while let Next::Chunk(chunk) = reader.next_chunk().unwrap() {
            seen.push((chunk.stderr, String::from_utf8(chunk.data).unwrap()));
        }
        let expected = [(false, "one\npart"), (true, "two\n"), (false, " whole\n\n")]
            .map(|(e, t)| (e, t.to_owned()));
        assert_eq!(seen, expected);
    }

    #[test]
    fn a_slow_reader_gets_the_kept_files_and_a_mark_for_each_gap() {
        let dir = tempfile::tempdir().unwrap();
        let [live, kept] = ["live", "kept"].map(|name| dir.path().join(name));
        [&live, &kept].iter().for_each(|dir| fs::create_dir(dir).unwrap());
        fs::write(dir.path().join(segments::BUDGET_FILE), "100000").unwrap();
        std::os::unix::fs::symlink(kept, live.join("log.kept")).unwrap();
        let mut writer = Writer::new(live.join("log"), 20, 2);
        writer.write(1, false, b"first\n");
        let mut reader = Reader::open(live.join("log"), 0).unwrap();
        (0..20).for_each(|_| writer.write(1, false, b"line\n"));
        writer.mark_gap().unwrap();
        writer.write(1, false, b"last\n");
        fs::remove_dir_all(live).unwrap();
        assert_eq!(all(&mut reader), format!("first\n{}{GAP_NOTE}last\n", "line\n".repeat(20)));
    }

    #[test]
    fn a_tail_reaches_over_a_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut writer = Writer::new(path.clone(), 60, 5);
        for number in 0..12 {
            writer.write(1, false, format!("line {number}\n").as_bytes());
        }
        let mut reader = Reader::open(path, 7).unwrap();
        assert_eq!(
            all(&mut reader),
            (5..12).map(|number| format!("line {number}\n")).collect::<String>()
        );
    }

    #[test]
    fn only_so_many_files_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut writer = Writer::new(path.clone(), 40, 3);
        for number in 0..100 {
            writer.write(1, false, format!("line {number}\n").as_bytes());
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
        assert!(all(&mut Reader::open(path, 0).unwrap()).ends_with("line 99\n"));
    }

    #[test]
    fn a_follower_misses_nothing_over_a_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut writer = Writer::new(path.clone(), 60, 9);
        let mut reader = Reader::open(path, 0).unwrap();
        let mut seen = String::new();
        for number in 0..30 {
            writer.write(1, false, format!("line {number}\n").as_bytes());
            if number % 4 == 0 {
                seen.push_str(&all(&mut reader));
            }
        }
        seen.push_str(&all(&mut reader));
        assert_eq!(seen, (0..30).map(|number| format!("line {number}\n")).collect::<String>());
    }

    #[test]
    fn a_reader_is_told_when_rotation_has_removed_what_it_asked_for() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut writer = Writer::new(path.clone(), 40, 2);
        writer.write(1, false, b"first\n");
        let mut follower = Reader::open(path.clone(), 0).unwrap();
        assert_eq!(all(&mut follower), "first\n");
        for number in 0..100 {
            writer.write(1, false, format!("line {number}\n").as_bytes());
        }
        assert_eq!(all(&mut follower).matches(GAP_NOTE).count(), 1);
        let tail = |lines| all(&mut Reader::open(path.clone(), lines).unwrap());
        assert!(tail(0).starts_with(GAP_NOTE) && tail(50).starts_with(GAP_NOTE));
        assert_eq!(tail(2), "line 98\nline 99\n");
    }

    #[test]
    fn the_removal_of_the_instance_ends_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("inner");
        fs::create_dir(&inner).unwrap();
        let path = inner.join("log");
        Writer::new(path.clone(), 60, 9).write(1, false, b"x\n");
        let mut reader = Reader::open(path, 0).unwrap();
        assert_eq!(all(&mut reader), "x\n");
        fs::remove_dir_all(&inner).unwrap();
        assert_eq!(reader.next_chunk().unwrap(), Next::Gone);
    }
}
