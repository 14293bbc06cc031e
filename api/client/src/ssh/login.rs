//! One SSH login for a route, which all of a user's commands share: an OpenSSH control master in the background.
//!
//! It needs no shell on the server, and exits when it is idle or its server is silent.

use std::{
    env, fs,
    io::{self, IsTerminal},
    net::TcpStream,
    os::{
        fd::OwnedFd,
        unix::{
            fs::{DirBuilderExt, MetadataExt},
            net::UnixStream,
            process::CommandExt,
        },
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sha2::{Digest, Sha256};

use super::Route;
use crate::{Address, edge};

/// These override the user's configuration. A dead server must be replaced well within a request's time.
const OPTIONS: [&str; 7] = [
    "-oControlMaster=yes",
    "-oControlPersist=60",
    "-oConnectTimeout=5",
    "-oServerAliveInterval=3",
    "-oServerAliveCountMax=3",
    "-oClearAllForwardings=yes",
    "-oLogLevel=INFO",
];
/// How long a failed login is not repeated. Servers ban clients that fail often.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Login {
    route: Route,
    socket: PathBuf,
    /// Where `ssh` writes its messages. Each login empties it.
    log: PathBuf,
    last_failure: Mutex<Option<FailedLogin>>,
}

#[derive(Debug)]
struct FailedLogin {
    at: edge::Moment,
    reason: String,
}

impl Login {
    pub fn new(route: &Route) -> io::Result<Self> {
        // A socket's path has at most about 100 bytes, so it cannot be beside the context file.
        let user = rustix::process::geteuid().as_raw();
        let runtime_dir = env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
        let parent = runtime_dir.filter(|dir| is_private(dir)).unwrap_or_else(|| "/tmp".into());
        let dir = parent.join(format!("palisade-ssh-{user}"));
        create_private(&dir)
            .map_err(|error| io::Error::other(format!("cannot use {}: {error}", dir.display())))?;

        let digest = hex::encode(Sha256::digest(serde_json::to_vec(route)?));
        let socket = dir.join(&digest[..16]);
        let log = socket.with_extension("log");
        Ok(Self { route: route.clone(), socket, log, last_failure: Mutex::new(None) })
    }

    pub fn is_open(&self) -> bool {
        UnixStream::connect(&self.socket).is_ok()
    }

    /// Logs in to the first server that accepts it, unless another thread or command has done so.
    pub fn open(&self) -> io::Result<()> {
        let lock = fs::File::create(self.socket.with_extension("lock"))?;
        lock.lock()?;
        if self.is_open() {
            return Ok(());
        }
        if let Some(reason) = self.recent_failure() {
            return Err(io::Error::other(reason));
        }

        let mut reasons = Vec::new();
        for destination in &self.route.destinations {
            match self.open_at(destination) {
                Ok(()) => return Ok(()),
                Err(error) => reasons.push(format!("{destination}: {error}")),
            }
        }
        let reason = reasons.join("; ");
        *self.last_failure() = Some(FailedLogin { at: edge::now(), reason: reason.clone() });
        Err(io::Error::other(reason))
    }

    fn open_at(&self, destination: &str) -> io::Result<()> {
        // A master that was killed has left its socket.
        if self.socket.exists() {
            fs::remove_file(&self.socket)?;
        }
        let log = fs::OpenOptions::new().append(true).create(true).open(&self.log)?;
        log.set_len(0)?;

        let mut ssh = Command::new("ssh");
        if let Some(config) = &self.route.config {
            ssh.arg("-F").arg(config);
        }
        ssh.args(OPTIONS).arg("-S").arg(&self.socket).arg("-E").arg(&self.log);
        ssh.args(["-f", "-N", "--", destination]).stdin(Stdio::null()).stdout(Stdio::null());
        // A person must see a request to touch a key. A script's pipe must not stay open in the background.
        if !io::stderr().is_terminal() {
            ssh.stderr(log);
        }
        let status = ssh.status().map_err(|error| {
            io::Error::other(format!("cannot run ssh, the OpenSSH client: {error}"))
        })?;
        if status.success() {
            return Ok(());
        }

        let messages = self.messages_since(0)?;
        if messages.is_empty() {
            return Err(io::Error::other(format!("ssh failed ({status})")));
        }
        Err(io::Error::other(messages.join(" ")))
    }

    /// Joins a connection to a replica, until either side closes it.
    pub fn forward(&self, client: &TcpStream, replica: &Address) -> io::Result<()> {
        let mut ssh = Command::new("ssh");
        // The socket selects the server. Should the master be gone, ssh must not connect by itself.
        ssh.args(["-F", "/dev/null", "-oProxyCommand=false", "-S"]).arg(&self.socket);
        ssh.args(["-W", replica.host_port(), "shared-login"]);
        ssh.stdin(OwnedFd::from(client.try_clone()?)).stdout(OwnedFd::from(client.try_clone()?));
        // Only the master's log has the reason for a refusal. After Ctrl-C, a command may still need its connections.
        let status = ssh.stderr(Stdio::null()).process_group(0).status()?;
        if status.success() {
            Ok(())
        } else {
            Err(io::Error::other(format!("ssh failed ({status})")))
        }
    }

    pub(crate) fn log_position(&self) -> usize {
        fs::metadata(&self.log).map_or(0, |log| usize::try_from(log.len()).unwrap_or(usize::MAX))
    }

    /// Why a connection that began at this position of the log may have failed.
    pub(crate) fn problem_since(&self, position: usize) -> Option<String> {
        self.recent_failure().or_else(|| self.messages_since(position).ok()?.pop())
    }

    fn messages_since(&self, position: usize) -> io::Result<Vec<String>> {
        let log = fs::read(&self.log)?;
        let text = String::from_utf8_lossy(log.get(position..).unwrap_or_default());
        // A warning about a host key has a frame of @.
        let lines = text.lines().map(|line| line.trim_matches(['@', ' ', '\r']));
        Ok(lines.filter(|line| !line.is_empty()).map(str::to_owned).collect())
    }

    fn last_failure(&self) -> MutexGuard<'_, Option<FailedLogin>> {
        self.last_failure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn recent_failure(&self) -> Option<String> {
        let last = self.last_failure();
        let recent = last.as_ref().filter(|failure| failure.at.elapsed() < RETRY_PAUSE)?;
        Some(recent.reason.clone())
    }
}

fn is_private(dir: &Path) -> bool {
    let user = rustix::process::geteuid().as_raw();
    fs::symlink_metadata(dir)
        .is_ok_and(|found| found.is_dir() && found.uid() == user && found.mode() & 0o077 == 0)
}

fn create_private(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    if is_private(dir) {
        return Ok(());
    }
    Err(io::Error::other("it must be your own directory with mode 0700; delete it"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn the_socket_is_only_in_a_private_directory() {
        let parent = tempfile::tempdir().unwrap();
        let (dir, link) = (parent.path().join("dir"), parent.path().join("link"));
        create_private(&dir).unwrap();
        create_private(&dir).unwrap();

        symlink(&dir, &link).unwrap();
        assert!(create_private(&link).is_err());
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)).unwrap();
        assert!(create_private(&dir).is_err());
    }
}
