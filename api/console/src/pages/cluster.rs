//! The control plane: replicas, shards, backups and certificates.

use std::collections::BTreeMap;

use maud::{Markup, html};
use palisade_contract::{
    Nothing,
    api::{
        BackupStatus, ClusterMember, GET_BACKUPS, GET_CLUSTER, GET_SHARDS, ShardAssignments,
        ShardsRequest,
    },
    doctor::links::ReplicaHealth,
};
use palisade_pki::api::{GET_STATUS, StatusRecord};

use super::Page;
use crate::{
    format::{self, command},
    visit::{Fetched, Visit},
    widgets::{card, facts, fetched, nothing, notice, prose, status, status_of, table, time},
};

/// The colours that the style sheet has for owners.
const COLOURS: usize = 7;

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let cluster = visit.query(GET_CLUSTER, &Nothing {}).await?;
    let shards = visit.query_if_allowed(GET_SHARDS, &ShardsRequest { leases: None }).await;
    let backups = visit.query_if_allowed(GET_BACKUPS, &Nothing {}).await;
    let pki = visit.query_if_allowed(GET_STATUS, &Nothing {}).await;

    let figure = |title, value: String| card(title, html! { p.figure { (value) } });
    let leader = match cluster.leader {
        Some(leader) if visit.has_quorum => format!("Replica {leader}"),
        _ => "None".to_owned(),
    };
    let columns = ["Replica", "Role", "Health", "Address", "Lag", "Version"];
    let body = html! {
        @if let Some(fault) = &cluster.fault { (notice("bad", prose(fault))) }
        @if let Some(disk) = &cluster.no_space { (notice("bad", html! { "The disk of " code { (disk.path) } " is full." })) }
        @for warning in &cluster.warnings { (notice("warn", prose(&format::capitalized(warning)))) }
        div.tiles #totals {
            (figure("Leader", leader))
            (figure("Term", format::count(cluster.term)))
            (figure("Committed index", format::count(cluster.committed_index)))
            (figure("Served by", format!("Replica {}", cluster.replica)))
        }
        (card("Replicas", table(&columns, &cluster.members, "No members are known.", replica)))
        @if let Some(shards) = &shards { (card("Shards", fetched(shards, grid))) }
        div.columns #upkeep {
            @if let Some(backups) = &backups { (card("Backups", fetched(backups, |it| backup(visit, it)))) }
            @if let Some(pki) = &pki { (card("Certificates", fetched(pki, |it| certificates(visit, it)))) }
        }
    };
    Ok(Page::new("Cluster", command(&["cluster", "status"], &[]), body))
}

fn replica(member: &ClusterMember) -> Markup {
    let role = match (member.leader, member.voter) {
        (true, _) => "leader",
        (_, true) => "follower",
        _ => "learner",
    };
    let silence_ms = member.last_ack_ms.filter(|_| member.health() == ReplicaHealth::Unreachable);
    html! {
        td.name { (member.id) }
        td { (role) @if member.drained { " " (status("drained")) } }
        td { (status_of(&member.health())) @if let Some(ms) = silence_ms { " for " (format::span(ms / 1000)) } }
        td { (member.api_addr) }
        td { @if let Some(lag) = member.lag { (format::count(lag)) " entries" } @else { "–" } }
        td { (member.version.as_deref().unwrap_or_default()) }
    }
}

fn grid(shards: &ShardAssignments) -> Markup {
    let mut owners: BTreeMap<&str, usize> = BTreeMap::new();
    for owner in shards.controllers.iter().flatten() {
        *owners.entry(owner).or_default() += 1;
    }
    // Owners are replica numbers, so each keeps its colour when another is gone.
    let class = |owner: &str| format!("c{}", owner.parse::<usize>().unwrap_or_default() % COLOURS);
    let unowned = shards.controllers.iter().filter(|owner| owner.is_none()).count();
    html! {
        div.shards role="img" aria-label="The replica that runs the controllers of each shard" {
            @for (shard, owner) in shards.controllers.iter().enumerate() {
                @match owner {
                    Some(owner) => i.(class(owner)) title={ "Shard " (shard) } { (owner) },
                    None => i title={ "Shard " (shard) } { "–" },
                }
            }
        }
        div.legend.owners {
            @for (owner, count) in &owners { span { i.(class(owner)) { (owner) } " " (count) " shards" } }
            @if unowned > 0 { span { i { "–" } " " (unowned) " without an owner" } }
        }
    }
}

fn backup(visit: &Visit, backups: &BackupStatus) -> Markup {
    let target = backups.target.as_deref().unwrap_or_default();
    if target.is_empty() && backups.last.is_none() {
        return nothing("No backups are scheduled. `palisade cluster backup FILE` takes one now.");
    }
    let last = html! {
        @if let Some(last) = &backups.last { (time(visit, &last.at)) ", " (format::bytes(last.bytes as f64)) }
        @else { "none yet" }
        @if backups.overdue { " " (status("overdue")) }
    };
    html! {
        @if let Some(failure) = &backups.failure {
            (notice("bad", html! { "Failed " (time(visit, &failure.at)) ": " (prose(&failure.error)) }))
        }
        (facts(&[
            ("Last backup", last),
            ("File", html! { @if let Some(last) = &backups.last { (last.file) } }),
            ("Target", html! { (target) }),
            ("Every", html! { @if let Some(hours) = backups.every_hours { (hours) " hours" } }),
        ]))
    }
}

fn certificates(visit: &Visit, pki: &StatusRecord) -> Markup {
    let authorities = html! {
        @for ca in &pki.authorities { div { (ca.role) ", expires " (time(visit, &ca.not_after)) } }
    };
    let next = html! {
        @if let Some(next) = &pki.next_end { (next.id) ", " (time(visit, &next.not_after)) }
    };
    facts(&[
        ("CA", authorities),
        ("CA rotation", html! { (format::word(&pki.rotation.phase)) }),
        ("Certificates", html! { (format::count(pki.certificates as u64)) }),
        ("Revoked", html! { (format::count(pki.revocations as u64)) }),
        ("Next to expire", next),
    ])
}
