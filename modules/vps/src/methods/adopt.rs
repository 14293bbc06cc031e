//! `providerPools.adopt`. It reaches every server of the account, so the permission to rent machines is not enough.

use std::sync::Arc;

use palisade_contract::{Check, Code, Error, Method, MethodContext, Problems, Result, Verb};
use palisade_provider::{Offer, capability};
use palisade_state::Tx;
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    MANAGE,
    machines::{MachineRecord, show},
    on_cluster,
};
use crate::{
    clients::{Clients, is_emulated},
    machine,
    records::{self, Adoption, MACHINES, MachineRow, POOLS},
    spec::{Flavor, PoolSpec, Rules},
};

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AdoptServer {
    /// The name of the new machine, and of its node.
    machine: String,
    /// The provider pool. Its owner gets the machine.
    name: String,
    /// The server's ID at the provider.
    server_id: String,
    /// The fingerprint of the server's SSH host key, as in `SHA256:…`. Only for a pool with `bootstrap`, which needs it.
    #[serde(default)]
    host_key: Option<String>,
}

impl Check for AdoptServer {
    fn check(&self, at: &str, problems: &mut Problems) {
        let mut rules = Rules(at, problems);
        rules.name("machine", &self.machine);
        rules.name("name", &self.name);

        let is_id = (1..=128).contains(&self.server_id.len()) && is_made_of(&self.server_id, "-_");
        rules.require("serverId", is_id, "must have 1 to 128 letters, digits, - and _");

        if let Some(fingerprint) = &self.host_key {
            let digest = fingerprint.strip_prefix("SHA256:").unwrap_or_default();
            let is_digest = digest.len() == 43 && is_made_of(digest, "+/");
            rules.require(
                "hostKey",
                is_digest,
                "must be SHA256: and 43 characters, as `ssh-keygen -l` prints it",
            );
        }
    }
}

fn is_made_of(text: &str, signs: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || signs.contains(c))
}

fn check_host_key(pool: &PoolSpec, input: &AdoptServer) -> Result<()> {
    let (problem, hint) = match (&pool.bootstrap, &input.host_key) {
        (Some(_), None) => (
            "installs the agent, which needs the fingerprint of the server's host key",
            "run `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` on the server, and add --host-key SHA256:…",
        ),
        (None, Some(_)) => (
            "has no bootstrap section, so the server would not become a node",
            "use a pool that has one, or omit --host-key",
        ),
        _ => return Ok(()),
    };
    Err(Error::new(Code::InvalidInput, format!("provider pool {} {problem}", pool.name)).hint(hint))
}

fn refuse_known_server(tx: &mut Tx, account: &str, id: &str) -> Result<()> {
    for (_, row) in tx.scan(&MACHINES, b"")? {
        let is_same = row.adoption.as_ref().is_some_and(|adoption| adoption.server_id == id)
            || row.external.as_ref().is_some_and(|server| server.id == id);
        if row.account == account && is_same {
            let detail = format!("server {id} is already machine {} ({})", row.name, row.phase());
            let hint = if row.adoption.is_some() && row.failed {
                format!(
                    "first run `palisade machine rm {}`, which keeps the server",
                    row.arguments()
                )
            } else {
                format!("see `palisade machine show {}`", row.arguments())
            };
            return Err(Error::new(Code::InvalidState, detail).hint(hint));
        }
    }
    Ok(())
}

fn adopt(
    clients: &Clients,
    cx: &MethodContext,
    tx: &mut Tx,
    input: AdoptServer,
) -> Result<MachineRecord> {
    let pool = tx.get(&POOLS, &input.name)?.ok_or_else(|| records::no_pool(&input.name))?.spec;
    cx.context.ports.tenant_open(tx, &pool.tenant)?;
    let account = records::account(tx, &pool.account)?;
    let definition = clients.connect(&cx.context, &account.spec, 0)?.definition;
    if !definition.can(capability::ADOPT) {
        return Err(Error::new(Code::Unsupported, "this provider cannot adopt a server"));
    }

    if !is_emulated(&definition) {
        check_host_key(&pool, &input)?;
    }
    refuse_known_server(tx, &pool.account, &input.server_id)?;
    // The ceiling is not checked, because the server is paid for either way.
    if records::machines_of(tx, &pool.name)?.len() >= pool.max as usize {
        let detail = format!("the pool has its maximum of {} machines", pool.max);
        return Err(Error::new(Code::QuotaExceeded, detail).hint("raise the pool's max"));
    }

    let host_key = input.host_key.unwrap_or_default();
    let adoption = Adoption { server_id: input.server_id, host_key, checked_ms: 0 };
    let new = machine::new(&cx.context, tx.view(), &pool, &Flavor::default(), &Offer::default());
    let mut row = MachineRow { name: input.machine, adoption: Some(adoption), ..new };
    machine::insert(&cx.context, tx, &mut row)?;
    show(tx.view(), row, 0)
}

pub(crate) fn method(clients: &Arc<Clients>) -> Method {
    let clients = clients.clone();
    let adopt = move |cx: &MethodContext, tx: &mut Tx, input| adopt(&clients, cx, tx, input);
    Method::mutation("providerPools", "adopt", MANAGE, adopt)
        .summary("Add a server that you already have. Palisade never erases or deletes it.")
        .rest(Verb::Post, "/provider-pools/{name}/adopt")
        .on(on_cluster("provider-pool"))
}
