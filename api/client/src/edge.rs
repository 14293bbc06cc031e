//! The client's only source of time, tasks and randomness. Nothing here affects replicated state.
#![allow(
    clippy::disallowed_methods,
    reason = "the command line is a real program at the edge; nothing of it runs in the simulator"
)]

use std::{
    future::Future,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use rand::Rng as _;

/// A point on the monotonic clock.
pub type Moment = Instant;

/// Now, on the monotonic clock.
#[must_use]
pub fn now() -> Moment {
    Instant::now()
}

/// Now, as wall-clock milliseconds since 1970.
#[must_use]
pub fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Waits.
pub async fn sleep(duration: Duration) {
    tokio::time::sleep(duration).await;
}

/// Sleeps by blocking the thread, for the few commands that have no runtime.
pub fn pause(duration: Duration) {
    std::thread::sleep(duration);
}

/// The future's output, or `None` on timeout.
pub async fn within<T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(limit, future).await.ok()
}

/// Starts a task.
pub fn spawn<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    tokio::spawn(task)
}

/// Runs blocking work off the executor's threads; `None` when it panicked.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tokio::task::spawn_blocking(work).await.ok()
}

/// Starts a detached thread.
///
/// # Errors
/// The system has no thread to spare.
pub fn try_thread(work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new().spawn(work).map(drop).map_err(|error| {
        std::io::Error::new(error.kind(), format!("cannot start a thread: {error}"))
    })
}

/// As [`try_thread`], for tests: it panics if that fails.
pub fn thread(work: impl FnOnce() + Send + 'static) {
    drop(std::thread::spawn(work));
}

/// Random bytes good enough for secrets: from the thread's generator, which the system seeds.
#[must_use]
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rand::rng().fill_bytes(&mut bytes);
    bytes
}

/// A random number below `limit`, which is not 0.
#[must_use]
pub(crate) fn random_below(limit: u64) -> u64 {
    u64::from_le_bytes(random_bytes()) % limit.max(1)
}

/// A key under which a write is applied at most once.
#[must_use]
pub fn idempotency_key() -> String {
    hex::encode(random_bytes::<16>())
}

/// Completes at the first SIGINT or SIGTERM. Never completes if the signal handlers cannot be installed.
pub async fn stop_signal() {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut interrupt), Ok(mut terminate)) =
        (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        return std::future::pending().await;
    };
    futures::future::select(Box::pin(interrupt.recv()), Box::pin(terminate.recv())).await;
}

/// Completes when standard input closes.
///
/// A supervisor holds the other end of the pipe, so its child exits when the supervisor does, for any reason.
pub async fn stdin_closed() {
    let (tell, told) = tokio::sync::oneshot::channel();
    let started = try_thread(move || {
        let mut sink = std::io::sink();
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut sink);
        let _ = tell.send(());
    });
    if let Err(error) = started {
        use std::io::Write;
        let _ =
            writeln!(std::io::stderr(), "stopping, as standard input cannot be watched: {error}");
    }
    let _ = told.await;
}

/// Asks a yes/no question at the terminal. Anything but yes means no. `None` if there is no terminal.
pub async fn asked(question: &str) -> Option<bool> {
    use std::io::{BufRead, IsTerminal, Write};
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        return None;
    }
    let mut stderr = std::io::stderr();
    let _ = write!(stderr, "{question} [y/N] ").and_then(|()| stderr.flush());
    let (tell, told) = tokio::sync::oneshot::channel();
    let started = try_thread(move || {
        let mut line = String::new();
        let read = std::io::stdin().lock().read_line(&mut line);
        let _ = tell.send(read.is_ok() && is_yes(&line));
    });
    if let Err(error) = started {
        let _ = writeln!(stderr, "no ({error})");
    }
    Some(told.await.unwrap_or(false))
}

fn is_yes(line: &str) -> bool {
    matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

/// Ends at SIGHUP, unless the program was started to ignore it, as by `nohup`.
async fn hangup() {
    use tokio::signal::unix::{SignalKind, signal};
    let status = std::fs::read("/proc/self/status").unwrap_or_default();
    let ignored = String::from_utf8_lossy(&status)
        .lines()
        .find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 == 1);
    match (!ignored).then(|| signal(SignalKind::hangup())) {
        Some(Ok(mut hangup)) => _ = hangup.recv().await,
        _ => std::future::pending().await,
    }
}

/// Ends at a stop signal, at a hangup and, if asked for, when standard input ends.
pub async fn stop(with_stdin: bool) {
    let signal = futures::future::select(Box::pin(stop_signal()), Box::pin(hangup()));
    if with_stdin {
        futures::future::select(signal, Box::pin(stdin_closed())).await;
    } else {
        signal.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anything_but_a_yes_is_a_no() {
        assert!(["y\n", "Yes\r\n", " YES "].into_iter().all(is_yes));
        assert!(!["", "\n", "n\n", "yess", "ja"].into_iter().any(is_yes));
    }
}
