//! The setting `snapshots: instant`, and the apps that need it.
//!
//! The setting is in the app's row, and the resolver gives it to the workloads. Documents lack it, so neither a rollback
//! nor an older file converts the volumes back.

use std::collections::BTreeMap;

use palisade_contract::{Code, Context, Error, Finding, Result, Severity, risks::full_name};
use palisade_instances::{upkeep::Storage, volumes::VolumeRow};
use palisade_inventory::NodeQuestions;
use palisade_node_config::volume_names::image_path;
use palisade_state::{Tx, View};
use palisade_volumes::snapshots::Limits;
use palisade_workloads::spec::SnapshotMode;

use super::{BeforeDeploy, Snapshot, jobs::HOUR_MS};
use crate::{
    document::Document,
    records::{APPS, AppRow},
};

/// The most apps that get a finding.
const FINDINGS_MAX: usize = 10;

impl AppRow {
    pub(crate) fn has_instant_snapshots(&self) -> bool {
        self.snapshots.is_instant == Some(true)
    }
}

/// Changes the setting in a row that the caller saves, and returns what the user must know.
pub(crate) fn choose(view: &View, app: &mut AppRow, mode: SnapshotMode) -> Result<Vec<String>> {
    let is_instant = mode == SnapshotMode::Instant;
    // Data that is thrown away needs no undo.
    if is_instant == app.has_instant_snapshots() || app.is_disposable() {
        return Ok(Vec::new());
    }

    let is_first_time = app.snapshots.is_instant.replace(is_instant).is_none();
    let mut notes = Vec::new();
    if is_instant {
        notes.push(
            "instant snapshots about halve the peak write rate, and each volume takes at least 1 GiB more disk space"
                .to_owned(),
        );
    }
    if is_first_time && app.snapshots.next_hourly_ms.is_none() {
        app.snapshots.next_hourly_ms = Some(view.clock().now_ms + HOUR_MS);
        notes.push(format!(
            "instant snapshots also turn on hourly ones; `palisade app snapshots {} --hourly off` turns those off",
            app.argument()
        ));
    }
    Ok(notes)
}

/// Refuses to turn the setting on while a service of the document would keep its data in an image's `VOLUME`, which
/// stays plain.
pub(crate) fn require_convertible(view: &View, app: &AppRow, document: &Document) -> Result<()> {
    for volume in app.data_volumes(view)? {
        let Some(path) = image_path(&volume.name) else { continue };
        let Some(member) = app.members.iter().find(|member| member.owns(&volume.name)) else {
            continue;
        };
        let service = member.service.as_str();
        let Some(spec) = document.workloads.iter().find(|spec| spec.value["name"] == service)
        else {
            continue;
        };

        let task = &spec.value["task"];
        let mut mounts = task["mounts"].as_array().into_iter().flatten();
        let is_replaced = mounts.any(|mount| mount["path"] == path.as_str());
        let is_given_up = task["container"]["keepImageVolumes"] == false;
        if !is_replaced && !is_given_up {
            let detail = format!(
                "service {service} has data in its image's VOLUME {path}, which cannot have instant snapshots"
            );
            return Err(Error::new(Code::InvalidState, detail).hint(format!(
                "mount a named volume there, as with `volumes: [{service}-data:{path}]` in the service and \
                 `{service}-data:` under the top-level `volumes`; `palisade up` then moves the data into it"
            )));
        }
    }
    Ok(())
}

/// Whether any node could keep instant snapshots.
pub(crate) fn is_possible(cx: &Context, view: &View) -> Result<bool> {
    let nodes = cx.ports.nodes.get()?.list(view)?;
    Ok(nodes.iter().any(|node| node.is_member() && Storage::Instant.suits(node)))
}

/// The volumes that instant snapshots would convert. An image's `VOLUME` stays as it is.
fn convertible_volumes(view: &View, app: &AppRow) -> Result<Vec<VolumeRow>> {
    let mut volumes = app.data_volumes(view)?;
    volumes.retain(|volume| volume.storage() == Storage::Plain && !volume.is_of_image());
    Ok(volumes)
}

/// The way out for an app that has outgrown plain volumes, with its cost.
pub(crate) fn remedy(view: &View, app: &AppRow) -> Result<String> {
    let volumes = convertible_volumes(view, app)?;
    let setting = format!("palisade app snapshots {}", app.argument());
    if volumes.is_empty() || app.is_disposable() {
        return Ok(format!(
            "`{setting} --before-deploy required` allows a longer copy and pause, and stops a deploy without a snapshot"
        ));
    }

    // The last measurement may be from before the app grew, so this names no size.
    Ok(format!(
        "`{setting} --instant on` gives it instant snapshots: that copies its data once, into half as much space \
         again and at least 1 GiB a volume, stops it for the last pass, and about halves its peak write rate"
    ))
}

/// Records what a capture has shown. A user may have changed the row since the caller read it.
pub(crate) fn note_outgrown(tx: &mut Tx, app: &AppRow, is_outgrown: bool) -> Result<()> {
    if let Some(mut row) = tx.get(&APPS, &app.key())?
        && row.snapshots.is_outgrown != is_outgrown
    {
        row.snapshots.is_outgrown = is_outgrown;
        tx.put(&APPS, &row.key(), &row)?;
    }
    Ok(())
}

/// Whether its next deploy would go on without a snapshot, by its last capture or by the sizes of its volumes.
fn is_outgrown(view: &View, app: &AppRow) -> Result<bool> {
    let mut plain = app.data_volumes(view)?;
    plain.retain(|volume| volume.storage() == Storage::Plain);
    if plain.is_empty() || app.snapshots.is_outgrown {
        return Ok(!plain.is_empty());
    }

    // A capture shares unchanged files with the one before, so only the first surely copies all of a volume.
    let snapshots = Snapshot::usable(view, app)?;
    let mut copied_by_node: BTreeMap<&str, u64> = BTreeMap::new();
    for volume in &plain {
        let mut parts = snapshots.iter().flat_map(|snapshot| &snapshot.parts);
        if !parts.any(|part| part.volume == volume.id && part.capture().is_some()) {
            let copied = copied_by_node.entry(&volume.node_name).or_default();
            *copied = copied.saturating_add(volume.upkeep.bytes.unwrap_or(0));
        }
    }
    Ok(copied_by_node.into_values().any(|bytes| !Limits::AUTOMATIC.allow_copying(bytes)))
}

/// Says so if the app counts on a snapshot before each deploy, and has outgrown plain volumes.
pub(crate) fn undo_finding(view: &View, app: &AppRow) -> Result<Option<Finding>> {
    let counts_on_it = app.snapshots.before_deploy == BeforeDeploy::Auto
        && !app.members.is_empty()
        && !app.is_disposable();
    if !counts_on_it || !is_outgrown(view, app)? {
        return Ok(None);
    }
    Ok(Some(Finding {
        check: "apps.no-undo".to_owned(),
        severity: Severity::Warning,
        message: format!(
            "app {} has no undo for a deploy without a one-off step: its volumes are too large or too busy for a \
             quick snapshot",
            full_name(&app.tenant, &app.name)
        ),
        fix: remedy(view, app)?,
        count: None,
    }))
}

/// The findings of `doctor --production` for the apps that have outgrown plain volumes.
pub(crate) fn undo_findings(view: &View) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for (_, row) in APPS.all(view)? {
        if findings.len() < FINDINGS_MAX {
            findings.extend(undo_finding(view, &row.value)?);
        }
    }
    Ok(findings)
}
