//! What an app consists of.
//!
//! An operation on a whole app must act on each part, or name what it left out. Match on [`AppPart`] and [`VolumeKind`]
//! without a wildcard, so that the compiler finds each operation when an app gets a new kind of part.

use palisade_contract::{Context, Result};
use palisade_instances::volumes::VolumeRow;
use palisade_node_config::{
    disks::plain_name,
    volume_names::{DIRECTORY_PREFIX, image_path, is_of_file},
};
use palisade_state::View;
use palisade_volumes::snapshots::live_volumes;
use palisade_workloads::{VolumeStatus, apps};

use crate::{
    copies::Outside,
    data::{each_task, items, specs},
    document::Document,
    records::{AppRow, Kind},
};

/// Something that belongs to an app.
pub(crate) enum AppPart {
    /// A volume that instances have used, and that is not set aside.
    Volume(VolumeKind, Box<VolumeRow>),
    /// The name of a volume of its own that it does not run with: a copy, a standby, or one that nothing has used.
    Spare(String),
    /// Data that is in no volume, with its description: a host path, a remote volume, or a `VOLUME` that only the
    /// container engine has. No snapshot, backup or clone can take it.
    Unmanaged(String),
    /// The built images and the sent files that its specs name.
    Uploads,
    /// Its document, variables and Compose files.
    Record,
}

/// Why a volume belongs to an app.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VolumeKind {
    /// A service mounts it by name.
    Named,
    /// It keeps what a service writes to a `VOLUME` of its image.
    OfImage,
    /// It stands for a directory or a file of the project, which `down --volumes` would not delete under Compose.
    Directory,
    /// The app's files declare it `external`, so the app uses it without owning it.
    External,
    /// Its service has left the app.
    Left,
}

/// All parts of an app that runs this document.
pub(crate) fn parts(
    cx: &Context,
    view: &View,
    app: &AppRow,
    document: &Document,
) -> Result<Vec<AppPart>> {
    let data = app.data_volumes(view)?;
    let is_spare = |name: &str| app.owns(name) && data.iter().all(|volume| volume.name != name);
    let spares = apps::volumes(cx, view, &app.tenant, is_spare)?;

    let mut all = Vec::from_iter(spares.into_iter().map(|volume| AppPart::Spare(volume.name)));
    for volume in data {
        all.push(AppPart::Volume(app.kind_of(&volume.name), Box::new(volume)));
    }
    all.extend(mounted_from_outside(document.clone()).into_iter().map(AppPart::Unmanaged));

    for member in app.members.iter().filter(|member| member.kind == Kind::Workload) {
        let seen = apps::observe(cx, view, &app.tenant, &member.name)?;
        if seen.is_some_and(|seen| seen.has_loose_image_data) {
            let what = format!("what {} keeps in its image's VOLUME", member.service);
            all.push(AppPart::Unmanaged(what));
        }
    }

    all.extend([AppPart::Uploads, AppPart::Record]);
    Ok(all)
}

/// Describes the host paths and remote volumes that a document's tasks can write to.
fn mounted_from_outside(mut document: Document) -> Vec<String> {
    let mut all = Vec::new();
    for (_, spec) in specs(&mut document) {
        each_task(spec, |task| {
            for mount in items(task, "/mounts").filter(|mount| mount["readOnly"] != true) {
                let is_volume = mount["remote"].is_null() && mount["volume"].is_string();
                let outside = mount.as_object().filter(|_| !is_volume).and_then(Outside::of);
                all.extend(outside.map(|outside| outside.description));
            }
        });
    }
    all
}

impl AppRow {
    /// The volumes among its [`parts`], by name.
    pub fn data_volumes(&self, view: &View) -> Result<Vec<VolumeRow>> {
        live_volumes(view, &self.tenant, |name| self.has_volume(name))
    }

    /// The kind of one of its volumes, or of a copy of one.
    pub(crate) fn kind_of(&self, volume: &str) -> VolumeKind {
        let volume = plain_name(volume);
        let short = volume.strip_prefix(&format!("{}_", self.name)).unwrap_or_default();
        // The directories of a preview or a clone are only copies, so they go with it as its other volumes do.
        let is_directory = short == "dir" || short.starts_with(DIRECTORY_PREFIX);
        if !self.is_disposable() && (is_directory || is_of_file(volume)) {
            VolumeKind::Directory
        } else if self.named.iter().any(|entry| entry.volume == volume && entry.external) {
            VolumeKind::External
        } else if self.former.iter().any(|member| member.owns(volume)) {
            VolumeKind::Left
        } else if image_path(volume).is_some() {
            VolumeKind::OfImage
        } else {
            VolumeKind::Named
        }
    }

    /// Its volumes, whether anything mounts them or not.
    pub fn volumes(&self, cx: &Context, view: &View) -> Result<Vec<VolumeStatus>> {
        apps::volumes(cx, view, &self.tenant, |volume| self.owns(volume))
    }

    /// Whether the volume with this name is one of its own.
    pub(crate) fn owns(&self, volume: &str) -> bool {
        let is_shared = apps::volume_owner(volume) == (self.name.as_str(), true)
            && volume.matches('_').count() == 1;
        is_shared
            || self.named.iter().any(|entry| entry.volume == plain_name(volume) && !entry.external)
            || self.members.iter().chain(&self.former).any(|member| member.owns(volume))
    }

    /// Whether the volume with this name is one of its own, or an external one of its files.
    pub fn has_volume(&self, volume: &str) -> bool {
        self.owns(volume) || self.named.iter().any(|entry| entry.volume == volume)
    }
}
