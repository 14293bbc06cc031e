//! Runs shell scripts as root on a machine, through the user's own `ssh` and its configuration.

use std::{
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    process::Stdio,
};

pub(super) use palisade_cli::server_login::with_tail;
use palisade_cli::{
    output::{Failure, Outcome},
    server_login::Login,
};
use palisade_contract::host::is_host;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, Command},
};

use super::host::value_of;

/// A machine that is reached over SSH.
#[derive(Clone, Debug)]
pub(super) struct Machine {
    /// `[USER@]HOST`, as the user wrote it.
    pub destination: String,
    /// Its host name or IP address in the cluster.
    pub address: String,
    /// The user has given that address. Otherwise it is the one that `ssh` connects to.
    pub is_private: bool,
    /// The absolute path of the SSH configuration.
    pub config: Option<PathBuf>,
}

/// `[USER@]HOST[=IP]` on the command line.
#[derive(Clone, Debug)]
pub(super) struct MachineArg {
    destination: String,
    private: Option<IpAddr>,
}

impl MachineArg {
    pub fn parse(text: &str) -> Result<Self, String> {
        let Some((login, ip)) = text.split_once('=') else {
            return Ok(Self { destination: destination(text)?, private: None });
        };
        let ip: IpAddr = ip.parse().map_err(|_| {
            format!("{ip:?} is not an IP address: write it as in root@example.com=10.0.0.1")
        })?;
        Ok(Self { destination: destination(login)?, private: Some(ip) })
    }

    pub async fn resolve(&self, config: Option<&Path>) -> Outcome<Machine> {
        let mut machine = Machine::resolve(&self.destination, config).await?;
        if let Some(ip) = self.private {
            machine.address = ip.to_string();
            machine.is_private = true;
        }
        Ok(machine)
    }
}

/// A script that runs until its input closes.
pub(super) struct Running(Child);

impl Running {
    pub async fn stop(mut self) -> Outcome {
        drop(self.0.stdin.take());
        self.0.wait().await.map(drop).map_err(broken)
    }
}

fn broken(error: io::Error) -> Failure {
    Failure::caused("cannot run ssh", &error)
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
            is_private: false,
            config: config.map(std::path::absolute).transpose().map_err(broken)?,
        };
        let child = spawn(machine.login().ssh(&["-G"]))?;
        let settings = Box::pin(machine.finish("read the SSH configuration", child, &[])).await?;
        let host = settings.lines().find_map(|line| line.strip_prefix("hostname "));
        let is_valid = |host: &&str| is_host(host) || host.parse::<IpAddr>().is_ok();
        let host = host.filter(is_valid).ok_or_else(|| {
            Failure::usage(format!("{destination} has no valid host name or IP address"))
        })?;
        host.clone_into(&mut machine.address);
        Ok(machine)
    }

    /// Runs a script and returns its output. Secrets belong in `input`: other users can see the script.
    pub async fn run(&self, action: &str, script: &str, input: &[u8]) -> Outcome<String> {
        Box::pin(self.finish(action, spawn(self.login().as_root(script))?, input)).await
    }

    /// Starts a script, and returns as soon as it prints `key=VALUE`.
    pub async fn start(&self, action: &str, script: &str, key: &str) -> Outcome<(Running, String)> {
        let mut child = spawn(self.login().as_root(script))?;
        if let Some(stdout) = child.stdout.take() {
            let mut lines = BufReader::new(stdout).lines();
            while let Some(line) = lines.next_line().await.map_err(broken)? {
                if let Some(value) = value_of(&line, key) {
                    return Ok((Running(child), value.to_owned()));
                }
            }
        }
        Err(self.login().failure(action, &child.wait_with_output().await.map_err(broken)?))
    }

    pub fn login(&self) -> Login<'_> {
        Login::new(&self.destination, self.config.as_deref())
    }

    async fn finish(&self, action: &str, mut child: Child, input: &[u8]) -> Outcome<String> {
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
        Err(self.login().failure(action, &output))
    }
}

fn spawn(ssh: std::process::Command) -> Outcome<Child> {
    let mut command = Command::from(ssh);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let spawned = command.kill_on_drop(true).spawn();
    spawned.map_err(|error| broken(error).hint("install the OpenSSH client"))
}
