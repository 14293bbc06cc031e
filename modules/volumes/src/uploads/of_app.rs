//! The steps with which an app's own jobs save and restore its uploads.

use std::collections::BTreeMap;

use palisade_contract::{Context, Result};
use palisade_jobs::StepSpec;
use palisade_node_config::uploads::{IMAGE_PREFIX, UploadId};
use palisade_state::View;
use palisade_uploads::Inventory;
use palisade_workloads::{backup_setting, spec::WorkloadSpec};

use super::transfer::{self, Item, RESTORE, SAVE};

/// The uploads that some specs name. One that only fills a new volume is optional.
fn items(specs: &[WorkloadSpec]) -> Vec<Item> {
    let mut all = BTreeMap::new();
    for spec in specs {
        let companions = || spec.init.iter().chain(&spec.sidecars);
        let images = companions().flat_map(|task| &task.image).chain(&spec.task.image);
        let built = images.filter_map(|image| {
            Some((image.strip_prefix(IMAGE_PREFIX)?.split_once('@')?.1, false))
        });
        let mounts =
            companions().flat_map(|task| task.mounts.iter().flatten()).chain(&spec.task.mounts);
        let sent =
            mounts.filter_map(|mount| Some((mount.seed.as_deref()?, mount.volume.is_some())));

        for (digest, is_optional) in built.chain(sent) {
            let Some(id) = UploadId::new(&spec.tenant, digest) else { continue };
            let item = Item { id, name: format!("upload-of-{}", spec.name), is_optional };
            all.entry(digest).or_insert(item).is_optional &= is_optional;
        }
    }
    all.into_values().collect()
}

/// The steps that save the uploads of some specs, if the cluster's backups are on.
///
/// # Errors
/// A record cannot be read.
pub fn save_uploads(view: &View, specs: &[WorkloadSpec]) -> Result<Vec<StepSpec>> {
    Ok(match backup_setting::read(view)?.and(specs.first()) {
        Some(spec) => super::in_turn(&spec.tenant, transfer::steps("uploads", SAVE, &items(specs))),
        None => Vec::new(),
    })
}

/// The steps that bring back those of some specs' uploads that no node has. They fail if no store has one either.
///
/// # Errors
/// A record cannot be read.
pub fn restore_uploads(cx: &Context, view: &View, specs: &[WorkloadSpec]) -> Result<Vec<StepSpec>> {
    Ok(transfer::steps("data:uploads", RESTORE, &lacking(cx, view, specs)?))
}

/// As [`restore_uploads`], if the cluster's backups are on. These steps only warn, because a node's container engine may
/// still have an image.
///
/// # Errors
/// A record cannot be read.
pub fn try_restore_uploads(
    cx: &Context,
    view: &View,
    specs: &[WorkloadSpec],
) -> Result<Vec<StepSpec>> {
    if backup_setting::read(view)?.is_none() {
        return Ok(Vec::new());
    }
    let optional =
        lacking(cx, view, specs)?.into_iter().map(|item| Item { is_optional: true, ..item });
    Ok(transfer::steps("data:uploads", RESTORE, &Vec::from_iter(optional)))
}

fn lacking(cx: &Context, view: &View, specs: &[WorkloadSpec]) -> Result<Vec<Item>> {
    let mut lacking = Vec::new();
    for item in items(specs) {
        if cx.service::<Inventory>()?.holders(cx, view, &item.id)?.is_empty() {
            lacking.push(item);
        }
    }
    Ok(lacking)
}
