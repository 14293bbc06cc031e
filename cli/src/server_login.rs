//! Turns root access to a replica's machine into access to its cluster, for `context add` and `cluster install`.
//!
//! It uses only commands that every release has. The CA's key stays on the machine.
#![doc(hidden)]

use std::{
    path::Path,
    process::{Command, Output},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use palisade_client::{BASE, Call, Client, context_file::Secret, secret::NewSecret};
use serde::Deserialize;
use serde_json::json;

use crate::output::{self, Exit, Failure, Outcome, cell};

/// Runs the script in `$0` as root. It tries `sudo` first, to tell its failure from the script's.
const AS_ROOT: &str = r#"[ "$(id -u)" = 0 ] && exec sh -c "$0"; command -v sudo >/dev/null || { echo "sudo is missing; install it, or log in as root" >&2; exit 77; }; sudo -n sh -c : </dev/null || exit 77; exec sudo -n sh -c "$0""#;
/// The exit status of [`AS_ROOT`] when `sudo` failed.
const SUDO_FAILED: i32 = 77;
/// Some distributions leave `/usr/local/bin` out of sudo's `PATH`.
const PREAMBLE: &str = "set -eu; PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin; cd /";
/// The exit status of `ssh` when the connection failed.
const CONNECTION_FAILED: i32 = 255;
const ERROR_LINES: usize = 15;

const ENTER_REPLICA: &str = r#"
[ -e /var/lib/palisade/identity.json ] || { echo "/var/lib/palisade holds no replica" >&2; exit 1; }
cd /var/lib/palisade
"#;
const CERTIFY: &str = r#"
temp=$(mktemp -d); trap 'rm -rf "$temp"' EXIT; cd "$temp"
palisade principal certify admin --no-enrol --ttl 1h --dir /var/lib/palisade --out admin.crt
"#;

/// A login on a machine, as root or as a user who can run `sudo`.
#[derive(Clone, Copy, Debug)]
pub struct Login<'a> {
    destination: &'a str,
    config: Option<&'a Path>,
}

/// What a replica's directory says about how to reach it.
#[derive(Clone, Debug)]
pub struct StoredReplica {
    /// `HOST:PEERPORT,APIPORT`.
    pub advertise: String,
    /// `HOST:APIPORT`.
    pub api_addr: String,
    /// The cluster's CA.
    pub ca_pem: String,
}

#[derive(Deserialize)]
struct Identity {
    replica: u64,
}

#[derive(Deserialize)]
struct Config {
    advertise: Option<String>,
    members: Vec<Member>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Member {
    id: u64,
    peer_addr: String,
    api_addr: String,
}

impl Config {
    fn replica(self, id: u64, ca_pem: String) -> Option<StoredReplica> {
        if let Some(advertise) = self.advertise {
            let (peer_addr, api_port) = advertise.split_once(',')?;
            let (host, _) = peer_addr.rsplit_once(':')?;
            return Some(StoredReplica {
                api_addr: format!("{host}:{api_port}"),
                advertise,
                ca_pem,
            });
        }

        let member = self.members.into_iter().find(|member| member.id == id)?;
        let (_, api_port) = member.api_addr.rsplit_once(':')?;
        let advertise = format!("{},{api_port}", member.peer_addr);
        Some(StoredReplica { advertise, api_addr: member.api_addr, ca_pem })
    }
}

fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

impl<'a> Login<'a> {
    /// A login at `[USER@]HOST`, with an SSH configuration file or that of `ssh`.
    #[must_use]
    pub fn new(destination: &'a str, config: Option<&'a Path>) -> Self {
        Self { destination, config }
    }

    /// `ssh` with these options and the destination.
    #[must_use]
    pub fn ssh(self, options: &[&str]) -> Command {
        let mut ssh = Command::new("ssh");
        if let Some(config) = self.config {
            ssh.arg("-F").arg(config);
        }
        ssh.args(options).arg(self.destination);
        ssh
    }

    /// The command that runs a script as root. Other users can see the script.
    #[must_use]
    pub fn as_root(self, script: &str) -> Command {
        let mut ssh = self.ssh(&["-T", "-oConnectTimeout=30", "-oServerAliveInterval=30"]);
        ssh.arg(format!("sh -c {} {}", quote(AS_ROOT), quote(&format!("{PREAMBLE}\n{script}"))));
        ssh
    }

    /// Describes a command that has failed.
    #[must_use]
    pub fn failure(self, action: &str, output: &Output) -> Failure {
        let status = output.status;
        let is_offline = status.code() == Some(CONNECTION_FAILED);
        let exit = if is_offline { Exit::Unavailable } else { Exit::Error };
        let failure =
            Failure::new(exit, format!("cannot {action} on {} ({status})", self.destination));
        let failure = with_tail(failure, &String::from_utf8_lossy(&output.stderr));
        if status.code() == Some(SUDO_FAILED) {
            return failure
                .hint("log in as root, or as a user who can run sudo without a password");
        }
        failure
    }

    /// Reads the replica's directory. The replica need not run.
    ///
    /// # Errors
    /// The login fails, or the machine has no readable replica.
    pub fn replica(self) -> Outcome<StoredReplica> {
        let names = ["identity.json", "replica.toml", "pki/ca.pem"];
        let [identity, config, ca_pem] = self.fetch("read the replica", ENTER_REPLICA, names)?;

        let unreadable =
            |name| format!("cannot read /var/lib/palisade/{name} on {}", self.destination);
        let identity: Identity = serde_json::from_str(&identity)
            .map_err(|error| Failure::caused(unreadable("identity.json"), &error))?;
        let config: Config = toml::from_str(&config)
            .map_err(|error| Failure::caused(unreadable("replica.toml"), &error))?;
        config.replica(identity.replica, ca_pem).ok_or_else(|| {
            Failure::new(Exit::Error, unreadable("replica.toml"))
                .note(format!("it has no valid address for replica {}", identity.replica))
        })
    }

    /// Issues a short-lived certificate for the principal `admin`, with its key. This changes nothing in the cluster.
    ///
    /// # Errors
    /// The login fails, or the machine does not have the CA's key.
    pub fn certify_admin(self) -> Outcome<Secret> {
        let files =
            self.fetch("create an admin's certificate", CERTIFY, ["admin.crt", "admin.key"])?;
        Ok(Secret::new(files.join("\n")))
    }

    /// Runs a script, and returns files of the directory in which it ends.
    fn fetch<const N: usize>(
        self,
        action: &str,
        script: &str,
        names: [&str; N],
    ) -> Outcome<[String; N]> {
        let script = format!(
            "{script}for file in {}; do text=$(base64 -w0 $file); echo; echo $file=$text; done",
            names.join(" ")
        );
        let output = self.as_root(&script).output().map_err(|error| {
            Failure::caused("cannot run ssh", &error).hint("install the OpenSSH client")
        })?;

        // A login script may have printed other lines.
        let printed = String::from_utf8_lossy(&output.stdout);
        let content = |name: &str| {
            let encoded =
                printed.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))?;
            String::from_utf8(STANDARD.decode(encoded).ok()?).ok()
        };
        let files: Vec<String> = names.into_iter().filter_map(content).collect();
        match files.try_into() {
            Ok(files) if output.status.success() => Ok(files),
            _ => Err(self.failure(action, &output)),
        }
    }
}

/// Adds the last lines of a program's output to a failure.
#[must_use]
pub fn with_tail(failure: Failure, text: &str) -> Failure {
    let lines = text.lines().skip(text.lines().count().saturating_sub(ERROR_LINES));
    lines.fold(failure, |failure, line| failure.note(format!("  | {line}")))
}

/// Asks the machines in turn, until one has the answer.
///
/// # Errors
/// The last machine's, if all fail.
pub fn ask_any<'a, T>(
    logins: &[Login<'a>],
    ask: fn(Login<'a>) -> Outcome<T>,
) -> Outcome<(Login<'a>, T)> {
    let mut last = Failure::usage("no replica's machine is given");
    for login in logins {
        match ask(*login) {
            Ok(answer) => return Ok((*login, answer)),
            Err(failure) => last = failure,
        }
    }
    Err(last)
}

/// Explains why a cluster refuses the certificate from [`Login::certify_admin`].
#[must_use]
pub fn explain_refusal(failure: Failure) -> Failure {
    if failure.exit != Exit::Denied {
        return failure;
    }
    failure.hint(
        "the principal admin is disabled or limited to other keys; ask an admin for a token, and save it with \
         `palisade context add`",
    )
}

/// Creates a `cluster-admin` token. If a token has that name, as after a lost laptop, the new one gets a number.
///
/// # Errors
/// The cluster is unavailable, or refuses.
pub async fn create_admin_token(client: &Client, owner: &str) -> Outcome<Secret> {
    let path = format!("{BASE}/api-tokens");
    let tokens =
        client.list(Call::get(&path)).await.map_err(|error| explain_refusal(error.into()))?;
    let (mut name, mut number) = (owner.to_owned(), 1);
    while tokens.iter().any(|token| token["name"] == name && token["status"] != "revoked") {
        number += 1;
        name = format!("{owner}-{number}");
    }

    let secret = NewSecret::generate();
    let input = json!({"name": name, "roles": ["cluster-admin"], "secretSha256": secret.sha256()});
    let created = client.call(Call::post(path).json(input)).await?.body;
    output::say(format!("created the cluster-admin token {name}"));
    Ok(Secret::new(format!("pal_{}_{}", cell(&created, "/id"), secret.reveal())))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// The failure of a script on a machine where the user is not root, and `sudo` is this script.
    fn failure_of(script: &str, sudo: &str) -> String {
        let programs = tempfile::tempdir().unwrap();
        for (name, body) in [("id", "echo 1000"), ("sudo", sudo)] {
            let path = programs.path().join(name);
            // A file that this process wrote could be busy, if another test forks meanwhile.
            let write = ["-c", r#"printf '#!/bin/sh\n%s\n' "$0" >"$1""#, body];
            assert!(Command::new("sh").args(write).arg(&path).status().unwrap().success());
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
        }

        let path = format!("{}:/usr/bin:/bin", programs.path().display());
        let output = Command::new("sh").args(["-c", AS_ROOT, script]).env("PATH", path).output();
        format!("{:?}", Login::new("me@host", None).failure("inspect", &output.unwrap()))
    }

    #[test]
    fn a_failure_has_the_exit_status_and_blames_sudo_only_if_that_failed() {
        let working_sudo = r#"shift; exec "$@""#;
        let killed = failure_of("kill -KILL $$", working_sudo);
        assert!(killed.contains("SIGKILL") && !killed.contains("sudo"), "{killed}");
        let failed = failure_of("exit 1", working_sudo);
        assert!(failed.contains("exit status: 1") && !failed.contains("sudo"), "{failed}");

        let refused = failure_of("true", "echo a password is required >&2; exit 1");
        assert!(refused.contains("a password is required"), "{refused}");
        assert!(refused.contains("run sudo without a password"), "{refused}");
    }

    #[test]
    fn a_replica_that_has_moved_is_found_at_its_advertised_address() {
        let read = |first_line: &str| {
            let text =
                format!("{first_line}\n[[members]]\nid = 7\npeerAddr = 'a:1'\napiAddr = 'a:2'");
            let replica =
                toml::from_str::<Config>(&text).unwrap().replica(7, String::new()).unwrap();
            [replica.advertise, replica.api_addr]
        };
        assert_eq!(read(""), ["a:1,2", "a:2"]);
        assert_eq!(read("advertise = '[fd00::1]:3,4'"), ["[fd00::1]:3,4", "[fd00::1]:4"]);
    }
}
