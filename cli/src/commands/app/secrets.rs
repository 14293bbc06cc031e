//! Stores the secrets that a Compose file takes from files and variables. The client names them only for a project
//! that the cluster cannot keep.
//!
//! A new value gets a new name, such as `shop--key--4`. So it is rolled out like any other change, a deploy that fails
//! leaves the running instances their value, and a rollback finds the old one.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use palisade_client::{BASE, Call, Client, segment, typed};
use palisade_secrets::api::GET_SECRET;
use serde_json::{Value, json};

use super::project::Project;
use crate::{
    commands::uploads::each_object,
    output::{self, Outcome},
};

/// A secret that the document names and the cluster lacks.
pub(super) struct Missing {
    pub name: String,
    input: Value,
}

/// Whether `name` is the secret `base`, or a later value of it.
fn is_value_of(name: &str, base: &str) -> bool {
    let suffix = name.strip_prefix(base).and_then(|rest| rest.strip_prefix("--"));
    name == base || suffix.is_some_and(|version| version.parse::<u64>().is_ok())
}

fn each_reference(document: &mut Value, mut visit: impl FnMut(&mut String)) {
    each_object(document, &mut |fields| {
        if let Some(Value::String(name)) = fields.get_mut("secret") {
            visit(name);
        }
    });
}

fn path(name: &str) -> String {
    format!("{BASE}/secrets/{}", segment(name))
}

/// Makes the document name secrets that have the files' values, and returns those that must be created. It writes nothing.
pub(super) async fn choose(client: &Client, project: &mut Project) -> Outcome<Vec<Missing>> {
    let (whose, mut missing) = (&project.target.whose, Vec::new());
    for secret in project.compose.iter().flat_map(|app| &app.secrets) {
        let mut input = json!({ "base64": STANDARD.encode(&secret.value), "onlyIfChanged": true });
        if let Some(tenant) = &whose.tenant {
            input["tenant"] = json!(tenant);
        }

        let mut name = secret.name.clone();
        each_reference(&mut project.deployed, |used| {
            // After a partial deploy, some services can still have an earlier one.
            let is_newer = (used.len(), used.as_str()) > (name.len(), name.as_str());
            if is_newer && is_value_of(used, &secret.name) {
                name.clone_from(used);
            }
        });

        let mut version = project.current.version;
        loop {
            let stored = match client.call(whose.say(Call::get(path(&name)))).await {
                Err(error) if error.is("NOT_FOUND") => {
                    missing.push(Missing { name: name.clone(), input });
                    break;
                }
                answer => typed::read(GET_SECRET, answer?.body)?,
            };
            if !stored.control_plane_only {
                // Only another value would get a new version.
                let trial = Call::put(path(&name)).json(input.clone()).dry_run(true);
                let after = typed::read(GET_SECRET, client.call(trial).await?.body)?;
                if after.record.version == stored.record.version {
                    break;
                }
            }
            version += 1;
            name = format!("{}--{version}", secret.name);
        }

        each_reference(&mut project.document, |used| {
            if *used == secret.name {
                used.clone_from(&name);
            }
        });
    }

    missing.sort_by(|secret, other| secret.name.cmp(&other.name));
    missing.dedup_by(|secret, other| secret.name == other.name);
    Ok(missing)
}

/// Creates secrets. It fails if another `up` has just taken a name.
pub(super) async fn store(client: &Client, project: &Project, missing: Vec<Missing>) -> Outcome {
    if let Some(record) = &project.record {
        record.stage(client, &project.target).await?;
    }
    for Missing { name, input } in missing {
        client.call(Call::put(path(&name)).json(input).if_match(0)).await?;
        output::say(format!("secret/{name} created"));
    }
    Ok(())
}
