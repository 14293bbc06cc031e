//! Runs shell scripts as root on a machine, through the user's own `ssh` and its configuration.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
};

use palisade_cli::output::{Exit, Failure, Outcome};
use palisade_contract::host::is_host;
use palisade_provider::bootstrap::quote;
use tokio::{io::AsyncWriteExt, process::Command};

/// Runs the script in `$0` as root.
const AS_ROOT: &str = r#"[ "$(id -u)" = 0 ] && exec sh -c "$0"; exec sudo -n sh -c "$0""#;
/// Some distributions leave `/usr/local/bin` out of sudo's `PATH`.
const PREAMBLE: &str = "set -eu; PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin; cd /";
/// The exit status of `ssh` when the connection failed.
const CONNECTION_FAILED: i32 = 255;
const ERROR_LINES: usize = 15;

/// A machine that is reached over SSH.
#[derive(Clone, Debug)]
pub(super) struct Machine {
    /// `[USER@]HOST`, as the user wrote it.
    pub destination: String,
    /// The host name or IP address that `ssh` connects to. The cluster uses it too.
    pub address: String,
    pub config: Option<PathBuf>,
}

/// Parses `[USER@]HOST`.
pub(super) fn destination(text: &str) -> Result<String, String> {
    let (user, host) = text.rsplit_once('@').unwrap_or(("root", text));
    let is_word = |word: &str| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
        !word.is_empty() && !word.starts_with('-') && word.chars().all(is_plain)
    };
    if is_word(user) && (is_word(host) || host.parse::<std::net::Ipv6Addr>().is_ok()) {
        return Ok(text.to_owned());
    }
    Err("write [USER@]HOST, such as root@10.0.0.1; set a port or key in your SSH configuration"
        .to_owned())
}

impl Machine {
    /// Looks up the machine's address in the SSH configuration, without connecting.
    pub async fn resolve(destination: &str, config: Option<&Path>) -> Outcome<Self> {
        let mut machine = Self {
            destination: destination.to_owned(),
            address: String::new(),
            config: config.map(Path::to_owned),
        };
        let settings = machine.ssh("read the SSH configuration", &["-G", destination], &[]).await?;
        let host = settings.lines().find_map(|line| line.strip_prefix("hostname "));
        let is_valid = |host: &&str| is_host(host) || host.parse::<std::net::IpAddr>().is_ok();
        let host = host.filter(is_valid).ok_or_else(|| {
            Failure::usage(format!("{destination} has no valid host name or IP address"))
        })?;
        host.clone_into(&mut machine.address);
        Ok(machine)
    }

    /// Runs a script and returns its output. Secrets belong in `input`: other users can see the script.
    pub async fn run(&self, action: &str, script: &str, input: &[u8]) -> Outcome<String> {
        let command =
            format!("sh -c {} {}", quote(AS_ROOT), quote(&format!("{PREAMBLE}\n{script}")));
        let (connect, alive) = ("-oConnectTimeout=30", "-oServerAliveInterval=30");
        self.ssh(action, &["-T", connect, alive, &self.destination, &command], input).await
    }

    async fn ssh(&self, action: &str, args: &[&str], input: &[u8]) -> Outcome<String> {
        let mut command = Command::new("ssh");
        if let Some(config) = &self.config {
            command.arg("-F").arg(config);
        }
        command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let broken = |error| Failure::caused("cannot run ssh", &error);
        let spawned = command.kill_on_drop(true).spawn();
        let mut child =
            spawned.map_err(|error| broken(error).hint("install the OpenSSH client"))?;
        let stdin = child.stdin.take();
        let send = async {
            let Some(mut stdin) = stdin else { return Ok(()) };
            stdin.write_all(input).await
        };
        let (sent, output) = futures::join!(send, child.wait_with_output());
        let output = output.map_err(broken)?;
        if output.status.success() {
            sent.map_err(broken)?;
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let is_offline = output.status.code() == Some(CONNECTION_FAILED);
        let exit = if is_offline { Exit::Unavailable } else { Exit::Error };
        let failure = Failure::new(exit, format!("cannot {action} on {}", self.destination));
        Err(with_tail(failure, &String::from_utf8_lossy(&output.stderr)))
    }
}

/// Adds the last lines of a program's output to a failure.
pub(super) fn with_tail(failure: Failure, text: &str) -> Failure {
    let lines = text.lines().skip(text.lines().count().saturating_sub(ERROR_LINES));
    lines.fold(failure, |failure, line| failure.note(format!("  | {line}")))
}
