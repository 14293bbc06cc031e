//! The files of a log under names that never change, in a directory that outlives the instance.
//!
//! Each file of a log, including the one that is being written, gets a hard link named `<number>.log` there. The numbers
//! rise with the rotations, so a number that is missing shows that output was deleted. The log's writer links each file
//! that it opens, and the agent links those of writers that do not.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{DirEntryExt, FileExt, MetadataExt},
    },
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, CWD, linkat};

use crate::system::{
    if_found,
    space::{Level, Space},
};

/// The file, beside the directories of all logs, that holds the node's budget in bytes.
pub(crate) const BUDGET_FILE: &str = "budget";

/// The symbolic link, beside a log, to its directory.
pub(crate) fn link_of(log: &Path) -> PathBuf {
    log.with_extension("kept")
}

pub(crate) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number}.log"))
}

/// The numbers of the files in rising order, each with its inode.
pub(crate) fn list(dir: &Path) -> io::Result<Vec<(u64, u64)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(".log")?.parse().ok());
        found.extend(number.map(|number| (number, entry.ino())));
    }
    found.sort_unstable();
    Ok(found)
}

/// How many rotations came before this file.
pub(crate) fn sequence(file: &File) -> io::Result<u64> {
    let mut head = [0; 24];
    let read = file.read_at(&mut head, 0)?;
    let line = head[..read].split(|byte| *byte == b'\n').next().unwrap_or_default();
    let digits = line.strip_prefix(b"#").and_then(|digits| str::from_utf8(digits).ok());
    Ok(digits.and_then(|digits| digits.parse().ok()).unwrap_or(0))
}

/// Links a file as the newest, unless it is there. The writer and the agent may do this at the same time.
pub(crate) fn keep(dir: &Path, file: &File) -> io::Result<()> {
    let (inode, own) = (file.metadata()?.ino(), sequence(file)?);
    let mut refused = None;
    loop {
        let all = list(dir)?;
        if all.iter().any(|(_, known)| *known == inode) {
            return Ok(());
        }
        let number = match all.last() {
            // The sequence starts again if the instance's directory was created again.
            Some((last, _)) => {
                last + own.saturating_sub(sequence(&File::open(path(dir, *last))?)?).max(1)
            }
            None => own,
        };
        // By descriptor, because a rotation may have given its name to another file.
        let source = format!("/proc/self/fd/{}", file.as_raw_fd());
        match linkat(CWD, source, CWD, path(dir, number), AtFlags::SYMLINK_FOLLOW) {
            Err(rustix::io::Errno::EXIST) if refused.replace(number) != Some(number) => {}
            done => return Ok(done?),
        }
    }
}

/// How many bytes must be deleted to leave enough of the disk free.
pub(crate) fn shortage(dir: &Path) -> io::Result<u64> {
    Ok(Space::of(dir)?.shortage(Level::Logs))
}

/// Keeps one log within the budget of the whole node, and off a full disk. This holds while no agent runs.
pub(crate) fn trim(
    dir: &Path,
    bytes_each: u64,
    files_in_use: u32,
    spares_first: bool,
) -> io::Result<()> {
    let budget = crate::system::durable::read(&dir.join("..").join(BUDGET_FILE))?;
    let budget = budget.and_then(|text| str::from_utf8(&text).ok()?.parse::<u64>().ok());
    let mut all = list(dir)?;
    all.drain(..usize::from(spares_first).min(all.len()));
    let spare = (all.len() as u64).saturating_sub(files_in_use.into());
    let over = spare.saturating_sub(budget.unwrap_or(0) / bytes_each.max(1));
    let count = over.max(shortage(dir)?.div_ceil(bytes_each.max(1))).min(spare);
    all.iter().take(count as usize).try_for_each(|(number, _)| remove(&path(dir, *number)))
}

/// Removes a file that may be gone already.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    if_found(fs::remove_file(path)).map(drop)
}
