//! `palisade event`, and the flags that `palisade audit` shares with it.

use clap::Subcommand;
use jiff::Timestamp;
use palisade_client::{BASE, Call};
use serde_json::Value;

use super::logs::search::parse_time;
use crate::{
    Session,
    output::{self, Column, Outcome, Table, View, computed, text},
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
pub(super) struct Tail {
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

#[derive(Debug, clap::Args)]
pub(super) struct Window {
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
    /// All entries that are retained.
    pub(super) const ALL: Self =
        Self { from: Some(0), last: None, since: None, tenant: None, filter: None };

    pub(super) async fn read(&self, session: &Session, what: &str) -> Outcome<Vec<Value>> {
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
    pub(super) async fn follow<V: View>(&self, session: &Session, what: &str) -> Outcome {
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
}
