//! SSH for adapters. The real transport runs OpenSSH's programs, and reads none of the user's configuration.
#![allow(clippy::disallowed_methods, reason = "this is the edge: it times real processes")]

use std::{
    io::{self, Write},
    net::IpAddr,
    path::Path,
    process::Stdio,
    time::Duration,
};

use async_trait::async_trait;
use base64::{Engine, engine::general_purpose::STANDARD};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::Command,
};

use crate::{Class, Result};

const COMMAND_LIMIT: Duration = Duration::from_secs(40);
const OUTPUT_BYTES_MAX: u64 = 64 * 1024;
const OPTIONS: [&str; 9] = [
    "BatchMode=yes",
    "StrictHostKeyChecking=yes",
    "HostKeyAlias=machine",
    "GlobalKnownHostsFile=/dev/null",
    "UpdateHostKeys=no",
    "IdentitiesOnly=yes",
    "IdentityAgent=none",
    "ConnectTimeout=10",
    "LogLevel=ERROR",
];

/// A key that a host presents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostKey {
    /// Its type and base64 data, as in `ssh-ed25519 AAAA…`.
    pub key: String,
    /// Its MD5 and SHA-256 fingerprints, as in `c1:e4:…` and `SHA256:…`.
    pub fingerprints: Vec<String>,
}

/// A command to run as root. It has no `Debug`, because it holds secrets.
pub struct Exec<'a> {
    /// The machine.
    pub host: IpAddr,
    /// The key that the machine must prove, as in [`HostKey::key`].
    pub host_key: &'a str,
    /// The private key to log in with.
    pub identity: &'a str,
    /// A shell command. Other users can see it, so it must not hold a secret.
    pub command: &'a str,
    /// Its standard input.
    pub stdin: &'a str,
}

/// Reaches machines.
#[async_trait]
pub trait Ssh: Send + Sync {
    /// The keys that a host presents, which nothing has verified yet. Empty if it does not respond.
    async fn host_keys(&self, host: IpAddr) -> Result<Vec<HostKey>>;

    /// Runs a command and returns its output. Any exit status but 0 is an error.
    async fn run(&self, exec: Exec<'_>) -> Result<String>;
}

/// The type and data of a public key, without its comment.
#[must_use]
pub fn without_comment(key: &str) -> String {
    key.split_whitespace().take(2).collect::<Vec<_>>().join(" ")
}

/// The public half of a private key in OpenSSH's format.
///
/// # Errors
/// It has another format, or a passphrase.
pub fn public_key(private: &str) -> Result<String> {
    fn field<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
        let (length, tail) = rest.split_first_chunk::<4>()?;
        let (field, tail) = tail.split_at_checked(u32::from_be_bytes(*length).try_into().ok()?)?;
        *rest = tail;
        Some(field)
    }
    let read = || {
        let lines = private.lines().map(str::trim).filter(|line| !line.starts_with("-----"));
        let bytes = STANDARD.decode(lines.collect::<String>()).ok()?;
        let mut rest = bytes.strip_prefix(b"openssh-key-v1\0")?;
        let (cipher, _kdf, _options) = (field(&mut rest)?, field(&mut rest)?, field(&mut rest)?);
        let blob = field(&mut rest.get(4..)?)?;
        let kind = std::str::from_utf8(field(&mut &blob[..])?).ok()?;
        (cipher == b"none").then(|| format!("{kind} {}", STANDARD.encode(blob)))
    };
    read().ok_or_else(|| {
        Class::InvalidConfig.error(
            "the account's sshKey must be an OpenSSH private key without a passphrase; create one with \
             `ssh-keygen -t ed25519 -N ''`",
        )
    })
}

/// The real transport.
#[derive(Debug)]
pub struct SystemSsh {
    /// The port of the machines' SSH servers.
    pub port: u16,
}

impl Default for SystemSsh {
    fn default() -> Self {
        Self { port: 22 }
    }
}

async fn drain(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = vec![];
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Runs a program. The inner error is what it printed when it failed.
async fn output(command: &mut Command, input: &str) -> Result<Result<String, String>> {
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    let failed = |why: String| Class::ProviderError.error(format!("cannot run {program}: {why}"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let spawned = command.spawn();
    let mut child =
        spawned.map_err(|error| failed(format!("{error}; replicas need the OpenSSH client")))?;
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let write = async {
        let Some(mut stdin) = stdin else { return Ok(()) };
        stdin.write_all(input.as_bytes()).await
    };
    let run = async {
        let (written, stdout, stderr) = tokio::join!(write, drain(stdout), drain(stderr));
        let status = child.wait().await?;
        if !status.success() {
            return Ok(Err(format!("{status}: {}", stderr?.trim())));
        }
        written.and(stdout).map(Ok)
    };
    let ended = tokio::time::timeout(COMMAND_LIMIT, run).await;
    let ended: io::Result<_> = ended.map_err(|_| failed("it timed out".to_owned()))?;
    ended.map_err(|error| failed(error.to_string()))
}

/// A file that only this user can read, in memory where the system allows it. It is removed when it is dropped.
fn private_file(content: &str) -> Result<tempfile::NamedTempFile> {
    let write = || -> io::Result<_> {
        let in_memory = tempfile::NamedTempFile::new_in(Path::new("/dev/shm"));
        let mut file = in_memory.or_else(|_| tempfile::NamedTempFile::new())?;
        writeln!(file, "{}", content.trim())?;
        Ok(file)
    };
    write().map_err(|e| Class::ProviderError.error(format!("cannot write a temporary file: {e}")))
}

#[async_trait]
impl Ssh for SystemSsh {
    async fn host_keys(&self, host: IpAddr) -> Result<Vec<HostKey>> {
        let mut scan = Command::new("ssh-keyscan");
        scan.args(["-t", "ed25519,ecdsa", "-p", &self.port.to_string(), &host.to_string()]);
        // It fails when the host does not respond.
        let lines = output(&mut scan, "").await?.unwrap_or_default();
        let mut keys = vec![];
        for line in lines.lines().filter(|line| !line.starts_with('#')) {
            let key = without_comment(line.split_once(' ').unwrap_or_default().1);
            let mut fingerprints = vec![];
            for hash in ["md5", "sha256"] {
                let mut keygen = Command::new("ssh-keygen");
                let shown = output(keygen.args(["-l", "-E", hash, "-f", "-"]), &key).await?;
                let shown = shown
                    .map_err(|why| Class::ProviderError.error(format!("ssh-keygen: {why}")))?;
                let fingerprint = shown.split(' ').nth(1);
                fingerprints.extend(fingerprint.map(|f| f.trim_start_matches("MD5:").to_owned()));
            }
            keys.push(HostKey { key, fingerprints });
        }
        Ok(keys)
    }

    async fn run(&self, exec: Exec<'_>) -> Result<String> {
        let identity = private_file(exec.identity)?;
        let known = private_file(&format!("machine {}", without_comment(exec.host_key)))?;
        let mut ssh = Command::new("ssh");
        ssh.args(["-F", "/dev/null", "-T", "-l", "root", "-p", &self.port.to_string()]);
        ssh.args(OPTIONS.iter().flat_map(|option| ["-o", option]));
        ssh.arg("-o").arg(format!("UserKnownHostsFile=\"{}\"", known.path().display()));
        ssh.arg("-i").arg(identity.path()).args(["--", &exec.host.to_string(), exec.command]);
        let ended = output(&mut ssh, exec.stdin).await?;
        ended.map_err(|why| Class::ProviderError.error(format!("ssh to {}: {why}", exec.host)))
    }
}
