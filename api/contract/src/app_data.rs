//! Checks of an app's data on the JSON of the API, for files that a client does not deploy. Replicas use [`crate::harms`].

use palisade_node_config::{
    instance::IMAGE_VOLUME_TEXT,
    uploads::IMAGE_PREFIX,
    volume_names::{self, DIRECTORY_PREFIX},
};
use serde_json::Value;

use crate::{Code, Error, Result};

/// Stands for the volume of a read-only copy.
const COPY: &str = "";

/// A volume, or a copy of a directory, that a service mounts.
struct Mount<'a> {
    service: &'a str,
    path: &'a str,
    /// [`COPY`] for a copy.
    volume: &'a str,
}

impl Mount<'_> {
    fn is_at(&self, service: &str, path: &str) -> bool {
        self.service == service && self.path == path
    }
}

fn mounts(document: &Value) -> Vec<Mount<'_>> {
    let mut found = Vec::new();
    for workload in items(document, "workloads") {
        found.extend(items(&workload["task"], "mounts").iter().filter_map(|mount| {
            Some(Mount {
                service: text(workload, "/name")?,
                path: text(mount, "/path")?,
                volume: text(mount, "/volume").or(mount.get("seed").map(|_| COPY))?,
            })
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
        items(app, "volumes").iter().any(|record| {
            record["name"] == volume_names::shared(name, volume) && record["state"] != "deleting"
        })
    };

    for Mount { service, path, volume: old } in mounts(deployed) {
        // This is what a read-only directory without files is converted to.
        if task(document, service)["container"]["tmpfs"][path] == "ro" {
            let detail = format!(
                "{service} would lose its files at {path}, because their directory here is missing or empty"
            );
            return Err(Error::new(Code::InvalidState, detail).hint(
                "build or restore the directory; to deploy it empty, pass --switch-volumes",
            ));
        }

        let is_left =
            old.starts_with(DIRECTORY_PREFIX) && wanted.iter().all(|mount| mount.volume != old);
        let new = wanted.iter().find(|mount| mount.is_at(service, path)).map(|mount| mount.volume);
        if let Some(new) = new
            && is_left
            && exists(old)
            && !exists(new)
        {
            let new = match new {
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
    let found = items(document, "workloads").iter().find(|workload| workload["name"] == service);
    found.map_or(&Value::Null, |workload| &workload["task"])
}

/// Whether a member that a plan removes has data in its image's `VOLUME`.
#[must_use]
pub fn leaves_data(member: &Value) -> bool {
    items(&member["plan"], "warningCodes")
        .iter()
        .any(|meaning| meaning["code"] == "leavesImageData")
}

/// A renamed service is a new workload, which does not get the data in the old one's `VOLUME` or in its instances' own
/// volumes.
///
/// # Errors
/// A service would start without its data.
pub fn check_renames(plan: &Value, deployed: &Value, document: &Value) -> Result<()> {
    let members = |change: &'static str| {
        let all = items(plan, "members").iter();
        all.filter(move |member| member["kind"] == "workload" && member["change"] == change)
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
            own.filter(|mount| text(mount, "/volume").is_some() && mount["shared"] != true)
                .filter_map(|mount| text(mount, "/path"))
                .find(|path| wanted.iter().any(|mount| mount.is_at(new, path)))
                .map(|path| format!("its data at {path}"))
                .or_else(|| leaves_data(member).then(|| IMAGE_VOLUME_TEXT.to_owned()))
        };
        // A built image is named after its service.
        let is_built = text(task(deployed, old), "/image")
            .is_some_and(|image| image.starts_with(IMAGE_PREFIX));
        let created = members("created").filter_map(|member| text(member, "/service"));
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
