//! Keeps the user's registry logins in the cluster, in one secret for each app and registry.
//!
//! An app uses such a secret for as long as it exists. A new login replaces its value, so that a short-lived token in CI
//! changes no spec, and a rollback pulls with the newest one.

use std::collections::BTreeMap;

use palisade_client::{BASE, Call, Client};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{
    container_of,
    docker_login::{Logins, registry_of},
};
use crate::{
    commands::{
        app::project::Project,
        responses::{document::Task, lenient},
        uploads::{counterpart, name_of},
    },
    output::{Outcome, say, text},
};

const NAME_BYTES_MAX: usize = 63;

fn secret_name(app: &str, registry: &str) -> String {
    let mut name = format!("{app}--login--{}", name_of(registry));
    if name.len() > NAME_BYTES_MAX {
        let hash = hex::encode(&Sha256::digest(name.as_bytes())[..4]);
        name.truncate(NAME_BYTES_MAX - hash.len());
        name.push_str(&hash);
    }
    name
}

/// The tasks that have no `pullSecret` of their own, by registry.
fn by_registry<'a>(document: &Value, tasks: &'a [String]) -> BTreeMap<String, Vec<&'a str>> {
    let mut registries: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for task in tasks {
        if let Some(image) = text(document, &format!("{task}/image"))
            && document.pointer(&format!("{task}/container/pullSecret")).is_none()
        {
            registries.entry(registry_of(image).to_owned()).or_default().push(task);
        }
    }
    registries
}

/// Stores this machine's logins to the registries of these tasks, and to no others.
pub(in crate::commands::app) async fn store(
    client: &Client,
    project: &Project,
    tasks: &[String],
    dry_run: bool,
) -> Outcome {
    let logins = Logins::of_user()?;
    for registry in by_registry(&project.document, tasks).into_keys() {
        let Some(login) = logins.find(&registry)? else {
            say(format!("note: this machine has no login to {registry}"));
            continue;
        };
        let name = secret_name(&project.target.name, &registry);
        if dry_run {
            say(format!("note: your login to {registry} would be stored in the secret {name}"));
            continue;
        }

        let config = json!({ "auths": { registry.as_str(): login } });
        let mut input = json!({ "value": config.to_string(), "onlyIfChanged": true });
        if let Some(tenant) = &project.target.whose.tenant {
            input["tenant"] = json!(tenant);
        }
        client.call(Call::put(format!("{BASE}/secrets/{name}")).json(input)).await?;
        say(format!("stored your login to {registry} in the secret {name}"));
    }
    Ok(())
}

/// Makes these tasks pull with the app's stored logins.
pub(in crate::commands::app) async fn attach(
    client: &Client,
    project: &mut Project,
    tasks: &[String],
) -> Outcome {
    for (registry, tasks) in by_registry(&project.document, tasks) {
        let name = secret_name(&project.target.name, &registry);
        let reference = json!({ "secret": name });
        let call = project.target.whose.say(Call::get(format!("{BASE}/secrets/{name}")));
        let is_stored = match client.call(call).await {
            Ok(_) => true,
            Err(error) if error.is("NOT_FOUND") => false,
            // A token that may only deploy keeps what is deployed.
            Err(error) if error.is("ACCESS_DENIED") => tasks.iter().any(|task| {
                counterpart(&project.document, task, &project.deployed)
                    .map(lenient::read::<Task>)
                    .is_some_and(|before| {
                        before.container.pull_secret.secret.as_ref() == Some(&name)
                    })
            }),
            Err(error) => return Err(error.into()),
        };
        if !is_stored {
            continue;
        }

        for task in tasks {
            if let Some(container) = container_of(&mut project.document, task) {
                container.insert("pullSecret".to_owned(), reference.clone());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_registry_gets_a_valid_name_of_its_own() {
        assert_eq!(secret_name("shop", "ghcr.io"), "shop--login--ghcr-io");
        let [first, second] =
            ["a.example", "b.example"].map(|registry| secret_name(&"n".repeat(60), registry));
        assert!(first != second && palisade_contract::id::is_name(&first));
    }
}
