//! What a driver provides for `instance exec`, `instance port-forward` and `top`.

use std::{io, pin::Pin, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, FuturesUnordered},
};
use palisade_node_config::access::Environment;
pub use palisade_tunnel::{Channel, Command, Data, Size};
use serde::{Deserialize, Serialize};
use tokio::{io::AsyncWrite, net::TcpStream};

use super::{Drivers, Problem, Process, SharedDriver, Usage};

/// A command that runs in an instance. Dropping it kills the command.
pub struct Execution {
    /// Its standard input. The agent shuts it down and drops it when the input ends.
    pub input: Pin<Box<dyn AsyncWrite + Send>>,
    /// Its output. The stream ends after the command.
    pub output: BoxStream<'static, io::Result<Data>>,
    /// Sets the size of its terminal. It is called only if the command has one.
    pub resize: Box<dyn Fn(Size) -> BoxFuture<'static, Result<(), Problem>> + Send + Sync>,
    /// Its exit code, or 128 plus the signal that ended it. It is awaited after `output` has ended.
    pub exit: BoxFuture<'static, Result<i32, Problem>>,
}

/// How a command differs from the instance that it runs in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overrides {
    /// The user that the control plane has granted. Empty: the instance's.
    pub user: String,
    /// The client's variables and working directory.
    pub environment: Environment,
}

/// What `palisade cp` does with a path in an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileAction {
    /// Follows links, and prints a line with `directory`, `file` or `missing`, and a line with the path.
    Stat,
    /// Prints a tar archive of it.
    Read,
    /// Extracts the tar archive on the input into this directory.
    Write,
}

/// Sets the size of a terminal.
pub(crate) type Resize = Box<dyn Fn(Size) -> BoxFuture<'static, Result<(), Problem>> + Send + Sync>;

/// Connects to a port of an instance.
pub type Dial = BoxFuture<'static, Result<TcpStream, Problem>>;

/// What an instance has used since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// CPU time.
    pub cpu: Duration,
    /// Memory in use now.
    pub memory_bytes: u64,
    /// Bytes received and sent, if it has a network of its own.
    pub network: Option<(u64, u64)>,
    /// Bytes read from and written to disks, if they are known.
    pub disk: Option<(u64, u64)>,
}

impl From<Usage> for Counters {
    fn from(Usage { cpu, memory_bytes }: Usage) -> Self {
        Self { cpu, memory_bytes, network: None, disk: None }
    }
}

pub(super) fn unsupported<T: Send + 'static>(
    driver: &str,
    what: &str,
) -> BoxFuture<'static, Result<T, Problem>> {
    let why = format!("the driver {driver} does not support {what}");
    Box::pin(std::future::ready(Err(Problem::new("UNSUPPORTED", why))))
}

pub(crate) fn not_running() -> Problem {
    Problem::new("INVALID_STATE", "the instance is not running")
}

/// The driver that runs an instance. All are asked at once, so that one that hangs does not hide another's instances.
pub(crate) async fn driver_of(drivers: &Drivers, id: &str) -> Result<SharedDriver, Problem> {
    let ask = |driver: SharedDriver| driver.inspect(id).map(|found| (driver, found));
    let mut answers: FuturesUnordered<_> = drivers.values().cloned().map(ask).collect();
    let mut problem = not_running();
    while let Some((driver, found)) = answers.next().await {
        match found.map(|found| found.map(|instance| instance.process)) {
            Ok(Some(Process::Running { .. })) => return Ok(driver),
            Ok(Some(_)) => return Err(not_running()),
            Ok(None) => {}
            Err(failed) => problem = failed,
        }
    }
    Err(problem)
}
