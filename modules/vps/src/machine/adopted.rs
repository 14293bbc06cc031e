//! The steps of an adopted server (`VPS-4`).
//!
//! Its adapter is only asked to read it, since an adapter's own bootstrap may erase the disks. The server never gets a
//! key, so adapters also refuse to change it.

use palisade_provider::{
    Call, Class, Machine, ProviderContext, Result, State,
    bootstrap::{Shell, address},
};

use super::{Step, call::Outcome, plan::Job};
use crate::records::Adoption;

/// Lists the files that identify an agent or a replica, whose binary and units an installation would replace.
const FIND_PALISADE: &str = "ls -d /var/lib/palisade-agent/identity.json /var/lib/palisade/replica.toml 2>/dev/null || true";

pub(crate) async fn step(job: &Job, adoption: &Adoption, call: &Call) -> Result<Outcome> {
    let cx = &job.connection.context;
    let machine = job.row.external.clone().unwrap_or_default();
    let id = &adoption.server_id;

    match job.step {
        Step::Adopt => match inspect(job, id, call).await? {
            None => {
                Err(Class::InvalidConfig.error(format!("the account has no server with ID {id}")))
            }
            Some(server) if !server.key.is_empty() => Err(Class::Conflict.error(format!(
                "server {id} is marked with the Palisade key {}, so a cluster may delete it",
                server.key
            ))),
            found => Ok(Outcome::Machine(found)),
        },
        Step::Check => inspect(job, id, call).await.map(Outcome::Machine),
        Step::Identify => identify(cx, &machine, &adoption.host_key, call).await.map(Outcome::Uuid),
        Step::Install => {
            Shell::pinned(cx, &machine, call)?.install(&job.install, call).await?;
            Ok(Outcome::Done)
        }
        Step::AwaitInstall => {
            Shell::pinned(cx, &machine, call)?.finished().await?;
            Ok(Outcome::Done)
        }
        Step::Create | Step::Power(_) | Step::Delete | Step::Find => {
            Err(Class::Unsupported.error("Palisade does not change an adopted server"))
        }
    }
}

/// Accepts only the provider's own spelling of the ID, so that a server cannot be adopted under two.
async fn inspect(job: &Job, id: &str, call: &Call) -> Result<Option<Machine>> {
    let found = job.connection.client.inspect(id, call).await?;
    Ok(found.filter(|server| server.id == id && server.state != State::Deleted))
}

/// Verifies the host key against the user's fingerprint, and returns the product UUID.
async fn identify(
    cx: &ProviderContext,
    machine: &Machine,
    fingerprint: &str,
    call: &Call,
) -> Result<String> {
    let host = address(machine)?;
    let keys = cx.transport.ssh.host_keys(host).await?;
    if keys.is_empty() {
        return Err(Class::InProgress.error(format!("{host} does not accept SSH")).after(3));
    }
    let found = keys.iter().find(|key| key.fingerprints.iter().any(|own| own == fingerprint));
    let Some(key) = found else {
        return Err(Class::InvalidConfig.error(format!(
            "{host} has no Ed25519 or ECDSA host key with the fingerprint {fingerprint}"
        )));
    };

    let shell = Shell::new(cx, machine, &key.key)?;
    let existing = shell.run(FIND_PALISADE, "").await?;
    if let Some(path) = existing.lines().find(|line| line.starts_with("/var/lib/palisade")) {
        return Err(Class::InvalidState.error(format!(
            "Palisade is already set up on the server ({path} exists), so nothing was installed"
        )));
    }
    shell.identify(call).await
}
