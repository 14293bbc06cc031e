//! The checks of an app's data that release 0.4.0 made, on the JSON of its API. Replicas now use [`crate::harms`].
//! Clients need these for older replicas, and for files that they do not deploy.

use palisade_plan::{
    instance::IMAGE_VOLUME_TEXT,
    uploads::IMAGE_PREFIX,
    volume_names::{self, DIRECTORY_PREFIX},
};
use serde_json::Value;

use crate::{Code, Error, Result};

/// Stands for the volume of a read-only copy.
const COPY: &str = "";

/// The service, the path and the volume of each mount of a volume.
fn mounts(document: &Value) -> Vec<(&str, &str, &str)> {
    let mut found = Vec::new();
    for workload in items(document, "workloads") {
        found.extend(items(&workload["task"], "mounts").iter().filter_map(|mount| {
            Some((
                text(workload, "/name")?,
                text(mount, "/path")?,
                text(mount, "/volume").or(mount.get("seed").map(|_| COPY))?,
            ))
        }));
    }
    found
}

/// Under Compose, a directory that is renamed takes its data along. Here the data is in a volume that has the old name.
///
/// # Errors
/// A service would start without its data.
pub fn check_directories(app: &Value, deployed: &Value, document: &Value) -> Result<()> {
    let (name, wanted) = (text(app, "/name").unwrap_or_default(), mounts(document));
    let exists = |volume: &str| {
        let mut all = items(app, "volumes").iter();
        all.any(|one| {
            one["name"] == volume_names::shared(name, volume) && one["state"] != "deleting"
        })
    };
    for (service, path, old) in mounts(deployed) {
        // This is what a read-only directory without files is converted to.
        if task(document, service)["container"]["tmpfs"][path] == "ro" {
            let detail = format!(
                "{service} would lose its files at {path}, because their directory here is missing or empty"
            );
            return Err(Error::new(Code::InvalidState, detail).hint(
                "build or restore the directory; to deploy it empty, pass --switch-volumes",
            ));
        }
        let is_left = old.starts_with(DIRECTORY_PREFIX) && wanted.iter().all(|one| one.2 != old);
        let new = wanted.iter().find(|one| (one.0, one.1) == (service, path));
        if let Some((.., new)) = new.filter(|one| is_left && exists(old) && !exists(one.2)) {
            let new = match *new {
                COPY => "a read-only copy".to_owned(),
                _ => format!("the new volume {name}_{new}"),
            };
            let detail =
                format!("{service} would get {new} at {path}, but its data is in {name}_{old}");
            return Err(Error::new(Code::InvalidState, detail).hint(format!(
                "to keep the data, undo the change, or declare the volume {old} and mount it as {old}:{path}; to \
                 start from the new one, pass --switch-volumes"
            )));
        }
    }
    Ok(())
}

/// Null if the document has no such workload.
fn task<'a>(document: &'a Value, service: &str) -> &'a Value {
    let found = items(document, "workloads").iter().find(|one| one["name"] == service);
    found.map_or(&Value::Null, |one| &one["task"])
}

/// Whether a member that a plan removes has data in its image's `VOLUME`.
#[must_use]
pub fn leaves_data(member: &Value) -> bool {
    member["plan"]["warnings"].to_string().contains(IMAGE_VOLUME_TEXT)
}

/// A renamed service is a new workload, which does not get the data in the old one's `VOLUME` or in its instances' own
/// volumes.
///
/// # Errors
/// A service would start without its data.
pub fn check_renames(plan: &Value, deployed: &Value, document: &Value) -> Result<()> {
    let members = |change: &'static str| {
        let all = items(plan, "members").iter();
        all.filter(move |one| one["kind"] == "workload" && one["change"] == change)
    };
    let repository = |document: &Value, service: &str| {
        let image = text(task(document, service), "/image").unwrap_or_default();
        image.rsplit('/').next().and_then(|last| last.split([':', '@']).next()).map(str::to_owned)
    };
    let wanted = mounts(document);
    for member in members("removed") {
        let Some(old) = text(member, "/service") else { continue };
        let left = |new: &str| {
            let own = items(task(deployed, old), "mounts").iter();
            own.filter(|one| text(one, "/volume").is_some() && one["shared"] != true)
                .filter_map(|one| text(one, "/path"))
                .find(|path| wanted.iter().any(|one| (one.0, one.1) == (new, *path)))
                .map(|path| format!("its data at {path}"))
                .or_else(|| leaves_data(member).then(|| IMAGE_VOLUME_TEXT.to_owned()))
        };
        // A built image is named after its service.
        let is_built =
            text(task(deployed, old), "/image").is_some_and(|one| one.starts_with(IMAGE_PREFIX));
        let created = members("created").filter_map(|one| text(one, "/service"));
        if let Some((new, data)) = created
            .filter(|new| is_built || repository(document, new) == repository(deployed, old))
            .find_map(|new| Some((new, left(new)?)))
        {
            let detail = format!("{new} would replace {old}, and start without {data}");
            return Err(Error::new(Code::InvalidState, detail).hint(format!(
                "keep the name {old} until its data is in a named volume; to start without the data, pass --switch-volumes"
            )));
        }
    }
    Ok(())
}

fn items<'a>(record: &'a Value, field: &str) -> &'a [Value] {
    record[field].as_array().map_or(&[], Vec::as_slice)
}

fn text<'a>(record: &'a Value, pointer: &str) -> Option<&'a str> {
    record.pointer(pointer)?.as_str().filter(|text| !text.is_empty())
}
