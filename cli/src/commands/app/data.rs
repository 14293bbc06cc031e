//! Notices when a deploy would start a service on other data than the user expects.

use palisade_client::{BASE, Call, Client};
use palisade_compose::PROJECT_LABEL;
use palisade_contract::app_data;
use palisade_node_config::instance::IMAGE_VOLUME_TEXT;
use serde_json::Value;

use super::{
    items,
    project::Project,
    responses::{Change, Plan, Workload, parse},
};
use crate::{
    commands::responses::document::Document,
    output::{self, Exit, Failure, Outcome},
};

fn refusal(error: palisade_contract::Error) -> Failure {
    Failure::new(Exit::Conflict, error.detail).hint(error.hint.unwrap_or_default())
}

pub(super) fn check_directories(app: &Value, deployed: &Value, document: &Value) -> Outcome {
    app_data::check_directories(app, deployed, document).map_err(refusal)
}

pub(super) fn check_renames(plan: &Value, deployed: &Value, document: &Value) -> Outcome {
    app_data::check_renames(plan, deployed, document).map_err(refusal)
}

/// `down` keeps an app's data, but the next `up` cannot find what is in an image's `VOLUME`.
pub(super) fn check_removal(plan: &Plan) -> Outcome {
    let members = plan.members.iter().zip(items(&plan.json, "members"));
    let leaving = members.filter(|(_, record)| app_data::leaves_data(record));
    let services = Vec::from_iter(leaving.map(|(member, _)| member.service.as_str()));
    if services.is_empty() || !matches!(plan.change, Change::Removed | Change::Updated) {
        return Ok(());
    }

    let services = services.join(", ");
    let detail = format!("the next `up` would start {services} without {IMAGE_VOLUME_TEXT}");
    Err(Failure::new(Exit::Conflict, detail).hint(
        "to keep the data, use `stop` in place of `down`, or first move it to a named volume; to give it up, pass \
         --leave-image-volumes",
    ))
}

/// Warns if a new app's Compose project already runs as plain workloads, whose volumes the app does not get.
pub(super) async fn warn_of_plain_workloads(client: &Client, project: &Project) -> Outcome {
    if project.compose.is_none() || project.current.exists() {
        return Ok(());
    }

    let whose = &project.target.whose;
    let services = Document::of(&project.document).workloads.into_iter().map(|spec| spec.name);
    for service in services.filter(|service| !service.is_empty()) {
        let name = service.to_lowercase().replace(['_', '.'], "-");
        let call = Call::get(format!("{BASE}/workloads/{}", palisade_client::segment(&name)));
        let found = match client.call(whose.say(call)).await {
            // The caller may not read it, or several tenants have the name.
            Err(error)
                if ["NOT_FOUND", "ACCESS_DENIED", "CONFLICT"].iter().any(|code| error.is(code)) =>
            {
                continue;
            }
            answer => parse::<Workload>(&answer?.body)?,
        };

        if found.spec.labels.get(PROJECT_LABEL) == Some(&project.target.name) {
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
        for (code, image, is_refused) in [
            ("leavesImageData", "postgres:17", true),
            ("leavesImageData", "nginx", false),
            ("other", "postgres", false),
        ] {
            let plan = json!({"members": [
                {"kind": "workload", "service": "db", "change": "removed", "plan": {"warningCodes": [{"code": code}]}},
                {"kind": "workload", "service": "pg", "change": "created"},
            ]});
            assert_eq!(
                check_renames(&plan, &with("db", "postgres"), &with("pg", image)).is_err(),
                is_refused
            );
        }
    }

    #[test]
    fn a_renamed_service_does_not_leave_its_anonymous_volume_behind() {
        let plan = json!({"members": [
            {"kind": "workload", "service": "db", "change": "removed"},
            {"kind": "workload", "service": "pg", "change": "created"},
        ]});
        let with = |name: &str, path: &str, shared: bool| {
            let mount = json!({"volume": "data", "path": path, "shared": shared});
            json!({"workloads": [{"name": name, "task": {"image": "postgres", "mounts": [mount]}}]})
        };
        for (path, shared, is_refused) in
            [("/a", false, true), ("/a", true, false), ("/b", false, false)]
        {
            let checked =
                check_renames(&plan, &with("db", "/a", shared), &with("pg", path, shared));
            assert_eq!(checked.is_err(), is_refused, "{path} {shared}");
        }
    }

    #[test]
    fn a_removal_that_strands_data_is_refused() {
        let plan = |code| {
            let member = json!({"service": "db", "plan": {"warningCodes": [{"code": code}]}});
            Plan::new(json!({"change": "removed", "members": [member]})).unwrap()
        };
        assert!(check_removal(&plan("leavesImageData")).is_err());
        assert!(check_removal(&plan("other")).is_ok());
    }
}
