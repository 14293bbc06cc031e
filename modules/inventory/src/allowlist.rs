//! An `attestor` extension that admits only the machines on an admin's list. With an empty list it admits all.

use std::sync::Arc;

use palisade_contract::{
    Catalog, Check, Code, Error, Extension, Method, MethodContext, Module, Nothing, Problems,
    Resource, Result, Verb,
    cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup},
    method::Records,
    node::Node,
    time::rfc3339,
};
use palisade_state::{Declared, Table, Tx, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{ATTESTOR_EXTENSION, Attestor, ProductUuid, provisioning, records::JOIN_TOKENS};

const READ: &str = "compute:join-allowlist:read";
const WRITE: &str = "compute:join-allowlist:write";
const TEXT_BYTES_MAX: usize = 128;
/// What firmware reports in place of a serial number.
const PLACEHOLDERS: [&str; 7] = [
    "default string",
    "to be filled by o.e.m.",
    "not specified",
    "not applicable",
    "system serial number",
    "none",
    "0123456789",
];
const CLAIMS_MAX: usize = 8;

/// A machine that may join.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct AllowedMachine {
    /// Its serial number, machine ID or product UUID, in lower case.
    id: String,
    /// What the admin has noted about it.
    note: String,
    /// When it was added.
    created_at: String,
}

/// By id.
const ALLOWED: Table<String, AllowedMachine> = Table::new("inventory_allowlist", &[]);

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AllowMachine {
    /// A serial number, machine ID or product UUID. Case does not matter.
    id: String,
    /// A note, such as where the machine is.
    #[serde(default)]
    note: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct DisallowMachine {
    /// The entry.
    id: String,
    /// Also remove the last entry, after which every machine with a token can join.
    #[serde(default)]
    force: bool,
}

impl Check for DisallowMachine {}

impl Check for AllowMachine {
    fn check(&self, at: &str, problems: &mut Problems) {
        for (field, text) in [("id", &self.id), ("note", &self.note)] {
            if text.len() > TEXT_BYTES_MAX || text.trim().contains(char::is_control) {
                let rule = format!("must be one line of at most {TEXT_BYTES_MAX} bytes");
                problems.add(format!("{at}/{field}"), rule);
            }
        }
        if self.id.trim().is_empty() {
            problems.add(format!("{at}/id"), "must not be empty");
        } else if self.id.contains(',') {
            problems.add(format!("{at}/id"), "must be one machine's; add each of them separately");
        } else if PLACEHOLDERS.contains(&normal(&self.id).as_str())
            || ProductUuid::parse(&normal(&self.id)).is_some_and(|uuid| !uuid.identifies())
        {
            let rule = "is a placeholder that many machines share; add the /etc/machine-id instead";
            problems.add(format!("{at}/id"), rule);
        }
    }
}

fn normal(claim: &str) -> String {
    claim.trim_start_matches('\u{feff}').trim().to_lowercase()
}

fn add(_: &MethodContext, tx: &mut Tx, input: AllowMachine) -> Result<AllowedMachine> {
    let (id, now) = (normal(&input.id), rfc3339(tx.view().clock().wall_ms));
    let created_at = tx.get(&ALLOWED, &id)?.map_or(now, |known| known.created_at);
    let row = AllowedMachine { id, note: input.note.trim().to_owned(), created_at };
    tx.put(&ALLOWED, &row.id, &row)?;
    Ok(row)
}

fn remove(_: &MethodContext, tx: &mut Tx, input: DisallowMachine) -> Result<AllowedMachine> {
    let missing = || Error::not_found("entry", &input.id).hint("run `palisade join-allowlist ls`");
    let row = tx.get(&ALLOWED, &normal(&input.id))?.ok_or_else(missing)?;
    tx.guard_table(&ALLOWED);
    if !input.force && tx.view().count(ALLOWED.name()) == 1 {
        let detail = "without its last entry, the list admits every machine that has a token";
        return Err(
            Error::new(Code::InvalidState, detail).hint("add another first, or pass --force")
        );
    }
    tx.delete(&ALLOWED, &row.id)?;
    Ok(row)
}

fn list<'a>(
    _: &'a MethodContext,
    view: &'a View,
    _: Nothing,
    after: &str,
) -> Result<Records<'a, AllowedMachine>> {
    Ok(Box::new(ALLOWED.behind(view, after).map(|row| Ok(row?.1.value))))
}

/// The module, and its attestor.
#[derive(Debug, Default)]
pub struct JoinAllowlist;

fn is_admitted(tx: &mut Tx, token: &str, claims: &[String]) -> Result<bool> {
    tx.guard_table(&ALLOWED);
    // The cluster has rented or installed such a machine itself, and has bound the token to it.
    let is_own = |token: crate::records::TokenRow| token.created_by == provisioning::ATTESTOR;
    let mut is_admitted = tx.view().count(ALLOWED.name()) == 0
        || tx.get(&JOIN_TOKENS, &token.to_owned())?.is_some_and(is_own);
    for claim in claims {
        is_admitted |= ALLOWED.get(tx.view(), claim)?.is_some();
    }
    Ok(is_admitted)
}

impl Attestor for JoinAllowlist {
    fn attest(&self, tx: &mut Tx, token_id: &str, node: &Node) -> std::result::Result<(), String> {
        let claims = node.capabilities().claims().take(CLAIMS_MAX);
        let claims = claims.chain([node.facts.product_uuid.as_str()]).map(normal);
        let claims = Vec::from_iter(claims.filter(|one| (1..=TEXT_BYTES_MAX).contains(&one.len())));
        if is_admitted(tx, token_id, &claims).map_err(|error| error.detail)? {
            return Ok(());
        }
        Err(match claims.is_empty() {
            true => "it reports no serial number or machine ID; run its agent as root".to_owned(),
            false => format!(
                "none of {claims:?} is on the list; an admin can add one that is unique to it with `palisade join-allowlist add`"
            ),
        })
    }
}

impl Module for JoinAllowlist {
    fn name(&self) -> &'static str {
        "join-allowlist"
    }

    fn requires(&self) -> &[&'static str] {
        &["inventory"]
    }

    fn tables(&self) -> Vec<Declared> {
        vec![ALLOWED.declared()]
    }

    fn extensions(&self) -> Vec<Extension> {
        vec![Extension::new::<dyn Attestor>(
            ATTESTOR_EXTENSION,
            "allowlist",
            "builtin",
            Arc::new(Self),
        )]
    }

    fn catalog(&self) -> Catalog {
        Catalog { actions: vec![READ, WRITE], resource_types: vec!["join-allowlist"] }
    }

    fn methods(&self) -> Vec<Method> {
        let on =
            |input: &Value| Resource::cluster("join-allowlist", input["id"].as_str().unwrap_or(""));
        let all = [
            Method::mutation("joinAllowlist", "add", WRITE, add)
                .summary("Allow a machine to join. Once there is an entry, no other machine can.")
                .rest(Verb::Put, "/join-allowlist/{id}"),
            Method::mutation("joinAllowlist", "remove", WRITE, remove)
                .summary("Remove an entry. A machine that has joined stays a node.")
                .rest(Verb::Delete, "/join-allowlist/{id}"),
            Method::listing("joinAllowlist", "list", READ, list)
                .summary("List the machines that may join. An empty list allows all.")
                .rest(Verb::Get, "/join-allowlist"),
        ];
        all.into_iter().map(|method| method.on(on)).collect()
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        let ids = || CliArg::each("id", "A serial number, machine ID or product UUID");
        let note = CliArg::flag("note", "A note, such as where the machine is").value_name("TEXT");
        let force =
            CliArg::switch("force", "Also remove the last entry, which allows all machines");
        let remove = CliCommand::new("rm", "joinAllowlist.remove").alias("remove");
        let group = CliGroup::new("join-allowlist")
            .about("Admit only listed machines as nodes")
            .columns([
                CliColumn::text("ID", "/id"),
                CliColumn::new("AGE", Cell::Age("/createdAt")),
                CliColumn::text("NOTE", "/note"),
            ])
            .command(CliCommand::new("add", "joinAllowlist.add").args([ids(), note]).done("added"))
            .command(CliCommand::new("ls", "joinAllowlist.list").alias("list").args([]))
            .command(remove.args([ids(), force]).done("removed"));
        vec![group]
    }
}
