//! `palisade event` and `palisade audit`: what happened, and who did it.

use clap::Subcommand;
use jiff::Timestamp;
use palisade_client::{BASE, Call};
use serde_json::{Value, json};

use super::{
    audit::{self, Export, Verify},
    logs::search::parse_time,
};
use crate::{
    Session,
    output::{
        self, Column, Exit, Failure, Format, Outcome, Table, View, cell, computed, number, text,
    },
    watch,
};

/// The page size for long lists.
const PAGE: u64 = 1000;

/// Flags of `event`.
#[derive(Debug, clap::Args)]
pub struct Event {
    #[command(subcommand)]
    verb: EventVerb,
}

#[derive(Debug, Subcommand)]
enum EventVerb {
    /// List events, oldest first
    #[command(visible_alias = "list")]
    Ls(Window),
    /// Print the newest events, then stream new ones
    #[command(visible_alias = "watch")]
    Tail(Tail),
}

/// How events are followed.
#[derive(Debug, clap::Args)]
struct Tail {
    /// Start with this many of the newest entries
    #[arg(long, value_name = "COUNT", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1000))]
    last: u64,
    /// Only entries of this tenant [default: your tenant]
    #[arg(long)]
    tenant: Option<String>,
    /// Filter expression, such as 'tenant = acme'; field names as in -o json
    #[arg(long, value_name = "EXPRESSION", value_parser = crate::session::short)]
    filter: Option<String>,
}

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
    /// List the signed checkpoints of the audit log
    Checkpoints,
}

#[derive(Debug, clap::Args)]
struct Window {
    /// Start at this sequence number; 0: the oldest retained [default: the newest]
    #[arg(long, value_name = "SEQ")]
    from: Option<u64>,
    /// Show this many of the newest entries
    #[arg(long, value_name = "COUNT", conflicts_with = "from")]
    last: Option<u64>,
    /// Only entries from this time on: a duration such as 5m or 2d, or a date and time
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<Timestamp>,
    /// Only entries of this tenant [default: your tenant]
    #[arg(long)]
    tenant: Option<String>,
    /// Filter expression, such as 'tenant = acme'; field names as in -o json. Searches all entries in memory unless
    /// --from or --last is given
    #[arg(long, value_name = "EXPRESSION", value_parser = crate::session::short)]
    filter: Option<String>,
}

fn parse_since(text: &str) -> Result<Timestamp, String> {
    if let Ok(time) = parse_time(text)?.parse() {
        return Ok(time);
    }
    let age = palisade_values::duration::parse_flag(text)?;
    Timestamp::now().checked_sub(age).map_err(|_| "that is too long ago".to_owned())
}

impl Window {
    async fn read(&self, session: &Session, what: &str) -> Outcome<Vec<Value>> {
        let is_of_all = (self.filter.is_some() || self.since.is_some()) && self.last.is_none();
        let from = self.from.or(is_of_all.then_some(0));
        let call = Call::get(format!("{BASE}/{what}"))
            .query_some("from", from)
            .query_some("limit", self.last.or(from.map(|_| PAGE)))
            .query_some("filter", self.filter.as_ref())
            .query_some("tenant", self.tenant.as_ref());
        let mut entries = session.client()?.list(call).await?;
        if let Some(since) = self.since {
            let at = |entry: &Value| text(entry, "/at")?.parse::<Timestamp>().ok();
            entries.retain(|entry| at(entry).is_none_or(|at| at >= since));
        }
        Ok(entries)
    }
}

impl Tail {
    async fn follow<V: View>(&self, session: &Session, what: &str) -> Outcome {
        let call = Call::get(format!("{BASE}/{what}"))
            .query("limit", self.last)
            .query_some("filter", self.filter.as_ref())
            .query_some("tenant", self.tenant.as_ref());
        watch::tail::<V>(session, call).await
    }
}

impl Event {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        match self.verb {
            EventVerb::Ls(window) => {
                let events = window.read(session, "events").await?;
                output::print_list::<Events>(session.format(), &events)
            }
            EventVerb::Tail(tail) => tail.follow::<Events>(session, "events").await,
        }
    }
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
            AuditVerb::Key => audit::key(session).await,
            AuditVerb::Checkpoints => audit::checkpoints(session).await,
        }
    }
}

async fn verify(session: &Session) -> Outcome {
    // This call rejects tenant-scoped callers, who cannot see the whole chain.
    session.client()?.call(Call::get(format!("{BASE}/audit/verify"))).await?;
    let window = Window { from: Some(0), last: None, since: None, tenant: None, filter: None };
    let records = window.read(session, "audit").await?;
    let checked = check_chain(&records)?;
    match session.format() {
        Format::Json | Format::Yaml => {
            output::data(output::render_value(session.format(), &checked)?.as_bytes())
        }
        _ => {
            output::say(format!(
                "{} records, {} to {}: no gaps, and the hash chain is valid",
                records.len(),
                cell(&checked, "/first"),
                cell(&checked, "/last"),
            ));
            output::data(format!("{}\n", cell(&checked, "/head")).as_bytes())
        }
    }
}

/// Recomputes each record's hash and checks its link to the previous record.
fn check_chain(records: &[Value]) -> Outcome<Value> {
    let mut before: Option<&Value> = None;
    for record in records {
        let seq = number(record, "/seq");
        let broken = |why: &str| {
            Failure::new(Exit::Error, format!("the audit chain is broken at record {seq}: {why}"))
                .hint("a record was altered, removed or inserted: preserve this replica's directory, and query another replica with --addr")
        };
        if let Some(before) = before {
            if number(before, "/seq") + 1 != seq {
                return Err(broken(&format!("it follows record {}", number(before, "/seq"))));
            }
            if text(before, "/hash") != text(record, "/prevHash") {
                return Err(broken("it does not contain the hash of the previous record"));
            }
        }
        match super::chain::hash(record) {
            Some(hash) if text(record, "/hash") == Some(hash.as_str()) => {}
            Some(_) => return Err(broken("its hash does not match its content")),
            None => return Err(broken("it is incomplete")),
        }
        before = Some(record);
    }
    Ok(json!({
        "records": records.len(),
        "first": records.first().map_or(0, |record| number(record, "/seq")),
        "last": before.map_or(0, |record| number(record, "/seq")),
        "head": before.map_or(String::new(), |record| cell(record, "/hash")),
    }))
}

struct Events;

impl Events {
    /// The characters of a reason in a table that is not wide.
    const REASON_CHARS: usize = 120;

    /// The name in its data, or else the last part of its subject.
    fn subject_name(event: &Value) -> String {
        let of_subject = || Some(text(event, "/subject")?.split_once('/')?.1);
        text(event, "/data/name").or_else(of_subject).unwrap_or_default().to_owned()
    }

    fn reason(event: &Value, wide: bool) -> String {
        let field = |name: &str| text(event, &format!("/data/{name}"));
        let why = ["message", "error", "reason", "state"].into_iter().find_map(field);
        let by = field("by").map(|by| format!("by {by}"));
        let mut reason = why.into_iter().chain(by.as_deref()).collect::<Vec<_>>().join(" ");
        if let Some(node) = field("nodeName") {
            let separator = if reason.is_empty() { "" } else { ": " };
            reason = format!("on {node}{separator}{reason}");
        }
        match reason.char_indices().nth(Self::REASON_CHARS) {
            Some((end, _)) if !wide => format!("{}…", &reason[..end]),
            _ => reason,
        }
    }
}

impl View for Events {
    const KIND: &'static str = "event";

    fn table(events: &[Value], wide: bool) -> Table {
        let columns = [
            Column::text("SEQ", "/seq"),
            Column::text("TIME", "/at"),
            Column::text("KIND", "/kind"),
            Column::text("SUBJECT", "/subject"),
            computed("NAME", Self::subject_name),
            computed("REASON", |event| Self::reason(event, false)).narrow(),
            computed("REASON", |event| Self::reason(event, true)).wide(),
            Column::text("TENANT", "/tenant").wide(),
            Column::text("DATA", "/data").wide(),
        ];
        output::tabulate(events, wide, &columns)
    }

    fn name(event: &Value) -> &str {
        text(event, "/kind").unwrap_or("-")
    }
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

    fn chain() -> Vec<Value> {
        let mut before = hex::encode([0; 32]);
        let mut records = Vec::new();
        for seq in 1..=3_u64 {
            let mut record = json!({
                "seq": seq, "revision": seq * 10, "at": "2026-01-01T00:00:00.123Z", "actor": "token/a",
                "method": "nodes.cordon", "resource": "node/n", "tenant": "", "outcome": "ok",
                "requestId": format!("req_{seq}"), "prevHash": before,
            });
            before = crate::commands::chain::hash(&record).unwrap();
            record["hash"] = json!(before);
            records.push(record);
        }
        records
    }

    #[test]
    fn an_event_shows_its_name_and_its_reason() {
        let events = [
            json!({"seq": 1, "kind": "instance.failed", "subject": "instance/in_1",
                "data": {"name": "mailer-1", "nodeName": "n1", "message": "exited with code 7"}}),
            json!({"seq": 2, "kind": "workload.applied", "subject": "workload/wl_1",
                "data": {"name": "mailer", "reason": "scale", "by": "user/ada"}}),
            json!({"seq": 3, "kind": "pool.removed", "subject": "pool/gpu", "data": null}),
        ];
        insta::assert_snapshot!(Events::table(&events, false).render(), @r"
        SEQ  TIME  KIND              SUBJECT        NAME      REASON
        1    -     instance.failed   instance/in_1  mailer-1  on n1: exited with code 7
        2    -     workload.applied  workload/wl_1  mailer    scale by user/ada
        3    -     pool.removed      pool/gpu       gpu       -
        ");
    }

    #[test]
    fn an_untouched_chain_is_good() {
        assert_eq!(check_chain(&chain()).unwrap()["records"], 3);
        assert_eq!(check_chain(&chain()[1..]).unwrap()["first"], 2);
    }

    #[test]
    fn an_altered_record_and_a_missing_one_are_found() {
        let mut altered = chain();
        altered[1]["actor"] = json!("token/b");
        let failure = check_chain(&altered).unwrap_err();
        assert!(failure.detail.contains("at record 2: its hash does not match"), "{failure}");
        let mut missing = chain();
        missing.remove(1);
        let failure = check_chain(&missing).unwrap_err();
        assert!(failure.detail.contains("at record 3: it follows record 1"), "{failure}");
    }
}
