//! Keeps an instance from starting on a writable host path while one that is going away can still write there.
//!
//! The control plane waits for a predecessor, but forgets the instances of a lost node, which may return (`SAFE-1`).
//! Instances that are meant to run at the same time may share a path.

use std::{fs, path::PathBuf, time::Duration};

use palisade_proto::agent::{InstanceSpec, Wanted};

use super::{Engine, act::Work, driver_name};
use crate::{
    driver::{Problem, Process},
    edge::blocking,
};

/// The code of an instance that waits.
pub(super) const IN_USE: &str = "HOST_PATH_IN_USE";
/// The pause before its start is repeated.
pub(super) const CHECK_AGAIN: Duration = Duration::from_millis(250);

/// An instance that is going away, and the real paths that it can write to; `None` if they are unknown.
type Writer = (String, Option<Vec<PathBuf>>);

impl Engine {
    /// Work that fails with [`IN_USE`] if the instance must wait. `None` if there is nothing to check.
    pub(super) fn check_host_paths(&self, spec: &InstanceSpec) -> Option<Work> {
        // An engine without content mounts nothing.
        self.content.as_ref()?;
        let writable =
            spec.mounts.iter().filter(|mount| mount.volume.is_empty() && !mount.read_only);
        let paths: Vec<String> = writable.map(|mount| mount.host_path.clone()).collect();
        if paths.is_empty() {
            return None;
        }
        let writers = self.leaving_writers(&driver_name(spec));
        Some(Box::pin(async move {
            let checked = blocking(move || check(&paths, &writers)).await;
            checked.map_err(|error| {
                Problem::new("IO_ERROR", format!("cannot check its host paths: {error}"))
            })?
        }))
    }

    /// The instances that may run although they are not wanted up. Unknown paths count only within one driver, or every
    /// process that stops would hold up containers.
    fn leaving_writers(&self, driver: &str) -> Vec<Writer> {
        let is_up =
            |id| self.instance_spec(id).is_some_and(|spec| spec.wanted() != Wanted::Offline);
        let leaving = self.observed.iter().filter(|(id, seen)| seen.may_run() && !is_up(id));
        let writers = leaving.filter_map(|(id, seen)| {
            // The details are those of the last run that was seen, not of one that is being started.
            let runs = seen
                .instance
                .as_ref()
                .is_some_and(|one| matches!(one.process, Process::Running { .. }));
            let paths = seen.track.details.writable_host_paths.clone().filter(|_| runs);
            let counts = paths.is_some() || self.driver_of.get(id).is_some_and(|own| own == driver);
            counts.then(|| (id.clone(), paths))
        });
        writers.collect()
    }
}

fn check(paths: &[String], writers: &[Writer]) -> Result<(), Problem> {
    for path in paths {
        // The start reports a path that cannot be resolved.
        let Ok(real) = fs::canonicalize(path) else { continue };
        let overlaps = |other: &&PathBuf| real.starts_with(other) || other.starts_with(&real);
        for (id, theirs) in writers {
            let why = match theirs.as_ref().map(|theirs| theirs.iter().find(overlaps)) {
                Some(Some(other)) => format!("it can still write to {}", other.display()),
                Some(None) => continue,
                None => "it may use the same path".to_owned(),
            };
            let message =
                format!("waiting for {id} to stop before mounting the host path {path}: {why}");
            return Err(Problem::new(IN_USE, message));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_a_nested_a_linked_and_an_unknown_path_are_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        for name in ["srv/db/wal", "srv/db2"] {
            fs::create_dir_all(top.join(name)).unwrap();
        }
        std::os::unix::fs::symlink(top.join("srv/db"), top.join("link")).unwrap();
        let is_free = |name: &str, theirs| {
            check(&[top.join(name).display().to_string()], &[("old".to_owned(), theirs)]).is_ok()
        };
        let db = Some(vec![top.join("srv/db")]);
        for name in ["srv/db", "srv/db/wal", "srv", "link"] {
            assert!(!is_free(name, db.clone()), "{name}");
        }
        assert!(is_free("srv/db2", db) && !is_free("srv/db2", None));
    }
}
