//! Compose mounts the file of a secret, so a process that starts sees its edits. Here only a deploy stores a new value.

use std::collections::BTreeSet;

use palisade_client::Client;
use palisade_compose::to_app_name;
use palisade_contract::app_access::SECRET_SEPARATOR;
use serde_json::Value;

use crate::{
    commands::{
        app::{
            compose_model::ComposeModel,
            project::{ProjectFlags, names},
        },
        responses::document::secrets_in,
        uploads::abridged,
    },
    output::{Exit, Failure, Outcome},
};

const KEEP: &str = "--keep-deployed does without your changes";

/// Refuses to start or reload the services of `flags` with the old value of a secret whose file was edited.
pub(in crate::commands::app) async fn refuse_edited_secrets(
    client: &Client,
    flags: &ProjectFlags,
) -> Outcome {
    let mut secrets = ComposeModel::of(&flags.model()?.unwrap_or_default()).secrets;
    secrets.retain(|_, secret| !secret.file.is_empty());
    if secrets.is_empty() || flags.choice.to_choice()?.keep_deployed {
        return Ok(());
    }

    // Only the cluster knows the deployed values. Its conversion gives a new value a new name.
    let project = Box::pin(flags.read(client)).await.map_err(|failure| failure.note(KEEP))?;
    let mut edited = BTreeSet::new();
    for service in flags.services.iter().filter(|_| project.record.is_some()) {
        for key in secrets.keys() {
            let base = format!("{}{SECRET_SEPARATOR}{}", project.target.name, to_app_name(key));
            let [old, new] = [&project.deployed, &project.document]
                .map(|document| stored_name(document, service, &base));
            if old.is_some() && new.is_some() && old != new {
                edited.insert(key.clone());
            }
        }
    }
    if edited.is_empty() {
        return Ok(());
    }

    let edited = abridged(&Vec::from_iter(edited));
    Err(Failure::new(Exit::Conflict, format!("the app has an older value of the secret {edited}"))
        .hint(format!(
            "`palisade compose up -d` deploys the new one, and restarts its services; {KEEP}"
        )))
}

/// The name under which a service has the secret `base`. Each value after the first adds a number to that.
fn stored_name(document: &Value, service: &str, base: &str) -> Option<String> {
    let (pointer, _) = names(document).find(|(_, name)| *name == service)?;
    let numbered = format!("{base}{SECRET_SEPARATOR}");
    let all = secrets_in(document.pointer(&pointer)?);
    all.into_iter().find(|name| name == base || name.starts_with(&numbered))
}
