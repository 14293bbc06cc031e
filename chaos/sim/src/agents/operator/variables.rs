//! Deploys a Compose project through the cluster, and changes its variables.

use std::time::Duration;

use serde_json::{Value, json};

use super::{
    super::{
        driver::APP_PASSWORD,
        programs::{CRASH, SERVE},
    },
    Session,
    specs::{CPU_MILLI, resources, task},
};

const APP: &str = "site";
const FAILURE_LIMIT: Duration = Duration::from_secs(25);

/// A process, whose program a variable chooses.
fn compose_file(tenant: &str) -> String {
    let mut task = task(tenant, &format!("${{PROGRAM:-{SERVE}}}"));
    task["image"] = Value::Null;
    task["container"] = Value::Null;
    let settings = json!({
        "task": task, "resources": resources(CPU_MILLI), "stopGrace": "1s", "health": null,
        "update": { "minHealthy": "3s", "healthDeadline": "20s" },
    });
    let web = json!({ "image": "unused", "restart": "always", "environment": ["PASSWORD"], "x-palisade": settings });
    json!({ "services": { "web": web } }).to_string()
}

/// Returns the job, unless the call was refused or has none.
async fn submit(
    session: &mut Session,
    method: &'static str,
    tenant: &str,
    mut input: Value,
) -> Option<String> {
    input["app"] = APP.into();
    input["tenant"] = tenant.into();
    let response = session.call(method, input).await.ok()?;
    response["job"].as_str().or(response["deploy"]["job"].as_str()).map(str::to_owned)
}

pub(super) async fn change(session: &mut Session, tenant: &str) {
    let password = json!({ "set": { "PASSWORD": format!("{tenant}/{APP_PASSWORD}") } });
    submit(session, "apps.setVariables", tenant, password).await;
    let files = json!({ "files": { "compose.yaml": compose_file(tenant) } });
    if let Some(job) = submit(session, "apps.deploy", tenant, files).await
        && session.succeeds(&job).await
    {
        verify(session, tenant).await;
    }
    remove(session, tenant).await;
}

/// Removes the app, if it exists.
pub(super) async fn remove(session: &mut Session, tenant: &str) {
    submit(session, "apps.down", tenant, json!({})).await;
}

async fn verify(session: &mut Session, tenant: &str) {
    let web = session
        .require("workloads.get", json!({ "workload": format!("{APP}-web"), "tenant": tenant }))
        .await;
    session.fleet.eyes.verify("APP-12", !web.to_string().contains(APP_PASSWORD), || {
        format!("a spec has the value of a variable: {}", web["spec"])
    });

    let crashing = json!({ "set": { "PROGRAM": CRASH } });
    let Some(job) = submit(session, "apps.setVariables", tenant, crashing).await else { return };
    let outcome = session.poll(FAILURE_LIMIT, |fleet| fleet.checks().tasks.outcome(&job)).await;
    if outcome.as_deref() == Some("failed") {
        let listed =
            session.require("apps.variables", json!({ "app": APP, "tenant": tenant })).await;
        session.fleet.eyes.verify("APP-11", !listed.to_string().contains("PROGRAM"), || {
            format!("the variable of the failed deploy {job} is the app's")
        });
    }
}
