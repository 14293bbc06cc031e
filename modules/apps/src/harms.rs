//! The harms of a deploy: returning to one that failed, and leaving data behind that the same change would keep under
//! Compose.
//!
//! It compares documents, not workloads, because an app that is down has data and no workloads.

use palisade_contract::{
    Context, Error, Result,
    harms::{self, Harm, HarmCheck, HarmKind},
};
use palisade_instances::volumes;
use palisade_node_config::{
    instance::IMAGE_VOLUME_TEXT,
    uploads::IMAGE_PREFIX,
    volume_names::{self, DIRECTORY_PREFIX},
};
use palisade_state::{Changes, Tx, View};
use palisade_workloads::{
    apps::{self, Desired, take_over::gets_volume},
    spec::{FileVolume, MountEntry, WorkloadSpec},
    volume_users::Adoption,
};
use serde_json::json;

use crate::{
    admit::own_workload,
    document::Document,
    journal::{Fate, Journal},
    records::{APPS, AppRow, Cause, DEPLOYS, DOCUMENTS, Kind, State, numbered},
    resolve::Resolver,
};

pub fn checks() -> Vec<HarmCheck> {
    vec![HarmCheck::new(APPS.name(), find)]
}

/// An app's workloads before and after a deploy, under their short names.
struct Update {
    app: AppRow,
    old: Vec<WorkloadSpec>,
    new: Vec<WorkloadSpec>,
}

fn find(cx: &Context, tx: &mut Tx, changes: &Changes) -> Result<Vec<Harm>> {
    let mut harms = Vec::new();
    for change in changes.of(&APPS)? {
        let (Some(before), Some(after)) = (change.before, change.after) else { continue };
        if after.version <= before.version {
            continue;
        }

        let key = numbered(&after.key(), after.version);
        let deploy = tx.get(&DEPLOYS, &key)?;
        let Some((deploy, mut document)) = deploy.zip(tx.get(&DOCUMENTS, &key)?) else { continue };
        // A snapshot has the data that its deploy ran with.
        if let Cause::Rollback(target) = deploy.cause
            && deploy.restore.is_none()
        {
            harms.extend(failed_target(cx, tx.view(), &before, target)?);
        }

        if deploy.restore.is_none() {
            let resolved =
                Resolver::of(&document, &after, deploy.network).exempting(&deploy.exempt).all()?;
            harms.extend(contested_adoptions(tx.view(), &resolved.specs())?);
        }

        let Some(mut deployed) = last_document(tx.view(), &before)? else { continue };
        document.retain(|service| deploy.scope.touches(service));
        deployed.retain(|service| deploy.scope.touches(service));

        let update = Update { app: before, old: specs(&deployed)?, new: specs(&document)? };
        let mut found = update.changed_directories(tx.view())?;
        found.extend(update.renamed_services(cx, tx)?);
        for harm in found {
            // A rollback returns to what the app has had before, so it needs no explicit consent.
            let was_accepted = deploy.cause != Cause::Up;
            harms.push(if was_accepted { harm } else { harm.needing_explicit_consent() });
        }
        if deploy.restore.is_none() {
            harms.extend(update.renamed_volumes(tx)?);
        }
    }
    Ok(harms)
}

/// Refuses a document that edits a file which a container has written.
pub(crate) fn check_edits(cx: &Context, tx: &mut Tx, app: &AppRow, new: &Document) -> Result<()> {
    let Some(old) = last_document(tx.view(), app)? else { return Ok(()) };
    let owner = (app.tenant.as_str(), app.name.as_str());
    let found =
        palisade_workloads::harms::dropped_edits(tx.view(), owner, &json!(old), &json!(new))?;
    harms::admit(cx, tx, found)
}

/// A new volume adopts the data of a `VOLUME` only while it is unused, and another member could use it first.
fn contested_adoptions(view: &View, specs: &[WorkloadSpec]) -> Result<Vec<Harm>> {
    let mut harms = Vec::new();
    for spec in specs {
        for Adoption { source, name, .. } in Adoption::of_spec(view, spec)? {
            let mut others = specs.iter().filter(|other| other.name != spec.name);
            let Some(other) = others.find(|other| gets_volume(other, &name)) else { continue };

            let message = format!(
                "the new volume {name} could hide the data in {}, because {} mounts it too",
                source.name, other.name
            );
            let harm = Harm::new(HarmKind::StrandData, format!("volume/{}", source.name), message);
            let hint = format!(
                "mount it only in {} first, and in the others with the next deploy",
                spec.name
            );
            harms.push(harm.hint(hint).needing_explicit_consent());
        }
    }
    Ok(harms)
}

/// A rollback skips one-off steps, so it would put a release live that its own migration has stopped.
fn failed_target(cx: &Context, view: &View, app: &AppRow, target: u64) -> Result<Option<Harm>> {
    let Some(deploy) = DEPLOYS.get(view, &numbered(&app.key(), target))? else { return Ok(None) };
    let has_succeeded = deploy.value.progress(cx, view)?.state == State::Done;
    if has_succeeded {
        return Ok(None);
    }

    let name = &app.name;
    let message = format!("deploy {target} of app {name} did not succeed");
    let harm = Harm::new(HarmKind::FailedDeploy, format!("app/{name}"), message);
    Ok(Some(harm.hint(format!("`palisade app show {name}` lists the deploys and their results"))))
}

/// The document that the app's data was last used under, with the workloads that partial deploys have left out since.
fn last_document(view: &View, app: &AppRow) -> Result<Option<Document>> {
    let has_left_nothing = |journal: &Journal| {
        !journal.summary.is_empty()
            && journal.workloads.iter().all(|entry| entry.fate == Fate::Undone)
    };
    let mut deploys = app.deploys(view)?.into_iter().rev().filter(|deploy| {
        deploy.cause != Cause::Down && !deploy.journal.as_ref().is_some_and(has_left_nothing)
    });
    let Some(last) = deploys.next() else { return Ok(None) };
    let Some(mut document) = app.document(view, last.version)? else { return Ok(None) };

    for deploy in deploys {
        if document.absent.is_empty() {
            break;
        }
        for spec in app.document(view, deploy.version)?.unwrap_or_default().workloads {
            if document.absent.remove(spec.name()) {
                document.workloads.push(spec);
            }
        }
    }
    Ok(Some(document))
}

fn specs(document: &Document) -> Result<Vec<WorkloadSpec>> {
    let parsed = document.workloads.iter().map(|written| Desired::parse(&written.value));
    parsed.map(|desired| Ok(desired.map_err(Error::internal)?.spec)).collect()
}

/// The mounts of volumes, and of read-only copies of uploaded files.
fn data_mounts(spec: &WorkloadSpec) -> impl Iterator<Item = &MountEntry> {
    spec.task.mounts.iter().filter(|mount| mount.volume.is_some() || mount.seed.is_some())
}

/// An image's name without its registry and tag.
fn repository(spec: &WorkloadSpec) -> Option<&str> {
    spec.task.image.as_ref()?.rsplit('/').next()?.split([':', '@']).next()
}

impl Update {
    /// Under Compose, a directory that is renamed takes its data along. Here the data is in a volume with the old name.
    fn changed_directories(&self, view: &View) -> Result<Vec<Harm>> {
        let mut harms = Vec::new();
        for old in &self.old {
            let Some(new) = self.new.iter().find(|new| new.name == old.name) else { continue };
            for mount in data_mounts(old) {
                harms.extend(self.changed_directory(view, mount, new)?);
            }
            for (path, file) in &old.task.file_volumes {
                harms.extend(self.changed_file(view, path, &file.name, new)?);
            }
        }
        Ok(harms)
    }

    /// A written file that was renamed, or that this checkout lacks.
    fn changed_file(
        &self,
        view: &View,
        path: &str,
        name: &str,
        spec: &WorkloadSpec,
    ) -> Result<Option<Harm>> {
        let volume = volume_names::of_file(&self.app.name, name);
        let mut files = self.new.iter().flat_map(|new| new.task.file_volumes.values());
        if files.any(|file| file.name == name)
            || volumes::find(view, &self.app.tenant, &volume)?.is_none()
        {
            return Ok(None);
        }
        let message = format!(
            "{} no longer gets its written file at {path}, which stays in {volume}",
            spec.name
        );
        let harm = Harm::new(HarmKind::StrandData, format!("volume/{volume}"), message);
        Ok(Some(harm.hint(FileVolume::HOW_TO_KEEP)))
    }

    fn changed_directory(
        &self,
        view: &View,
        mount: &MountEntry,
        spec: &WorkloadSpec,
    ) -> Result<Option<Harm>> {
        let (app, service, path) = (&self.app.name, &spec.name, &mount.path);
        // This is what a read-only directory without files is converted to.
        if spec.task.container.tmpfs.get(path).is_some_and(|options| options == "ro") {
            let message = format!(
                "{service} would lose its files at {path}, because their directory here is missing or empty"
            );
            let harm = Harm::new(HarmKind::StrandData, format!("app/{app}"), message);
            return Ok(Some(harm.hint("build or restore the directory")));
        }

        if mount.subpath.is_some() {
            return self.changed_part(view, mount, spec);
        }
        let directory = mount.volume.as_ref().filter(|name| name.starts_with(DIRECTORY_PREFIX));
        let replacement = data_mounts(spec).find(|new| new.path == *path);
        let (Some(old), Some(replacement)) = (directory, replacement) else { return Ok(None) };
        if self.new.iter().flat_map(data_mounts).any(|new| new.volume == mount.volume) {
            return Ok(None);
        }

        let existing = apps::shared_volume_names(view, &self.app.tenant)?;
        let exists = |volume: &str| existing.contains(&volume_names::shared(app, volume));
        let new = match &replacement.volume {
            _ if !exists(old) => return Ok(None),
            Some(new) if exists(new) => return Ok(None),
            Some(new) => format!("the new volume {app}_{new}"),
            None => "a read-only copy".to_owned(),
        };
        let message =
            format!("{service} would get {new} at {path}, but its data is in {app}_{old}");
        let harm = Harm::new(HarmKind::StrandData, format!("volume/{app}_{old}"), message);
        Ok(Some(harm.hint(format!(
            "to keep the data, undo the change, or declare the volume {old} and mount it as {old}:{path}"
        ))))
    }

    /// As [`Self::changed_directory`], for a directory within another's volume. That one may have left the project.
    fn changed_part(
        &self,
        view: &View,
        old: &MountEntry,
        spec: &WorkloadSpec,
    ) -> Result<Option<Harm>> {
        let (Some(volume), Some(subpath)) = (&old.volume, &old.subpath) else { return Ok(None) };
        let Some(new) = data_mounts(spec).find(|new| new.path == old.path) else { return Ok(None) };
        let is_same = |new: &MountEntry| (&new.volume, &new.subpath) == (&old.volume, &old.subpath);
        if old.read_only || self.new.iter().flat_map(data_mounts).any(is_same) {
            return Ok(None);
        }

        let existing = apps::shared_volume_names(view, &self.app.tenant)?;
        let full_name = |volume: &str| volume_names::of_shared_mount(&self.app.name, volume);
        let exists = |volume: &String| existing.contains(&full_name(volume));
        let has_moved =
            new.volume != old.volume && new.subpath.is_none() && new.volume.iter().any(exists);
        if !exists(volume) || has_moved {
            return Ok(None);
        }

        let (service, path, name) = (&spec.name, &old.path, full_name(volume));
        let message = format!(
            "{service} would get other files at {path}, but its data is in {subpath} of {name}"
        );
        let harm = Harm::new(HarmKind::StrandData, format!("volume/{name}"), message);
        Ok(Some(
            harm.hint(
                "to keep the data, undo the change, or first copy it with `palisade volume cp`",
            ),
        ))
    }

    /// The volumes that a service which is down would no longer get. The workloads module checks those of the others.
    fn renamed_volumes(&self, tx: &mut Tx) -> Result<Vec<Harm>> {
        let mut harms = Vec::new();
        for old in &self.old {
            let Some(new) = self.new.iter().find(|new| new.name == old.name) else { continue };
            if old.task.mounts == new.task.mounts || self.workload_of(tx, &old.name)?.is_some() {
                continue;
            }

            let existing = apps::shared_volume_names(tx.view(), &self.app.tenant)?;
            let kept = Vec::from_iter(
                self.new.iter().flat_map(data_mounts).filter_map(|mount| self.named_volume(mount)),
            );
            for mount in data_mounts(old) {
                let Some(name) = self.named_volume(mount) else { continue };
                let replacement = data_mounts(new).find(|new| new.path == mount.path);
                let successor = replacement.and_then(|new| self.named_volume(new));
                let has_other_data = successor.is_some_and(|new| existing.contains(&new));
                let found = volumes::find(tx.view(), &self.app.tenant, &name)?;
                let was_used = existing.contains(&name) && found.is_some_and(|volume| volume.used);
                if !was_used || kept.contains(&name) || has_other_data {
                    continue;
                }

                let (service, path) = (&old.name, &mount.path);
                let message =
                    format!("{service} no longer gets its data at {path}, which stays in {name}");
                let harm = Harm::new(HarmKind::StrandData, format!("volume/{name}"), message);
                harms.push(harm.hint("to use that data, mount its volume again"));
            }
        }
        Ok(harms)
    }

    /// The full name of the shared volume of a mount, unless that holds a directory of the project.
    fn named_volume(&self, mount: &MountEntry) -> Option<String> {
        let volume = mount.volume.as_ref().filter(|_| mount.shared)?;
        let is_directory = volume.starts_with(DIRECTORY_PREFIX);
        (!is_directory).then(|| volume_names::of_shared_mount(&self.app.name, volume))
    }

    /// A renamed service is a new workload, which gets neither the old one's own volumes nor its image's `VOLUME`.
    fn renamed_services(&self, cx: &Context, tx: &mut Tx) -> Result<Vec<Harm>> {
        let mut harms = Vec::new();
        for old in self.old.iter().filter(|old| self.new.iter().all(|new| new.name != old.name)) {
            let Some(workload) = self.workload_of(tx, &old.name)? else { continue };
            let observed = apps::observe(cx, tx.view(), &self.app.tenant, &workload)?;
            let has_image_data = observed.is_some_and(|observed| observed.has_image_data);
            // A built image is named after its service.
            let is_built =
                old.task.image.as_ref().is_some_and(|image| image.starts_with(IMAGE_PREFIX));

            for new in self.new.iter().filter(|new| is_built || repository(new) == repository(old))
            {
                if self.workload_of(tx, &new.name)?.is_some() {
                    continue;
                }

                let mut own =
                    data_mounts(old).filter(|mount| mount.volume.is_some() && !mount.shared);
                let data =
                    match own.find(|own| data_mounts(new).any(|mount| mount.path == own.path)) {
                        Some(mount) => format!("its data at {}", mount.path),
                        None if has_image_data => IMAGE_VOLUME_TEXT.to_owned(),
                        None => continue,
                    };

                let message =
                    format!("{} would replace {}, and start without {data}", new.name, old.name);
                let hint =
                    format!("keep the name {} until its data is in a named volume", old.name);
                harms.push(
                    Harm::new(HarmKind::StrandData, format!("workload/{workload}"), message)
                        .hint(hint),
                );
                break;
            }
        }
        Ok(harms)
    }

    /// The name of a service's workload, if that exists.
    fn workload_of(&self, tx: &mut Tx, service: &str) -> Result<Option<String>> {
        let mut workloads = self.app.members.iter().filter(|member| member.kind == Kind::Workload);
        let Some(member) = workloads.find(|member| member.service == service) else {
            return Ok(None);
        };
        let found = own_workload(tx, &self.app.tenant, &self.app.name, &member.name)?;
        Ok(found.map(|workload| workload.spec.name))
    }
}
