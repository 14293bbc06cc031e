//! A stand-in for the SSH server of every machine. It recognises the commands of the bootstrap and runs nothing.

use std::{
    net::IpAddr,
    sync::{Mutex, MutexGuard, PoisonError},
};

use async_trait::async_trait;
use base64::{Engine, engine::general_purpose::STANDARD};
use palisade_provider::{
    Class, Result,
    bootstrap::KEY_FILE,
    ssh::{Exec, HostKey, Ssh},
};

/// Text with the header of an OpenSSH private key, and no private part.
#[must_use]
pub fn private_key() -> String {
    let head = b"openssh-key-v1\0\0\0\0\x04none\0\0\0\x04none\0\0\0\0\0\0\0\x01\0\0\0\x33";
    STANDARD.encode([&head[..], b"\0\0\0\x0bssh-ed25519\0\0\0\x20", &[7; 32]].concat())
}

/// What the machines show, and what they were sent.
#[derive(Debug, Default)]
pub struct Host {
    /// The host key, which is also its fingerprint. Empty: nothing responds.
    pub key: String,
    /// The host name.
    pub name: String,
    /// The content of the file that cloud-init writes.
    pub key_file: String,
    /// The exit status and log of the installation. Empty while it runs.
    pub outcome: String,
    /// Each command and its input.
    pub commands: Vec<(String, String)>,
}

/// See the module.
#[derive(Debug, Default)]
pub struct FakeHost(Mutex<Host>);

impl FakeHost {
    /// Its state, to inspect or change.
    pub fn state(&self) -> MutexGuard<'_, Host> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Ssh for FakeHost {
    async fn host_keys(&self, _host: IpAddr) -> Result<Vec<HostKey>> {
        let key = Some(self.state().key.clone()).filter(|key| !key.is_empty());
        Ok(key.into_iter().map(|key| HostKey { fingerprints: vec![key.clone()], key }).collect())
    }

    async fn run(&self, exec: Exec<'_>) -> Result<String> {
        let mut host = self.state();
        if exec.host_key != host.key {
            return Err(Class::ProviderError.error("Host key verification failed."));
        }
        host.commands.push((exec.command.to_owned(), exec.stdin.to_owned()));
        let number = match exec.host {
            IpAddr::V4(address) => address.to_bits(),
            IpAddr::V6(_) => 6,
        };
        Ok(match exec.command {
            "hostname" => host.name.clone(),
            command if command.contains(KEY_FILE) => host.key_file.clone(),
            command if command.contains("product_uuid") => crate::hcloud::uuid(number.into()),
            command if command.contains("cat status") => host.outcome.clone(),
            _ => String::new(),
        })
    }
}
