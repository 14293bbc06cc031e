//! `palisade history`: the changes to one resource, and who requested them.

use clap::Subcommand;
use palisade_client::{BASE, Call, segment, typed};
use palisade_contract::changes::{Became, By, Change, Changes, Difference};
use palisade_workloads::api::GET_WORKLOAD_HISTORY;
use serde_json::Value;

use super::file_diff;
use crate::{
    Session,
    output::{self, Format, Layout, Outcome, Table, shown, word},
};

/// The maximum number of differences that a table shows per change.
const SHOWN: usize = 3;
/// The maximum length of a value in a table.
const CHARS: usize = 40;

/// Flags of `history`.
#[derive(Debug, clap::Args)]
pub struct History {
    #[command(subcommand)]
    of: Of,
}

#[derive(Debug, Subcommand)]
enum Of {
    /// Show the change history of a workload
    Workload(One),
    /// Show the change history of an instance
    Instance(One),
    /// Show the change history of a node
    Node(One),
}

#[derive(Debug, clap::Args)]
struct One {
    /// Name or ID; the resource may have been deleted
    name: String,
    /// Tenant that owns the resource [default: your tenant]
    #[arg(long)]
    tenant: Option<String>,
}

impl History {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let (kind, one) = match self.of {
            Of::Workload(one) => ("workloads", one),
            Of::Instance(one) => ("instances", one),
            Of::Node(one) => ("nodes", one),
        };
        let call = Call::get(format!("{BASE}/{kind}/{}/history", segment(&one.name)))
            .query_some("tenant", one.tenant);
        // The three methods have the same response.
        let history = typed::read(GET_WORKLOAD_HISTORY, session.client()?.call(call).await?.body)?;
        say_if_incomplete(&history);

        let format = session.format();
        let bodies = history.body["items"].as_array().map_or(&[][..], Vec::as_slice);
        let table = table(&history.items, format == Format::Wide);
        Layout::of_table("change", table).print_list(format, bodies)?;
        if matches!(format, Format::Table | Format::Wide) {
            for change in &history.items {
                let heading = format!("revision {}", change.revision);
                let differences = change.differences.as_deref().unwrap_or_default();
                output::data(file_diff::of_change(&heading, differences).as_bytes())?;
            }
        }
        Ok(())
    }
}

fn say_if_incomplete(history: &Changes) {
    if history.older {
        output::say("showing only the newest changes; older ones exist");
    }
    if let from @ 1.. = history.known_from {
        output::say(format!(
            "this replica has the versions that ended at revision {from} or later"
        ));
    }
    for gap in &history.unknown {
        let (from, to) = (gap.from, gap.to);
        output::say(format!(
            "this replica has no history for revisions {from} to {to}: query another replica with --addr"
        ));
    }
}

/// One field of each request that is part of a change.
fn who(change: &Change, field: fn(&By) -> &str) -> String {
    match change.by.as_deref() {
        None => "?".to_owned(),
        Some([]) => "(control plane)".to_owned(),
        Some(calls) => Vec::from_iter(calls.iter().map(|call| shown(field(call)))).join(","),
    }
}

fn short(value: &Value, chars: usize) -> String {
    let whole = if value.is_null() { "-".to_owned() } else { typed::plain(value) };
    if whole.chars().count() <= chars {
        return whole;
    }
    format!("{}…", whole.chars().take(chars).collect::<String>())
}

/// `/spec/count: 2 → 3`, with each value cut to `chars` characters.
pub(super) fn difference(one: &Difference, chars: usize) -> String {
    let pointer = shown(&one.pointer);
    if file_diff::is_about_files(one) {
        return format!("{pointer}: see below");
    }
    format!("{pointer}: {} → {}", short(&one.before, chars), short(&one.after, chars))
}

/// The cell for the differences of one change.
pub(super) fn differences(all: &[Difference], wide: bool) -> String {
    let (count, chars) = if wide { (all.len(), usize::MAX) } else { (SHOWN, CHARS) };
    let mut parts = Vec::from_iter(all.iter().take(count).map(|one| difference(one, chars)));
    if all.len() > count {
        parts.push(format!("and {} more", all.len() - count));
    }
    parts.join("; ")
}

fn table(changes: &[Change], wide: bool) -> Table {
    let mut header = vec!["REVISION", "TIME", "WHAT", "BY", "METHOD", "DIFFERENCES"];
    if wide {
        header.extend(["VERSION", "REQUEST", "ID"]);
    }
    let mut table = Table::new(&header);
    for change in changes {
        let mut row = vec![
            change.revision.to_string(),
            change.at.clone().unwrap_or_default(),
            word(&change.what),
            who(change, |by| &by.actor),
            who(change, |by| &by.method),
            match &change.differences {
                None if change.what == Became::Changed => "?".to_owned(),
                all => differences(all.as_deref().unwrap_or_default(), wide),
            },
        ];
        if wide {
            row.extend([
                change.version.to_string(),
                who(change, |by| &by.request_id),
                change.id.clone(),
            ]);
        }
        table.row(row);
    }
    table
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_actor_is_a_principal_the_control_plane_or_unknown() {
        let call = json!({"actor": "token/ada", "method": "workloads.scale", "requestId": "r"});
        let difference =
            |n: u64| json!({"pointer": format!("/spec/{n}"), "before": n, "after": null});
        let changes = [
            json!({"revision": 1, "what": "created", "by": [call], "differences": null}),
            json!({"revision": 2, "what": "changed", "by": [], "differences": [difference(1), difference(2), difference(3), difference(4)]}),
            json!({"revision": 3, "what": "changed", "by": null, "differences": null}),
        ];
        let shown = table(&changes.map(crate::samples::sample), false).render();
        let lines: Vec<&str> = shown.lines().skip(1).collect();
        assert!(lines[0].contains("token/ada") && lines[0].contains("workloads.scale"), "{shown}");
        assert!(lines[1].contains("(control plane)"), "{shown}");
        assert!(lines[1].contains("/spec/1: 1 → -;") && lines[1].contains("and 1 more"), "{shown}");
        assert!(lines[2].contains('?') && !lines[2].contains("control plane"), "{shown}");
    }
}
