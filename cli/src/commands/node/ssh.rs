//! `palisade node ssh`: gets a certificate for a throwaway key, and runs `ssh` with it.

use std::{io, os::unix::process::ExitStatusExt, path::Path, pin::pin, time::Duration};

use futures::future::{Either, select};
use palisade_client::{BASE, Call, context_file::write_private, edge, segment};
use serde_json::json;
use ssh_key::{LineEnding, PrivateKey, private::Ed25519Keypair};
use tokio::process::Command;

use crate::{
    Session,
    commands::tunnel::stop_signal,
    output::{Exit, Failure, Outcome, text},
};

/// A shell adds this to the number of the signal that ended a program.
const SIGNALLED: i32 = 128;

/// Flags of `node ssh`.
#[derive(Debug, clap::Args)]
pub(super) struct Ssh {
    /// Name or ID
    node: String,
    /// A command for the node's shell [default: log in]
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
    /// Account on the node
    #[arg(short = 'l', long, default_value = "root")]
    user: String,
    /// Host to connect to [default: the node's address]
    #[arg(long)]
    host: Option<String>,
    /// Port of the node's sshd [default: as ssh is configured]
    #[arg(short, long)]
    port: Option<u16>,
    /// Run the command on a terminal
    #[arg(short, long)]
    tty: bool,
    /// Option for ssh, such as ProxyJump=bastion; repeatable
    #[arg(long = "ssh-option", value_name = "KEY=VALUE")]
    options: Vec<String>,
    /// Time in which to log in, at most 1h [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = crate::args::positive_duration)]
    ttl: Option<Duration>,
}

impl Ssh {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let unencodable = |error| Failure::caused("cannot create an SSH key", &error);
        let key = PrivateKey::from(Ed25519Keypair::from_seed(&edge::random_bytes()));
        let input = json!({
            "publicKey": key.public_key().to_openssh().map_err(unencodable)?,
            "ttlSeconds": self.ttl.map(|ttl| ttl.as_secs()),
        });
        let call = Call::post(format!("{BASE}/nodes/{}/ssh-certificates", segment(&self.node)));
        let signed = session.client()?.call(call.json(input)).await?.body;
        let host = self.host(text(&signed, "/address").unwrap_or_default())?;

        // Before the key is on disk, so that no signal leaves it there.
        let stop = stop_signal()?;
        let unwritable = |error| Failure::caused("cannot write the temporary SSH key", &error);
        let dir = tempfile::Builder::new().prefix("palisade-ssh-").tempdir().map_err(unwritable)?;
        let (identity, secret) = (dir.path().join("id"), key.to_openssh(LineEnding::LF));
        write_private(&identity, secret.map_err(unencodable)?.as_bytes()).map_err(unwritable)?;
        let certificate = text(&signed, "/certificate").unwrap_or_default();
        write_private(&dir.path().join("id-cert.pub"), certificate.as_bytes())
            .map_err(unwritable)?;

        let mut child = self.ssh(&identity, host).spawn().map_err(|error| {
            Failure::caused("cannot run ssh", &error).hint("install the OpenSSH client")
        })?;
        let pid = child.id().and_then(|pid| rustix::process::Pid::from_raw(pid.cast_signed()));
        let mut exited = pin!(child.wait());
        let ended: io::Result<i32> = match select(exited.as_mut(), pin!(stop)).await {
            Either::Left((status, _)) => status.map(|status| {
                status.code().unwrap_or_else(|| SIGNALLED + status.signal().unwrap_or_default())
            }),
            Either::Right((signal, _)) => {
                // SIGTERM lets ssh restore the terminal. It fails only if ssh has exited.
                let _ = pid
                    .map(|pid| rustix::process::kill_process(pid, rustix::process::Signal::TERM));
                exited.await.map(|_| SIGNALLED + signal)
            }
        };
        let code = ended.map_err(|error| Failure::caused("cannot wait for ssh", &error))?;
        dir.close()
            .map_err(|error| Failure::caused("cannot remove the temporary SSH key", &error))?;
        // The remote command's exit code, or 255 from ssh itself.
        std::process::exit(code)
    }

    /// The node chooses its address, and ssh can put it into a shell command such as `ProxyCommand`.
    fn host<'a>(&'a self, address: &'a str) -> Outcome<&'a str> {
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-._:".contains(letter);
        let is_host =
            !address.is_empty() && !address.starts_with('-') && address.chars().all(is_plain);
        self.host.as_deref().or(is_host.then_some(address)).ok_or_else(|| {
            let detail =
                format!("node {} reports the address {address:?}, which is not a host", self.node);
            Failure::new(Exit::Error, detail).hint("pass --host")
        })
    }

    /// ssh finds the certificate next to the key.
    fn ssh(&self, identity: &Path, host: &str) -> Command {
        let mut ssh = Command::new("ssh");
        // The first value of an option wins.
        let options = self.options.iter().map(String::as_str);
        for option in options.chain(["IdentitiesOnly=yes", "AddKeysToAgent=no"]) {
            ssh.args(["-o", option]);
        }
        ssh.arg("-i").arg(identity).args(["-l", &self.user]);
        ssh.args(self.port.map(|port| format!("-p{port}"))).args(self.tty.then_some("-t"));
        ssh.args(["--", host]).args(&self.command);
        ssh
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    #[test]
    fn an_address_from_a_node_is_only_ever_a_host() {
        let matches = Ssh::augment_args(clap::Command::new("ssh")).get_matches_from(["ssh", "n"]);
        let ssh = Ssh::from_arg_matches(&matches).unwrap();
        for address in ["10.0.0.1", "fd00::1", "web-1.example.com"] {
            assert_eq!(ssh.host(address).unwrap(), address);
        }
        for address in ["", "-v", "a b", "a;b", "user@a"] {
            assert!(ssh.host(address).is_err(), "{address}");
        }
    }
}
