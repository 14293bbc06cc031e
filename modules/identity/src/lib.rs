//! Workload identity: an OpenID issuer that signs short-lived JWTs for instances, so that outside systems can trust a
//! workload that has no stored secret.
//!
//! # Invariants
//! - `WID-1` A node gets tokens only for the tasks that its spec says should run, with the claims in that spec.
//! - `WID-2` A key is published an hour before it signs, or together with the first key. It stays published until its
//!   last token has expired, unless the issuer is disabled.
//! - `WID-3` No token is stored in the cluster's state, and private keys only as encrypted secrets.

mod issue;
mod keys;
mod methods;
mod records;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use futures::future::BoxFuture;
use palisade_contract::{
    Catalog, Context, Method, Module, Reconciler, Resource, Result, SecretRef, Verb,
    cli::{CliArg, CliCommand, CliGroup, CliWait, Progress},
    identity::TokenIssuer,
    secrets::SecretUsers,
};
use palisade_state::{Declared, Tx};
use serde_json::Value;

use crate::records::{ISSUER, KEY};

const READ: &str = "compute:identity:read";
const WRITE: &str = "compute:identity:write";

/// The module.
#[derive(Default)]
pub struct IdentityModule;

impl Module for IdentityModule {
    fn name(&self) -> &'static str {
        "identity"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory", "secrets"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![ISSUER.declared()]
    }

    fn catalog(&self) -> Catalog {
        Catalog { actions: vec![READ, WRITE], resource_types: vec!["identity"] }
    }

    fn methods(&self) -> Vec<Method> {
        let issuer = |_: &Value| Resource::cluster("identity", KEY);
        vec![
            Method::query("identity", "get", READ, methods::get)
                .summary("Get the issuer of workload identity tokens, and its keys.")
                .rest(Verb::Get, "/identity")
                .on(issuer),
            Method::query("identity", "export", READ, methods::export)
                .summary("Get the discovery document and the public keys, to host them elsewhere.")
                .rest(Verb::Get, "/identity/documents")
                .on(issuer),
            Method::mutation("identity", "enable", WRITE, methods::enable)
                .summary("Enable workload identity, or change its settings.")
                .rest(Verb::Put, "/identity")
                .on(issuer),
            Method::mutation("identity", "rotate", WRITE, methods::rotate)
                .summary("Sign with the next key. Tokens that were issued stay valid.")
                .rest(Verb::Post, "/identity/rotate")
                .on(issuer),
            Method::mutation("identity", "disable", WRITE, methods::disable)
                .summary("Disable workload identity, and delete its keys.")
                .rest(Verb::Delete, "/identity")
                .destructive()
                .on(issuer),
        ]
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        let wait = || CliWait::new("show", progress);
        let issuer = "The HTTPS URL at which outside systems find the discovery document and keys";
        let every = "Time between key rotations, at least 1d; 0s: only by hand [default: 90d]";
        let enable = CliCommand::new("enable", "identity.enable")
            .about("Enable workload identity, or change its settings")
            .args([
                CliArg::flag("issuer", issuer).value_name("URL").required(),
                CliArg::flag("rotateEverySeconds", every).long("rotate-every").seconds(),
            ]);
        let show = CliCommand::new("show", "identity.get").about("Show the issuer and its keys");
        let discovery = CliCommand::new("discovery", "identity.export")
            .about("Print the document to host at ISSUER/.well-known/openid-configuration");
        let jwks = CliCommand::new("jwks", "identity.export")
            .about("Print the public keys to host at ISSUER/.well-known/jwks.json");
        let rotate = CliCommand::new("rotate", "identity.rotate")
            .about("Sign with the next key; tokens that were issued stay valid");
        let disable = CliCommand::new("disable", "identity.disable")
            .about("Stop issuing tokens, and delete all keys");
        let group = CliGroup::new("identity")
            .about("Manage the signed tokens with which workloads prove who they are")
            .command(enable.done("enabled").wait(wait()))
            .command(show.alias("get"))
            .command(discovery.text("/discovery"))
            .command(jwks.text("/jwks"))
            .command(rotate.done("rotated").wait(wait()))
            .command(disable.done("disabled"));
        vec![group]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(keys::Rotation)]
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(std::future::ready(cx.provide::<dyn TokenIssuer>(Arc::new(issue::Service))))
    }

    fn secret_users(&self, tx: &mut Tx, tenant: &str, secret: &SecretRef) -> Result<SecretUsers> {
        let mut users = SecretUsers::default();
        if tenant.is_empty()
            && let Some(row) = tx.get(&ISSUER, &KEY.to_owned())?
            && row.private_keys().any(|key| key.secret() == *secret)
        {
            users.by.insert(format!("identity/{KEY}"));
        }
        Ok(users)
    }
}

fn progress(record: &Value) -> Progress {
    match record["ready"].as_bool() {
        Some(true) => Progress::Done,
        _ => Progress::Waiting("creating keys".to_owned()),
    }
}
