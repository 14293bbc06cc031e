//! Waits for the kernel's notifications of out-of-memory kills in an instance's cgroup.

use std::{
    fs::{self, File},
    io::{self, Read, Seek},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    time::Duration,
};

use palisade_backoff::doubled;
use rustix::event::{EventfdFlags, eventfd};
use tokio::io::{Interest, unix::AsyncFd};

use super::cgroup::{CONTROL_V1, EVENTS_V2, field, put};

/// Waits until there are more than `known` kills. `false`: the groups have no memory controller,
/// or were removed.
pub(crate) async fn more_kills(dirs: &[PathBuf], known: u64) -> io::Result<bool> {
    for dir in dirs {
        let result = if dir.join(EVENTS_V2).exists() {
            wait_v2(dir, known).await
        } else if dir.join(CONTROL_V1).exists() {
            wait_v1(dir, known).await
        } else {
            continue;
        };
        return match result {
            Ok(()) => Ok(true),
            Err(_) if !dir.join("cgroup.procs").exists() => Ok(false),
            Err(error) => Err(error),
        };
    }
    Ok(false)
}

#[expect(deprecated, reason = "its successor is an unsafe function; an owned file is sound")]
fn register(file: File, interest: Interest) -> io::Result<AsyncFd<File>> {
    AsyncFd::with_interest(file, interest)
}

async fn wait_v2(dir: &Path, known: u64) -> io::Result<()> {
    exceeds(&dir.join(EVENTS_V2), "oom_kill", known).await
}

/// Waits until a counter in a version 2 events file is above `known`.
#[allow(clippy::disallowed_methods, reason = "the process driver is never simulated")]
pub(super) async fn exceeds(path: &Path, key: &str, known: u64) -> io::Result<()> {
    let events = register(File::open(path)?, Interest::PRIORITY)?;
    loop {
        // Reading through this descriptor is what acknowledges a notification.
        let (mut file, mut text) = (events.get_ref(), String::new());
        file.rewind()?;
        file.read_to_string(&mut text)?;
        if field(&text, key).is_some_and(|count| count > known) {
            return Ok(());
        }
        events.ready(Interest::PRIORITY).await?.clear_ready();
        // The other counters change a hundred times a second in a group that is at its limit.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[allow(clippy::disallowed_methods, reason = "the process driver is never simulated")]
async fn wait_v1(dir: &Path, known: u64) -> io::Result<()> {
    let path = dir.join(CONTROL_V1);
    let event = File::from(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
    let control = File::open(&path)?;
    put(dir, "cgroup.event_control", format!("{} {}", event.as_raw_fd(), control.as_raw_fd()))?;
    drop(control);
    let event = register(event, Interest::READABLE)?;
    let mut pause = None;
    while field(&fs::read_to_string(&path)?, "oom_kill").is_none_or(|count| count <= known) {
        // The notification comes before the kill is counted, and a kill need not follow.
        pause = match pause {
            Some(pause) if pause < Duration::from_secs(5) => {
                tokio::time::sleep(pause).await;
                Some(doubled(pause, Duration::MAX))
            }
            _ => {
                event.async_io(Interest::READABLE, |mut file| file.read(&mut [0; 8])).await?;
                Some(Duration::from_millis(10))
            }
        };
    }
    Ok(())
}
