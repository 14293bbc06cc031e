//! `palisade join-token`: tokens with which machines join.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use jiff::Timestamp;
use palisade_client::{
    BASE, Call, Client, context_file::write_private, secret::NewSecret, segment,
};
use palisade_values::duration;
use serde_json::{Value, json};

use super::node::print_change;
use crate::{
    Session,
    output::{self, Failure, Format, Outcome, Table, View, cell, human, text},
    session::{Narrow, Whose},
    watch::WatchFlag,
};

/// The length of a token's secret: 32 bytes in base64 without padding.
const SECRET_CHARS: usize = 43;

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
    /// List join tokens
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        whose: Whose,
        #[command(flatten)]
        list: List,
    },
    /// Revoke join tokens
    #[command(visible_aliases = ["revoke", "remove"])]
    Rm {
        /// Token IDs or whole tokens (only the ID is sent)
        #[arg(required = true, value_name = "TOKEN")]
        tokens: Vec<String>,
        #[command(flatten)]
        whose: Whose,
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
}

/// Flags that filter and print a list.
#[derive(Debug, clap::Args)]
pub(super) struct List {
    #[command(flatten)]
    pub narrow: Narrow,
    #[command(flatten)]
    pub flag: WatchFlag,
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
pub struct Made {
    /// The server's response.
    pub record: Value,
    /// The token itself.
    pub text: String,
}

/// Creates a join token. The secret is generated locally and only its hash is sent.
///
/// # Errors
/// The server refuses.
pub async fn create(client: &Client, input: Value) -> Outcome<Made> {
    ask(client, input, false).await
}

async fn ask(client: &Client, mut input: Value, dry_run: bool) -> Outcome<Made> {
    let secret = NewSecret::generate();
    input["secretSha256"] = json!(secret.sha256());
    let call = Call::post(format!("{BASE}/join-tokens")).json(input);
    let record = client.call(call.dry_run(dry_run)).await?.body;
    let Some(id) = text(&record, "/id") else {
        return Err(Failure::new(output::Exit::Error, "the server returned no token id"));
    };
    let text = format!("palj1.{id}.{}", secret.reveal());
    Ok(Made { record, text })
}

/// The CA key pins with which an agent verifies this cluster.
///
/// # Errors
/// The server does not return them.
pub async fn pins(client: &Client) -> Outcome<Vec<String>> {
    let trust = client.call(Call::get(format!("{BASE}/cluster/trust"))).await?.body;
    let pins: Vec<String> = match trust.get("pins") {
        Some(Value::Array(pins)) => {
            pins.iter().filter_map(Value::as_str).map(str::to_owned).collect()
        }
        _ => vec![],
    };
    if pins.is_empty() {
        return Err(Failure::new(output::Exit::Error, "the server returned no pins"));
    }
    Ok(pins)
}

impl Token {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let client = session.client()?;
        match self.verb {
            Verb::Create(create) => create.run(session, &client).await,
            Verb::Ls { whose, list: List { narrow, flag } } => {
                let call = whose.say(narrow.say(Call::get(format!("{BASE}/join-tokens"))));
                flag.list::<Tokens>(session, call).await
            }
            Verb::Rm { tokens, whose, dry_run } => {
                for token in session.each(&tokens).map(|given| id_of(given)) {
                    let call = Call::delete(format!("{BASE}/join-tokens/{}", segment(token)));
                    let answer = client.call(whose.say(call).dry_run(dry_run)).await?;
                    print_change::<Tokens>(session, &answer.body, token, "revoked", dry_run)?;
                }
                Ok(())
            }
        }
    }
}

impl Create {
    fn input(&self) -> Value {
        let mut input =
            json!({"pool": self.pool, "ttlSeconds": self.ttl.as_secs(), "uses": self.uses});
        if let Some(tenant) = &self.tenant {
            input["tenant"] = json!(tenant);
        }
        if let Some(uuid) = &self.expect_product_uuid {
            input["expect"]["productUuid"] = json!(uuid);
        }
        if let Some(address) = &self.expect_address {
            input["expect"]["address"] = json!(address);
        }
        input
    }

    async fn run(self, session: &Session, client: &Client) -> Outcome {
        if let Some(path) = self.out.as_ref().filter(|path| path.exists()) {
            return Err(Failure::usage(format!("{} already exists", path.display()))
                .hint("choose another --out; existing files are never overwritten"));
        }
        if self.dry_run {
            let made = ask(client, self.input(), true).await?;
            crate::tenant::say_if_default(&made.record);
            return print_change::<Tokens>(session, &made.record, "token", "created", true);
        }
        let (pins, servers) = (pins(client).await?, servers(session, client).await?);
        let made = create(client, self.input()).await?;
        crate::tenant::say_if_default(&made.record);
        let id = cell(&made.record, "/id");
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
                    cell(&made.record, "/expiresAt"),
                ));
                output::say("copy the file to the node, preserving its mode, and run this there:");
                output::data(format!("{command}\n").as_bytes())
            }
            Format::Name => output::print_one::<Tokens>(Format::Name, &made.record),
            format => {
                let mut record = made.record;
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
    let members = super::survey::members(&status).iter();
    let addresses = members.filter_map(|member| output::text(member, "/apiAddr"));
    Ok(addresses.filter(|address| !address.is_empty()).map(str::to_owned).collect())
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

    fn table(tokens: &[Value], _wide: bool) -> Table {
        let now = Timestamp::now();
        let mut table = Table::new(&["ID", "POOL", "STATUS", "USED", "EXPIRES", "AGE", "BY"]);
        for token in tokens {
            let used = token.get("nodes").and_then(Value::as_array).map_or(0, Vec::len);
            table.row(vec![
                cell(token, "/id"),
                cell(token, "/pool"),
                cell(token, "/status"),
                format!("{used}/{}", cell(token, "/uses")),
                human::until(text(token, "/expiresAt"), now),
                human::age(text(token, "/createdAt"), now),
                cell(token, "/createdBy"),
            ]);
        }
        table
    }

    fn name(token: &Value) -> &str {
        text(token, "/id").unwrap_or("-")
    }
}

/// Extracts the id from a whole API token or join token. Returns any other text unchanged.
pub(super) fn id_of(given: &str) -> &str {
    let id = |(prefix, end)| {
        let rest = given.trim().strip_prefix(prefix)?;
        // From the end: a secret may have underscores.
        rest.get(..rest.len().checked_sub(SECRET_CHARS)?)?.strip_suffix(end)
    };
    [("pal_", '_'), ("palj1.", '.')].into_iter().find_map(id).unwrap_or(given)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use palisade_client::stub::{Stub, client};

    #[tokio::test]
    async fn only_the_hash_of_the_secret_is_sent() {
        let stub = Stub::new(vec![(200, json!({"id": "abcdefghijklmnop"}))]);
        let client = client(vec![stub.address()], Duration::from_secs(5));
        let made = create(&client, json!({"pool": "default"})).await.unwrap();
        let secret = made.text.strip_prefix("palj1.abcdefghijklmnop.").unwrap();
        let sent = stub.seen()[0].body.clone();
        assert!(!sent.contains(secret), "{sent}");
        let hash = serde_json::from_str::<Value>(&sent).unwrap()["secretSha256"].clone();
        assert_eq!(hash.as_str().map(str::len), Some(64));
    }

    #[test]
    fn odd_file_names_stay_one_word() {
        assert_eq!(human::shell(Path::new("a/b.token")), "a/b.token");
        assert_eq!(human::shell(Path::new("it's $x")), r"'it'\''s $x'");
    }
}
