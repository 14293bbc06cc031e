//! A runner's journal, and the other files by which it exchanges tasks and their ends with the agent.
//!
//! ```text
//! grant.json  the tasks without a stored result; written by the agent
//! granted     a pipe with a name, by which the agent says that grant.json has changed
//! pending     a line of JSON for each end whose files may not be on the disk; a reboot voids it
//! journal     those lines, once the files are; written by the shim
//! synced      a pipe with a name, by which the shim says that it has synced the journal
//! ```
//!
//! # Invariants
//! - `SWEEP-2` An end is on the disk before it is reported. An empty line follows each group that was synced.
//!   The journal gets an end only after its task's files were synced (`JOB-10`).

use std::{
    fs::{File, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use palisade_runner::{End, Grant, OUTPUT_BYTES_MAX, Outcome, Output};
use rustix::{
    fs::{CWD, Mode, OFlags},
    io::Errno,
};

use super::{InstanceDir, Problem};
use crate::system::{durable, if_found, ignoring};

/// A longer journal is written again without the ends that are stored, because the agent reads all of it.
const COMPACT_BYTES: u64 = 128 * 1024;

impl InstanceDir {
    pub(crate) fn grant(&self) -> PathBuf {
        self.path().join("grant.json")
    }

    fn journal(&self) -> PathBuf {
        self.path().join("journal")
    }

    fn pending(&self) -> PathBuf {
        self.path().join("pending")
    }

    pub(crate) fn granted_bell(&self) -> io::Result<Bell> {
        Bell::open(&self.path().join("granted"))
    }

    pub(crate) fn synced_bell(&self) -> io::Result<Bell> {
        Bell::open(&self.path().join("synced"))
    }

    /// The ends in the journal. While its runner runs, only those that are synced may be reported.
    pub(crate) fn read_journal(&self, only_synced: bool) -> io::Result<Vec<End>> {
        let mut bytes = durable::read(&self.journal())?.unwrap_or_default();
        if only_synced {
            bytes.truncate(memchr::memmem::rfind(&bytes, b"\n\n").unwrap_or(0));
        }
        Ok(parse(&bytes))
    }

    /// The pending ends, after `sync_files` has run. If that fails, so have the tasks that exited with 0.
    fn settle_pending(
        &self,
        sync_files: impl FnOnce() -> Result<(), Problem>,
    ) -> io::Result<Vec<End>> {
        let mut ends = parse(&durable::read(&self.pending())?.unwrap_or_default());
        if !ends.is_empty()
            && let Err(Problem { code, message }) = sync_files()
        {
            for end in ends.iter_mut().filter(|end| end.outcome == Outcome::Exited(0)) {
                end.outcome = Outcome::NotStarted(code.clone(), message.clone());
                end.output = None;
            }
        }
        Ok(ends)
    }

    /// Adds the pending ends of a runner that is gone to its journal. Several processes may do that at once.
    pub(crate) fn commit_pending(
        &self,
        sync_files: impl FnOnce() -> Result<(), Problem>,
    ) -> io::Result<()> {
        let mut pending = self.settle_pending(sync_files)?;
        if pending.is_empty() {
            return Ok(());
        }
        let known = self.read_journal(false)?;
        pending.retain(|end| known.iter().all(|other| other.serial != end.serial));
        self.write_journal(known.iter().chain(&pending))
    }

    fn write_journal<'a>(&self, ends: impl IntoIterator<Item = &'a End>) -> io::Result<()> {
        let mut bytes = lines(ends)?;
        bytes.push(b'\n');
        durable::write(&self.journal(), &bytes, 0o600)
    }
}

/// A pipe with a name by which one process wakes another. A ring lasts while either has it open.
pub(crate) struct Bell(pub(crate) File);

impl Bell {
    fn open(path: &Path) -> io::Result<Self> {
        ignoring(Errno::EXIST, rustix::fs::mkfifoat(CWD, path, Mode::from_raw_mode(0o600)))?;
        let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        Ok(Self(rustix::fs::open(path, flags, Mode::empty())?.into()))
    }

    pub(crate) fn ring(&self) -> io::Result<()> {
        // A full pipe rings already.
        ignoring(Errno::AGAIN, rustix::io::write(&self.0, b"!").map(drop)).map(drop)
    }

    /// Whether it has rung since the last call.
    pub(crate) fn has_rung(&self) -> bool {
        rustix::io::read(&self.0, &mut [0; 4096]).is_ok_and(|read| read > 0)
    }
}

/// The shim's end of the journal.
pub(crate) struct Journal {
    dir: InstanceDir,
    file: File,
    pending: File,
    synced: Bell,
}

impl Journal {
    /// Opens it without a damaged last line, without pending ends, and without those that `grant` shows to be stored.
    pub(crate) fn open(dir: &InstanceDir, grant: &Grant) -> io::Result<Self> {
        dir.write_journal(dir.read_journal(false)?.iter().filter(|end| grant.awaits(end)))?;
        let file = OpenOptions::new().append(true).open(dir.journal())?;
        let pending =
            OpenOptions::new().append(true).create(true).mode(0o600).open(dir.pending())?;
        pending.set_len(0)?;

        let synced = dir.synced_bell()?;
        synced.ring()?;
        Ok(Self { dir: dir.clone(), file, pending, synced })
    }

    pub(crate) fn append(&mut self, end: &End) -> io::Result<()> {
        self.pending.write_all(&lines([end])?)
    }

    /// Makes the pending ends durable after the files of their tasks, and lets the agent report them.
    pub(crate) fn sync(
        &mut self,
        grant: &Grant,
        sync_files: impl FnOnce() -> Result<(), Problem>,
    ) -> io::Result<()> {
        self.file.write_all(&lines(&self.dir.settle_pending(sync_files)?)?)?;
        self.pending.set_len(0)?;
        if self.file.metadata()?.len() > COMPACT_BYTES {
            *self = Self::open(&self.dir, grant)?;
            return Ok(());
        }
        self.file.sync_data()?;
        self.file.write_all(b"\n")?;
        self.synced.ring()
    }
}

fn lines<'a>(ends: impl IntoIterator<Item = &'a End>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    for end in ends {
        serde_json::to_writer(&mut bytes, end)?;
        bytes.push(b'\n');
    }
    Ok(bytes)
}

/// A power cut can damage what was not synced. The tasks of that line and of all later ones are repeated.
fn parse(bytes: &[u8]) -> Vec<End> {
    let lines = bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    lines.map_while(|line| serde_json::from_slice(line).ok()).collect()
}

/// Reads a task's file of outputs; `None` if it is empty. A task may have put a link or a pipe in its place.
pub(crate) fn read_output(path: &Path) -> Option<Output> {
    let read = || {
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
        let mut text = String::new();
        if let Some(file) = if_found(OpenOptions::new().read(true).custom_flags(flags).open(path))?
        {
            file.take(OUTPUT_BYTES_MAX as u64 + 1).read_to_string(&mut text)?;
        }
        io::Result::Ok(text)
    };
    match read() {
        Ok(text) if text.is_empty() => None,
        Ok(text) => Some(Ok(text)),
        Err(error) => Some(Err(format!("cannot be read: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use palisade_runner::{Task, Tasks};

    use super::*;

    fn end(serial: u32) -> End {
        End { serial, outcome: Outcome::Exited(0), ms: (1, 2), log_end: 0, output: None }
    }

    /// The journal of a runner whose tasks 1 to 3 have no stored result.
    fn runner() -> (tempfile::TempDir, Journal, Grant) {
        let root = tempfile::tempdir().unwrap();
        let tasks = (1..4).map(|serial| Task { serial, ..Task::default() }).collect();
        let grant = Grant { tasks: Tasks(tasks), timeout_ms: None };
        let journal = Journal::open(&InstanceDir::new(root.path()), &grant).unwrap();
        (root, journal, grant)
    }

    #[test]
    fn a_reboot_keeps_only_the_ends_whose_files_were_synced() {
        let (_root, mut journal, grant) = runner();
        let dir = journal.dir.clone();

        [0, 1].iter().for_each(|serial| journal.append(&end(*serial)).unwrap());
        let sync_files = || {
            assert_eq!(dir.read_journal(false).unwrap(), [], "JOB-10");
            Ok(())
        };
        journal.sync(&grant, sync_files).unwrap();
        journal.append(&end(2)).unwrap();
        assert_eq!(dir.read_journal(true).unwrap(), [end(0), end(1)]);

        journal.file.write_all(b"{\"serial\":3,\0\0").unwrap();
        Journal::open(&dir, &grant).unwrap().sync(&grant, || Ok(())).unwrap();
        assert_eq!(dir.read_journal(true).unwrap(), [end(1)]);
    }

    #[test]
    fn a_killed_runner_loses_no_end() {
        let (_root, mut journal, grant) = runner();
        journal.append(&end(1)).unwrap();
        journal.sync(&grant, || Ok(())).unwrap();
        journal.append(&end(2)).unwrap();

        (0..2).for_each(|_| journal.dir.commit_pending(|| Ok(())).unwrap());
        assert_eq!(journal.dir.read_journal(true).unwrap(), [end(1), end(2)]);
    }

    #[test]
    fn a_success_whose_files_cannot_be_synced_is_a_failure() {
        let (_root, mut journal, grant) = runner();
        let failed = End { outcome: Outcome::Exited(3), ..end(2) };
        [&end(1), &failed].iter().for_each(|end| journal.append(end).unwrap());
        journal.sync(&grant, || Err(Problem::new("SYNC_FAILED", "broken"))).unwrap();

        let outcome = Outcome::NotStarted("SYNC_FAILED".into(), "broken".into());
        assert_eq!(journal.dir.read_journal(true).unwrap(), [End { outcome, ..end(1) }, failed]);
    }

    #[test]
    fn outputs_are_read_without_following_a_link_and_up_to_their_limit() {
        let root = tempfile::tempdir().unwrap();
        let [file, link] = ["file", "link"].map(|name| root.path().join(name));
        fs::write(&file, "a".repeat(10 * OUTPUT_BYTES_MAX)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();

        assert!(read_output(&link).unwrap().is_err());
        assert_eq!(read_output(&file).unwrap().unwrap().len(), OUTPUT_BYTES_MAX + 1);
    }
}
