//! Runs the command of a tool, and keeps a bounded part of its output.

use std::{
    collections::VecDeque,
    ffi::OsString,
    io,
    path::{Path, PathBuf, absolute},
    process::Stdio,
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::Command,
};

use super::line::Line;
use crate::{
    Global,
    output::{Failure, Outcome},
};

/// Of each stream, a tool returns the start and the end. The end has the newest lines, and the error.
const HEAD_BYTES_MAX: usize = 4 * 1024;
const TAIL_BYTES_MAX: usize = 12 * 1024;

/// Starts this program with the connection that `palisade mcp` was given.
pub(super) struct Runner {
    program: PathBuf,
    directory: PathBuf,
    /// The global flags that select the cluster and the credential. The child inherits the variables.
    connection: Vec<OsString>,
    timeout: Option<Duration>,
}

impl Runner {
    pub fn new(global: &Global, directory: Option<PathBuf>) -> Outcome<Self> {
        let directory = directory.unwrap_or_else(|| PathBuf::from("."));
        if !directory.is_dir() {
            return Err(Failure::usage(format!("{} is not a directory", directory.display()))
                .hint("give --project-directory the directory that has the app's files"));
        }
        let program = std::env::current_exe()
            .map_err(|error| Failure::caused("cannot find this program's file", &error))?;
        let connection = connection(global)
            .map_err(|error| Failure::caused("cannot find the working directory", &error))?;
        Ok(Self { program, directory, connection, timeout: global.timeout })
    }

    /// Returns what the command has printed, as an error if it has failed.
    pub async fn run(&self, line: Line) -> Result<String, String> {
        let cannot_run = |error| format!("cannot run {}: {error}", self.program.display());
        let mut child = self.command(&line).spawn().map_err(cannot_run)?;
        let (Some(mut stdin), Some(stdout), Some(stderr)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            return Err(cannot_run(io::Error::other("it has no pipes")));
        };

        let write = async move {
            match stdin.write_all(line.input.as_bytes()).await {
                // The command has stopped reading, and says why.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
                written => written,
            }
        };
        let ((), data, messages, status) =
            futures::try_join!(write, read_bounded(stdout), read_bounded(stderr), child.wait())
                .map_err(cannot_run)?;

        let text = data + &messages;
        match status.code() {
            Some(0) if text.is_empty() => Ok("done; there is no output".to_owned()),
            Some(0) => Ok(text),
            Some(code) => Err(format!("{text}exited with code {code}")),
            None => Err(format!("{text}ended by {status}")),
        }
    }

    fn command(&self, line: &Line) -> Command {
        let seconds = line.wait_seconds.map(|seconds| Duration::from_secs(seconds.into()));
        let timeout =
            seconds.or(self.timeout).map(|limit| format!("--timeout={}ms", limit.as_millis()));

        let mut command = Command::new(&self.program);
        command.args(&line.words).args(&self.connection).args(timeout);
        if !line.names.is_empty() {
            command.arg("--").args(&line.names);
        }
        command.current_dir(&self.directory).env("NO_COLOR", "1").kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}

/// Paths become absolute, because a child runs in the project's directory.
fn connection(global: &Global) -> io::Result<Vec<OsString>> {
    let mut flags = Vec::new();
    for (flag, text) in [("--context", &global.context), ("--addr", &global.addr)] {
        flags.extend(text.iter().flat_map(|text| [flag.into(), text.into()]));
    }
    for (flag, path) in [
        ("--context-file", &global.context_file),
        ("--cacert", &global.cacert),
        ("--api-token-file", &global.api_token_file),
        ("--client-cert", &global.client_cert),
        ("--client-key", &global.client_key),
    ] {
        let Some(path) = path.as_ref().filter(|path| !path.as_os_str().is_empty()) else {
            continue;
        };
        let is_system_cas = flag == "--cacert" && path == Path::new(palisade_client::SYSTEM_CAS);
        let path = if is_system_cas { path.clone() } else { absolute(path)? };
        flags.extend([flag.into(), path.into_os_string()]);
    }
    Ok(flags)
}

/// Reads a stream to its end, and keeps its start and its end.
async fn read_bounded(mut stream: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut kept = Vec::new();
    (&mut stream).take(HEAD_BYTES_MAX as u64).read_to_end(&mut kept).await?;

    let mut tail = VecDeque::new();
    let mut left_out = 0;
    let mut chunk = Vec::with_capacity(TAIL_BYTES_MAX);
    while stream.read_buf(&mut chunk).await? > 0 {
        tail.extend(chunk.drain(..));
        let extra = tail.len().saturating_sub(TAIL_BYTES_MAX);
        tail.drain(..extra);
        left_out += extra;
    }
    if left_out > 0 {
        kept.extend(format!("\n[{left_out} bytes are left out here; ask for less]\n").into_bytes());
    }
    kept.extend(tail);
    Ok(String::from_utf8_lossy(&kept).into_owned())
}
