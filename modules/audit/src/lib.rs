//! The audit module: signed checkpoints of the audit chain, export, and offline verification.

pub mod api;
mod checkpoint;
mod cli;
mod export;
pub mod key;
pub mod line;
pub mod note;
mod sinks;
pub mod statement;
#[cfg(test)]
mod tests;
pub mod verify;

use std::sync::Arc;

use palisade_contract::{
    Catalog, Context, Finding, Method, MethodContext, Module, Nothing, Reconciler, Resource,
    Result, Severity, Verb, Watched, cli::CliGroup, time::rfc3339,
};
use palisade_state::{Declared, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use checkpoint::KIND;
use checkpoint::{CHECKPOINTS, Checkpoints, contradicted, formation, overdue};
pub use sinks::AuditSinks;

const CHAIN_READ: &str = "compute:audit-chain:read";

/// The module.
#[derive(Debug, Default)]
pub struct AuditModule;

/// The public key that verifies this cluster's audit signatures.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AuditSigningKey")]
pub struct Key {
    /// The key in the format of `palisade audit verify --key`: `<name>+<id>+<base64>`.
    pub key: String,
    /// The name.
    pub name: String,
    /// The Ed25519 public key, in hex.
    pub public_key: String,
}

/// A checkpoint of the audit chain.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "AuditCheckpoint")]
struct Shown {
    /// Sequence number of the last record covered.
    id: String,
    /// Sequence number of the last record covered.
    size: u64,
    /// The hash of that record.
    head: String,
    at: String,
    /// The signed note. Absent until the checkpoint is signed.
    note: Option<String>,
}

fn key(cx: &MethodContext, view: &View, _: Nothing) -> Result<Key> {
    let seal = cx.context.ports.seal.get()?;
    let name = statement::key_name(&formation(view)?.lineage);
    let key = note::Verifier::new(name.clone(), seal.public()).to_string();
    Ok(Key { key, name, public_key: hex::encode(seal.public()) })
}

fn checkpoints(_: &MethodContext, view: &View, _: Nothing) -> Result<Vec<Shown>> {
    let shown = |(size, row): (u64, palisade_state::Versioned<checkpoint::CheckpointRow>)| Shown {
        id: size.to_string(),
        size,
        head: row.value.head,
        at: rfc3339(row.value.at_ms),
        note: row.value.note,
    };
    Ok(CHECKPOINTS.all(view)?.into_iter().map(shown).collect())
}

impl Module for AuditModule {
    fn name(&self) -> &'static str {
        "audit"
    }

    fn tables(&self) -> Vec<Declared> {
        vec![CHECKPOINTS.declared()]
    }

    fn methods(&self) -> Vec<Method> {
        let whole = |_: &serde_json::Value| Resource::cluster("audit", "");
        vec![
            Method::stream("audit", "export", CHAIN_READ, export::export)
                .summary(
                    "Export the audit chain as JSON lines, preceded by a signed statement of the \
                     range.",
                )
                .rest(Verb::Get, "/audit/export")
                .media("application/x-ndjson")
                .audited()
                .on(whole),
            api::GET_KEY
                .query(CHAIN_READ, key)
                .summary("Get the public key that verifies audit checkpoints and exports.")
                .on(whole),
            Method::query("audit", "checkpoints", CHAIN_READ, checkpoints)
                .summary("List the signed checkpoints of the audit chain, oldest first.")
                .rest(Verb::Get, "/audit/checkpoints")
                .list()
                .watched(Watched::Records)
                .on(whole),
        ]
    }

    fn cli_groups(&self) -> Vec<CliGroup> {
        vec![cli::audit()]
    }

    fn reconcilers(&self) -> Vec<Arc<dyn Reconciler>> {
        vec![Arc::new(Checkpoints)]
    }

    fn catalog(&self) -> Catalog {
        Catalog { actions: vec![CHAIN_READ], resource_types: vec![] }
    }

    fn self_check(&self, _: &Context, view: &View) -> Result<Vec<Finding>> {
        let mismatch = |size: u64| Finding {
            check: "audit.checkpoint".to_owned(),
            severity: Severity::Error,
            message: format!(
                "the checkpoint for audit record {size} does not match the record's hash"
            ),
            fix: "preserve this replica's data directory, and compare its export with another \
                 replica's; see docs/guides/audit.md"
                .to_owned(),
            count: None,
        };
        let uncovered = |count: u64| Finding {
            check: "audit.uncovered".to_owned(),
            severity: Severity::Warning,
            message: format!(
                "no audit checkpoint has been signed for three hours, so no signature covers the \
                 records from number {} on",
                view.last_audit() - count + 1
            ),
            fix: format!(
                "search the replicas' logs for errors of {KIND}; until then, keep a signed copy \
                 from `palisade audit export`"
            ),
            count: Some(count),
        };
        let findings = [contradicted(view)?.map(mismatch), overdue(view)?.map(uncovered)];
        Ok(findings.into_iter().flatten().collect())
    }
}
