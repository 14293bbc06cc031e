//! Notices when a deploy would start a service on other data than the user expects.

use palisade_client::typed;
use palisade_client::{BASE, Call, Client};
use palisade_compose::PROJECT_LABEL;
use palisade_contract::app_data;
use palisade_workloads::api::GET_WORKLOAD;
use serde_json::Value;

use super::project::Project;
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
            answer => typed::read(GET_WORKLOAD, answer?.body)?,
        };

        if found.spec.labels.get(PROJECT_LABEL) == Some(&project.target.name) {
            output::warn(
                output::Harmless,
                format!(
                    "workload {name} already runs this project's service {service}, outside any app; the app starts a \
                 second copy with new volumes"
                ),
            );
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
}
