//! The control plane: replicas, shards, backups and certificates.

use std::collections::BTreeMap;

use maud::{Markup, html};
use serde_json::{Value, json};

use super::Page;
use crate::{
    format::{self, Fields as _, command},
    visit::{Fetched, Visit},
    widgets::{card, facts, fetched, nothing, notice, prose, status, table, time},
};

/// A replica that has not acknowledged anything for this long is shown as unreachable.
const SILENT_MS: u64 = 3000;
/// The colours that the style sheet has for owners.
const COLOURS: usize = 7;

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let cluster = visit.get("cluster.status", json!({})).await?;
    let part = |method| visit.get_if_allowed(method, json!({}));
    let (shards, backups, pki) =
        futures::join!(part("cluster.shards"), part("cluster.backups"), part("pki.status"));
    let figure = |title, value: String| card(title, html! { p.figure { (value) } });
    let leader = match cluster.at("/leader").as_u64() {
        Some(leader) if visit.has_quorum => format!("Replica {leader}"),
        _ => "None".to_owned(),
    };
    let body = html! {
        @if cluster.has("/fault") { (notice("bad", prose(cluster.text("/fault")))) }
        @if cluster.has("/noSpace") { (notice("bad", html! { "The disk of " code { (cluster.text("/noSpace/path")) } " is full." })) }
        @for warning in cluster.texts("/warnings") { (notice("warn", prose(&format::capitalized(warning)))) }
        div.tiles #totals {
            (figure("Leader", leader))
            (figure("Term", format::count(cluster.number("/term"))))
            (figure("Committed index", format::count(cluster.number("/committedIndex"))))
            (figure("Served by", format!("Replica {}", cluster.number("/replica"))))
        }
        (card("Replicas", replicas(&cluster)))
        @if let Some(shards) = &shards { (card("Shards", fetched(shards, grid))) }
        div.columns #upkeep {
            @if let Some(backups) = &backups { (card("Backups", fetched(backups, |it| backup(visit, it)))) }
            @if let Some(pki) = &pki { (card("Certificates", fetched(pki, |it| certificates(visit, it)))) }
        }
    };
    Ok(Page::new("Cluster", command(&["cluster", "status"], &[]), body))
}

fn replicas(cluster: &Value) -> Markup {
    let columns = ["Replica", "Role", "Address", "Lag", "Last heard", "Version"];
    table(&columns, cluster.items("/members"), "No members are known.", |member| {
        let is_silent = member.number("/lastAckMs") > SILENT_MS;
        let role = match (member.is("/leader"), member.is("/voter")) {
            (true, _) => "leader",
            _ if is_silent => "unreachable",
            (_, true) => "follower",
            _ => "learner",
        };
        html! {
            td.name { (member.number("/id")) }
            td { (status(role)) @if member.is("/drained") { " " (status("drained")) } }
            td { (member.text("/apiAddr")) }
            td { @if member.has("/lag") { (format::count(member.number("/lag"))) " entries" } @else { "–" } }
            td { @if member.has("/lastAckMs") { (format::count(member.number("/lastAckMs"))) " ms ago" } @else { "–" } }
            td { (member.text("/version")) }
        }
    })
}

fn grid(shards: &Value) -> Markup {
    let mut owners: BTreeMap<&str, usize> = BTreeMap::new();
    shards.texts("/controllers").for_each(|owner| *owners.entry(owner).or_default() += 1);
    // Owners are replica numbers, so each keeps its colour when another is gone.
    let class = |owner: &str| format!("c{}", owner.parse::<usize>().unwrap_or_default() % COLOURS);
    let unowned = shards.items("/controllers").iter().filter(|owner| owner.is_null()).count();
    html! {
        div.shards role="img" aria-label="The replica that runs the controllers of each shard" {
            @for (shard, owner) in shards.items("/controllers").iter().enumerate() {
                @match owner.as_str() {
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

fn backup(visit: &Visit, backups: &Value) -> Markup {
    if backups.text("/target").is_empty() && !backups.has("/last") {
        return nothing("No backups are scheduled. `palisade cluster backup FILE` takes one now.");
    }
    let last = html! {
        @if backups.has("/last") { (time(visit, backups.text("/last/at"))) ", " (format::bytes(backups.real("/last/bytes"))) }
        @else { "none yet" }
        @if backups.is("/overdue") { " " (status("overdue")) }
    };
    html! {
        @if backups.has("/failure") { (notice("bad", prose(backups.text("/failure/error")))) }
        (facts(&[
            ("Last backup", last),
            ("File", html! { (backups.text("/last/file")) }),
            ("Target", html! { (backups.text("/target")) }),
            ("Every", html! { @if backups.has("/everyHours") { (backups.number("/everyHours")) " hours" } }),
        ]))
    }
}

fn certificates(visit: &Visit, pki: &Value) -> Markup {
    let authorities = html! {
        @for ca in pki.items("/authorities") { div { (ca.text("/role")) ", expires " (time(visit, ca.text("/notAfter"))) } }
    };
    let next = html! {
        @if pki.has("/nextEnd") { (pki.text("/nextEnd/id")) ", " (time(visit, pki.text("/nextEnd/notAfter"))) }
    };
    facts(&[
        ("CA", authorities),
        ("CA rotation", html! { (pki.text("/rotation/phase")) }),
        ("Certificates", html! { (format::count(pki.number("/certificates"))) }),
        ("Revoked", html! { (format::count(pki.number("/revocations"))) }),
        ("Next to expire", next),
    ])
}
