//! Files, clocks, processes, cgroups and netlink. Nothing here knows about instances.

mod basics;
pub(crate) mod cgroup;
pub(crate) mod containers;
pub(crate) mod descendants;
pub(crate) mod dir_lock;
pub(crate) mod durable;
pub(crate) mod files;
pub(crate) mod flush;
pub(crate) mod links;
pub(crate) mod oom;
pub(crate) mod pid;
pub(crate) mod program;
mod runtime;
pub(crate) mod shutdown;
pub(crate) mod space;

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

pub use basics::Problem;
pub(crate) use basics::{SYSTEM_PATH, if_found, ignoring, now_ms};
pub use runtime::TokioRuntime;
pub(crate) use runtime::blocking;
use tokio::io::{AsyncRead, AsyncReadExt};

/// How much of a program's output [`keep_tail`] keeps.
pub(crate) const TAIL_BYTES: usize = 4096;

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

/// Does blocking work on a few items, each on a thread of its own. It waits for all, and returns their results in order.
pub(crate) fn in_parallel<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> std::io::Result<R> + Sync,
) -> std::io::Result<Vec<R>> {
    std::thread::scope(|scope| {
        let start = |item| std::thread::Builder::new().spawn_scoped(scope, || work(item));
        let threads = items.into_iter().map(start).collect::<std::io::Result<Vec<_>>>()?;
        let finish = |thread: std::thread::ScopedJoinHandle<'_, _>| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        threads.into_iter().map(finish).collect()
    })
}
