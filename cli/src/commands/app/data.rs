//! Notices when a deploy would start a service on other data than the user expects.

use palisade_client::{BASE, Call, Client};
use palisade_compose::PROJECT_LABEL;
use palisade_plan::{instance::IMAGE_VOLUME_TEXT, uploads::IMAGE_PREFIX};
use serde_json::Value;

use super::{items, project::Project};
use crate::output::{self, Exit, Failure, Outcome, text};

/// Starts the name of a volume that stands for a directory of a Compose project.
const DIRECTORY_PREFIX: &str = "dir-";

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
pub(super) fn check_directories(app: &Value, deployed: &Value, document: &Value) -> Outcome {
    let (name, wanted) = (text(app, "/name").unwrap_or_default(), mounts(document));
    let exists = |volume: &str| {
        let mut all = items(app, "volumes").iter();
        all.any(|one| one["name"] == format!("{name}_{volume}") && one["state"] != "deleting")
    };
    for (service, path, old) in mounts(deployed) {
        // This is what a read-only directory without files is converted to.
        if task(document, service)["container"]["tmpfs"][path] == "ro" {
            let detail = format!(
                "{service} would lose its files at {path}, because their directory here is missing or empty"
            );
            return Err(Failure::new(Exit::Conflict, detail).hint(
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
            return Err(Failure::new(Exit::Conflict, detail).hint(format!(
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
fn leaves_data(member: &Value) -> bool {
    member["plan"]["warnings"].to_string().contains(IMAGE_VOLUME_TEXT)
}

/// `down` keeps an app's data, but the next `up` cannot find what is in an image's `VOLUME`.
pub(super) fn check_removal(plan: &Value) -> Outcome {
    let members = items(plan, "members").iter().filter(|one| leaves_data(one));
    let services = Vec::from_iter(members.filter_map(|one| text(one, "/service"))).join(", ");
    if services.is_empty() || plan["change"] != "removed" {
        return Ok(());
    }
    let detail = format!("the next `up` would start {services} without {IMAGE_VOLUME_TEXT}");
    Err(Failure::new(Exit::Conflict, detail).hint(
        "to keep the data, use `stop` in place of `down`, or first move it to a named volume; to give it up, pass \
         --leave-image-volumes",
    ))
}

/// A renamed service is a new workload, which does not get the data in the old one's `VOLUME`.
pub(super) fn check_renames(plan: &Value, deployed: &Value, document: &Value) -> Outcome {
    let members = |change: &'static str| {
        let all = items(plan, "members").iter();
        all.filter(move |one| one["kind"] == "workload" && one["change"] == change)
    };
    let repository = |document: &Value, service: &str| {
        let image = text(task(document, service), "/image").unwrap_or_default();
        image.rsplit('/').next().and_then(|last| last.split([':', '@']).next()).map(str::to_owned)
    };
    for old in
        members("removed").filter(|one| leaves_data(one)).filter_map(|one| text(one, "/service"))
    {
        // A built image is named after its service.
        let is_built =
            text(task(deployed, old), "/image").is_some_and(|one| one.starts_with(IMAGE_PREFIX));
        let mut created = members("created").filter_map(|one| text(one, "/service"));
        if let Some(new) =
            created.find(|new| is_built || repository(document, new) == repository(deployed, old))
        {
            let detail =
                format!("{new} would replace {old}, and start without {IMAGE_VOLUME_TEXT}");
            return Err(Failure::new(Exit::Conflict, detail).hint(format!(
                "keep the name {old} until its data is in a named volume; to start without the data, pass --switch-volumes"
            )));
        }
    }
    Ok(())
}

/// Warns if a new app's Compose project already runs as plain workloads, whose volumes the app does not get.
pub(super) async fn warn_of_plain_workloads(client: &Client, project: &Project) -> Outcome {
    if project.compose.is_none() || !project.current.is_null() {
        return Ok(());
    }
    let whose = &project.target.whose;
    for service in items(&project.document, "workloads").iter().filter_map(|one| text(one, "/name"))
    {
        let name = service.to_lowercase().replace(['_', '.'], "-");
        let call = Call::get(format!("{BASE}/workloads/{}", palisade_client::segment(&name)));
        let found = match client.call(whose.say(call)).await {
            // The caller may not read it, or several tenants have the name.
            Err(error)
                if ["NOT_FOUND", "ACCESS_DENIED", "CONFLICT"].iter().any(|code| error.is(code)) =>
            {
                continue;
            }
            answer => answer?.body,
        };
        if found["spec"]["labels"][PROJECT_LABEL] == project.target.name {
            output::say(format!(
                "warning: workload {name} already runs this project's service {service}, outside any app; the app starts a \
                 second copy with new volumes"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_renamed_directory_does_not_leave_its_data_behind() {
        let with = |volume: &str| json!({"workloads": [{"name": "db", "task": {"mounts": [{"volume": volume, "path": "/data"}]}}]});
        let app =
            json!({"name": "shop", "volumes": [{"name": "shop_dir-data"}, {"name": "shop_named"}]});
        let check = |old, new| check_directories(&app, &with(old), &with(new));
        let refusal = format!("{:?}", check("dir-data", "dir-pgdata").unwrap_err());
        assert!(refusal.contains("its data is in shop_dir-data"), "{refusal}");
        let copy = json!({"workloads": [{"name": "db", "task": {"mounts": [{"seed": "s", "path": "/data"}]}}]});
        assert!(check_directories(&app, &with("dir-data"), &copy).is_err());
        for (old, new) in [
            ("dir-data", "dir-data"),
            ("dir-data", "named"),
            ("named", "other"),
            ("dir-gone", "dir-new"),
        ] {
            assert!(check(old, new).is_ok(), "{old} to {new}");
        }
    }

    #[test]
    fn a_missing_directory_does_not_empty_its_copy() {
        let with = |task| json!({"workloads": [{"name": "web", "task": task}]});
        let copy = with(json!({"mounts": [{"seed": "s", "path": "/www"}]}));
        let empty = with(json!({"container": {"tmpfs": {"/www": "ro"}}}));
        assert!(check_directories(&Value::Null, &copy, &empty).is_err());
        assert!(check_directories(&Value::Null, &empty, &empty).is_ok());
        assert!(check_directories(&Value::Null, &copy, &with(json!({}))).is_ok());
    }

    #[test]
    fn a_renamed_service_does_not_leave_its_images_data_behind() {
        let with = |name: &str, image: &str| json!({"workloads": [{"name": name, "task": {"image": image}}]});
        for (warning, image, is_refused) in [
            (IMAGE_VOLUME_TEXT, "postgres:17", true),
            (IMAGE_VOLUME_TEXT, "nginx", false),
            ("", "postgres", false),
        ] {
            let plan = json!({"members": [
                {"kind": "workload", "service": "db", "change": "removed", "plan": {"warnings": [warning]}},
                {"kind": "workload", "service": "pg", "change": "created"},
            ]});
            assert_eq!(
                check_renames(&plan, &with("db", "postgres"), &with("pg", image)).is_err(),
                is_refused
            );
        }
    }

    #[test]
    fn a_removal_that_strands_data_is_refused() {
        let plan = |warning| {
            let member = json!({"service": "db", "plan": {"warnings": [warning]}});
            json!({"change": "removed", "members": [member]})
        };
        assert!(check_removal(&plan(IMAGE_VOLUME_TEXT)).is_err());
        assert!(check_removal(&plan("something else")).is_ok());
    }
}
