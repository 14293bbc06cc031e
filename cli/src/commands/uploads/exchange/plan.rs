//! Decides which files go to a node before a command, and which come back after it.
//!
//! # Invariants
//! - `UPL-8` A local deletion removes no file from a volume that Git ignores, or that a command has written there.
//!   Nor does a directory that has taken the place of the one that was sent.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

pub(super) use palisade_mirror::merge::is_incidental;
use palisade_mirror::{
    exchange::{Contents, Entry, Record, Survey},
    listing::is_same,
    merge::database,
};

use super::zones::{Zone, Zones, is_placeholder};

pub(super) type Entries = BTreeMap<String, Entry>;

/// Stands in for a checkout, and lists the ignored files that deploys have sent and no longer have. No merge deletes a
/// checkout's files, and they do not count as a service's.
const KEEPER: &str = "kept";

/// A command line, and where its container mounts the directory.
#[derive(Clone, Default)]
pub(in crate::commands) struct Mention {
    pub line: String,
    /// Each mounted part of the directory, with its path in the container. The whole is the empty part.
    pub places: Vec<(String, String)>,
}

impl Mention {
    fn has_word(&self, word: &str) -> bool {
        let is_in_name = |letter: char| letter.is_alphanumeric() || "._-".contains(letter);
        self.line.match_indices(word).any(|(at, _)| {
            !self.line[..at].ends_with(is_in_name)
                && !self.line[at + word.len()..].starts_with(is_in_name)
        })
    }

    /// A bare word such as `postgres` or `1` is too common to count as a file's name.
    fn names(&self, path: &str) -> bool {
        let name = path.rsplit('/').next().unwrap_or(path);
        self.paths_in_container(path).any(|full| self.has_word(&full))
            || (name.contains('.') && self.has_word(name))
    }

    fn names_directory_of(&self, path: &str) -> bool {
        self.paths_in_container(path).any(|full| {
            full.rsplit_once('/').is_some_and(|(directory, _)| self.has_word(directory))
        })
    }

    fn paths_in_container(&self, path: &str) -> impl Iterator<Item = String> {
        self.places.iter().filter_map(move |(part, target)| {
            let rest = Path::new(path).strip_prefix(part).ok()?;
            Some(format!("{target}/{}", rest.display()))
        })
    }
}

/// A local directory and its copy.
#[derive(Default)]
pub(super) struct Sides {
    pub local: Entries,
    pub remote: Survey,
    /// The id of the local directory.
    pub checkout: String,
    /// The app was last deployed from this checkout, so its ignored files are the app's.
    pub is_deployer: bool,
    /// No container can write to the copy.
    pub is_read_only: bool,
    /// The user has asked to send the deletions of ignored files too.
    pub deletes_ignored: bool,
    pub mention: Mention,
}

/// The local changes that a copy lacks.
#[derive(Default)]
pub(in crate::commands) struct Outgoing {
    /// The paths to send, with what the copy has there.
    pub expected: Contents,
    /// Files of the project that cannot be sent, because of what the service has written.
    pub conflicts: Vec<String>,
    /// Files that look like this machine's own data.
    pub left: Vec<String>,
    /// Files that the directory no longer has, and of which the node may have the only copy.
    pub kept: Vec<String>,
    /// The directory is not the one that was sent, so the node must remember to keep those.
    pub(super) is_replaced: bool,
    pub(super) record: Record,
}

/// What has changed in a copy during a command.
#[derive(Default)]
pub(super) struct Incoming {
    /// The paths to fetch, with what the local directory has there.
    pub expected: Contents,
    /// Files of the command that would overwrite a local change.
    pub conflicts: Vec<String>,
    /// Files that a service may have written.
    pub unclear: Vec<String>,
}

/// The content of a file in a copy, as in a listing. It has none if the copy lacks it.
pub(super) struct DeployedFile<'a>(pub Option<&'a str>);

enum Verdict {
    Send,
    /// Both sides have it already.
    Agree,
    Conflict,
    Leave,
    /// It is gone locally, and stays in the copy.
    Keep,
    Skip,
}

/// A file whose hash was not asked for equals no other.
fn content<'a>(entries: &'a Entries, path: &str) -> Option<&'a str> {
    entries.get(path).map(|entry| entry.content.as_deref().unwrap_or("unknown"))
}

fn changed<'a>(before: &'a Entries, after: &'a Entries) -> BTreeSet<&'a String> {
    let stamp = |entries: &'a Entries, path: &str| entries.get(path).map(|entry| &entry.stamp);
    let paths = before.keys().chain(after.keys());
    paths.filter(|path| stamp(before, path) != stamp(after, path)).collect()
}

/// Whether a copy's file is one that a deploy has sent.
fn is_as_sent(copy: &Survey, path: &str) -> bool {
    let mut known =
        [&copy.sent.files, &copy.sent.others].into_iter().filter_map(|all| all.get(path));
    known.any(|sent| is_same(Some(sent), content(&copy.entries, path)))
}

/// Whether a copy has a file that no checkout has sent or fetched.
fn is_written(copy: &Survey, path: &str) -> bool {
    let Some(entry) = copy.entries.get(path) else { return false };
    let mut exchanged = copy.sent.checkouts.iter().filter_map(|checkout| checkout.files.get(path));
    // An engine leaves empty files and directories where it has mounted something.
    let has_data = entry.bytes > 0 || copy.sent.files.contains_key(path);
    entry.is_open
        || (has_data
            && !is_as_sent(copy, path)
            && !exchanged.any(|known| is_same(known.as_deref(), content(&copy.entries, path))))
}

fn zones_of<'a>(zones: &Zones, paths: impl Iterator<Item = &'a String>) -> BTreeSet<Zone<'a>> {
    paths.filter(|path| !is_incidental(path)).map(|path| zones.of(path)).collect()
}

impl Sides {
    fn files_of(&self, id: &str) -> Option<&Contents> {
        let mut all = self.remote.sent.checkouts.iter();
        all.find(|checkout| checkout.id == id).map(|checkout| &checkout.files)
    }

    fn own(&self) -> Option<&Contents> {
        self.files_of(&self.checkout)
    }

    /// Whether the copy has a file as it was when a deploy left it there.
    pub fn is_kept(&self, path: &str) -> bool {
        let known = self.files_of(KEEPER).and_then(|kept| kept.get(path));
        known.is_some_and(|known| is_same(known.as_deref(), content(&self.remote.entries, path)))
    }

    /// The record that makes deploys leave these files in the copy. It forgets those that have been deleted there.
    pub fn keeping<'a>(&self, paths: impl Iterator<Item = &'a String>) -> Record {
        let mut record = Record::default();
        KEEPER.clone_into(&mut record.own.id);

        let earlier = self.files_of(KEEPER).into_iter().flat_map(Contents::keys);
        for path in earlier.filter(|path| !self.remote.entries.contains_key(*path)) {
            record.own.files.insert(path.clone(), None);
        }
        for path in paths {
            let now = content(&self.remote.entries, path).map(str::to_owned);
            record.own.files.insert(path.clone(), now);
        }
        record
    }

    /// The copy's files that a service has written, or that are another checkout's.
    pub fn foreign(&self) -> impl Iterator<Item = &String> {
        self.remote.entries.keys().filter(|path| {
            let is_ours = self.is_own(path) || self.is_kept(path);
            is_written(&self.remote, path) || (self.remote.sent.is_exchanged(path) && !is_ours)
        })
    }

    pub fn is_own(&self, path: &str) -> bool {
        self.own().is_some_and(|own| own.contains_key(path))
    }

    /// What both sides had when they last agreed.
    fn base(&self, path: &str) -> Option<&str> {
        match self.own().and_then(|own| own.get(path)) {
            Some(content) => content.as_deref(),
            None => self.remote.sent.files.get(path).map(String::as_str),
        }
    }

    /// What the copy has of a setting. `None` stands for a file that a service or this checkout's commands have
    /// written, which the other rules protect.
    pub fn deployed_setting(&self, path: &str) -> Option<DeployedFile<'_>> {
        let now = content(&self.remote.entries, path);
        let sent = self.remote.sent.files.get(path).map(String::as_str);
        let is_compared = !is_written(&self.remote, path) && !self.is_own(path);
        is_compared.then_some(DeployedFile(if now.is_none() || is_same(sent, now) {
            sent
        } else {
            now
        }))
    }

    pub fn written(&self) -> impl Iterator<Item = &String> {
        self.remote.entries.keys().filter(|path| is_written(&self.remote, path))
    }

    pub(crate) fn has_locally(&self, path: &str, wanted: Option<&str>) -> bool {
        content(&self.local, path) == wanted
    }

    /// Of the files that were fetched and have not changed since, those of which the copy has no record. The first list has
    /// those that the copy has in an earlier version. The second has the rest, which it lacks or its service has written.
    pub(crate) fn forgotten(&self, fetched: &Contents) -> (Contents, Contents) {
        let is_forgotten = |(path, local): &(String, Option<String>)| {
            let local = local.as_deref();
            local != self.base(path) && local != content(&self.remote.entries, path)
        };
        fetched.clone().into_iter().filter(is_forgotten).partition(|(path, _)| {
            self.remote.entries.contains_key(path) && !is_written(&self.remote, path)
        })
    }

    fn is_directory(&self, path: &str) -> bool {
        let mut entries = self.local.get(path).into_iter().chain(self.remote.entries.get(path));
        entries.all(Entry::is_directory)
    }

    /// The paths that have changed locally, and those that the command names and the copy has lost.
    pub fn differences(&self) -> BTreeSet<&String> {
        let own = self.own().into_iter().flat_map(Contents::keys);
        let paths = self.local.keys().chain(self.remote.sent.files.keys()).chain(own);
        let is_lost =
            |path: &str| !self.remote.entries.contains_key(path) && self.mention.names(path);
        paths
            .filter(|path| content(&self.local, path) != self.base(path) || is_lost(path))
            .collect()
    }

    /// Whether the local directory has real files below a prefix. A fresh clone has none of the ignored ones.
    fn has_files_in(&self, prefix: &str) -> bool {
        let below =
            self.local.range(prefix.to_owned()..).take_while(|(path, _)| path.starts_with(prefix));
        below.into_iter().any(|(path, entry)| !entry.is_directory() && !is_placeholder(path))
    }

    /// Whether the directory has nothing in common with what was sent. A fetch or `docker run -v` creates such a one where
    /// the old one has been moved away. What it lacks was never deleted.
    fn is_replaced(&self, zones: &Zones) -> bool {
        let mut files = self
            .local
            .iter()
            .filter(|(path, entry)| !entry.is_directory() && !is_placeholder(path));
        !self.is_read_only
            && !self.deletes_ignored
            && files.all(|(path, _)| {
                !self.remote.sent.files.contains_key(path) && !zones.is_tracked(path)
            })
    }

    /// The files of the copy that the directory lacks, and that neither Git nor a local file of another name has.
    fn only_in_copy(&self, zones: &Zones) -> BTreeSet<&String> {
        let present = BTreeSet::from_iter(self.local.keys().map(|path| content(&self.local, path)));
        let is_only_there = |path: &&String| {
            !self.local.contains_key(*path)
                && !zones.is_tracked(path)
                && !present.contains(&content(&self.remote.entries, path))
        };
        self.remote.entries.keys().filter(is_only_there).collect()
    }

    /// `is_data` says that the service writes in the path's zone, and `is_mixed` that it writes to its database.
    fn judge(&self, path: &str, zone: Zone<'_>, is_data: bool, is_mixed: bool) -> Verdict {
        let (wanted, now) = (content(&self.local, path), content(&self.remote.entries, path));
        let is_own = self.is_own(path);
        if wanted == now || (is_same(wanted, now) && !is_same(wanted, self.base(path))) {
            return Verdict::Agree;
        }
        let is_replaceable = !is_mixed
            && (now.is_none()
                || is_same(now, self.base(path))
                || is_as_sent(&self.remote, path)
                || self.is_kept(path));

        if wanted.is_none() {
            // `UPL-8`. A checkout's record does not say whether it has sent a file, or a command has written it.
            return match zone {
                _ if is_own => Verdict::Keep,
                _ if self.remote.sent.is_exchanged(path) || !self.has_files_in("") => Verdict::Skip,
                Zone::Project if is_data || !is_replaceable => Verdict::Conflict,
                Zone::Project => Verdict::Send,
                // A read-only copy has only what was uploaded, and each deploy replaces it as a whole.
                _ if !self.is_read_only && !self.deletes_ignored => Verdict::Keep,
                _ if is_data || !is_replaceable => Verdict::Leave,
                Zone::Whole => Verdict::Send,
                Zone::Directory(top) if self.has_files_in(&format!("{top}/")) => Verdict::Send,
                _ => Verdict::Leave,
            };
        }
        // A volume that was filled in another way has no record, and the directory may be an old copy of it.
        let is_project = zone == Zone::Project && !(is_data && self.remote.sent.files.is_empty());
        let is_needed = is_project || self.mention.names(path);
        // Each checkout has its own `.env`.
        let is_for_app = match zone {
            _ if self.is_deployer || is_own => true,
            Zone::Project | Zone::Directory(_) => true,
            Zone::Whole => self.is_read_only || now.is_none(),
            Zone::File(_) => is_needed && now.is_none(),
        };
        if is_replaceable && is_for_app && (is_needed || !is_data) {
            Verdict::Send
        } else if is_needed {
            Verdict::Conflict
        } else {
            Verdict::Leave
        }
    }

    pub fn outgoing(&self, zones: &Zones) -> Outgoing {
        let data = zones_of(zones, self.written());
        // A reader writes `-shm` too.
        let written = self.written().filter(|path| !path.ends_with("-shm"));
        let databases = BTreeSet::from_iter(written.map(|path| database(path)));

        let spared =
            if self.is_replaced(zones) { self.only_in_copy(zones) } else { BTreeSet::new() };
        let mut plan = Outgoing::default();
        plan.record.own.id.clone_from(&self.checkout);
        for path in self.differences() {
            let (zone, wanted) = (zones.of(path), content(&self.local, path).map(str::to_owned));
            let is_private = self.is_own(path) && !zones.is_tracked(path);
            let mut verdict =
                self.judge(path, zone, data.contains(&zone), databases.contains(database(path)));
            if spared.contains(path) && matches!(verdict, Verdict::Send | Verdict::Conflict) {
                verdict = Verdict::Keep;
                plan.is_replaced = true;
            }
            match verdict {
                Verdict::Send => {
                    let now = content(&self.remote.entries, path).map(str::to_owned);
                    plan.expected.insert(path.clone(), now);
                    if zone != Zone::Whole && !is_private {
                        plan.record.sent.insert(path.clone(), wanted.clone());
                        plan.record.is_ahead = true;
                    }
                    if zone != Zone::Project || is_private {
                        plan.record.own.files.insert(path.clone(), wanted);
                    }
                }
                Verdict::Agree if zones.is_tracked(path) => {
                    plan.record.sent.insert(path.clone(), wanted);
                    plan.record.is_ahead = true;
                }
                Verdict::Agree => _ = plan.record.own.files.insert(path.clone(), wanted),
                _ if self.is_directory(path) => {}
                Verdict::Conflict => plan.conflicts.push(path.clone()),
                Verdict::Leave => plan.left.push(path.clone()),
                Verdict::Keep => plan.kept.push(path.clone()),
                Verdict::Skip => {}
            }
        }
        // A generated file that has been committed since is now every checkout's.
        for path in self.local.keys().filter(|path| self.remote.sent.is_exchanged(path)) {
            let wanted = content(&self.local, path);
            if zones.is_tracked(path) && wanted == self.base(path) {
                plan.record.sent.insert(path.clone(), wanted.map(str::to_owned));
            }
        }
        plan
    }

    /// Whether the copy would have other files below `part` than the directory, even after a plan is carried out.
    pub fn keeps_other_data(&self, part: &str, plan: &Outgoing) -> bool {
        let is_below = |path: &&String| Path::new(path).starts_with(part);
        // A fetched file comes from the copy, which may have moved on since.
        let is_users = |path: &&String| {
            !self.is_directory(path) && !is_placeholder(path) && !self.is_own(path)
        };
        let files = Vec::from_iter(self.local.keys().filter(is_below).filter(is_users));
        let is_unsent = |path: &&String| {
            !plan.expected.contains_key(*path)
                && !is_same(content(&self.local, path), content(&self.remote.entries, path))
        };

        // A new build brings changes. A directory that brings none was replaced to undo what the service has written.
        let is_reset = !files.is_empty() && !plan.expected.keys().any(|path| is_below(&path));
        let mut written = self.written().filter(is_below);
        files.iter().any(is_unsent)
            || (is_reset
                && written.any(|path| !is_incidental(path) && !self.local.contains_key(path)))
    }

    /// What has changed in the copy, and not through a deploy or another checkout.
    pub fn changes<'a>(&'a self, after: &'a Survey) -> BTreeSet<&'a String> {
        let mut paths = changed(&self.remote.entries, &after.entries);
        paths.retain(|path| {
            let now = content(&after.entries, path);
            let sent = after.sent.files.get(*path).map(String::as_str);
            let is_deployed =
                is_same(sent, now) && sent != self.remote.sent.files.get(*path).map(String::as_str);
            !is_deployed && now != content(&self.local, path)
        });
        paths
    }

    /// `after` is the copy when the command had ended, and `later` a moment after that.
    pub fn incoming(&self, zones: &Zones, after: &Survey, later: &Survey) -> Incoming {
        let (before, changes) = (&self.remote, self.changes(after));
        let mut busy = changed(&after.entries, &later.entries);
        busy.extend(after.entries.iter().filter(|(_, entry)| entry.is_open).map(|(path, _)| path));
        // Without a service, every change is the command's. But some files of a database are of no use without the rest.
        let is_shared = before.is_in_use || later.is_in_use;
        let written = self.written().filter(|path| is_shared || changes.contains(path));
        let data = zones_of(zones, written.chain(busy.iter().copied()));

        let mut plan = Incoming::default();
        for &path in &changes {
            let (earlier, was_written) = (before.entries.get(path), is_written(before, path));
            let is_named = match earlier {
                Some(entry) if was_written => self.mention.names(path) && !entry.is_database,
                _ => self.mention.names(path) || self.mention.names_directory_of(path),
            };
            let is_clear = !was_written && !data.contains(&zones.of(path));
            let local = content(&self.local, path);
            let was_sent = local.is_none()
                || is_same(local, self.base(path))
                || is_same(local, content(&before.entries, path));

            if busy.contains(path) || !(is_clear || is_named) {
                let is_services = !is_named && earlier.is_some_and(|entry| entry.is_open);
                if !is_services
                    && after.entries.get(path).is_some_and(|entry| !entry.is_directory())
                {
                    plan.unclear.push(path.clone());
                }
            } else if was_sent {
                plan.expected.insert(path.clone(), local.map(str::to_owned));
            } else {
                plan.conflicts.push(path.clone());
            }
        }
        plan
    }
}
