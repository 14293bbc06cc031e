//! Describes a tree without reading the files that have not changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Read},
    path::Path,
};

use rustix::fs::FileType;
use serde::{Deserialize, Serialize};

use crate::{
    index::Index,
    listing::{DIRECTORY, EXECUTABLE, Listing, admit, describe, fingerprint, visit_except},
    merge::Sent,
    system::Status,
    walk::{Except, Found, walk},
};

const SQLITE_HEADER: &[u8; 16] = b"SQLite format 3\0";

/// A file, link or directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    /// Changes with each write. A directory has none.
    pub stamp: String,
    /// As in a listing, if it was asked for.
    pub content: Option<String>,
    /// The size of a regular file.
    pub bytes: u64,
    /// A process has it open for writing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_open: bool,
    /// It is an `SQLite` database that was not asked for.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_database: bool,
}

impl Entry {
    /// Whether it is a directory.
    #[must_use]
    pub fn is_directory(&self) -> bool {
        self.content.as_deref() == Some(DIRECTORY)
    }
}

/// The state of a copy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Survey {
    /// What it has, by relative path.
    pub entries: BTreeMap<String, Entry>,
    /// What it has been sent.
    pub sent: Sent,
    /// The digest of the last seed that it has been given.
    pub seed: String,
    /// A container runs with it.
    pub is_in_use: bool,
}

impl Survey {
    /// Changes when any entry does.
    #[must_use]
    pub fn version(&self) -> String {
        let stamps = self.entries.iter().map(|(path, entry)| (path.clone(), entry.stamp.clone()));
        fingerprint(&stamps.collect())
    }
}

/// A survey as it travels. The contents stand apart from the rest, so that they look like the client's own listing, and
/// only their differences need be sent.
#[derive(Serialize, Deserialize)]
pub struct Columns {
    /// It is empty for a file whose hash was not asked for.
    contents: Listing,
    /// The stamp, the size, `is_open` and `is_database` of each.
    details: Vec<(String, u64, bool, bool)>,
    /// It has no entries.
    rest: Survey,
}

impl From<Survey> for Columns {
    fn from(mut rest: Survey) -> Self {
        let split = |(path, entry): (String, Entry)| {
            let Entry { stamp, content, bytes, is_open, is_database } = entry;
            ((path, content.unwrap_or_default()), (stamp, bytes, is_open, is_database))
        };
        let (contents, details) = std::mem::take(&mut rest.entries).into_iter().map(split).unzip();
        Self { contents, details, rest }
    }
}

impl From<Columns> for Survey {
    fn from(Columns { contents, details, rest }: Columns) -> Self {
        let entries = contents.into_iter().zip(details).map(|((path, content), details)| {
            let (stamp, bytes, is_open, is_database) = details;
            let content = Some(content).filter(|content| !content.is_empty());
            (path, Entry { stamp, content, bytes, is_open, is_database })
        });
        Self { entries: entries.collect(), ..rest }
    }
}

pub(super) fn stamp(status: &Status) -> String {
    let Status { identity: (_, inode), size, modified: (seconds, nanos), .. } = status;
    format!("{inode:x}.{size:x}.{seconds:x}.{nanos:x}")
}

fn is_database(found: &Found<'_>) -> io::Result<bool> {
    // Its pages have at least this size.
    let has_pages = found.status.size > 0 && found.status.size.is_multiple_of(512);
    let mut header = Vec::new();
    if has_pages && let Some((file, _)) = found.open()? {
        file.take(16).read_to_end(&mut header)?;
    }
    Ok(header == SQLITE_HEADER)
}

impl Index {
    /// Lists a tree, with the content of the paths that are wanted. `open` has the devices and inodes of open files.
    ///
    /// # Errors
    /// It cannot be read, has a name that is not UTF-8, or has too many entries.
    pub fn scan(
        &mut self,
        root: &Path,
        is_wanted: impl Fn(&str) -> bool,
        except: Except<'_>,
        open: &BTreeSet<(u64, u64)>,
    ) -> io::Result<BTreeMap<String, Entry>> {
        let mut entries = BTreeMap::new();
        visit_except(root, except, |found| {
            let path = admit(found.path, entries.len())?;
            let (status, mut entry) = (&found.status, Entry::default());
            match status.kind {
                FileType::Directory => entry.content = describe(found)?,
                FileType::Symlink => {
                    (entry.stamp, entry.content) = (stamp(status), describe(found)?)
                }
                FileType::RegularFile => {
                    (entry.stamp, entry.bytes) = (stamp(status), status.size);
                    entry.is_open = open.contains(&status.identity);
                    if is_wanted(path) {
                        entry.content = self.describe(found)?;
                    } else {
                        entry.content = self.get(status);
                        entry.is_database = is_database(found)?;
                    }
                }
                _ => return Ok(()),
            }
            entries.insert(path.to_owned(), entry);
            Ok(())
        })?;
        Ok(entries)
    }
}

/// The hash of a regular file's bytes. `None` if it is something else.
///
/// # Errors
/// It cannot be read.
pub fn hash_of_file(path: &Path) -> io::Result<Option<String>> {
    let mut hash = None;
    if fs::metadata(path)?.is_file() {
        walk(path, Path::new(""), &mut |found| describe(found).map(|found| hash = found))?;
    }
    Ok(hash.map(|hash| hash.trim_end_matches(EXECUTABLE).to_owned()))
}
