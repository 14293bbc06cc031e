//! `palisade cluster status`: members, leader, replication progress, shard ownership and broken links.

use std::collections::BTreeMap;

use palisade_contract::{
    api::{BackupStatus, ClusterMember, ClusterStatus, PendingReplica, ShardOwner},
    doctor::links::{self, Fault, diagnose},
};
use serde_json::{Value, json};

use super::view::{Answers, Look, Scope, described, listed, look, waits_for};
use crate::{
    Session,
    output::{self, Format, Outcome, Table, cell, human, shown, shown_or_dash},
};

/// Flags of `cluster status`.
#[derive(Debug, clap::Args)]
pub struct Status {
    /// Read the responding replica's local state; works without a quorum
    #[arg(long)]
    local: bool,
}

impl Status {
    /// Runs the command.
    pub async fn run(self, session: &Session) -> Outcome {
        let mut client = session.client()?;
        let scope = if self.local {
            Scope::Local
        } else if session.is_behind_a_name() {
            Scope::Any
        } else {
            Scope::Each
        };
        let look = look(&mut client, scope).await?;
        if !self.local && look.status.leader.is_some() {
            crate::context_replicas::learn(session, Some(&look.status)).await;
        }

        let text = match session.format() {
            Format::Table | Format::Wide => page(&look) + &broken_links(&look.table),
            Format::Name => format!("cluster/{}\n", shown(&look.status.cluster)),
            format => output::render_value(format, &document(look))?,
        };
        output::data(text.as_bytes())
    }
}

/// The status as it was sent, with all else that was found.
fn document(Look { status, answers, shards, backups, table }: Look) -> Value {
    let mut document = status.body;
    for (position, member) in status.value.members.iter().enumerate() {
        document["members"][position]["answers"] = json!(answers.get(&member.id));
    }
    if let Some(change) = &status.value.change {
        document["change"]["waitsFor"] = waits_for(change, &answers).into();
    }
    document["shards"] = shards.map(|shards| shards.body).into();
    document["backups"] = backups.map(|backups| backups.body).into();
    document["links"] = all_links(&table);
    document
}

fn all_links(table: &links::Table) -> Value {
    let shown = table.links().map(|(from, link)| {
        json!({"from": from, "to": link.to, "reach": link.reach, "heard": link.is_heard})
    });
    shown.collect()
}

/// The links that fail although both of their ends run. The table of members shows a replica that is down.
fn broken_links(table: &links::Table) -> String {
    let mut lines = String::new();
    for one in diagnose(table) {
        if matches!(one.fault, Fault::Links { .. } | Fault::Unreachable(_)) {
            lines.push_str(&format!(
                "{:<12} {}\n",
                "Broken link",
                output::visible(&one.finding.message)
            ));
        }
    }
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

/// A one-line summary of the backups.
fn backup_line(backups: &BackupStatus) -> String {
    let mut line = match (&backups.last, backups.every_hours) {
        (Some(last), _) => format!("{} {}", last.at, last.file),
        (None, Some(_)) => "none yet".to_owned(),
        (None, None) => return "none scheduled".to_owned(),
    };
    if let Some(every) = backups.every_hours {
        line.push_str(&format!(", every {every} h"));
    }
    if backups.overdue {
        line.push_str(", OVERDUE");
    }
    if let Some(failure) = &backups.failure {
        line.push_str(&format!("; failed {}: {}", failure.at, failure.error));
    }
    line
}

/// A change of the members, and a disk that is nearly full, in a line each.
fn under_way(status: &ClusterStatus, answers: &Answers) -> String {
    let mut lines = String::new();
    if let Some(change) = &status.change {
        let waits = match waits_for(change, answers).as_slice() {
            [] => String::new(),
            away => format!("; replica {} is not responding", listed(away)),
        };
        lines.push_str(&format!("{:<12} {} is in progress{waits}\n", "Members", described(change)));
    }
    if let Some(disk) = &status.no_space {
        lines.push_str(&format!(
            "{:<12} replica {} refuses writes while it is the leader: {} bytes are free under {}, {} are required\n",
            "No space", status.replica, disk.free_bytes, disk.path, disk.needed_bytes,
        ));
    }
    lines
}

fn page(Look { status, answers, shards, backups, .. }: &Look) -> String {
    let mut page = String::new();
    for (label, value) in [
        ("Cluster", shown(&status.cluster)),
        ("Lineage", shown(&status.lineage)),
        ("Leader", status.leader.map_or("none".to_owned(), |id| format!("replica {id}"))),
        ("Term", status.term.to_string()),
        ("Last index", status.last_index.to_string()),
        ("Revision", cell(&status.body, "/revision")),
        ("Format", status.format.to_string()),
        ("Answered by", format!("replica {}", status.replica)),
    ] {
        page.push_str(&format!("{label:<12} {value}\n"));
    }
    page.push_str(&under_way(status, answers));
    if let Some(backups) = backups {
        page.push_str(&format!("{:<12} {}\n", "Last backup", backup_line(backups)));
    }
    page.push('\n');
    let owners = shards.as_ref().map_or(&[][..], |shards| &shards.owners);
    page.push_str(&member_table(status, answers, owners).render());
    page
}

fn member_table(status: &ClusterStatus, answers: &Answers, owners: &[ShardOwner]) -> Table {
    let mut table =
        Table::new(&["REPLICA", "STATE", "LAST INDEX", "LAG", "API", "PEER", "VERSION", "SHARDS"]);
    for member in &status.members {
        let is_leader = status.leader == Some(member.id);
        table.row(vec![
            member.id.to_string(),
            state(member, is_leader, answers),
            shown_or_dash(if is_leader { Some(status.last_index) } else { member.matched_index }),
            shown_or_dash(if is_leader { Some(0) } else { member.lag }),
            shown(&member.api_addr),
            shown(&member.peer_addr),
            shown_or_dash(member.version.as_ref()),
            shards_of(member.id, owners),
        ]);
    }
    for join in &status.pending {
        let cells: [&str; 8] = [
            &join.id.to_string(),
            &pending_state(join),
            "",
            "",
            &join.api_addr,
            &join.peer_addr,
            "",
            "",
        ];
        table.row(cells.map(shown).into());
    }
    table
}

/// The state of a replica that is allowed to join but has not joined yet.
fn pending_state(join: &PendingReplica) -> String {
    let since = i64::try_from(join.for_ms / 1000).unwrap_or(i64::MAX);
    let place = join.replaces.map(|id| format!(" to replace {id}")).unwrap_or_default();
    format!("enrolled{place}, not seen for {}", human::span(since))
}

fn state(member: &ClusterMember, is_leader: bool, answers: &Answers) -> String {
    let drained = if member.drained { ", drained" } else { "" };
    if let Some(phase) = &member.phase {
        return format!("learner, {phase}{drained}");
    }
    let role = super::role(member, is_leader);
    if answers.get(&member.id) != Some(&false) {
        return format!("{role}{drained}");
    }
    match member.last_ack_ms {
        Some(silent) => format!("{role}, unreachable for {} s{drained}", silent / 1000),
        None => format!("{role}, not responding{drained}"),
    }
}

/// How many shards a replica owns in each role, in one cell.
fn shards_of(replica: u64, owners: &[ShardOwner]) -> String {
    if owners.is_empty() {
        return "0".to_owned();
    }
    let mut counts = BTreeMap::<&str, u64>::new();
    for one in owners {
        let own = if one.owner.parse() == Ok(replica) { one.shards } else { 0 };
        *counts.entry(&one.role).or_default() += own;
    }
    Vec::from_iter(counts.iter().map(|(role, count)| format!("{role} {count}"))).join(", ")
}

#[cfg(test)]
mod tests {
    use palisade_client::typed::Record;

    use super::*;
    use crate::samples::sample;

    fn record<T: schemars::JsonSchema + serde::de::DeserializeOwned>(body: Value) -> Record<T> {
        Record { value: sample(body.clone()), body }
    }

    fn look(status: Value, answers: Answers) -> Look {
        Look {
            status: record(status),
            answers,
            shards: None,
            backups: None,
            table: links::Table::default(),
        }
    }

    fn status_sample() -> Value {
        let member = |id: u64, lag: Option<u64>| {
            json!({"id": id, "matchedIndex": lag.map(|lag| 42 - lag), "lag": lag, "voter": true,
                "leader": id == 2, "version": "0.1.0", "lastAckMs": if id == 3 { 9_000 } else { 12 },
                "apiAddr": format!("127.0.0.1:740{id}"), "peerAddr": format!("127.0.0.1:741{id}")})
        };
        json!({"cluster": "cl_1", "lineage": "ln_1", "leader": 2, "term": 3, "lastIndex": 42,
            "revision": 40, "replica": 2, "format": 1,
            "members": [member(1, Some(0)), member(2, None), member(3, Some(7))]})
    }

    #[test]
    fn the_status_is_a_page() {
        let owner = |role: &str, owner: &str, shards: u64| json!({"role": role, "owner": owner, "shards": shards});
        let shards = json!({"total": 256, "owners": [owner("scheduler", "1", 86), owner("scheduler", "2", 170),
            owner("controllers", "1", 128), owner("controllers", "2", 128)]});
        let backups = json!({"everyHours": 24, "overdue": false,
            "last": {"at": "2026-11-30T04:00:00Z", "file": "/kept/ln_1.backup"},
            "failure": {"at": "2026-12-01T04:00:00Z", "error": "no room"}});
        let mut look = look(status_sample(), [(3, false)].into());
        look.shards = Some(record(shards));
        look.backups = Some(record(backups));
        insta::assert_snapshot!(page(&look), @r"
        Cluster      cl_1
        Lineage      ln_1
        Leader       replica 2
        Term         3
        Last index   42
        Revision     40
        Format       1
        Answered by  replica 2
        Last backup  2026-11-30T04:00:00Z /kept/ln_1.backup, every 24 h; failed 2026-12-01T04:00:00Z: no room

        REPLICA  STATE                          LAST INDEX  LAG  API             PEER            VERSION  SHARDS
        1        follower                       42          0    127.0.0.1:7401  127.0.0.1:7411  0.1.0    controllers 128, scheduler 86
        2        leader                         42          0    127.0.0.1:7402  127.0.0.1:7412  0.1.0    controllers 128, scheduler 170
        3        follower, unreachable for 9 s  35          7    127.0.0.1:7403  127.0.0.1:7413  0.1.0    controllers 0, scheduler 0
        ");
    }

    #[test]
    fn pending_changes_and_unresponsive_members_are_shown() {
        let status = json!({"cluster": "cl_1", "lineage": "ln_1", "leader": null, "term": 3, "lastIndex": 42,
            "revision": 40, "replica": 2, "format": 1,
            "members": [
                {"id": 1, "voter": true, "apiAddr": "a:1", "peerAddr": "a:2"},
                {"id": 2, "voter": true, "apiAddr": "b:1", "peerAddr": "b:2"}],
            "change": {"from": [1, 2, 3], "to": [1, 2]},
            "noSpace": {"path": "/data/log", "freeBytes": 53_000_000, "neededBytes": 67_108_864},
            "pending": [{"id": 77, "apiAddr": "c:1", "peerAddr": "c:2", "replaces": 3, "forMs": 200_000}]});
        insta::assert_snapshot!(page(&look(status, [(1, false), (2, true)].into())), @r"
        Cluster      cl_1
        Lineage      ln_1
        Leader       none
        Term         3
        Last index   42
        Revision     40
        Format       1
        Answered by  replica 2
        Members      a voter change from 1, 2, 3 to 1, 2 is in progress; replica 1 is not responding
        No space     replica 2 refuses writes while it is the leader: 53000000 bytes are free under /data/log, 67108864 are required

        REPLICA  STATE                                   LAST INDEX  LAG  API  PEER  VERSION  SHARDS
        1        follower, not responding                -           -    a:1  a:2   -        0
        2        follower                                -           -    b:1  b:2   -        0
        77       enrolled to replace 3, not seen for 3m  -           -    c:1  c:2   -        -
        ");
    }

    #[test]
    fn backups_are_summarized_in_one_line() {
        let said = |value: Value| backup_line(&sample(value));
        assert_eq!(said(json!({"everyHours": null, "last": null})), "none scheduled");
        let late = json!({"everyHours": 1, "last": null, "overdue": true});
        assert_eq!(said(late), "none yet, every 1 h, OVERDUE");
    }
}
