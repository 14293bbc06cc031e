//! Decides whether another process's lock on a repository may be removed, and removes that of a fenced node.
//!
//! # Invariants
//! - `LOCK-1` A lock is removed before it expires only if its node is lost or removed, the lease of that node's work has
//!   run out, and the lock was not renewed since. A prune that still ran could delete data that a new backup refers to.

use std::{io, thread, time::Duration};

use palisade_node_config::volumes::StoreAccess;
use rustix::{io::Errno, system, thread::UnshareFlags};
use tokio::process::{Child, Command};

use super::objects::Objects;
use crate::{driver::Problem, system::if_found};

/// restic renews its lock every 5 minutes, and `unlock` removes another host's after this many.
const EXPIRY_MINUTES: i64 = 30;
const SHORT_ID_DIGITS: usize = 8;
const HOST_NAME_BYTES_MAX: usize = 64;

/// The state of the lock that keeps restic from running.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Lock {
    /// Its process may be running.
    Held,
    /// Its node is lost or removed, and will soon have stopped the process.
    Fencing,
    /// Its node has stopped the process.
    Fenced { short_id: String },
    /// `restic unlock` removes it.
    Expired,
}

impl Lock {
    /// Reads restic's error, which describes the lock only in words. `elapsed` is the time since `access` arrived.
    pub(super) fn of(error: &str, access: &StoreAccess, elapsed: Duration) -> Self {
        let Some(age_minutes) = age_minutes(error) else { return Self::Held };
        if age_minutes >= EXPIRY_MINUTES {
            return Self::Expired;
        }

        let own_host = host(error).and_then(|host| host.strip_suffix(&access.cluster_suffix));
        let fence = own_host.and_then(|host| access.fenced_in_seconds.get(host));
        let (Some(fenced_in_seconds), Some(short_id)) = (fence, short_id(error)) else {
            return Self::Held;
        };
        let fenced_for_seconds = elapsed.as_secs().cast_signed().saturating_sub(*fenced_in_seconds);

        if fenced_for_seconds < 0 {
            Self::Fencing
        } else if age_minutes < fenced_for_seconds / 60 {
            // Something else on that machine wrote it: a user, or the agent of another cluster.
            Self::Held
        } else {
            Self::Fenced { short_id: short_id.to_owned() }
        }
    }
}

/// `REBUILD-3`: starts restic with a suffix on its host name. restic removes a lock with its own host name if it does not
/// find the process, and a rebuilt cluster's servers may have the names of old ones that still run.
pub(super) fn spawn(mut restic: Command, suffix: &str) -> io::Result<Child> {
    if suffix.is_empty() {
        return restic.spawn();
    }

    let runtime = tokio::runtime::Handle::current();
    let start = || {
        let _entered = runtime.enter();
        match extend_host_name(suffix) {
            Err(Errno::PERM) => {
                tracing::warn!("only root can tell this node's restic locks from the old cluster's")
            }
            other => other?,
        }
        restic.spawn()
    };
    let started = thread::scope(|scope| scope.spawn(start).join());
    started.map_err(|_| io::Error::other("the thread that starts it has panicked"))?
}

/// It affects only this thread and its children.
fn extend_host_name(suffix: &str) -> rustix::io::Result<()> {
    let mut name = system::uname().nodename().to_bytes().to_vec();
    name.truncate(HOST_NAME_BYTES_MAX.saturating_sub(suffix.len()));
    name.extend(suffix.as_bytes());

    #[expect(deprecated, reason = "only `FILES` makes it unsafe")]
    rustix::thread::unshare(UnshareFlags::NEWUTS)?;
    system::sethostname(&name)
}

/// From `by PID 5 on HOST by root`.
fn host(error: &str) -> Option<&str> {
    Some(error.split_once(" by PID ")?.1.split_once(" on ")?.1.split_once(" by ")?.0)
}

/// From `storage ID e3b33aff`.
fn short_id(error: &str) -> Option<&str> {
    error.split_once("storage ID ")?.1.get(..SHORT_ID_DIGITS)
}

/// From `(1h3m18.8s ago)`.
fn age_minutes(error: &str) -> Option<i64> {
    let age = error.rsplit_once(" ago)")?.0.rsplit_once('(')?.1;
    let (hours, rest) = age.split_once('h').unwrap_or(("0", age));
    let minutes = rest.trim_end_matches("ms").split_once('m').map_or("0", |(minutes, _)| minutes);
    let [hours, minutes] = [hours, minutes].map(|text| text.parse::<u32>().ok().map(i64::from));
    Some(hours? * 60 + minutes?)
}

/// When the lock in restic's error expires.
pub(super) fn minutes_left(error: &str) -> i64 {
    (EXPIRY_MINUTES - age_minutes(error).unwrap_or(0)).max(1)
}

/// Deletes one lock of a volume's repository. `restic unlock --remove-all` would also delete those of running processes.
pub(super) async fn remove(
    access: &StoreAccess,
    volume: &str,
    short_id: &str,
) -> Result<(), Problem> {
    let objects = Objects::open(access)?;
    let failed = |error: io::Error| objects.problem("remove a lost node's lock from", &error);
    let directory = format!("{}/{volume}/locks/", access.directory);

    for name in objects.list(&directory).await.map_err(failed)?.files {
        if name.starts_with(short_id) {
            if_found(objects.delete(&format!("{directory}{name}")).await).map_err(failed)?;
            tracing::info!(volume, lock = short_id, "removed the restic lock of a fenced node");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// The host `lost` is fenced 100 seconds after the grant.
    fn lock(host: &str, age: &str, elapsed_seconds: u64) -> Lock {
        let error = format!(
            "repository is already locked exclusively by PID 5 on {host} by root (UID 0, GID 0); lock was created at \
             2026-01-01 06:48:31 ({age} ago); storage ID e3b33aff"
        );
        let mut access = StoreAccess::default();
        access.fenced_in_seconds.insert("lost".to_owned(), 100);
        Lock::of(&error, &access, Duration::from_secs(elapsed_seconds))
    }

    #[test]
    fn the_lock_of_any_other_host_is_removed_only_once_it_has_expired() {
        for age in ["45ms", "29m59s", "-1h2m0s", "?"] {
            assert_eq!(lock("laptop", age, 100), Lock::Held, "{age}");
        }
        for age in ["30m1s", "1h0m2s"] {
            assert_eq!(lock("laptop", age, 100), Lock::Expired, "{age}");
        }
    }

    #[test]
    fn a_lost_nodes_lock_is_removed_after_its_lease_unless_it_was_renewed() {
        assert_eq!(lock("lost", "2m3s", 99), Lock::Fencing, "LOCK-1");
        assert_eq!(lock("lost", "2m3s", 100), Lock::Fenced { short_id: "e3b33aff".to_owned() });
        assert_eq!(lock("lost", "2m3s", 400), Lock::Held, "LOCK-1");
    }

    #[tokio::test]
    async fn only_the_process_of_a_rebuilt_cluster_gets_another_host_name() {
        let before = system::uname();
        let mut command = Command::new("uname");
        command.arg("-n").stdout(std::process::Stdio::piped());

        let printed = spawn(command, "-r2").unwrap().wait_with_output().await.unwrap().stdout;
        assert_eq!(printed.ends_with(b"-r2\n"), rustix::process::geteuid().is_root(), "REBUILD-3");
        assert_eq!(system::uname().nodename(), before.nodename());
    }

    #[tokio::test]
    async fn other_locks_stay() {
        let store = tempfile::tempdir().unwrap();
        let locks = store.path().join("lab/db-1.data/locks");
        fs::create_dir_all(&locks).unwrap();
        let names = ["e3b33aff00", "811aaee1d3"];
        for name in names {
            fs::write(locks.join(name), "").unwrap();
        }
        let access = StoreAccess {
            url: store.path().display().to_string(),
            directory: "lab".to_owned(),
            ..Default::default()
        };

        remove(&access, "db-1.data", "e3b33aff").await.unwrap();
        assert_eq!(names.map(|name| locks.join(name).exists()), [false, true]);
    }
}
