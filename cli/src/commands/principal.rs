//! `palisade principal`: users and service accounts.

mod certify;

use std::path::PathBuf;

use clap::Subcommand;
use palisade_certs as pki;
use palisade_client::{BASE, Call, Client, segment, typed};
use palisade_iam::api::{GET_PRINCIPAL, GetPrincipal, PrincipalRecord};
use serde_json::{Value, json};

use self::certify::Certify;
use super::node::print_change;
use crate::{
    Session,
    output::{self, Failure, Outcome, View},
};

/// Flags of `principal`.
#[derive(Debug, clap::Args)]
pub struct Principal {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create a principal with no roles
    Create(Create),
    /// Enrol a key, so that its client certificates authenticate as a principal
    Enrol(Enrol),
    /// Issue a client certificate and enrol its key; run this on a replica's machine
    Certify(Certify),
    /// Disable principals, close their watches, and suspend the tokens that they created
    Disable(Change),
    /// Enable principals that were disabled
    Enable(Change),
    /// Remove principals and their bindings, revoke their tokens, and suspend those that they created
    #[command(visible_alias = "remove")]
    Rm(Change),
}

#[derive(Debug, clap::Args)]
struct Create {
    /// Principal name
    name: String,
    /// Tenant of the principal; it can have roles only in this tenant
    #[arg(long)]
    tenant: Option<String>,
    /// Description
    #[arg(long, default_value_t, hide_default_value = true)]
    description: String,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
struct Enrol {
    /// Principal name
    principal: String,
    /// SHA-256 of a public key (SPKI, DER), 64 hexadecimal digits
    #[arg(long = "key", value_name = "HEX", required_unless_present = "cert")]
    keys: Vec<String>,
    /// Certificate (PEM) that contains the key
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Stop accepting all previously enrolled keys
    #[arg(long)]
    only: bool,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
struct Change {
    /// Principal names
    #[arg(required = true, value_name = "PRINCIPAL")]
    principals: Vec<String>,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

fn path_of(principal: &str) -> String {
    format!("{BASE}/principals/{}", segment(principal))
}

async fn get(client: &Client, principal: &str) -> Outcome<PrincipalRecord> {
    let request = GetPrincipal { principal: principal.to_owned(), tenant: None };
    Ok(client.fetch(GET_PRINCIPAL, &request).await?.value)
}

impl Principal {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        match self.verb {
            Verb::Create(create) => create.run(session).await,
            Verb::Enrol(enrol) => enrol.run(session).await,
            Verb::Certify(certify) => certify.run(session).await,
            Verb::Disable(change) => change.each(session, "disabled", Some(true)).await,
            Verb::Enable(change) => change.each(session, "enabled", Some(false)).await,
            Verb::Rm(change) => change.each(session, "removed", None).await,
        }
    }
}

impl Create {
    async fn run(self, session: &Session) -> Outcome {
        let mut input = json!({"name": self.name, "description": self.description});
        if let Some(tenant) = &self.tenant {
            input["tenant"] = json!(tenant);
        }
        let call = Call::post(format!("{BASE}/principals")).json(input).dry_run(self.dry_run);
        let answer = session.client()?.call(call).await?;
        crate::tenant::say_if_default(&answer.body);
        print_change::<Principals>(session, &answer.body, &self.name, "created", self.dry_run)
    }
}

impl Change {
    async fn each(self, session: &Session, done: &str, disabled: Option<bool>) -> Outcome {
        let client = session.client()?;
        for principal in session.each(&self.principals) {
            let call = match disabled {
                Some(disabled) => {
                    Call::patch(path_of(principal)).json(json!({"disabled": disabled}))
                }
                None => Call::delete(path_of(principal)),
            };
            let answer = client.call(call.dry_run(self.dry_run)).await?;
            print_change::<Principals>(session, &answer.body, principal, done, self.dry_run)?;
            self.say_tokens(&typed::read(GET_PRINCIPAL, answer.body)?.value);
        }
        Ok(())
    }

    /// Reports what becomes of the tokens that the principal created.
    fn say_tokens(&self, record: &PrincipalRecord) {
        let note = if self.dry_run { " (dry run)" } else { "" };
        for name in &record.suspended_tokens {
            output::say(format!(
                "{name} suspended{note}; to adopt it, run `palisade auth keep {name}`"
            ));
        }
        for name in &record.tokens_of_others {
            output::say(format!(
                "api-token/{name} stays valid, because it belongs to another principal; its creator may have a \
                 copy, so replace it, and run `palisade api-token rm {name}`"
            ));
        }
        if let Some(name) = &record.last_admin_token {
            output::say(format!(
                "api-token/{name} stays valid, because it is the last cluster-admin token; create another, and \
                 then run `palisade api-token rm {name}`"
            ));
        }
    }
}

impl Enrol {
    async fn run(self, session: &Session) -> Outcome {
        let mut keys = self.keys.clone();
        if let Some(file) = &self.cert {
            keys.push(key_of(file)?);
        }
        let client = session.client()?;
        let record = enrol(&client, &self.principal, keys, self.only, self.dry_run).await?;
        print_change::<Principals>(session, &record, &self.principal, "changed", self.dry_run)
    }
}

/// The SHA-256 of the key of the first certificate in a file.
pub(super) fn key_of(file: &std::path::Path) -> Outcome<String> {
    let refused = |error: &pki::PkiError| {
        Failure::caused(format!("{} contains no certificate", file.display()), error)
            .hint("use a PEM file that starts with the client's own certificate")
    };
    let all = pki::load_certificates(file).map_err(|error| refused(&error))?;
    let spki = match all.first() {
        Some(first) => pki::spki_of(first).map_err(|error| refused(&error))?,
        None => return Err(Failure::usage(format!("{} is empty", file.display()))),
    };
    Ok(pki::spki_sha256(&spki))
}

/// Adds to or replaces a principal's enrolled keys. Fails if they are changed concurrently.
async fn enrol(
    client: &Client,
    principal: &str,
    mut keys: Vec<String>,
    only: bool,
    dry_run: bool,
) -> Outcome<Value> {
    let mut revision = None;
    if !only {
        let read = get(client, principal).await?;
        keys.extend(read.keys.into_iter().flatten());
        revision = Some(read.revision);
    }
    let mut call = Call::patch(path_of(principal)).json(json!({ "keys": keys }));
    if let Some(revision) = revision {
        call = call.if_match(revision);
    }
    Ok(client.call(call.dry_run(dry_run)).await?.body)
}

struct Principals;

impl View for Principals {
    const KIND: &'static str = "principal";
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use palisade_client::stub::{Stub, client};

    #[tokio::test]
    async fn a_key_is_enrolled_beside_the_others_at_the_revision_that_was_read() {
        let read = json!({"name": "ci", "keys": ["aa"], "revision": 7});
        let stub = Stub::new(vec![
            (200, crate::samples::complete::<PrincipalRecord>(read)),
            (200, json!({"name": "ci"})),
        ]);
        let client = client(vec![stub.address()], Duration::from_secs(5));
        enrol(&client, "ci", vec!["bb".to_owned()], false, false).await.unwrap();
        let sent: Value = serde_json::from_str(&stub.seen()[1].body).unwrap();
        assert_eq!(sent, json!({"keys": ["bb", "aa"]}));
    }
}
