//! The router's process: how it starts, passes its sockets to a successor, and ends.
//!
//! ```text
//! new router ─Handover→ old router ─sockets→ new router: loads the stored plan, serves, becomes `current`
//!                       old router: closes its listeners, finishes its connections, exits
//! ```
//!
//! # Invariants
//! - `ROUTER-1` A listener stays open through a handover, and the old router keeps serving if the new one fails.
//! - `ROUTER-2` An instance is reported as drained only when every router of the node has drained it.

mod clients;
mod handover;
mod log;
mod predecessors;
mod router;
mod store;

use std::{io, path::Path, time::Duration};

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use tokio::{io::AsyncReadExt, time::timeout};

use self::router::Router;
pub use self::store::protected_routes;
use crate::control::{BINARY_VARIABLE, Dir};

const STOP_LIMIT: Duration = Duration::from_secs(10);

/// Runs a router in this process until it ends. It replaces the directory's current router, if there is one. Once it
/// serves, it closes standard error, which tells its starter that it is ready.
///
/// # Errors
/// If it cannot start.
pub fn run(dir: &Path) -> io::Result<()> {
    let dir = Dir::create(dir)?;
    log::start(dir.path());
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    let binary = std::env::var(BINARY_VARIABLE).unwrap_or_default();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let router = Router::start(dir, binary).await?;
        rustix::stdio::dup2_stderr(std::fs::File::options().write(true).open("/dev/null")?)?;
        router.run().await;
        Ok(())
    });
    runtime.shutdown_background();
    result
}

/// Ends all routers of a directory at once, and returns how many there were. Their agent must not be running, or it
/// starts another.
///
/// # Errors
/// If one cannot be reached or signalled.
pub async fn stop(dir: &Path) -> io::Result<usize> {
    let Some(dir) = Dir::open(dir)? else { return Ok(0) };
    // A router that is starting has no socket yet.
    let _starting = handover::lock(&dir).await?;
    let mut count = 0;
    for name in dir.sockets()? {
        let Some(mut stream) = dir.connect(&name).await? else { continue };
        let pid = stream.peer_cred()?.pid().and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| io::Error::other("it runs in another PID namespace"))?;
        for signal in [Signal::TERM, Signal::KILL] {
            match kill_process(pid, signal) {
                Ok(()) | Err(rustix::io::Errno::SRCH) => {}
                Err(error) => return Err(error.into()),
            }
            // The connection ends with the process.
            if timeout(STOP_LIMIT, stream.read(&mut [0])).await.is_ok() {
                break;
            }
        }
        count += 1;
    }
    Ok(count)
}

/// As [`stop`], for a thread that has no runtime.
///
/// # Errors
/// As [`stop`].
pub fn stop_blocking(dir: &Path) -> io::Result<usize> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(stop(dir))
}

/// Deletes the stored plan, table and keys, for a node that needs no router and has none running.
///
/// # Errors
/// If a file cannot be deleted.
pub fn clear(dir: &Path) -> io::Result<()> {
    store::clear(dir)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}
