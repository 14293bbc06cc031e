//! `palisade principal`: users and service accounts.

mod certify;

use std::path::PathBuf;

use clap::Subcommand;
use jiff::Timestamp;
use palisade_certs as pki;
use palisade_client::{BASE, Call, Client, segment};
use serde_json::{Value, json};

use self::certify::Certify;
use super::{api_token::held, node::print_change};
use crate::{
    Session,
    output::{self, Failure, Outcome, Table, View, cell, human, number, text},
    session::{Narrow, Read, Whose},
    watch::{WatchFlag, watch},
};

/// Flags of `principal`.
#[derive(Debug, clap::Args)]
pub struct Principal {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List principals and their roles
    #[command(visible_alias = "list")]
    Ls {
        /// Only principals of this tenant
        #[arg(long)]
        tenant: Option<String>,
        #[command(flatten)]
        read: Read,
        #[command(flatten)]
        narrow: Narrow,
        #[command(flatten)]
        flag: WatchFlag,
    },
    /// Show a principal
    #[command(visible_alias = "get")]
    Show {
        /// Principal name
        principal: String,
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        read: Read,
    },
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

impl Principal {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        match self.verb {
            Verb::Ls { tenant, read, narrow, flag } => {
                let call =
                    narrow.say(read.get(format!("{BASE}/principals"))).query_some("tenant", tenant);
                if flag.watch {
                    return watch::<Principals>(session, call).await;
                }
                let principals = narrow.ordered(session.client()?.list(call).await?);
                output::print_list::<Principals>(session.format(), &principals)
            }
            Verb::Show { principal, whose, read } => {
                let answer =
                    session.client()?.call(whose.say(read.get(path_of(&principal)))).await?;
                output::print_one::<Principals>(session.format(), &answer.body)
            }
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
            self.say_tokens(&answer.body);
        }
        Ok(())
    }

    /// Reports what becomes of the tokens that the principal created.
    fn say_tokens(&self, record: &Value) {
        let note = if self.dry_run { " (dry run)" } else { "" };
        for token in record["suspendedTokens"].as_array().into_iter().flatten() {
            let name = cell(token, "");
            output::say(format!(
                "{name} suspended{note}; to adopt it, run `palisade auth keep {name}`"
            ));
        }
        for token in record["tokensOfOthers"].as_array().into_iter().flatten() {
            let name = cell(token, "");
            output::say(format!(
                "api-token/{name} stays valid, because it belongs to another principal; its creator may have a \
                 copy, so replace it, and run `palisade api-token rm {name}`"
            ));
        }
        if let Some(name) = text(record, "/lastAdminToken") {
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
        let read = client.call(Call::get(path_of(principal))).await?.body;
        if let Some(Value::Array(enrolled)) = read.pointer("/keys") {
            keys.extend(enrolled.iter().filter_map(Value::as_str).map(str::to_owned));
        }
        revision = Some(number(&read, "/revision"));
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

    fn table(principals: &[Value], wide: bool) -> Table {
        Self::table_at(principals, wide, Timestamp::now())
    }
}

impl Principals {
    fn table_at(principals: &[Value], wide: bool, now: Timestamp) -> Table {
        let mut header = vec!["NAME", "TENANT", "STATUS", "ROLES", "KEYS", "AGE"];
        if wide {
            header.extend(["BY", "DESCRIPTION"]);
        }
        let mut table = Table::new(&header);
        for principal in principals {
            let keys = match principal.pointer("/keys") {
                Some(Value::Array(keys)) => keys.len().to_string(),
                _ => "any".to_owned(),
            };
            let mut row = vec![
                cell(principal, "/name"),
                cell(principal, "/tenant"),
                cell(principal, "/status"),
                held(principal, "/roles"),
                keys,
                human::age(text(principal, "/createdAt"), now),
            ];
            if wide {
                row.extend([cell(principal, "/createdBy"), cell(principal, "/description")]);
            }
            table.row(row);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use palisade_client::stub::{Stub, client};

    #[test]
    fn principals_are_a_table() {
        let principals = [
            json!({"name": "admin", "tenant": "", "status": "active", "keys": null,
                "roles": [{"role": "cluster-admin", "tenant": ""}], "createdAt": null,
                "createdBy": "init", "description": ""}),
            json!({"name": "ci", "tenant": "acme", "status": "disabled", "keys": ["00"],
                "roles": [{"role": "operator", "tenant": "acme"}, {"role": "scaler", "tenant": "acme"}],
                "createdAt": "2026-01-01T00:00:00.000Z", "createdBy": "user/ada",
                "description": "builds"}),
        ];
        let now = "2026-01-01T00:03:00Z".parse().unwrap();
        insta::assert_snapshot!(Principals::table_at(&principals, true, now).render(), @r"
        NAME   TENANT  STATUS    ROLES                      KEYS  AGE  BY        DESCRIPTION
        admin  -       active    cluster-admin              any   -    init      -
        ci     acme    disabled  operator@acme,scaler@acme  1     3m   user/ada  builds
        ");
    }

    #[tokio::test]
    async fn a_key_is_enrolled_beside_the_others_at_the_revision_that_was_read() {
        let read = json!({"name": "ci", "keys": ["aa"], "revision": 7});
        let stub = Stub::new(vec![(200, read), (200, json!({"name": "ci"}))]);
        let client = client(vec![stub.address()], Duration::from_secs(5));
        enrol(&client, "ci", vec!["bb".to_owned()], false, false).await.unwrap();
        let sent: Value = serde_json::from_str(&stub.seen()[1].body).unwrap();
        assert_eq!(sent, json!({"keys": ["bb", "aa"]}));
    }
}
