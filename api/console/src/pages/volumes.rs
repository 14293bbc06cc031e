//! Named volumes, with their sizes and backups.

use maud::{Markup, html};
use palisade_contract::scope;
use palisade_node_config::volume_names::is_aside;
use serde_json::{Value, json};

use super::{Page, instance};
use crate::{
    format::{self, Fields as _, abridged, command},
    visit::{Fetched, Visit, url},
    widgets::{
        badge, card, card_with, facts, fetched, link, listed, or_no_match, prose, search, status,
        table, time,
    },
};

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let mut list = visit.list_if_allowed("volumes.list", json!({}), "name").await?;
    // A search shows all that it finds, which is also how the folded copies can be seen.
    let mut folded_count = 0;
    if let Ok(list) = &mut list
        && let Some(volumes) = list["items"].as_array_mut()
        && visit.at.param("q").trim().is_empty()
    {
        folded_count = volumes.iter().filter(|volume| is_folded(volume)).count();
        volumes.retain(|volume| !is_folded(volume));
    }
    let deleted = visit.get_if_allowed("volumes.list", json!({ "deleted": true })).await;
    let columns =
        ["Name", "State", "Node", "Standby", "Size", "Last backup", "Tenant", "Message", "Action"];
    let empty = or_no_match(visit, "No volumes. Add one to `task.mounts` in a workload's spec.");
    let rows = html! {
        (listed(visit, &list, &columns, empty, |volume| row(visit, volume)))
        @if folded_count > 0 {
            p.muted {
                "Copies that hold snapshots (" (folded_count) ") are listed with their apps. "
                a href=(visit.link(&["volumes"], &[("q", "name ~ \"~\"")])) { "Show all copies" }
            }
        }
    };
    let body = html! {
        (card_with("All volumes", search(visit, "Name, or state = detached"), rows))
        @if let Some(deleted) = &deleted { (card("Trash", fetched(deleted, |list| trash(visit, list)))) }
    };
    Ok(Page::new("Volumes", command(&["volume", "ls"], &[("--tenant", &visit.tenant)]), body))
}

/// Whether it is a copy that is shown as the snapshots which it holds.
pub(super) fn is_folded(volume: &Value) -> bool {
    volume.has("/snapshots/0")
}

/// The node, state and lag of a volume's standby, if it fails over.
pub(super) fn standby(volume: &Value) -> Markup {
    let tone = if volume.is("/standby/ready") { "ok" } else { "warn" };
    html! {
        @if volume.has("/standby/state") {
            (volume.text("/standby/nodeName")) " " (badge(tone, &format::words(volume.text("/standby/state"))))
            @if let Some(ms) = volume["standby"]["lagMs"].as_u64() { " " span.lag { "lag up to " (ms.div_ceil(1000)) " s" } }
        }
    }
}

fn row(visit: &Visit, volume: &Value) -> Markup {
    let (name, tenant, state) =
        (volume.text("/name"), volume.text("/tenant"), volume.text("/state"));
    let delete = visit
        .action("Delete", "volumes.remove", json!({ "volume": volume["id"], "tenant": tenant }))
        .confirm(format!(
            "Delete the volume {name}, all its data, and the snapshots that need it?"
        ));
    html! {
        td.name { a href=(url(&["volumes", volume.text("/id")], &[("tenant", tenant)])) { (name) } }
        td { (status(state)) }
        td { (instance::node(visit, volume.text("/nodeName"))) }
        td { (standby(volume)) }
        td { @if volume.has("/bytes") { (format::bytes(volume.real("/bytes"))) } }
        td {
            (time(visit, volume.text("/lastBackupAt")))
            @if volume.is("/backupLate") { " " (status("overdue")) }
        }
        td { (tenant) }
        td.text.muted {
            (prose(&abridged(volume.text("/message"), 160)))
            @if volume.has("/job") { " " a href=(url(&["jobs", volume.text("/job")], &[("tenant", tenant)])) { "Show the job" } }
        }
        td { @if ["detached", "found"].contains(&state) { (delete) } }
    }
}

fn trash(visit: &Visit, list: &Value) -> Markup {
    let columns = ["Name", "Node", "Deleted", "Kept until", "Tenant", "Action"];
    table(&columns, list.items("/items"), "No deleted volumes.", |volume| {
        let input = json!({ "volume": volume["id"], "tenant": volume["tenant"] });
        html! {
            td.name { (volume.text("/name")) }
            td { (instance::node(visit, volume.text("/nodeName"))) }
            td { (time(visit, volume.text("/deletedAt"))) }
            td { (time(visit, volume.text("/expiresAt"))) }
            td { (volume.text("/tenant")) }
            td { (visit.action("Undelete", "volumes.undelete", input)) }
        }
    })
}

fn backups(visit: &Visit, volume: &Value, known: &Value) -> Markup {
    let (name, columns) =
        (volume.text("/name"), ["Backup", "Created", "Size", "Consistency", "Store", "Action"]);
    table(&columns, known.items("/backups"), "No backups are known.", |backup| {
        let id = backup.text("/id");
        let input =
            json!({ "volume": name, "tenant": volume["tenant"], "backup": id, "switch": true });
        let question = format!(
            "Restore {name}, and any volume that was backed up with it, from {id}? Its instances restart. The current \
             data is kept as a copy."
        );
        html! {
            td.name { code { (id) } }
            td { (time(visit, backup.text("/createdAt"))) }
            td { (format::bytes(backup.real("/bytes"))) }
            td { (backup.text("/consistency")) @if backup.is("/doubtful") { ", doubtful" } @if backup.has("/trashedUntil") { ", in the trash" } }
            td { (known.text("/store")) }
            td { (visit.action("Restore", "volumes.restore", input).confirm(question).then(visit.link(&["volumes"], &[]))) }
        }
    })
}

/// One volume with its backups. A copy has none of its own.
pub(super) async fn one(visit: &Visit, id: &str) -> Fetched<Page> {
    let volume = visit.get("volumes.get", json!({ "volume": id })).await?;
    let (name, tenant) = (volume.text("/name"), volume.text("/tenant"));
    let (is_copy, named) = (is_aside(name), json!({ "volume": name, "tenant": tenant }));
    let known = if is_copy { None } else { visit.get_if_allowed("volumes.backups", named).await };
    let known = known.map(|known| {
        known.or_else(|error| if error.status() == 404 { Ok(Value::Null) } else { Err(error) })
    });
    let details = facts(&[
        ("Node", instance::node(visit, volume.text("/nodeName"))),
        ("Standby", standby(&volume)),
        ("Size", html! { @if volume.has("/bytes") { (format::bytes(volume.real("/bytes"))) } }),
        ("Snapshots", html! { (volume.joined("/snapshots")) }),
        ("Next backup", time(visit, volume.text("/nextBackupAt"))),
        ("Tenant", html! { (tenant) }),
        ("Job", link("jobs", volume.text("/job"), tenant)),
        ("Message", prose(volume.text("/message"))),
    ]);
    let body = html! {
        (card("Details", details))
        @if let Some(known) = &known { (card("Backups", fetched(known, |known| backups(visit, &volume, known)))) }
    };
    let effect = if volume.has("/standby/state") {
        "Its instances keep running."
    } else {
        "By default its instances pause or stop for the last pass."
    };
    let back_up = visit
        .action(
            "Back up now",
            "volumes.backup",
            json!({ "volume": volume["id"], "tenant": tenant }),
        )
        .confirm(format!("Back up {name} now? {effect}"));
    Ok(Page {
        parents: vec![("Volumes".to_owned(), visit.link(&["volumes"], &[]))],
        badges: status(volume.text("/state")),
        actions: html! { @if !is_copy { (back_up) } },
        ..Page::new(
            name,
            command(&["volume", "show", name], &[("--tenant", scope::label(tenant))]),
            body,
        )
    })
}
