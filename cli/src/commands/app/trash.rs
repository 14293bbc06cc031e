//! Finds the volumes that a removed app has left in the trash.

use std::collections::BTreeMap;

use palisade_client::{Client, Request};
use palisade_node_config::volume_names::{is_aside, owner, shared_scope};
use palisade_workloads::api::{LIST_VOLUMES, ListVolumes, VolumePhase};

use super::target::Target;
use crate::commands::responses::Volume;

/// The command that brings them back, if there are any. It only improves the hint of another error, so a list that
/// cannot be read gives `None` too.
pub(super) async fn undelete_command(client: &Client, target: &Target) -> Option<String> {
    let mut all = Vec::new();
    for deleted in [true, false] {
        let input = ListVolumes { tenant: target.whose.tenant.clone(), deleted };
        let listed = client.records(Request::new(LIST_VOLUMES, &input).ok()?).await.ok()?;
        all.extend(listed.into_iter().map(|record| record.value));
    }
    all.retain(|volume| is_named_after(&volume.name, &target.name));
    // An admin sees all tenants, and means the cluster's own app first.
    let tenant = all.iter().map(|volume| &volume.tenant).min()?;

    // Ids grow with time, so each name gets its newest volume.
    let mut own = Vec::from_iter(all.iter().filter(|volume| volume.tenant == *tenant));
    own.sort_by_key(|volume| volume.id.clone());
    let mut newest = BTreeMap::from_iter(own.into_iter().map(|volume| (&volume.name, volume)));
    newest.retain(|_, volume| {
        matches!(volume.phase.known(), Some(VolumePhase::Deleted | VolumePhase::Deleting))
    });
    if newest.is_empty() {
        return None;
    }

    let arguments = Vec::from_iter(newest.into_values().map(|volume| argument(volume, &all)));
    let flag = if tenant.is_empty() { String::new() } else { format!(" --tenant {tenant}") };
    Some(format!("palisade volume undelete {}{flag}", arguments.join(" ")))
}

/// The app's record is gone, so only the names tell which volumes it had.
fn is_named_after(volume: &str, app: &str) -> bool {
    let is_of_service =
        owner(volume).is_some_and(|(workload, _)| workload.starts_with(&format!("{app}-")));
    !is_aside(volume) && (shared_scope(volume) == Some(app) || is_of_service)
}

/// A volume's name, or its id if another has had that name too.
fn argument<'a>(volume: &'a Volume, all: &[Volume]) -> &'a str {
    let has_namesake = all.iter().any(|other| other.name == volume.name && other.id != volume.id);
    if has_namesake { &volume.id } else { &volume.name }
}
