//! Says which services have an earlier value of a secret. A process gets its secrets once, when it starts.

use std::collections::{BTreeMap, BTreeSet};

use palisade_apps::api::{AppSelector, GET_APP};
use palisade_client::{Client, ClientError, Record};
use palisade_contract::node::Wanted;
use palisade_secrets::api::SecretRecord;
use palisade_values::template::{self, Part};
use palisade_workloads::api::{GET_WORKLOAD, OneWorkload, WorkloadResponse};
use serde_json::Value;

use crate::{
    commands::uploads::each_object,
    output::{self, Outcome, shown},
    session::Whose,
};

/// The change has succeeded by now, so a check that fails does not fail the command.
pub(super) fn print(notes: Outcome<Vec<String>>) {
    match notes {
        Ok(notes) => notes.iter().for_each(|note| output::say(crate::hints::scoped(note))),
        Err(failure) => output::warn(
            output::Harmless,
            format!("cannot check for old values of secrets: {}", failure.detail),
        ),
    }
}

/// The notes for a secret that has just been set.
pub(super) async fn after_set(client: &Client, secret: &SecretRecord) -> Outcome<Vec<String>> {
    let mut notes = Vec::new();
    if secret.version < 2 {
        return Ok(notes);
    }

    let mut by_app: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for Record { value: workload, body } in workloads(client, secret).await? {
        let is_running = workload.wanted == Wanted::Up && workload.count > 0;
        if !is_running || !read_at_start(&body["spec"]).contains(&secret.name) {
            continue;
        }
        match workload.spec.app {
            Some(member) => by_app.entry(member.name).or_default().push(member.service),
            None => notes.push(note(secret, "workload restart", &[workload.name])),
        }
    }

    for (app, services) in by_app {
        notes.push(note(secret, &format!("restart --app {app}"), &services));
    }
    Ok(notes)
}

/// The warnings for the locked apps that use a secret. A lock does not refuse a new value, which reaches an app with its
/// next restart.
pub(super) async fn lock_warnings(client: &Client, secret: &SecretRecord) -> Outcome<Vec<String>> {
    let mut apps = BTreeSet::new();
    // This also finds an app in which only a step or a schedule uses it.
    apps.extend(secret.name.split_once("--").map(|(app, _)| app.to_owned()));
    for workload in workloads(client, secret).await? {
        apps.extend(workload.value.spec.app.map(|member| member.name));
    }

    let mut warnings = Vec::new();
    for name in apps {
        let tenant = palisade_contract::scope::label(&secret.tenant).to_owned();
        let app =
            if_readable(client.fetch(GET_APP, &AppSelector { app: name.clone(), tenant }).await)?;
        if let Some(lock) = app.and_then(|app| app.value.lock) {
            let (by, message) = (shown(&lock.locked_by), shown(&lock.message));
            warnings.push(format!("warning: app {name} is locked by {by}: {message}"));
        }
    }
    Ok(warnings)
}

/// The secrets that a spec's processes get. Those of routes and registries take effect without a restart.
fn read_at_start(spec: &Value) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for field in ["task", "init", "sidecars"] {
        each_object(&mut spec[field].clone(), &mut |fields| {
            fields.remove("pullSecret");
            names.extend(fields.get("secret").and_then(Value::as_str).map(str::to_owned));
            for value in fields.values() {
                let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
                // Text that is not a valid template is not expanded.
                let templates =
                    values.iter().filter_map(|value| template::parse(value.as_str()?).ok());
                for part in templates.flatten() {
                    if let Part::Secret(name) = part {
                        names.insert(name.to_owned());
                    }
                }
            }
        });
    }
    names.retain(|name| palisade_contract::id::is_name(name));
    names
}

fn note(secret: &SecretRecord, restart: &str, users: &[String]) -> String {
    let tenant = if secret.tenant.is_empty() {
        String::new()
    } else {
        format!(" --tenant {}", secret.tenant)
    };
    format!(
        "note: the old value of the secret {} is still in use by {}; run `palisade {restart}{tenant} {}`",
        secret.name,
        users.join(", "),
        users.join(" "),
    )
}

/// The workloads that use a secret.
async fn workloads(
    client: &Client,
    secret: &SecretRecord,
) -> Outcome<Vec<Record<WorkloadResponse>>> {
    let mut found = Vec::new();
    for name in secret.used_by.iter().filter_map(|user| user.strip_prefix("workload/")) {
        let request =
            OneWorkload { workload: name.to_owned(), tenant: Whose::named(&secret.tenant).tenant };
        found.extend(if_readable(client.fetch(GET_WORKLOAD, &request).await)?);
    }
    Ok(found)
}

/// A record, unless it is gone or the caller may not read it.
fn if_readable<T>(response: Result<T, ClientError>) -> Outcome<Option<T>> {
    match response {
        Err(error) if error.is("NOT_FOUND") || error.is("ACCESS_DENIED") => Ok(None),
        response => Ok(Some(response?)),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use palisade_client::stub::{Stub, client};
    use serde_json::json;

    use super::*;

    #[test]
    fn logins_and_passwords_of_routes_need_no_restart() {
        let spec = json!({
            "task": {"env": {"A": {"secret": "a"}}, "container": {"pullSecret": {"secret": "login"}}},
            "sidecars": [{"args": ["--key=${secret:b}", "$${secret:literal}"]}],
            "routes": [{"basicAuth": {"secret": "users"}}],
        });
        assert_eq!(Vec::from_iter(read_at_start(&spec)), ["a", "b"]);
    }

    #[test]
    fn a_service_is_named_with_the_command_that_restarts_it() {
        let spec = json!({
            "name": "web", "app": {"name": "shop", "service": "web"}, "task": {"env": {"KEY": {"secret": "key"}}},
        });
        let secret = json!({
            "name": "key", "tenant": "", "version": 2, "setAt": "2026-01-02T00:00:00Z", "usedBy": ["workload/shop-web"],
        });
        let stub = Stub::new(vec![(
            200,
            crate::samples::complete::<WorkloadResponse>(
                json!({"wanted": "up", "count": 1, "spec": spec}),
            ),
        )]);
        let client = client(vec![stub.address()], Duration::from_secs(30));

        crate::small_runtime().unwrap().block_on(async {
            let notes = after_set(&client, &crate::samples::sample(secret)).await.unwrap();
            assert!(
                notes[0].ends_with("by web; run `palisade restart --app shop web`"),
                "{notes:?}"
            );
        });
    }
}
