//! `palisade api-token create`. The iam module declares the other subcommands.

use std::path::PathBuf;

use clap::Subcommand;
use palisade_client::{
    BASE, Call, Client,
    context_file::write_private,
    secret::NewSecret,
    segment,
    typed::{Record, Request},
};
use palisade_iam::api::{CREATE_TOKEN, CreateToken, TokenRecord};
use palisade_values::duration;
use serde_json::{Value, json};

use super::node::print_change;
use crate::{
    Session,
    output::{self, Failure, Format, Outcome, View},
};

/// Flags of `api-token`.
#[derive(Debug, clap::Args)]
pub struct ApiToken {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create an API token; it is shown only once
    Create(Create),
}

#[derive(Debug, clap::Args)]
struct Create {
    /// Name of the token
    name: String,
    /// Role to grant: viewer, operator, tenant-admin, cluster-admin, or app:NAME for one app
    #[arg(long = "role", required_unless_present = "principal", value_name = "ROLE")]
    roles: Vec<String>,
    /// Tenant in which the role applies
    #[arg(long)]
    tenant: Option<String>,
    /// Authenticate as this principal, with its roles
    #[arg(long, conflicts_with_all = ["roles", "tenant"])]
    principal: Option<String>,
    /// How long the token is valid [default: until revoked]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag)]
    ttl: Option<std::time::Duration>,
    /// Write the token to this new file (mode 0600) instead of stdout
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Check the request without creating a token
    #[arg(long)]
    dry_run: bool,
}

impl ApiToken {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let Verb::Create(create) = self.verb;
        create.run(session, &session.client()?).await
    }
}

impl Create {
    async fn run(self, session: &Session, client: &Client) -> Outcome {
        if let Some(path) = self.out.as_ref().filter(|path| path.exists()) {
            return Err(Failure::usage(format!("{} already exists", path.display()))
                .hint("choose another --out; existing files are never overwritten"));
        }
        if self.out.is_none() {
            session.shows_a_secret("--out")?;
        }
        let secret = NewSecret::generate();
        let token = CreateToken {
            secret_sha256: secret.sha256(),
            name: self.name.clone(),
            roles: self.roles,
            principal: self.principal,
            tenant: self.tenant,
            ttl_seconds: self.ttl.map(|ttl| ttl.as_secs()),
        };
        let request = Request::new(CREATE_TOKEN, &token)?.with(|call| call.dry_run(self.dry_run));
        let Record { value: TokenRecord { id, .. }, body: mut record } =
            client.request(request).await?;
        crate::tenant::say_if_default(&record);
        if self.dry_run {
            return print_change::<ApiTokens>(session, &record, &self.name, "created", true);
        }
        let token = format!("pal_{id}_{}", secret.reveal());
        if let Some(path) = &self.out {
            if let Err(error) = write_private(path, format!("{token}\n").as_bytes()) {
                let call = Call::delete(format!("{BASE}/api-tokens/{}", segment(&id)));
                let _ = client.call(call).await;
                return Err(Failure::caused(format!("cannot write {}", path.display()), &error)
                    .note(format!("token {id} has been revoked")));
            }
            record["file"] = json!(path.display().to_string());
        }
        match (session.format(), &self.out) {
            (Format::Table | Format::Wide, Some(path)) => {
                output::say(format!(
                    "token {} was written to {} (mode 0600)",
                    self.name,
                    path.display()
                ));
                Ok(())
            }
            (Format::Table | Format::Wide, None) => {
                output::say(
                    "this token is shown only once; use it as PALISADE_TOKEN or with --api-token-file:",
                );
                output::data(format!("{token}\n").as_bytes())
            }
            (Format::Name, _) => output::print_one::<ApiTokens>(Format::Name, &record),
            (format, out) => {
                if out.is_none() {
                    record["token"] = json!(token);
                }
                output::print_one::<ApiTokens>(format, &record)
            }
        }
    }
}

struct ApiTokens;

impl View for ApiTokens {
    const KIND: &'static str = "api-token";
}

/// Joins the strings of a list with commas.
pub(super) fn words(record: &Value, pointer: &str) -> String {
    match record.pointer(pointer) {
        Some(Value::Array(words)) if !words.is_empty() => {
            words.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(",")
        }
        _ => "-".to_owned(),
    }
}
