//! A host that records the responses of another in a bundle.

use std::{cell::RefCell, io};

use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::{Bundle, File, Role, key_of};
use crate::{Entry, Host, Private, files::SMALL_BYTES_MAX};

const TINY_BYTES_MAX: usize = 512;

type Text = Result<Option<String>, String>;

pub(super) struct Recorder<'a> {
    host: &'a dyn Host,
    bundle: RefCell<Bundle>,
    /// See [`crate::Options::uploads_mounted_files`].
    uploads_files: bool,
}

impl<'a> Recorder<'a> {
    pub fn new(host: &'a dyn Host, bundle: Bundle, uploads_files: bool) -> Self {
        Self { host, bundle: RefCell::new(bundle), uploads_files }
    }

    pub fn finish(self) -> Bundle {
        self.bundle.into_inner()
    }

    fn record(&self, role: Role, path: &str, file: File) {
        let mut bundle = self.bundle.borrow_mut();
        bundle.reached.insert(key_of(path));
        bundle.insert(role, path, file);
    }

    fn record_text(&self, role: Role, path: &str, read: Text) -> Text {
        let file = match read.clone() {
            Ok(Some(text)) => File::Text(text),
            Ok(None) => File::Missing,
            Err(why) => File::Unreadable(why),
        };
        self.record(role, path, file);
        read
    }

    fn record_entry(&self, role: Role, path: &str, read: io::Result<Entry>) -> io::Result<Entry> {
        let file = match &read {
            Ok(Entry::File { bytes, .. }) if role == Role::Secret => {
                File::Base64(STANDARD.encode(bytes))
            }
            Ok(Entry::File { bytes, is_executable }) => match String::from_utf8(bytes.clone()) {
                Ok(text) if text.len() > SMALL_BYTES_MAX || text.contains('\0') => File::Upload,
                Ok(text) if *is_executable => File::Program(text),
                Ok(text) => File::Text(text),
                Err(_) => File::Upload,
            },
            Ok(Entry::Directory(names)) if names.is_empty() => File::EmptyDirectory,
            Ok(Entry::Directory(_)) => File::Directory,
            Err(error) if error.kind() == io::ErrorKind::NotFound => File::Missing,
            Err(error) => File::Unreadable(error.to_string()),
        };
        self.record(role, path, file);
        read
    }
}

impl Host for Recorder<'_> {
    fn directory_name(&self) -> String {
        self.host.directory_name()
    }

    fn variable(&self, name: &str) -> Option<String> {
        let value = self.host.variable(name)?;
        self.bundle.borrow_mut().shell.insert(name.to_owned(), value.clone());
        Some(value)
    }

    fn text(&self, path: &str) -> Text {
        self.record_text(Role::Compose, path, self.host.text(path))
    }

    fn variables_file(&self, path: &str) -> Text {
        self.record_text(Role::Variables, path, self.host.variables_file(path))
    }

    /// It reads enough for any later call about the same path.
    fn entry(&self, path: &str, limit: usize) -> io::Result<Entry> {
        let read = match self.host.entry(path, limit.max(SMALL_BYTES_MAX + 1)) {
            Ok(Entry::File { bytes, .. }) if self.uploads_files && bytes.len() > TINY_BYTES_MAX => {
                super::replay::to_entry(&File::Upload)
            }
            read => read,
        };
        self.record_entry(Role::Mount, path, read)
    }

    fn secret_file(&self, path: &str, limit: usize) -> io::Result<Entry> {
        self.record_entry(Role::Secret, path, self.host.secret_file(path, limit))
    }

    fn private(&self, path: &str) -> Option<Private> {
        let found = self.host.private(path);
        let mut bundle = self.bundle.borrow_mut();
        bundle.private.get_or_insert_default().extend(found.map(|found| (key_of(path), found)));
        found
    }

    fn locate(&self, path: &str) -> String {
        self.bundle.borrow_mut().reached.insert(key_of(path));
        self.host.locate(path)
    }

    fn absolute(&self, path: &str) -> String {
        let found = self.host.absolute(path);
        self.bundle.borrow_mut().absolute.insert(path.to_owned(), found.clone());
        found
    }

    fn in_working_directory(&self, path: &str) -> String {
        let found = self.host.in_working_directory(path);
        self.bundle.borrow_mut().from_working_directory.insert(path.to_owned(), found.clone());
        found
    }
}
