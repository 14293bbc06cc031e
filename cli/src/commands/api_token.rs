//! `palisade api-token`.

use std::path::PathBuf;

use clap::Subcommand;
use jiff::Timestamp;
use palisade_client::{
    BASE, Call, Client, context_file::write_private, secret::NewSecret, segment,
};
use palisade_values::duration;
use serde_json::{Value, json};

use super::{join_token::List, node::print_change};
use crate::{
    Session,
    output::{self, Failure, Format, Outcome, Table, View, cell, human, text},
    watch::watch,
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
    /// List API tokens
    #[command(visible_alias = "list")]
    Ls(List),
    /// Revoke API tokens
    #[command(visible_aliases = ["revoke", "remove"])]
    Rm {
        /// Token names, IDs or whole tokens (only the ID is sent)
        #[arg(required = true, value_name = "TOKEN")]
        tokens: Vec<String>,
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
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
        let client = session.client()?;
        match self.verb {
            Verb::Create(create) => create.run(session, &client).await,
            Verb::Ls(List { narrow, flag }) => {
                let call = narrow.say(Call::get(format!("{BASE}/api-tokens")));
                if flag.watch {
                    return watch::<ApiTokens>(session, call).await;
                }
                let tokens = client.list(call).await?;
                output::print_list::<ApiTokens>(session.format(), &tokens)
            }
            Verb::Rm { tokens, dry_run } => {
                for token in session.each(&tokens).map(|given| super::join_token::id_of(given)) {
                    let call = Call::delete(format!("{BASE}/api-tokens/{}", segment(token)));
                    let answer = client.call(call.dry_run(dry_run)).await?;
                    print_change::<ApiTokens>(session, &answer.body, token, "revoked", dry_run)?;
                }
                Ok(())
            }
        }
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
        let mut input = json!({"name": self.name, "secretSha256": secret.sha256()});
        match &self.principal {
            Some(principal) => input["principal"] = json!(principal),
            None => input["roles"] = json!(self.roles),
        }
        if let Some(tenant) = &self.tenant {
            input["tenant"] = json!(tenant);
        }
        if let Some(ttl) = self.ttl {
            input["ttlSeconds"] = json!(ttl.as_secs());
        }
        let call = Call::post(format!("{BASE}/api-tokens")).json(input);
        let mut record = client.call(call.dry_run(self.dry_run)).await?.body;
        crate::tenant::say_if_default(&record);
        if self.dry_run {
            return print_change::<ApiTokens>(session, &record, &self.name, "created", true);
        }
        let id = cell(&record, "/id");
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

    fn has_left_its_name(token: &Value) -> bool {
        !matches!(text(token, "/status"), Some("active" | "suspended"))
    }

    fn table(tokens: &[Value], _wide: bool) -> Table {
        Self::table_at(tokens, Timestamp::now())
    }
}

impl ApiTokens {
    fn table_at(tokens: &[Value], now: Timestamp) -> Table {
        let mut table =
            Table::new(&["NAME", "ROLES", "TENANT", "STATUS", "LAST USED", "EXPIRES", "AGE", "ID"]);
        for token in tokens {
            let roles = match text(token, "/principal").filter(|name| !name.is_empty()) {
                Some(principal) => format!("as {principal}"),
                None => words(token, "/roles"),
            };
            let used = text(token, "/lastUsedAt");
            table.row(vec![
                cell(token, "/name"),
                roles,
                cell(token, "/tenant"),
                cell(token, "/status"),
                used.map_or("never".to_owned(), |at| format!("{} ago", human::age(Some(at), now))),
                human::until(text(token, "/expiresAt"), now),
                human::age(text(token, "/createdAt"), now),
                cell(token, "/id"),
            ]);
        }
        table
    }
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

/// Formats roles, each with its tenant unless it is cluster-wide.
pub(super) fn held(record: &Value, pointer: &str) -> String {
    let Some(Value::Array(all)) = record.pointer(pointer) else { return words(record, "/roles") };
    let one = |held: &Value| match text(held, "/tenant") {
        Some(tenant) if !tenant.is_empty() => format!("{}@{tenant}", cell(held, "/role")),
        _ => cell(held, "/role"),
    };
    match all.iter().map(one).collect::<Vec<_>>() {
        none if none.is_empty() => "-".to_owned(),
        some => some.join(","),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_a_table() {
        let now = "2026-01-01T00:03:00Z".parse().unwrap();
        let token = |name: &str, roles: &[&str], principal: &str, used: Value| {
            json!({
                "id": "abc", "name": name, "roles": roles, "tenant": "", "principal": principal,
                "status": "active", "createdAt": "2026-01-01T00:00:00.000Z", "expiresAt": null,
                "lastUsedAt": used,
            })
        };
        let tokens = [
            token("bootstrap", &["cluster-admin"], "", json!("2026-01-01T00:02:00.000Z")),
            token("ci", &[], "ci", json!(null)),
        ];
        insta::assert_snapshot!(ApiTokens::table_at(&tokens, now).render(), @r"
        NAME       ROLES          TENANT  STATUS  LAST USED  EXPIRES  AGE  ID
        bootstrap  cluster-admin  -       active  60s ago    -        3m   abc
        ci         as ci          -       active  never      -        3m   abc
        ");
    }

    #[test]
    fn roles_are_shown_with_their_tenants() {
        let holds =
            json!([{"role": "viewer", "tenant": ""}, {"role": "operator", "tenant": "acme"}]);
        assert_eq!(held(&json!({ "holds": holds }), "/holds"), "viewer,operator@acme");
        assert_eq!(held(&json!({"holds": []}), "/holds"), "-");
    }
}
