//! The rules of `develop.watch`, and the files that each one covers. Everything here blocks.

use std::{
    collections::BTreeMap,
    fs::{self, Metadata},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use palisade_state::json::from_value;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    commands::{
        app::items,
        uploads::patterns::{Patterns, read_ignore_file},
    },
    output::{Failure, Outcome, text},
};

/// What Git, editors and a development cluster write by themselves.
const ALWAYS_IGNORED: &str =
    "**/.git **/.idea **/.DS_Store **/.palisade-dev **/*~ **/.*.sw? **/.#* **/#*# **/*___jb_*___";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Rebuild,
    Restart,
    Sync,
    #[serde(rename = "sync+restart")]
    SyncRestart,
    #[serde(rename = "sync+exec")]
    SyncExec,
}

impl Action {
    pub(crate) fn syncs(self) -> bool {
        !matches!(self, Self::Rebuild | Self::Restart)
    }
}

/// A command to run in a service's containers.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Exec {
    pub command: Vec<String>,
    pub user: Option<String>,
    pub working_dir: String,
    pub environment: BTreeMap<String, Option<String>>,
    pub privileged: bool,
}

/// An entry of `develop.watch`.
pub(super) struct Rule {
    pub path: PathBuf,
    pub action: Action,
    pub exec: Exec,
    pub syncs_at_start: bool,
    /// Where `path` is in a container.
    target: PathBuf,
    included: Patterns,
    ignored: Vec<Patterns>,
}

/// What shows that a path has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stamp {
    Directory,
    File { bytes: u64, mode: u32, inode: u64, seconds: i64, nanoseconds: i64 },
}

pub(super) type Snapshot = BTreeMap<PathBuf, Stamp>;

/// What a sync does.
#[derive(Default)]
pub(super) struct Changes {
    /// Local paths, each with its path from the container's root.
    pub copied: Vec<(PathBuf, PathBuf)>,
    /// Absolute paths in the container.
    pub deleted: Vec<String>,
}

impl Rule {
    /// `service` is in the canonical form.
    pub(crate) fn of_service(name: &str, service: &Value) -> Outcome<Vec<Self>> {
        let read = |(position, entry): (usize, &Value)| {
            Self::read(entry, &service["build"]).map_err(|why| {
                Failure::usage(format!("services.{name}.develop.watch[{position}]: {why}"))
            })
        };
        items(&service["develop"], "watch").iter().enumerate().map(read).collect()
    }

    fn read(entry: &Value, build: &Value) -> Result<Self, String> {
        let path = PathBuf::from(text(entry, "/path").ok_or("needs a `path`")?);
        let action = from_value::<Action>(&entry["action"])
            .map_err(|_| "`action` must be sync, sync+restart, sync+exec, restart or rebuild")?;
        if action == Action::Rebuild && build.is_null() {
            return Err("cannot rebuild a service that has no `build`".to_owned());
        }
        let target = text(entry, "/target");
        if action.syncs() && target.is_none() {
            return Err("needs a `target` to sync to".to_owned());
        }

        let mut exec = Exec::default();
        if action == Action::SyncExec {
            if items(&entry["exec"], "command").is_empty() {
                return Err("needs `exec.command`".to_owned());
            }
            exec = from_value::<Exec>(&entry["exec"]).map_err(|error| format!("exec: {error}"))?;
            if exec.privileged {
                return Err("`exec.privileged` is not supported; set `privileged` on the service"
                    .to_owned());
            }
        }

        let patterns = |key: &str| {
            let listed = items(entry, key).iter().chain([&entry[key]]);
            Patterns::new(&path, listed.filter_map(Value::as_str))
        };
        let included = patterns("include");
        let mut ignored = vec![patterns("ignore"), Patterns::new(&path, ALWAYS_IGNORED.split(' '))];
        ignored.extend(ignored_by_build(build)?);

        let syncs_at_start = action.syncs() && entry["initial_sync"] == true;
        let target = Path::new("/").join(target.unwrap_or_default());
        Ok(Self { path, action, exec, syncs_at_start, target, included, ignored })
    }

    /// Its files as they are now. The path need not exist yet.
    pub fn scan(&self) -> Outcome<Snapshot> {
        let mut snapshot = Snapshot::new();
        let scanned = fs::metadata(&self.path)
            .and_then(|found| self.visit(&self.path, &found, &mut snapshot));
        unless_out_of_reach(scanned).map_err(|error| {
            Failure::caused(format!("cannot watch {}", self.path.display()), &error)
        })?;
        Ok(snapshot)
    }

    fn visit(&self, path: &Path, found: &Metadata, snapshot: &mut Snapshot) -> io::Result<()> {
        let is_watched = (self.included.is_empty() || self.included.cover(path))
            && !self.ignored.iter().any(|patterns| patterns.cover(path));
        if is_watched && (found.is_file() || found.is_symlink()) {
            let stamp = Stamp::File {
                bytes: found.len(),
                mode: found.mode(),
                inode: found.ino(),
                seconds: found.mtime(),
                nanoseconds: found.mtime_nsec(),
            };
            snapshot.insert(path.to_owned(), stamp);
        }
        if !found.is_dir() || self.ignored.iter().any(|patterns| patterns.cover_wholly(path)) {
            return Ok(());
        }

        // The target itself is never deleted, since the image may have more in it.
        if is_watched && path != self.path {
            snapshot.insert(path.to_owned(), Stamp::Directory);
        }
        for child in fs::read_dir(path)? {
            let child = child?;
            unless_out_of_reach(
                child.metadata().and_then(|found| self.visit(&child.path(), &found, snapshot)),
            )?;
        }
        Ok(())
    }

    /// What brings a container from one snapshot to the other.
    pub fn changes(&self, before: &Snapshot, now: &Snapshot) -> Changes {
        let inside = |path: &Path| -> PathBuf {
            self.target.iter().chain(path.iter().skip(self.path.iter().count())).collect()
        };
        let is_directory = |stamp: &Stamp| *stamp == Stamp::Directory;

        let mut changes = Changes::default();
        for (path, stamp) in before {
            if now.get(path).map(is_directory) != Some(is_directory(stamp)) {
                changes.deleted.push(inside(path).display().to_string());
            }
        }
        for (path, stamp) in now.iter().filter(|(path, stamp)| before.get(*path) != Some(*stamp)) {
            // Any other directory comes with its files. A copy of it would include the ignored ones.
            let is_empty =
                || fs::read_dir(path).is_ok_and(|mut children| children.next().is_none());
            if !is_directory(stamp) || is_empty() {
                changes.copied.push((path.clone(), inside(path).iter().skip(1).collect()));
            }
        }
        changes
    }
}

/// Files vanish during a scan, and a local database's directory often belongs to another user.
fn unless_out_of_reach(scanned: io::Result<()>) -> io::Result<()> {
    use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    match scanned {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => Ok(()),
        other => other,
    }
}

/// The patterns of a build's `.dockerignore`.
fn ignored_by_build(build: &Value) -> Result<Option<Patterns>, String> {
    let Some(context) = text(build, "/context").map(Path::new) else { return Ok(None) };
    let ignore = read_ignore_file(context, text(build, "/dockerfile").unwrap_or("Dockerfile"))?;
    Ok(ignore.map(|ignore| Patterns::new(context, ignore.lines())))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_sync_has_what_changed_and_is_not_ignored() {
        let project = tempfile::tempdir().unwrap();
        let source = project.path().join("src");
        let write = |name: &str, text: &str| {
            fs::create_dir_all(source.join(name).parent().unwrap()).unwrap();
            fs::write(source.join(name), text).unwrap();
        };
        fs::write(project.path().join(".dockerignore"), "**/.env\n").unwrap();
        for name in ["same", "edited", "gone"] {
            write(name, "1");
        }
        let entry =
            json!({"path": source, "action": "sync", "target": "/app", "ignore": ["cache/"]});
        let rule = Rule::read(&entry, &json!({"context": project.path()})).unwrap();
        let before = rule.scan().unwrap();

        for name in ["edited", "new/file", "new/.env", "cache/file", ".edited.swp"] {
            write(name, "22");
        }
        fs::remove_file(source.join("gone")).unwrap();
        let Changes { copied, deleted } = rule.changes(&before, &rule.scan().unwrap());
        assert_eq!(
            copied,
            ["edited", "new/file"].map(|name| (source.join(name), Path::new("app").join(name)))
        );
        assert_eq!(deleted, ["/app/gone"]);
    }

    #[test]
    fn a_rule_that_cannot_work_is_refused() {
        for (entry, lacking) in [
            (json!({"path": "/a", "action": "rebuild"}), "`build`"),
            (json!({"path": "/a", "action": "sync"}), "`target`"),
            (json!({"path": "/a", "action": "sync+exec", "target": "/a"}), "`exec.command`"),
        ] {
            assert!(Rule::read(&entry, &Value::Null).is_err_and(|why| why.contains(lacking)));
        }
    }
}
