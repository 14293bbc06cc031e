//! Remembers what was read from files by their sizes and times, as Git's index does. An index only saves time: one that
//! is missing or damaged counts as empty.
//!
//! # Invariants
//! - `UPL-9` Nothing is remembered about a file that could change again without getting another time.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    os::unix::{
        ffi::OsStrExt,
        fs::{DirBuilderExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use ring::digest::{Context, SHA256};
use rustix::fs::FileType;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    listing::{describe, finish},
    system::Status,
    walk::{Except, Found, walk_except},
    wire::{Hash, hash},
};

/// The coarsest tick of a file system's clock.
const TICK_SECONDS: i64 = 2;

/// A file's inode, size, modification time and change time. Programs can set the third, but not the last.
type Key = (u64, u64, (i64, u32), (i64, u32));

fn key(status: &Status) -> Key {
    (status.identity.1, status.size, status.modified, status.changed)
}

/// `UPL-9`: a file whose times are before this second gets others with its next change.
fn settled_before() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    i64::try_from(now).unwrap_or(0) - TICK_SECONDS
}

/// `None` if the file cannot be read, or its checksum is wrong.
fn load<T: DeserializeOwned>(file: &Path) -> Option<T> {
    let bytes = fs::read(file).ok()?;
    let (checksum, json): (&Hash, _) = bytes.split_first_chunk()?;
    (*checksum == hash(json)).then(|| serde_json::from_slice(json).ok())?
}

/// It neither syncs nor locks, because the checksum reveals a write that was torn or mixed with another.
fn store(file: &Path, value: &impl Serialize) -> io::Result<()> {
    let json = serde_json::to_vec(value)?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(file.with_file_name(""))?;
    let mut file =
        fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(file)?;
    file.write_all(&hash(&json))?;
    file.write_all(&json)
}

struct Known {
    content: String,
    /// Its file still exists.
    is_seen: bool,
}

/// The hashes of the files of one tree, for one pass over it. The default one remembers nothing.
#[derive(Default)]
pub struct Index {
    file: Option<PathBuf>,
    known: BTreeMap<Key, Known>,
    has_grown: bool,
    settled_before: i64,
}

impl Index {
    /// The index that is kept in this file.
    #[must_use]
    pub fn open(file: PathBuf) -> Self {
        let stored: Vec<(Key, String)> = load(&file).unwrap_or_default();
        let known =
            stored.into_iter().map(|(key, content)| (key, Known { content, is_seen: false }));
        Self {
            file: Some(file),
            known: known.collect(),
            has_grown: false,
            settled_before: settled_before(),
        }
    }

    /// Stores what the pass has learned, and forgets the files that it has not seen.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(self) -> io::Result<()> {
        let Some(file) = self.file.as_ref().filter(|_| self.has_grown) else { return Ok(()) };
        let seen = self.known.iter().filter(|(_, known)| known.is_seen);
        store(file, &Vec::from_iter(seen.map(|(key, known)| (key, &known.content))))
    }

    /// The content of a regular file, if it is known.
    pub(crate) fn get(&mut self, status: &Status) -> Option<String> {
        let known = self.known.get_mut(&key(status))?;
        known.is_seen = true;
        Some(known.content.clone())
    }

    /// An entry as a listing has it. It reads only a file that it does not know.
    pub(crate) fn describe(&mut self, found: &Found<'_>) -> io::Result<Option<String>> {
        let status = &found.status;
        if status.kind != FileType::RegularFile {
            return describe(found);
        }
        if let Some(content) = self.get(status) {
            return Ok(Some(content));
        }

        let content = describe(found)?;
        if let Some(content) = content.clone().filter(|_| status.changed.0 < self.settled_before) {
            self.known.insert(key(status), Known { content, is_seen: true });
            self.has_grown = true;
        }
        Ok(content)
    }
}

/// One value that was computed from a whole tree, such as its digest. It holds until any entry changes, and costs one
/// `stat` for each to find that out. Open it before you read the tree.
pub struct Memo {
    file: PathBuf,
    /// A hash of the metadata of all entries.
    stamp: String,
}

impl Memo {
    /// The memo that is kept in `file`. `None` if an entry has just changed. Also if the tree cannot be read, which the
    /// caller's own reading then reports.
    #[must_use]
    pub fn open(file: PathBuf, root: &Path, except: Except<'_>) -> Option<Self> {
        Self::open_at(file, root, except, settled_before())
    }

    fn open_at(
        file: PathBuf,
        root: &Path,
        except: Except<'_>,
        settled_before: i64,
    ) -> Option<Self> {
        let mut stamp = Context::new(&SHA256);
        let mut record = Vec::<u8>::new();
        let mut add = |Found { path, status, .. }: &Found<'_>| {
            if status.changed.0 >= settled_before {
                return Err(io::Error::other("it has just changed"));
            }
            record.clear();
            record.extend(path.as_os_str().as_bytes());
            record.push(0);
            record.extend([status.identity.1, status.size].map(u64::to_le_bytes).as_flattened());
            record.extend(
                [status.mode, status.owner.0, status.owner.1].map(u32::to_le_bytes).as_flattened(),
            );
            for (seconds, nanos) in [status.modified, status.changed] {
                record.extend(seconds.to_le_bytes());
                record.extend(nanos.to_le_bytes());
            }
            stamp.update(&record);
            Ok(())
        };
        walk_except(root, Path::new(""), except, &mut add).ok()?;
        Some(Self { file, stamp: finish(stamp) })
    }

    /// The value, if it was computed from the tree as it is now.
    #[must_use]
    pub fn get(&self) -> Option<String> {
        let (stamp, value): (String, String) = load(&self.file)?;
        (stamp == self.stamp).then_some(value)
    }

    /// Stores the value.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set(&self, value: &str) -> io::Result<()> {
        store(&self.file, &(&self.stamp, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        listing::{Listing, list_with},
        merge::tests::{listed, tree},
    };

    /// Changes a file so that only its change time shows it, as a tool that keeps times does.
    fn rewrite(path: &Path, text: &str) {
        let before = Status::from(rustix::fs::stat(path).unwrap());
        let modified = fs::metadata(path).unwrap().modified().unwrap();
        while Status::from(rustix::fs::stat(path).unwrap()).changed == before.changed {
            fs::write(path, text).unwrap();
            fs::File::open(path).unwrap().set_modified(modified).unwrap();
        }
    }

    /// Lists a tree as if its last change were long ago.
    fn list_later(root: &Path, file: &Path) -> Listing {
        let mut index = Index { settled_before: i64::MAX, ..Index::open(file.to_owned()) };
        let listing = list_with(root, Except::NOTHING, &mut index).unwrap();
        index.save().unwrap();
        listing
    }

    #[test]
    fn a_file_is_read_again_only_if_it_has_changed_or_the_index_is_damaged() {
        let (dir, cache) = (tree("a=1"), tempfile::tempdir().unwrap());
        let file = cache.path().join("new/index");
        assert_eq!(list_later(dir.path(), &file), listed("a=1"));

        let mut stored: Vec<(Key, String)> = load(&file).unwrap();
        stored[0].1 = "remembered".to_owned();
        store(&file, &stored).unwrap();
        assert_eq!(list_later(dir.path(), &file)["a"], "remembered");

        let mut bytes = fs::read(&file).unwrap();
        *bytes.iter_mut().rfind(|byte| **byte == b'm').unwrap() = b'n';
        fs::write(&file, bytes).unwrap();
        assert_eq!(list_later(dir.path(), &file), listed("a=1"));

        rewrite(&dir.path().join("a"), "2");
        assert_eq!(list_later(dir.path(), &file), listed("a=2"));
    }

    #[test]
    fn nothing_is_remembered_within_the_tick_of_a_change() {
        let cache = tempfile::tempdir().unwrap();
        let file = cache.path().join("index");
        let mut index = Index::open(file.clone());
        let settled_before = index.settled_before;
        let dir = tree("a=1");

        list_with(dir.path(), Except::NOTHING, &mut index).unwrap();
        assert!(index.known.is_empty(), "UPL-9");
        assert!(
            Memo::open_at(file, dir.path(), Except::NOTHING, settled_before).is_none(),
            "UPL-9"
        );
    }

    #[test]
    fn a_memo_holds_until_an_entry_changes() {
        let (dir, cache) = (tree("a=1 d/b=1 d/left-out/c=1"), tempfile::tempdir().unwrap());
        let except = Except { names: &["left-out"], ..Except::NOTHING };
        let open =
            || Memo::open_at(cache.path().join("memo"), dir.path(), except, i64::MAX).unwrap();
        let changes: [&dyn Fn(&Path); 3] = [
            &|root| rewrite(&root.join("d/b"), "2"),
            &|root| fs::rename(root.join("a"), root.join("e")).unwrap(),
            &|root| fs::remove_file(root.join("d/b")).unwrap(),
        ];
        for change in changes {
            open().set("value").unwrap();
            rewrite(&dir.path().join("d/left-out/c"), "2");
            assert_eq!(open().get().as_deref(), Some("value"));
            change(dir.path());
            assert_eq!(open().get(), None);
        }
    }
}
