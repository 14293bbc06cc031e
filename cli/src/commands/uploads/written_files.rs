//! Refuses the edit of a mounted file that its service has written too.

use std::{collections::BTreeMap, io::Write, path::Path};

use palisade_client::{BASE, Call, segment};
use palisade_compose::App;
use palisade_mirror::{exchange::hash_of_file, listing::Listing};
use palisade_node_config::volume_names::{self, FILE_NAME};
use serde_json::Value;

use super::{directories::Directories, engine::no_temporary_file, send::get};
use crate::{
    commands::app::responses::AppRecord,
    commands::responses::{
        Volume,
        document::{Task, at_any_depth},
    },
    output::{self, Exit, Failure, Outcome},
};

/// A file as a document has it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Version {
    Text(String),
    /// The digest of its upload.
    Seed(String),
}

/// Each version of a file that can become a volume, after the file's name. The value is a path at which it is mounted.
pub(super) struct Files(BTreeMap<(String, Version), String>);

impl Files {
    pub fn of(document: &Value) -> Self {
        let mut all = BTreeMap::new();
        for task in at_any_depth::<Task>(document) {
            for (path, file) in &task.file_volumes {
                let mount = task.mounts.iter().find(|mount| mount.path == *path);
                let seed = mount.and_then(|mount| mount.seed.clone()).map(Version::Seed);
                let text = task.text_of(path).map(|text| Version::Text(text.to_owned()));
                if let Some(version) = text.or(seed) {
                    all.insert((file.name.clone(), version), path.clone());
                }
            }
        }
        Self(all)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The listing of a volume that has this version. There is none for an upload that this deploy does not send.
fn listing(app: &App, version: &Version) -> Outcome<Option<Listing>> {
    let hash = match version {
        Version::Text(text) => {
            let hash = tempfile::NamedTempFile::new().and_then(|mut file| {
                file.write_all(text.as_bytes())?;
                hash_of_file(file.path())
            });
            hash.map_err(|error| no_temporary_file(&error))?
        }
        Version::Seed(digest) => {
            let has_it = |at: &String| {
                app.document.pointer(at).is_some_and(|mount| mount["seed"] == *digest)
            };
            let Some(seed) = app.seeds.iter().find(|seed| seed.pointers.iter().any(has_it)) else {
                return Ok(None);
            };
            let hash =
                std::fs::canonicalize(Path::new(&seed.path)).and_then(|at| hash_of_file(&at));
            hash.map_err(|error| Failure::caused(format!("cannot read {}", seed.path), &error))?
        }
    };
    Ok(hash.map(|hash| Listing::from([(FILE_NAME.to_owned(), hash)])))
}

impl Directories<'_> {
    /// Asks a node only about a file that is edited and has a volume. The document has the digests of its uploads.
    pub async fn check_files(&self, app: &App, deployed: &Value) -> Outcome {
        let Files(before) = Files::of(deployed);
        let Files(mut edited) = Files::of(&app.document);
        edited.retain(|version, _| !before.contains_key(version));
        if edited.is_empty() {
            return Ok(());
        }

        let call = Call::get(format!("{BASE}/apps/{}", segment(&app.name)));
        let found = get(self.client, call.query_some("tenant", self.tenant)).await?;
        let record = AppRecord::new(found.unwrap_or_default())?;
        for ((name, version), path) in &edited {
            let volume = volume_names::of_file(&app.name, name);
            if !Volume::find(&record.volumes, &volume).is_some_and(|found| found.used) {
                continue;
            }
            let Some(listing) = listing(app, version)? else { continue };
            let compared = self.compare(&record, &volume, None, listing).await;
            let (_, merge) = compared.map_err(|mut failure| {
                failure.detail = format!("cannot send the changes of {path}: {}", failure.detail);
                failure
            })?;
            if !merge.conflicts.is_empty() {
                self.refuse_conflict(&volume, path)?;
            }
        }
        Ok(())
    }

    fn refuse_conflict(&self, volume: &str, path: &str) -> Outcome {
        let detail = format!("both you and the service have changed the file at {path}");
        if self.flags.keep_written {
            let warning = format!("{detail}; it stays as it is in the volume {volume}");
            output::warn(output::Harmless, warning);
            return Ok(());
        }
        let tenant = self.tenant.map(|tenant| format!(" --tenant {tenant}")).unwrap_or_default();
        Err(Failure::new(Exit::Conflict, detail).hint(format!(
            "--keep-written deploys the rest, and keeps the service's file; to replace that, first save it with \
             `palisade volume cp {volume}:{FILE_NAME} SAVED{tenant}`, and then overwrite it with \
             `palisade exec SERVICE -- tee {path} <FILE`"
        )))
    }
}
