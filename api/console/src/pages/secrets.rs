//! The names of secrets, and what uses them. No method returns a value.

use std::collections::BTreeSet;

use maud::{Markup, html};
use palisade_secrets::api::{LIST_SECRETS, ListSecrets, SecretRecord, SecretResponse};
use palisade_workloads::api::GET_WORKLOAD;
use serde_json::json;

use super::{Page, workload};
use crate::{
    format::{abridged, command},
    people::person,
    visit::{Fetched, Visit, url},
    widgets::{badge, card, card_with, or_no_match, paged, search, time},
};

/// Workloads that a page asks whether they have an older value.
const ASKED_MAX: usize = 200;

/// The workloads that use one of these secrets, each with its tenant, if the secret has had another value.
fn users(secrets: &[SecretResponse]) -> BTreeSet<(&str, &str)> {
    let mut users = BTreeSet::new();
    for SecretResponse { record, .. } in secrets.iter().filter(|secret| secret.record.version > 1) {
        let workloads = record.used_by.iter().filter_map(|user| user.strip_prefix("workload/"));
        users.extend(workloads.map(|name| (name, record.tenant.as_str())));
    }
    users
}

/// A workload whose processes have an older value of a secret.
struct Outdated {
    workload: String,
    tenant: String,
    secrets: Vec<String>,
}

/// A workload that the user may not read, or that is gone, is left out.
async fn outdated(visit: &Visit, secrets: &[SecretResponse]) -> Vec<Outdated> {
    let mut found = Vec::new();
    for (name, tenant) in users(secrets).into_iter().take(ASKED_MAX) {
        if let Some(Ok(workload)) =
            visit.query_if_allowed(GET_WORKLOAD, &workload::named(name, tenant)).await
        {
            found.push(Outdated {
                workload: workload.name,
                tenant: workload.tenant,
                secrets: workload.status.replaced_secrets,
            });
        }
    }
    found
}

fn row(visit: &Visit, secret: &SecretResponse, outdated: &[Outdated]) -> Markup {
    let SecretRecord { name, tenant, version, used_by, set_at, set_by, revision, .. } =
        &secret.record;
    let users = Vec::from_iter(used_by.iter().map(String::as_str)).join(", ");
    let delete = visit
        .action("Delete", "secrets.remove", json!({ "secret": name, "tenant": tenant }))
        .confirm(format!("Delete the secret {name}? Its value cannot be recovered."))
        .if_match(Some(*revision));
    html! {
        td.name { (name) @if secret.control_plane_only { " " span.tag { "control plane only" } } }
        td { (tenant) }
        td { (version) }
        td.text { (time(visit, set_at)) " by " (person(visit, set_by, tenant)) }
        td.text {
            (abridged(&users, 200))
            @for user in outdated.iter().filter(|user| user.tenant == *tenant && user.secrets.contains(name)) {
                @let href = url(&["workloads", &user.workload], &[("tenant", tenant)]);
                div { (badge("warn", "older value")) " " a href=(href) { (user.workload) " needs a restart" } }
            }
        }
        td { @if users.is_empty() { (delete) } }
    }
}

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let list = visit.page_if_allowed(LIST_SECRETS, &ListSecrets::default(), "name").await?;
    let secrets = list.as_ref().map(|list| list.items.as_slice()).unwrap_or_default();
    let outdated = outdated(visit, secrets).await;
    let columns = ["Name", "Tenant", "Version", "Set", "Used by", "Action"];
    let empty = or_no_match(visit, "No secrets. Create one with `palisade secret set NAME`.");
    let rows = paged(visit, &list, &columns, empty, |secret| row(visit, secret, &outdated));
    let body = html! {
        (card_with("All secrets", search(visit, "Name"), rows))
        @if visit.may_list("secrets.set") { (card("Set a secret", form(visit))) }
    };
    Ok(Page::new("Secrets", command(&["secret", "ls"], &[("--tenant", &visit.tenant)]), body))
}

fn form(visit: &Visit) -> Markup {
    html! {
        form.editor data-keep data-post="call/secrets.set" data-input=(json!({ "tenant": visit.tenant })) autocomplete="off"
            data-confirm="Set this secret? If it exists, its present value cannot be recovered." {
            label.muted for="secret" { "Name" }
            input #secret name="secret" required;
            @if visit.tenant.is_empty() {
                label.muted for="tenant" { "Tenant, or empty for the cluster" }
                input #tenant name="tenant" value=(visit.default_tenant);
            }
            label.muted for="value" { "Value" }
            textarea #value name="value" rows="3" spellcheck="false" autocapitalize="off" required {}
            button.primary { "Set secret" }
        }
    }
}
