//! Merges the files that are compared as a whole: overrides and mounted files that are settings, and Compose files that
//! someone has edited in the cluster.

use std::collections::BTreeMap;

use super::{Bundle, File, Merged, Role, key_of};
use crate::checkout::{Checkout, Side, Verdict, group_of_file};

/// How many lines of an edit a refusal shows.
const LINES_SHOWN: usize = 6;
const LINE_CHARS_SHOWN: usize = 100;

pub(super) struct FileMerger<'a> {
    pub local: &'a Bundle,
    pub deployed: &'a Bundle,
    pub checkout: &'a Checkout,
    pub merged: Merged,
}

/// What is compared of a file. The client compares one upload with another.
fn content(file: Option<&File>) -> Option<&[u8]> {
    match file? {
        File::Text(text) | File::Program(text) => Some(text.as_bytes()),
        File::Upload => Some(b"\0"),
        _ => None,
    }
}

/// The lines that an edit has added and `local` lacks, and those that it has removed and `local` still has.
fn undone_lines(before: &str, after: &str, local: &str) -> Vec<String> {
    let mut counts = BTreeMap::<&str, [usize; 3]>::new();
    for (version, text) in [before, after, local].into_iter().enumerate() {
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
            counts.entry(line).or_default()[version] += 1;
        }
    }

    let undone = counts.into_iter().filter_map(|(line, [before, after, local])| {
        let is_lost = after > before && local < after;
        let is_back = after < before && local > after;
        let verb = if is_lost { "added" } else { "removed" };
        (is_lost || is_back).then(|| format!("{verb} `{line:.LINE_CHARS_SHOWN$}`"))
    });
    undone.collect()
}

impl FileMerger<'_> {
    pub fn run(mut self) -> Merged {
        for path in self.local.settings(self.checkout) {
            self.merge_setting(Role::Compose, path);
            self.merge_setting(Role::Mount, path);
        }
        for path in &self.deployed.compose {
            if !self.local.compose.contains(path) && self.checkout.ignored.contains(path) {
                self.keep_override(path);
            }
        }
        for (path, before) in &self.deployed.before_edit {
            self.keep_edit(path, before);
        }
        self.merged
    }

    /// Compares a file, and notes it for the checkout's history.
    fn compare(&mut self, role: Role, path: &str) -> Verdict {
        let (memory, group) = (&self.checkout.memory, group_of_file(path));
        let local = content(self.local.file(role, path));
        let verdict = memory.compare(&group, path, content(self.deployed.file(role, path)), local);

        let hash = local.map(|bytes| (path.to_owned(), memory.hash(path, bytes)));
        self.merged.groups(verdict.is_settled()).insert(group, hash.into_iter().collect());
        verdict
    }

    fn merge_setting(&mut self, role: Role, path: &str) {
        let Some(local) = self.local.file(role, path) else { return };
        let verdict = self.compare(role, path);
        // The conversion keeps a missing file, and a file of variables is merged line by line.
        if content(Some(local)).is_none() || self.local.file(Role::Variables, path).is_some() {
            return;
        }

        let deployed = self.deployed.file(role, path);
        if content(deployed).is_some()
            && self.merged.choose(&self.checkout.choice, path, verdict, verdict.reason())
                == Side::Deployed
        {
            self.take_deployed(role, path);
        }
    }

    /// Only the checkout that had the deployed override removes it.
    fn keep_override(&mut self, path: &str) {
        let is_deleted = self.compare(Role::Compose, path) == Verdict::Changed;
        if !is_deleted && !self.checkout.choice.named.contains(path) {
            self.merged.bundle.compose.push(path.to_owned());
            self.take_deployed(Role::Compose, path);
        }
    }

    fn keep_edit(&mut self, path: &str, before: &str) {
        let texts = [self.deployed, self.local].map(|bundle| bundle.file(Role::Compose, path));
        let [Some(File::Text(after)), Some(File::Text(local))] = texts else { return };
        let mut undone = undone_lines(before, after, local);
        if undone.is_empty() {
            return;
        }

        undone.truncate(LINES_SHOWN);
        let why = format!("lacks an edit in the console or over REST, which {}", undone.join(", "));
        if self.merged.choose(&self.checkout.choice, path, Verdict::BothChanged, &why)
            == Side::Deployed
        {
            self.take_deployed(Role::Compose, path);
            self.merged.bundle.before_edit.insert(path.to_owned(), before.to_owned());
        }
    }

    fn take_deployed(&mut self, role: Role, path: &str) {
        let Some(file) = self.deployed.file(role, path) else { return };
        self.merged.bundle.insert(role, path, file.clone());
        self.merged.kept.insert(path.to_owned());
        if role == Role::Mount {
            return;
        }

        // A Compose file can read files that the checkout's does not. They count as missing, and so stay too.
        for (role, files) in &self.deployed.files {
            for (path, file) in files {
                let is_text = matches!(file, File::Text(_) | File::Program(_));
                let file =
                    if is_text && *role != Role::Compose { File::Missing } else { file.clone() };
                self.merged
                    .bundle
                    .files
                    .entry(*role)
                    .or_default()
                    .entry(path.clone())
                    .or_insert(file);
            }
        }
    }
}

impl Bundle {
    /// Notes that its Compose files, which had these texts, were edited without a checkout.
    pub fn note_edit(&mut self, before: BTreeMap<String, String>) {
        let now = self.compose_texts();
        for (path, text) in before.into_iter().filter(|(path, text)| now.get(path) != Some(text)) {
            self.before_edit.entry(path).or_insert(text);
        }
    }

    /// Notes a mounted file or directory that was sent without a deploy. Only a small file of text has a `text`.
    pub fn note_sent(&mut self, path: &str, text: Option<String>) {
        self.sent.insert(key_of(path), text);
    }

    /// The same project with the texts that were sent since its deploy.
    #[must_use]
    pub fn with_sent_texts(mut self) -> Self {
        let sent = Vec::from_iter(self.sent.extract_if(.., |_, text| text.is_some()));
        for (path, text) in sent {
            self.set_mounted(&path, text.unwrap_or_default());
        }
        self
    }

    /// Whether instances have been sent files at this path, which the cluster does not have.
    #[must_use]
    pub fn lacks_sent_files(&self, path: &str) -> bool {
        self.sent.get(&key_of(path)) == Some(&None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_is_undone_only_by_a_file_that_lacks_it() {
        let undone = |local| undone_lines("a: 1\nb: 1\n", "a: 2\nb: 1\n", local);
        assert_eq!(undone("a: 1\nb: 3\n"), ["removed `a: 1`", "added `a: 2`"]);
        assert!(undone("b: 3\r\n\n  a: 2").is_empty());
    }
}
