//! Runs the system's programs, such as `nft` and `systemctl`.
#![expect(clippy::disallowed_methods, reason = "real programs are never simulated")]

use std::{io, path::PathBuf, process::Stdio, time::Duration};

use futures::future::join;
use tokio::{io::AsyncWriteExt, process::Command, time::timeout};

use crate::system::SYSTEM_PATH;

const LIMIT: Duration = Duration::from_secs(60);
/// An error ends up in the cluster's state, and `nft` quotes whole lines.
const MESSAGE_CHARS_MAX: usize = 300;

/// Where a system program is installed.
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    std::env::split_paths(SYSTEM_PATH).map(|dir| dir.join(program)).find(|path| path.is_file())
}

/// Returns its output if it succeeds.
pub(crate) async fn run(program: &str, args: &[&str], input: &str) -> io::Result<String> {
    let mut child = Command::new(program)
        .args(args)
        .env("PATH", SYSTEM_PATH)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot run {program}: {error}")))?;
    let stdin = child.stdin.take();
    let write = async move {
        match stdin {
            Some(mut stdin) => stdin.write_all(input.as_bytes()).await,
            None => Ok(()),
        }
    };
    let (written, output) = timeout(LIMIT, join(write, child.wait_with_output()))
        .await
        .map_err(|_| io::Error::other(format!("{program} did not end in {} s", LIMIT.as_secs())))?;
    let output = output?;
    if output.status.success() {
        return written.map(|()| String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let text = String::from_utf8_lossy(&output.stderr);
    let words: Vec<_> = text.split_whitespace().filter(|word| !word.starts_with('^')).collect();
    let text: String = words.join(" ").chars().take(MESSAGE_CHARS_MAX).collect();
    let reason = palisade_values::details::attach(&text, &text);
    Err(io::Error::other(format!("{program} failed ({}): {reason}", output.status)))
}
