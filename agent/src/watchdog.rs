//! Watchdogs kill the instances that have `disconnect.stopAfter`, or a volume with a standby, when their agent cannot.
//!
//! Each such instance has a directory with an order, and a process of its own that outlives the agent. The agent moves
//! the order's deadline at each contact with the control plane. Deadlines are on `CLOCK_BOOTTIME`, which nobody can set
//! and which also counts while the machine is suspended.
//!
//! # Invariants
//! - `AGENT-4` Such an instance is started only after its order is written.
#![allow(
    clippy::disallowed_methods,
    reason = "a watchdog is a process of its own, never simulated; it has real time"
)]

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, FileExt},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use rustix::fs::{CWD, RenameFlags, renameat_with};

pub use crate::driver::Target;
use crate::{
    driver::{Problem, ShimCommand},
    system::{absolute, durable, if_found},
};

pub(crate) mod process;

use process::{ORDER, Order, lock, now};

/// The file that holds the space for the next order.
const SPARE: &str = "spare.json";

/// What the engine needs of watchdogs.
pub trait Watchdogs: Send + Sync + 'static {
    /// Schedules the instance to be killed after `left()`, replacing any earlier deadline. It reads its own clock
    /// before it calls `left`, so that a pause of the agent cannot move the deadline.
    ///
    /// # Errors
    /// The deadline cannot be recorded, or its watchdog cannot be started.
    fn arm(&self, id: &str, target: Target, left: &dyn Fn() -> Duration) -> Result<(), Problem>;

    /// The instance is gone.
    fn disarm(&self, id: &str);
}

/// Watchdogs that are processes.
#[derive(Clone, Debug)]
pub struct Processes {
    dir: PathBuf,
    shim: ShimCommand,
}

impl Processes {
    /// Keeps the orders below `dir`.
    #[must_use]
    pub fn new(dir: &Path, shim: ShimCommand) -> Self {
        Self { dir: absolute(dir), shim }
    }

    fn write(&self, id: &str, order: &Order) -> io::Result<()> {
        let dir = self.dir.join(id);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        replace_order(&dir, &serde_json::to_vec(order)?)?;
        if lock(&dir)?.is_none() {
            return Ok(());
        }
        let mut command = tokio::process::Command::from(self.shim.smallest(&dir));
        command.args(["--", "watchdog"]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.process_group(0).spawn().map(drop)
    }
}

/// Replaces an order atomically. Only the first one needs free space, so that a full disk kills nothing.
fn replace_order(dir: &Path, json: &[u8]) -> io::Result<()> {
    if exchange_with_spare(dir, json).is_ok() {
        return Ok(());
    }

    // There is no spare yet, or the file system cannot overwrite or exchange it.
    durable::replace(&dir.join(ORDER), json, 0o600)?;
    if let Err(error) = durable::replace(&dir.join(SPARE), json, 0o600) {
        tracing::warn!(%error, "cannot reserve space for a watchdog's next deadline");
    }
    Ok(())
}

fn exchange_with_spare(dir: &Path, json: &[u8]) -> io::Result<()> {
    let spare = fs::File::options().write(true).open(dir.join(SPARE))?;
    let old_bytes = usize::try_from(spare.metadata()?.len()).map_err(io::Error::other)?;

    // Truncating the file would give its space away.
    let mut padded = json.to_vec();
    padded.resize(json.len().max(old_bytes), b' ');
    spare.write_all_at(&padded, 0)?;
    Ok(renameat_with(CWD, dir.join(SPARE), CWD, dir.join(ORDER), RenameFlags::EXCHANGE)?)
}

impl Watchdogs for Processes {
    fn arm(&self, id: &str, target: Target, left: &dyn Fn() -> Duration) -> Result<(), Problem> {
        let deadline = now().saturating_add(left());
        self.write(id, &Order { deadline, target }).map_err(|error| {
            Problem::new("IO_ERROR", format!("cannot arm the instance's watchdog: {error}"))
        })
    }

    fn disarm(&self, id: &str) {
        if let Err(error) = if_found(fs::remove_dir_all(self.dir.join(id))) {
            tracing::warn!(instance = id, %error, "cannot remove the instance's watchdog");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::read_json;

    #[test]
    fn a_deadline_moves_although_no_file_can_be_created() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(ORDER);
        replace_order(dir.path(), b"1000").unwrap();
        fs::create_dir(path.with_extension("json.new")).unwrap();
        durable::replace(&path, b"0", 0o600).unwrap_err();

        for deadline in [2_u32, 300_000, 40, 5] {
            replace_order(dir.path(), deadline.to_string().as_bytes()).unwrap();
            assert_eq!(read_json::<u32>(&path).unwrap(), Some(deadline));
        }
    }
}
