//! The SSH module: a certificate authority whose short-lived certificates log in to one node each.
//!
//! # Invariants
//! - `SSH-1` A certificate is valid for one node and at most an hour, and leaves a replica only with its audit record.
//! - `SSH-2` After a rotation, the key that signs is one that nodes were sent before it.
//! - `SSH-3` and `SSH-4` are in the agent's `ssh.rs`.

mod authority;
mod sign;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use futures::future::BoxFuture;
use palisade_contract::{
    Catalog, Context, Method, Module, ReconcileContext, Reconciler, Resource, Result, Run,
    SecretRef, ShardBy, Verb,
    cli::{CliArg, CliColumn, CliCommand, CliGroup},
    node::Node,
    node_spec::{self, NodeSpecPart},
    secrets::SecretUsers,
};
use palisade_state::{Declared, Tx, View};
use serde_json::{Value, json};

use crate::authority::{AUTHORITY, KEY};

const READ: &str = "compute:ssh:read";
const WRITE: &str = "compute:ssh:write";
/// Amounts to root on every node that allows SSH.
const SIGN: &str = "compute:ssh:sign";

/// The name of the reconciler [`Distribute`].
const DISTRIBUTE: &str = "ssh.distribute";
const NODES_PER_COMMIT: usize = 500;

/// Has all node specs merged again. A large cluster has more nodes than one transaction can wake.
struct Distribute;

impl Reconciler for Distribute {
    fn name(&self) -> &'static str {
        DISTRIBUTE
    }

    fn shard_by(&self) -> ShardBy {
        ShardBy::None
    }

    fn run<'a>(&'a self, cx: &'a ReconcileContext, _key: &'a str) -> BoxFuture<'a, Result<Run>> {
        Box::pin(async move {
            let nodes = cx.context.ports.nodes.get()?.list(&cx.view())?;
            for some in nodes.chunks(NODES_PER_COMMIT) {
                cx.commit(|tx| {
                    some.iter().try_for_each(|node| node_spec::invalidate(tx, &node.id))
                })
                .await?;
            }
            Ok(Run::Done)
        })
    }
}

/// The module.
pub struct SshModule;

impl Module for SshModule {
    fn name(&self) -> &'static str {
        "ssh"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory", "secrets"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![AUTHORITY.declared()]
    }

    fn catalog(&self) -> Catalog {
        Catalog { actions: vec![READ, WRITE, SIGN], resource_types: vec!["ssh-ca"] }
    }

    fn methods(&self) -> Vec<Method> {
        let ca = |_: &Value| Resource::cluster("ssh-ca", KEY);
        vec![
            Method::query("sshCa", "get", READ, authority::get)
                .summary("Get the public keys of the SSH certificate authority.")
                .rest(Verb::Get, "/ssh-ca")
                .on(ca),
            Method::mutation("sshCa", "create", WRITE, authority::create)
                .summary("Create the SSH certificate authority, and send its public keys to nodes.")
                .rest(Verb::Post, "/ssh-ca")
                .on(ca),
            Method::mutation("sshCa", "rotate", WRITE, authority::rotate)
                .summary(
                    "Discard the signing key, sign with the next key, and create a new next key.",
                )
                .rest(Verb::Post, "/ssh-ca/rotate")
                .on(ca),
            Method::mutation("sshCa", "remove", WRITE, authority::remove)
                .summary("Remove the SSH certificate authority, so that nodes stop trusting it.")
                .rest(Verb::Delete, "/ssh-ca")
                .on(ca),
            // The cluster's even for a tenant's node: a tenant may run workloads there, but is not its root.
            Method::mutation("sshCa", "sign", SIGN, sign::sign)
                .summary("Sign a short-lived SSH certificate for logging in to one node.")
                .rest(Verb::Post, "/nodes/{node}/ssh-certificates")
                .on(|input| Resource::cluster("node", input["node"].as_str().unwrap_or_default())),
        ]
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        let sign = CliCommand::new("sign", "sshCa.sign")
            .about("Sign your own public key, for tools such as scp and Ansible")
            .args([
                CliArg::positional("node", "Name or ID"),
                CliArg::flag("publicKey", "The contents of a .pub file")
                    .value_name("KEY")
                    .required(),
                CliArg::flag("ttlSeconds", "Validity, at most 1h [default: 5m]")
                    .long("ttl")
                    .seconds(),
            ])
            .columns([CliColumn::text("CERTIFICATE", "/certificate")]);
        let create = CliCommand::new("create", "sshCa.create").about("Create the SSH CA");
        let show = CliCommand::new("show", "sshCa.get").about("Show its public keys").alias("get");
        let rotate = CliCommand::new("rotate", "sshCa.rotate")
            .about("Replace the signing key; its certificates stop working");
        let remove = CliCommand::new("rm", "sshCa.remove").about("Remove the SSH CA");
        let group = CliGroup::new("ssh-ca")
            .about("Manage the certificate authority for `palisade node ssh`")
            .command(create.done("created"))
            .command(show)
            .command(sign)
            .command(rotate.done("rotated"))
            .command(remove.alias("remove").done("removed"));
        vec![group]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(Distribute)]
    }

    fn node_spec(&self, _: &Context, view: &View, _: &Node) -> Result<NodeSpecPart> {
        let mut part = NodeSpecPart::default();
        if let Some(found) = AUTHORITY.get(view, &KEY.to_owned())? {
            let keys = json!([found.value.signing.public_key, found.value.next.public_key]);
            part.access.insert("sshCaPublicKeys".to_owned(), keys);
        }
        Ok(part)
    }

    fn secret_users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        let mut users = SecretUsers::default();
        if tenant.is_empty()
            && let Some(row) = tx.get(&AUTHORITY, &KEY.to_owned())?
            && [row.signing.secret(), row.next.secret()].contains(secret)
        {
            users.by.insert(format!("ssh-ca/{KEY}"));
        }
        Ok(users)
    }
}
