//! `palisade join-token create`. The inventory module declares the other subcommands.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use palisade_client::{
    BASE, Call, Client,
    context_file::write_private,
    secret::NewSecret,
    segment,
    typed::{Record, Request},
};
use palisade_contract::{Nothing, api::GET_TRUST};
use palisade_inventory::api::{CREATE_JOIN_TOKEN, CreateToken, Expect, TokenRecord};
use palisade_values::duration;
use serde_json::json;

use super::node::print_change;
use crate::{
    Session,
    output::{self, Failure, Format, Outcome, View, human},
};

/// Flags of `token`.
#[derive(Debug, clap::Args)]
pub struct Token {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create a join token, save it to a private file, and print the command to run on the node
    Create(Create),
}

#[derive(Debug, clap::Args)]
struct Create {
    /// Pool that the node joins
    #[arg(long, default_value = "default")]
    pool: String,
    /// Tenant that the node belongs to
    #[arg(long)]
    tenant: Option<String>,
    /// How long the token is valid, at most 24h
    #[arg(long, value_name = "DURATION", default_value = "2h", value_parser = duration::parse_flag)]
    ttl: std::time::Duration,
    /// How many nodes can join with the token
    #[arg(long, default_value_t = 1)]
    uses: u32,
    /// Allow only the machine with this SMBIOS product UUID to join
    #[arg(long, value_name = "UUID")]
    expect_product_uuid: Option<String>,
    /// Allow joining only from this address
    #[arg(long, value_name = "IP")]
    expect_address: Option<String>,
    /// File to write [default: ./<id>.join-token]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Check the request without creating a token
    #[arg(long)]
    dry_run: bool,
}

/// A newly created join token.
struct Made {
    record: Record<TokenRecord>,
    /// The token itself.
    text: String,
}

/// Creates a join token for one node, and returns its text.
///
/// # Errors
/// The server refuses.
pub async fn for_one_node(
    client: &Client,
    pool: &str,
    tenant: &str,
    ttl_seconds: u64,
) -> Outcome<String> {
    let token = CreateToken {
        secret_sha256: String::new(),
        pool: pool.to_owned(),
        tenant: (!tenant.is_empty()).then(|| tenant.to_owned()),
        ttl_seconds,
        uses: 1,
        expect: None,
    };
    Ok(create(client, token, false).await?.text)
}

/// The secret is generated here, and only its hash is sent.
async fn create(client: &Client, mut token: CreateToken, dry_run: bool) -> Outcome<Made> {
    let secret = NewSecret::generate();
    token.secret_sha256 = secret.sha256();
    let request = Request::new(CREATE_JOIN_TOKEN, &token)?.with(|call| call.dry_run(dry_run));
    let record = client.request(request).await?;
    Ok(Made { text: format!("palj1.{}.{}", record.id, secret.reveal()), record })
}

/// The CA key pins with which an agent verifies this cluster.
///
/// # Errors
/// The server does not return them.
pub async fn pins(client: &Client) -> Outcome<Vec<String>> {
    let pins = client.fetch(GET_TRUST, &Nothing {}).await?.value.pins;
    if pins.is_empty() {
        return Err(Failure::new(output::Exit::Error, "the server returned no pins"));
    }
    Ok(pins)
}

impl Token {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let Verb::Create(create) = self.verb;
        create.run(session, &session.client()?).await
    }
}

impl Create {
    fn request(&self) -> CreateToken {
        let expect = Expect {
            product_uuid: self.expect_product_uuid.clone(),
            address: self.expect_address.clone(),
        };
        CreateToken {
            secret_sha256: String::new(),
            pool: self.pool.clone(),
            tenant: self.tenant.clone(),
            ttl_seconds: self.ttl.as_secs(),
            uses: self.uses,
            expect: (expect != Expect::default()).then_some(expect),
        }
    }

    async fn run(self, session: &Session, client: &Client) -> Outcome {
        if let Some(path) = self.out.as_ref().filter(|path| path.exists()) {
            return Err(Failure::usage(format!("{} already exists", path.display()))
                .hint("choose another --out; existing files are never overwritten"));
        }
        if self.dry_run {
            let made = create(client, self.request(), true).await?;
            crate::tenant::say_if_default(&made.record.body);
            return print_change::<Tokens>(session, &made.record.body, "token", "created", true);
        }
        let (pins, servers) = (pins(client).await?, servers(session, client).await?);
        let made = create(client, self.request(), false).await?;
        crate::tenant::say_if_default(&made.record.body);
        let id = made.record.id.clone();
        let path = self.out.unwrap_or_else(|| PathBuf::from(format!("{id}.join-token")));
        if let Err(error) = write_private(&path, format!("{}\n", made.text).as_bytes()) {
            // The token could not be saved, so revoke it.
            let call = Call::delete(format!("{BASE}/join-tokens/{}", segment(&id)));
            let _ = client.call(call).await;
            return Err(Failure::caused(format!("cannot write {}", path.display()), &error)
                .note(format!("token {id} has been revoked")));
        }
        let command = join_command(&servers, &pins, &path);
        match session.format() {
            Format::Table | Format::Wide => {
                output::say(format!(
                    "token {id} was written to {} (mode 0600), valid for {} until {}",
                    path.display(),
                    if self.uses == 1 {
                        "one node".to_owned()
                    } else {
                        format!("{} nodes", self.uses)
                    },
                    made.record.expires_at,
                ));
                output::say("copy the file to the node, preserving its mode, and run this there:");
                output::data(format!("{command}\n").as_bytes())
            }
            Format::Name => output::print_one::<Tokens>(Format::Name, &made.record.body),
            format => {
                let mut record = made.record.body;
                record["file"] = json!(path.display().to_string());
                record["command"] = json!(command);
                record["pins"] = json!(pins);
                output::print_one::<Tokens>(format, &record)
            }
        }
    }
}

/// Where agents join. They pin the cluster CA, so they cannot go through a proxy.
async fn servers(session: &Session, client: &Client) -> Outcome<Vec<String>> {
    if !session.is_behind_a_name() {
        return Ok(client.addresses().iter().map(|one| one.host_port().to_owned()).collect());
    }
    let status = super::cluster::view::status(client, false).await?;
    let addresses = status.value.members.into_iter().map(|member| member.api_addr);
    Ok(addresses.filter(|address| !address.is_empty()).collect())
}

fn join_command(servers: &[String], pins: &[String], file: &Path) -> String {
    let mut command = "palisade agent join".to_owned();
    for server in servers {
        command.push_str(&format!(" --server {server}"));
    }
    for pin in pins {
        command.push_str(&format!(" --pin {pin}"));
    }
    command.push_str(&format!(" --token-file {}", human::shell(file)));
    command
}

struct Tokens;

impl View for Tokens {
    const KIND: &'static str = "token";
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use palisade_client::stub::{Stub, client};

    #[tokio::test]
    async fn only_the_hash_of_the_secret_is_sent() {
        let stub = Stub::new(vec![(
            200,
            crate::samples::complete::<TokenRecord>(json!({"id": "abcdefghijklmnop"})),
        )]);
        let client = client(vec![stub.address()], Duration::from_secs(5));
        let token = for_one_node(&client, "default", "", 60).await.unwrap();
        let secret = token.strip_prefix("palj1.abcdefghijklmnop.").unwrap();
        let sent = stub.seen()[0].body.clone();
        assert!(!sent.contains(secret), "{sent}");
        let hash =
            serde_json::from_str::<serde_json::Value>(&sent).unwrap()["secretSha256"].clone();
        assert_eq!(hash.as_str().map(str::len), Some(64));
    }

    #[test]
    fn odd_file_names_stay_one_word() {
        assert_eq!(human::shell(Path::new("a/b.token")), "a/b.token");
        assert_eq!(human::shell(Path::new("it's $x")), r"'it'\''s $x'");
    }
}
