//! `RUN-3`: who can read the output of a task.

use palisade_contract::Code;
use serde_json::{Value, json};

use super::site::{ROLES, Site, TENANT};

/// Submits a job as `role`, and returns the roles that can read its task's log.
fn readers(site: &Site, role: &str, method: &str, input: &Value) -> Vec<&'static str> {
    let job = site.world.done(site.caller(role), method, input);
    site.run();

    let input = json!({"job": job["id"], "step": "task", "tenant": TENANT});
    let may_read = |role: &&str| {
        site.world.back_off();
        // No agent serves the log, so a caller who is let through may get another error.
        let response = site.world.read(site.caller(role), "jobs.logs", &input, false);
        !response.is_err_and(|error| error.code == Code::AccessDenied)
    };
    ROLES.into_iter().filter(may_read).collect()
}

#[test]
fn the_output_of_run_needs_the_permission_to_run_unless_it_has_no_client() {
    let site = Site::new();
    let run = |attach: Value| {
        let steps = json!([{"name": "task", "task": {"command": ["pg_dump"]}, "attach": attach}]);
        readers(
            &site,
            "operator",
            "jobs.run",
            &json!({"name": "run", "tenant": TENANT, "steps": steps}),
        )
    };

    assert_eq!(
        run(json!({"stdin": false})),
        ["operator", "tenant-admin", "cluster-admin"],
        "RUN-3"
    );
    assert_eq!(run(Value::Null), ["viewer", "operator", "tenant-admin", "cluster-admin"]);
}

#[test]
fn the_output_of_an_apps_command_needs_the_permission_to_run_it_unless_it_is_detached() {
    let site = Site::new();
    let run = |role: &str, detach: bool| {
        let input = json!({"app": "shop", "tenant": TENANT, "service": "web", "detach": detach});
        readers(&site, role, "apps.run", &input)
    };

    assert_eq!(run("app:shop", false), ROLES[1..], "RUN-3");
    assert_eq!(run("operator", false), ROLES[2..], "RUN-3");
    assert_eq!(run("operator", true), ROLES);
}
