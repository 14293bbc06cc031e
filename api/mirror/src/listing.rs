//! Lists what a tree contains, in a form that is the same in every checkout: without owners and times.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read, Write},
    path::Path,
};

use ring::digest::{Context, SHA256};
use rustix::fs::{FileType, readlinkat};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    Link,
    index::Index,
    walk::{Except, Found, walk_except},
    wire::{BLOCK, invalid},
};

/// The most entries of a listing.
const ENTRIES_MAX: usize = 300_000;
const MESSAGE_BYTES_MAX: u64 = 48 << 20;
/// Tools change these on their own, on both sides.
pub const IGNORED: [&str; 3] = [".git", "__pycache__", ".DS_Store"];
/// What a listing has for a directory.
pub const DIRECTORY: &str = "directory";
/// Follows the hash of an executable file.
pub(crate) const EXECUTABLE: char = '*';

/// The hash of each file and link, and a mark for each directory, by relative path.
pub type Listing = BTreeMap<String, String>;

/// Lists a tree. Sockets, pipes and devices are left out.
///
/// # Errors
/// It cannot be read, has a name that is not UTF-8, or has too many entries.
pub fn list(root: &Path) -> io::Result<Listing> {
    list_with(root, Except::NOTHING, &mut Index::default())
}

/// As [`list`], but leaves out more, and reads only the files that `index` does not know.
///
/// # Errors
/// As for [`list`].
pub fn list_with(root: &Path, except: Except<'_>, index: &mut Index) -> io::Result<Listing> {
    let mut all = Listing::new();
    visit_except(root, except, |found| {
        let path = admit(found.path, all.len())?;
        all.extend(index.describe(found)?.map(|content| (path.to_owned(), content)));
        Ok(())
    })?;
    Ok(all)
}

/// The text of a path that is to be added to so many others.
///
/// # Errors
/// It is not UTF-8, or there are too many.
pub fn admit(path: &Path, listed: usize) -> io::Result<&str> {
    if listed >= ENTRIES_MAX {
        return Err(invalid(format!("there are more than {ENTRIES_MAX} files")));
    }
    path.to_str().ok_or_else(|| invalid("its name is not UTF-8"))
}

/// Whether two entries have the same data. Entrypoints often change modes.
#[must_use]
pub fn is_same(one: Option<&str>, other: Option<&str>) -> bool {
    let [one, other] = [one, other].map(|entry| Some(entry?.trim_end_matches(EXECUTABLE)));
    one == other
}

/// One hash for a whole listing.
#[must_use]
pub fn fingerprint(listing: &Listing) -> String {
    let mut hash = Context::new(&SHA256);
    listing.iter().for_each(|(path, one)| hash.update(format!("{path}\0{one}\0").as_bytes()));
    finish(hash)
}

pub(crate) fn visit(root: &Path, take: impl FnMut(&Found<'_>) -> io::Result<()>) -> io::Result<()> {
    visit_except(root, Except::NOTHING, take)
}

/// Visits what a listing has.
pub(crate) fn visit_except(
    root: &Path,
    except: Except<'_>,
    mut take: impl FnMut(&Found<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let names = [except.names, &IGNORED].concat();
    let visit =
        &mut |found: &Found<'_>| if found.path == Path::new("") { Ok(()) } else { take(found) };
    walk_except(root, Path::new(""), Except { names: &names, ..except }, visit).map(drop)
}

pub(crate) fn describe(found: &Found<'_>) -> io::Result<Option<String>> {
    match found.status.kind {
        FileType::Directory => Ok(Some(DIRECTORY.to_owned())),
        FileType::Symlink => {
            Ok(Some(describe_link(readlinkat(found.parent, found.name, Vec::new())?.as_bytes())))
        }
        FileType::RegularFile => found
            .open()?
            .map(|(mut file, status)| describe_file(&mut file, status.mode))
            .transpose(),
        _ => Ok(None),
    }
}

/// What a listing has for a symbolic link.
#[must_use]
pub fn describe_link(target: &[u8]) -> String {
    let mut hash = Context::new(&SHA256);
    hash.update(target);
    format!("link {}", finish(hash))
}

/// What a listing has for a regular file.
///
/// # Errors
/// It cannot be read.
pub fn describe_file(content: &mut dyn Read, mode: u32) -> io::Result<String> {
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; BLOCK as usize];
    while let length @ 1.. = content.read(&mut buffer)? {
        hash.update(&buffer[..length]);
    }
    let mut text = finish(hash);
    text.extend((mode & 0o100 != 0).then_some(EXECUTABLE));
    Ok(text)
}

pub(crate) fn finish(hash: Context) -> String {
    let first = hash.finish().as_ref().first_chunk().copied().unwrap_or_default();
    format!("{:032x}", u128::from_be_bytes(first))
}

impl Link {
    /// Sends one line of JSON.
    ///
    /// # Errors
    /// The link is broken.
    pub fn send_json(&mut self, value: &impl Serialize) -> io::Result<()> {
        self.output.write_all(&[serde_json::to_vec(value)?, vec![b'\n']].concat())
    }

    /// Receives the only line that the other side sends.
    ///
    /// # Errors
    /// The link is broken, or the line is invalid or too long.
    pub fn receive_json<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = Vec::new();
        BufReader::new((&mut self.input).take(MESSAGE_BYTES_MAX)).read_until(b'\n', &mut line)?;
        if line.last() != Some(&b'\n') {
            return Err(invalid(format!("the list of files exceeds {MESSAGE_BYTES_MAX} bytes")));
        }
        Ok(serde_json::from_slice(&line)?)
    }
}
