//! Files, clocks, processes, cgroups and netlink. Nothing here knows about instances.

pub(crate) mod cgroup;
pub(crate) mod dir_lock;
pub(crate) mod durable;
pub(crate) mod links;
pub(crate) mod pid;
pub(crate) mod program;
mod runtime;
pub(crate) mod space;

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

pub use runtime::TokioRuntime;
pub(crate) use runtime::{blocking, now_ms};
use rustix::io::Errno;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Where the system's programs are looked for.
pub(crate) const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// How much of a program's output [`keep_tail`] keeps.
pub(crate) const TAIL_BYTES: usize = 4096;

/// A failure, with a machine-readable code and a human-readable message.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, thiserror::Error)]
#[error("{code}: {message}")]
pub struct Problem {
    /// Such as `COMMAND_NOT_FOUND`.
    pub code: String,
    /// The human-readable message.
    pub message: String,
}

impl Problem {
    /// Creates a problem.
    #[must_use]
    pub fn new(code: &str, message: impl Into<String>) -> Self {
        Self { code: code.to_owned(), message: message.into() }
    }
}

pub(crate) fn unavailable(why: impl Into<String>) -> Problem {
    Problem::new("UNAVAILABLE", why)
}

/// Locks a mutex, also one whose last holder panicked.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The absolute path, or the path itself if there is no working directory.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Turns "not found" into `None`.
pub(crate) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Whether a system call took effect. The `harmless` error becomes `false`.
pub(crate) fn ignoring(harmless: Errno, result: Result<(), Errno>) -> io::Result<bool> {
    if result == Err(harmless) { Ok(false) } else { Ok(result.map(|()| true)?) }
}

/// Reads to the end and returns the last [`TAIL_BYTES`] bytes.
pub(crate) async fn read_tail(mut reader: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let (mut tail, mut buffer) = (Vec::new(), vec![0; TAIL_BYTES]);
    loop {
        let read = reader.read(&mut buffer).await?;
        if read == 0 {
            return Ok(tail);
        }
        keep_tail(&mut tail, buffer.get(..read).unwrap_or_default());
    }
}

/// Appends `more` and keeps the last [`TAIL_BYTES`] bytes.
pub(crate) fn keep_tail(tail: &mut Vec<u8>, more: &[u8]) {
    tail.extend_from_slice(more);
    tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
}
