//! `palisade audit`: who did what.

mod chain;
mod export;

use clap::Subcommand;
use palisade_client::typed;
use palisade_contract::{
    Nothing,
    api::{AuditEntry, LIST_AUDIT, VERIFY_AUDIT},
};
use serde_json::{Value, json};

use self::export::{Export, Verify};
use super::event::{Tail, Window};
use crate::{
    Session,
    output::{self, Column, Exit, Failure, Format, Outcome, Table, View, cell, computed, text},
};

/// Flags of `audit`.
#[derive(Debug, clap::Args)]
pub struct Audit {
    #[command(subcommand)]
    verb: AuditVerb,
}

#[derive(Debug, Subcommand)]
enum AuditVerb {
    /// List audit records, oldest first
    #[command(visible_alias = "list")]
    Ls(Window),
    /// Print the newest audit records, then stream new ones
    #[command(visible_alias = "watch")]
    Tail(Tail),
    /// Export the audit log to a file or stdout, with the data needed to verify it offline
    Export(Export),
    /// Verify that no record of an export or of the cluster was altered, removed or inserted
    Verify(Verify),
    /// Print the key that verifies exports
    Key,
}

impl Audit {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        match self.verb {
            AuditVerb::Ls(window) => {
                let records = window.read(session, "audit").await?;
                output::print_list::<Records>(session.format(), &records)
            }
            AuditVerb::Tail(tail) => tail.follow::<Records>(session, "audit").await,
            AuditVerb::Export(export) => export.run(session).await,
            AuditVerb::Verify(file) if file.offline(session.format())? => Ok(()),
            AuditVerb::Verify(_) => verify(session).await,
            AuditVerb::Key => export::key(session).await,
        }
    }
}

async fn verify(session: &Session) -> Outcome {
    // This call rejects tenant-scoped callers, who cannot see the whole chain.
    session.client()?.fetch(VERIFY_AUDIT, &Nothing {}).await?;
    let page = json!({ "items": Window::ALL.read(session, "audit").await?, "older": false });
    let records = typed::read(LIST_AUDIT, page)?.value.items;
    check_chain(&records)?;

    let first = records.first().map_or(0, |record| record.seq);
    let (last, head) = records.last().map_or((0, ""), |record| (record.seq, record.hash.as_str()));
    match session.format() {
        Format::Json | Format::Yaml => {
            let checked =
                json!({ "records": records.len(), "first": first, "last": last, "head": head });
            output::data(output::render_value(session.format(), &checked)?.as_bytes())
        }
        _ => {
            let count = records.len();
            output::say(format!(
                "{count} records, {first} to {last}: no gaps, and the hash chain is valid"
            ));
            output::data(format!("{}\n", output::shown(head)).as_bytes())
        }
    }
}

/// Recomputes each record's hash and checks its link to the previous record.
fn check_chain(records: &[AuditEntry]) -> Outcome {
    let mut before: Option<&AuditEntry> = None;
    for record in records {
        let seq = record.seq;
        let broken = |why: &str| {
            Failure::new(Exit::Error, format!("the audit chain is broken at record {seq}: {why}"))
                .hint("a record was altered, removed or inserted: preserve this replica's directory, and query another replica with --addr")
        };
        if let Some(before) = before {
            if before.seq + 1 != seq {
                return Err(broken(&format!("it follows record {}", before.seq)));
            }
            if before.hash != record.prev_hash {
                return Err(broken("it does not contain the hash of the previous record"));
            }
        }
        match chain::hash(record) {
            Some(hash) if hash == record.hash => {}
            Some(_) => return Err(broken("its hash does not match its content")),
            None => return Err(broken("it is incomplete")),
        }
        before = Some(record);
    }
    Ok(())
}

struct Records;

impl View for Records {
    const KIND: &'static str = "record";

    fn table(records: &[Value], wide: bool) -> Table {
        let columns = [
            Column::text("SEQ", "/seq"),
            Column::text("TIME", "/at"),
            computed("ACTOR", |record| match text(record, "/tokenName") {
                Some(name) => format!("{name} ({})", cell(record, "/actor")),
                None => cell(record, "/actor"),
            }),
            Column::text("METHOD", "/method"),
            Column::text("RESOURCE", "/resource"),
            Column::text("OUTCOME", "/outcome"),
            Column::text("REVISION", "/revision").wide(),
            Column::text("REQUEST", "/requestId").wide(),
            Column::text("HASH", "/hash").wide(),
        ];
        output::tabulate(records, wide, &columns)
    }

    fn name(record: &Value) -> &str {
        text(record, "/requestId").unwrap_or("-")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain() -> Vec<AuditEntry> {
        let mut before = hex::encode([0; 32]);
        let mut records = Vec::new();
        for seq in 1..=3_u64 {
            let mut record: AuditEntry = crate::samples::sample(json!({
                "seq": seq, "revision": seq * 10, "at": "2026-01-01T00:00:00.123Z", "actor": "token/a",
                "method": "nodes.cordon", "resource": "node/n", "tenant": "", "outcome": "ok",
                "requestId": format!("req_{seq}"), "prevHash": before,
            }));
            before = chain::hash(&record).unwrap();
            record.hash.clone_from(&before);
            records.push(record);
        }
        records
    }

    #[test]
    fn an_untouched_chain_is_good() {
        assert_eq!(check_chain(&chain()), Ok(()));
        assert_eq!(check_chain(&chain()[1..]), Ok(()));
    }

    #[test]
    fn an_altered_record_and_a_missing_one_are_found() {
        let mut altered = chain();
        altered[1].actor = "token/b".to_owned();
        let failure = check_chain(&altered).unwrap_err();
        assert!(failure.detail.contains("at record 2: its hash does not match"), "{failure}");
        let mut missing = chain();
        missing.remove(1);
        let failure = check_chain(&missing).unwrap_err();
        assert!(failure.detail.contains("at record 3: it follows record 1"), "{failure}");
    }
}
