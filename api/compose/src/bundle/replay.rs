//! A host that has only what is in a bundle. It reads no file and no variable of its own machine.

use std::{cell::RefCell, collections::BTreeSet, io};

use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::{Bundle, File, Role, key_of};
use crate::{Entry, Host, Private};

const NOT_SENT: &str = "the cluster does not have it; run `palisade up` in the project";

pub(super) struct Replay<'a> {
    bundle: &'a Bundle,
    deployed: Option<&'a Bundle>,
    /// The missing files whose deployed content is used.
    kept: RefCell<BTreeSet<String>>,
}

impl<'a> Replay<'a> {
    pub fn new(bundle: &'a Bundle, deployed: Option<&'a Bundle>) -> Self {
        Self { bundle, deployed, kept: RefCell::default() }
    }

    pub(crate) fn into_kept(self) -> BTreeSet<String> {
        self.kept.into_inner()
    }

    fn file(&self, role: Role, path: &str) -> Option<&'a File> {
        let own = self.bundle.file(role, path)?;
        let deployed = self
            .deployed
            .and_then(|deployed| deployed.file(role, deployed.path_of(self.bundle, path)));
        let kept = match (role, own, deployed) {
            // A deploy has deleted it, so nothing stays.
            (Role::Variables, File::Missing, Some(file @ File::Text(text))) if text.is_empty() => {
                return Some(file);
            }
            (
                Role::Variables | Role::Mount,
                File::Missing,
                Some(file @ (File::Text(_) | File::Program(_))),
            ) => file,
            // The conversion takes the deployed secret, or fails.
            (Role::Secret, File::Missing, _) => own,
            _ => return Some(own),
        };
        self.kept.borrow_mut().insert(key_of(path));
        Some(kept)
    }

    fn text_for(&self, role: Role, path: &str) -> Result<Option<String>, String> {
        match self.file(role, path) {
            Some(File::Text(text)) => Ok(Some(text.clone())),
            Some(File::Unreadable(why)) => Err(why.clone()),
            _ => Ok(None),
        }
    }
}

pub(super) fn to_entry(file: &File) -> io::Result<Entry> {
    let bytes = match file {
        File::Text(text) | File::Program(text) => text.clone().into_bytes(),
        File::Base64(text) => {
            STANDARD.decode(text).map_err(|_| io::Error::other("it is not base64"))?
        }
        // Whatever is not text is uploaded.
        File::Upload => vec![0],
        // The conversion of an app asks only whether there is a name.
        File::Directory => return Ok(Entry::Directory(vec![String::new()])),
        File::EmptyDirectory => return Ok(Entry::Directory(Vec::new())),
        File::Missing => {
            return Err(io::Error::new(io::ErrorKind::NotFound, "No such file or directory"));
        }
        File::Unreadable(why) => return Err(io::Error::other(why.clone())),
    };
    Ok(Entry::File { bytes, is_executable: matches!(file, File::Program(_)) })
}

impl Host for Replay<'_> {
    fn directory_name(&self) -> String {
        String::new()
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.bundle.shell.get(name).cloned()
    }

    fn text(&self, path: &str) -> Result<Option<String>, String> {
        self.text_for(Role::Compose, path)
    }

    fn variables_file(&self, path: &str) -> Result<Option<String>, String> {
        self.text_for(Role::Variables, path)
    }

    fn entry(&self, path: &str, _: usize) -> io::Result<Entry> {
        to_entry(self.file(Role::Mount, path).ok_or_else(|| io::Error::other(NOT_SENT))?)
    }

    fn secret_file(&self, path: &str, _: usize) -> io::Result<Entry> {
        to_entry(self.file(Role::Secret, path).unwrap_or(&File::Missing))
    }

    fn private(&self, path: &str) -> Option<Private> {
        let is_missing = self.bundle.file(Role::Mount, path) == Some(&File::Missing);
        let own = self.bundle.private.as_ref().filter(|_| !is_missing);
        own.or_else(|| self.deployed?.private.as_ref())?.get(&key_of(path)).copied()
    }

    fn absolute(&self, path: &str) -> String {
        self.bundle.absolute.get(path).map_or(path, String::as_str).to_owned()
    }

    fn in_working_directory(&self, path: &str) -> String {
        self.bundle.from_working_directory.get(path).map_or(path, String::as_str).to_owned()
    }
}
