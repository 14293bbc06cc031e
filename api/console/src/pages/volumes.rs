//! Named volumes, with their sizes and backups.

use maud::{Markup, html};
use palisade_contract::scope;
use palisade_node_config::volume_names::is_aside;
use palisade_volumes::api::{LIST_BACKUPS, ListVolumeBackups, VolumeBackups};
use palisade_workloads::api::{
    GET_VOLUME, LIST_VOLUMES, ListVolumes, OneVolume, VolumePhase, VolumeStatus,
};
use serde_json::json;

use super::{Page, instance};
use crate::{
    format::{self, abridged, command},
    visit::{Fetched, Visit, url},
    widgets::{
        badge, card, card_with, facts, fetched, link, or_no_match, paged, prose, search, status,
        status_of, table, time,
    },
};

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let mut list = visit.page_if_allowed(LIST_VOLUMES, &ListVolumes::default(), "name").await?;
    // A search shows all that it finds, which is also how the folded copies can be seen.
    let mut folded_count = 0;
    if let Ok(list) = &mut list
        && visit.at.param("q").trim().is_empty()
    {
        folded_count = list.items.iter().filter(|volume| is_folded(volume)).count();
        list.items.retain(|volume| !is_folded(volume));
    }
    let deleted =
        visit.query_if_allowed(LIST_VOLUMES, &ListVolumes { deleted: true, tenant: None }).await;
    let columns =
        ["Name", "State", "Node", "Standby", "Size", "Last backup", "Tenant", "Message", "Action"];
    let empty = or_no_match(visit, "No volumes. Add one to `task.mounts` in a workload's spec.");
    let rows = html! {
        (paged(visit, &list, &columns, empty, |volume| row(visit, volume)))
        @if folded_count > 0 {
            p.muted {
                "Copies that hold snapshots (" (folded_count) ") are listed with their apps. "
                a href=(visit.link(&["volumes"], &[("q", "name ~ \"~\"")])) { "Show all copies" }
            }
        }
    };
    let body = html! {
        (card_with("All volumes", search(visit, "Name, or state = detached"), rows))
        @if let Some(deleted) = &deleted { (card("Trash", fetched(deleted, |list| trash(visit, &list.items)))) }
    };
    Ok(Page::new("Volumes", command(&["volume", "ls"], &[("--tenant", &visit.tenant)]), body))
}

/// Whether it is a copy that is shown as the snapshots which it holds.
pub(super) fn is_folded(volume: &VolumeStatus) -> bool {
    !volume.snapshots.is_empty()
}

/// The node, state and lag of a volume's standby, if it fails over.
pub(super) fn standby(volume: &VolumeStatus) -> Markup {
    let Some(standby) = &volume.standby else { return html! {} };
    let tone = if standby.ready { "ok" } else { "warn" };
    html! {
        (standby.node_name) " " (badge(tone, &format::words(&standby.state)))
        @if let Some(ms) = standby.lag_ms { " " span.lag { "lag up to " (ms.div_ceil(1000)) " s" } }
    }
}

fn size(volume: &VolumeStatus) -> Markup {
    html! { @if let Some(bytes) = volume.bytes { (format::bytes(bytes as f64)) } }
}

fn row(visit: &Visit, volume: &VolumeStatus) -> Markup {
    let VolumeStatus { name, tenant, .. } = volume;
    let delete = visit
        .action("Delete", "volumes.remove", json!({ "volume": volume.id, "tenant": tenant }))
        .confirm(format!(
            "Delete the volume {name}, all its data, and the snapshots that need it?"
        ));
    html! {
        td.name { a href=(url(&["volumes", &volume.id], &[("tenant", tenant)])) { (name) } }
        td { (status_of(&volume.phase)) }
        td { (instance::node(visit, &volume.node_name)) }
        td { (standby(volume)) }
        td { (size(volume)) }
        td {
            (time(visit, volume.last_backup_at.as_deref().unwrap_or_default()))
            @if volume.backup_late { " " (status("overdue")) }
        }
        td { (tenant) }
        td.text.muted {
            (prose(&abridged(&volume.message, 160)))
            @if let Some(job) = &volume.job { " " a href=(url(&["jobs", job], &[("tenant", tenant)])) { "Show the job" } }
        }
        td { @if matches!(volume.phase.known(), Some(VolumePhase::Detached | VolumePhase::Found)) { (delete) } }
    }
}

fn trash(visit: &Visit, volumes: &[VolumeStatus]) -> Markup {
    let columns = ["Name", "Node", "Deleted", "Kept until", "Tenant", "Action"];
    table(&columns, volumes, "No deleted volumes.", |volume| {
        let input = json!({ "volume": volume.id, "tenant": volume.tenant });
        html! {
            td.name { (volume.name) }
            td { (instance::node(visit, &volume.node_name)) }
            td { (time(visit, volume.deleted_at.as_deref().unwrap_or_default())) }
            td { (time(visit, volume.expires_at.as_deref().unwrap_or_default())) }
            td { (volume.tenant) }
            td { (visit.action("Undelete", "volumes.undelete", input)) }
        }
    })
}

fn backups(visit: &Visit, volume: &VolumeStatus, known: Option<&VolumeBackups>) -> Markup {
    let (store, all) = known.map_or(("", &[][..]), |known| (&known.store, &known.backups));
    let name = &volume.name;
    let columns = ["Backup", "Created", "Size", "Consistency", "Store", "Action"];
    table(&columns, all, "No backups are known.", |backup| {
        let id = &backup.id;
        let input =
            json!({ "volume": name, "tenant": volume.tenant, "backup": id, "switch": true });
        let question = format!(
            "Restore {name}, and any volume that was backed up with it, from {id}? Its instances restart. The current \
             data is kept as a copy."
        );
        html! {
            td.name { code { (id) } }
            td { (time(visit, &backup.created_at)) }
            td { (format::bytes(backup.bytes as f64)) }
            td { (backup.consistency) @if backup.doubtful { ", doubtful" } @if backup.trashed_until.is_some() { ", in the trash" } }
            td { (store) }
            td { (visit.action("Restore", "volumes.restore", input).confirm(question).then(visit.link(&["volumes"], &[]))) }
        }
    })
}

/// One volume with its backups. A copy has none of its own.
pub(super) async fn one(visit: &Visit, id: &str) -> Fetched<Page> {
    let volume =
        visit.query(GET_VOLUME, &OneVolume { volume: id.to_owned(), tenant: None }).await?;
    let (name, tenant) = (volume.name.as_str(), volume.tenant.as_str());
    let is_copy = is_aside(name);
    let request = ListVolumeBackups { volume: name.to_owned(), tenant: Some(tenant.to_owned()) };
    let known = if is_copy { None } else { visit.query_if_allowed(LIST_BACKUPS, &request).await };
    let known = known.map(|known| match known {
        Err(error) if error.status() == 404 => Ok(None),
        known => known.map(Some),
    });
    let details = facts(&[
        ("Node", instance::node(visit, &volume.node_name)),
        ("Standby", standby(&volume)),
        ("Size", size(&volume)),
        ("Snapshots", html! { (volume.snapshots.join(", ")) }),
        ("Next backup", time(visit, volume.next_backup_at.as_deref().unwrap_or_default())),
        ("Tenant", html! { (tenant) }),
        ("Job", link("jobs", volume.job.as_deref().unwrap_or_default(), tenant)),
        ("Message", prose(&volume.message)),
    ]);
    let body = html! {
        (card("Details", details))
        @if let Some(known) = &known { (card("Backups", fetched(known, |known| backups(visit, &volume, known.as_ref())))) }
    };
    let effect = if volume.standby.is_some() {
        "Its instances keep running."
    } else {
        "By default its instances pause or stop for the last pass."
    };
    let back_up = visit
        .action("Back up now", "volumes.backup", json!({ "volume": volume.id, "tenant": tenant }))
        .confirm(format!("Back up {name} now? {effect}"));
    Ok(Page {
        parents: vec![("Volumes".to_owned(), visit.link(&["volumes"], &[]))],
        badges: status_of(&volume.phase),
        actions: html! { @if !is_copy { (back_up) } },
        ..Page::new(
            name,
            command(&["volume", "show", name], &[("--tenant", scope::label(tenant))]),
            body,
        )
    })
}
